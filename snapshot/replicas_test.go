package snapshot_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"testing"

	"github.com/spike-ha/spike-ha/snapshot"
	"github.com/spike-ha/spike-ha/snapshot/quorum"
)

// threeStores has an archive in three stores, with an object of each kind.
func threeStores(t *testing.T) (stores []*memory, a *snapshot.Archive, list []snapshot.ObjectInfo) {
	t.Helper()
	var of []quorum.Backend
	for i := range 3 {
		m := newMemory()
		stores, of = append(stores, m), append(of, quorum.Backend{Bucket: m, Prefix: "p", Name: fmt.Sprint(i)})
	}
	a = snapshot.New(quorum.New(of, 2), "", t.TempDir())
	must[snapshot.ObjectInfo](t)(a.PutKeyring(t.Context(), head(7, 0, 9), box(1), []byte("sealed keyring")))
	_, _, err := a.PutSnapshot(t.Context(), head(7, 0, 10), box(1), func(w io.Writer) error {
		_, err := io.WriteString(w, "the state")
		return err
	}, nil)
	if err != nil {
		t.Fatal(err)
	}
	must[snapshot.ObjectInfo](t)(a.PutSegment(t.Context(), head(7, 11, 20), box(1), entriesOf(11, 20), nil))
	must[snapshot.ObjectInfo](t)(putAudit(a, box(1), 7, "nexus-1", 21, 30))
	if err := a.ClaimIncarnation(t.Context(), claimed(7, 1)); err != nil {
		t.Fatal(err)
	}
	return stores, a, must[[]snapshot.ObjectInfo](t)(a.List(t.Context(), [16]byte{}))
}

func readAll(ctx context.Context, a *snapshot.Archive, i snapshot.ObjectInfo) (err error) {
	discard := func(r io.Reader) error {
		_, err := io.Copy(io.Discard, r)
		return err
	}
	switch i.Kind {
	case snapshot.KindSnapshot:
		return a.ReadSnapshot(ctx, i, box(1), func(_ snapshot.Header, r io.Reader) error { return discard(r) })
	case snapshot.KindLogSegment:
		_, err = a.ReadSegment(ctx, i, box(1), func(snapshot.LogEntry) error { return nil })
	case snapshot.KindKeyring:
		_, _, err = a.ReadKeyring(ctx, i)
	case snapshot.KindAuditFile:
		return a.ReadAuditFile(ctx, i, box(1), discard)
	case snapshot.KindIncarnationClaim:
		_, err = a.ReadIncarnationClaim(ctx, i)
	}
	return err
}

// A backend that changes what it holds is passed over.
func TestLyingStore(t *testing.T) {
	t.Parallel()
	for liar := range 3 {
		stores, a, list := threeStores(t)
		for name, b := range stores[liar].objects {
			b = bytes.Clone(b)
			b[len(b)-1-liar*7] ^= 1
			stores[liar].objects[name] = b
		}
		for _, i := range list {
			if err := readAll(t.Context(), a, i); err != nil {
				t.Errorf("store %d lies: %v", liar, err)
			}
		}
	}
}

// An entry that the caller refuses is not passed over by reading another copy.
func TestRefusedEntry(t *testing.T) {
	t.Parallel()
	_, a, list := threeStores(t)
	refused := errors.New("refused")
	at := slices.IndexFunc(list, func(i snapshot.ObjectInfo) bool { return i.Kind == snapshot.KindLogSegment })
	calls := 0
	_, err := a.ReadSegment(t.Context(), list[at], box(1), func(snapshot.LogEntry) error { calls++; return refused })
	if !errors.Is(err, refused) || calls != 1 {
		t.Errorf("%d calls, %v", calls, err)
	}
}

// A backend that lost everything is filled again, within the budget, and without what is not wanted any
// more. Altered copies do not spread. They are replaced.
func TestRepair(t *testing.T) {
	t.Parallel()
	stores, a, list := threeStores(t)
	list = slices.DeleteFunc(list, func(i snapshot.ObjectInfo) bool { return i.Kind == snapshot.KindIncarnationClaim })
	unwanted, wanted := list[0], list[1:]
	good := stores[1].objects
	clear(stores[2].objects)
	for name, b := range stores[0].objects {
		stores[0].objects[name] = append(bytes.Clone(b), 0)
	}
	lags, err := a.RepairReplicas(t.Context(), wanted, box(1), 0)
	if err != nil || len(lags) != 1 || lags[0].MissingObjects != len(wanted) {
		t.Fatalf("%+v, %v", lags, err)
	}
	if lags, err = a.RepairReplicas(t.Context(), wanted, box(1), 1<<20); err != nil || len(lags) > 0 {
		t.Errorf("after the repair: %+v, %v", lags, err)
	}
	for _, i := range wanted {
		for n, s := range stores {
			if !bytes.Equal(s.objects["p/"+i.Name], good["p/"+i.Name]) {
				t.Errorf("%s in store %d is not what was stored", i.Name, n)
			}
		}
	}
	if _, there := stores[2].objects["p/"+unwanted.Name]; there {
		t.Errorf("%s was brought back", unwanted.Name)
	}
}

// An altered copy that a reader passes over is replaced at the next repair, although all backends list
// the object.
func TestRepairOfWhatReadersFound(t *testing.T) {
	t.Parallel()
	stores, a, list := threeStores(t)
	at := slices.IndexFunc(list, func(i snapshot.ObjectInfo) bool { return i.Kind == snapshot.KindSnapshot })
	name := "p/" + list[at].Name
	stores[0].objects[name] = append(bytes.Clone(stores[0].objects[name]), 0)
	if lags, err := a.RepairReplicas(t.Context(), list, box(1), 1<<20); err != nil || len(lags) > 0 {
		t.Fatalf("%+v, %v", lags, err)
	}
	if err := readAll(t.Context(), a, list[at]); err != nil {
		t.Fatal(err)
	}
	if lags, err := a.RepairReplicas(t.Context(), list, box(1), 1<<20); err != nil || len(lags) > 0 {
		t.Fatalf("%+v, %v", lags, err)
	}
	if !bytes.Equal(stores[0].objects[name], stores[1].objects[name]) {
		t.Error("the altered copy is still there")
	}
}

// forgetful is a backend that accepts everything, and keeps nothing.
type forgetful struct{ *memory }

func (forgetful) Create(context.Context, string, int64, io.ReadSeeker) error { return nil }

// A backend that loses what it accepts lags, whatever it says. So does one for which no copy can be read.
func TestRepairDetectsBackendThatLosesObjects(t *testing.T) {
	t.Parallel()
	stores, _, list := threeStores(t)
	list = slices.DeleteFunc(list, func(i snapshot.ObjectInfo) bool { return i.Kind == snapshot.KindIncarnationClaim })
	several := func(third snapshot.Bucket) *snapshot.Archive {
		return snapshot.New(quorum.New([]quorum.Backend{
			{Bucket: stores[0], Prefix: "p", Name: "0"},
			{Bucket: stores[1], Prefix: "p", Name: "1"},
			{Bucket: third, Prefix: "p", Name: "2"},
		}, 2), "", t.TempDir())
	}
	for range 2 {
		lags, err := several(forgetful{newMemory()}).RepairReplicas(t.Context(), list, box(1), 1<<20)
		if err != nil || len(lags) != 1 || lags[0].Store != "2" || lags[0].MissingObjects != len(list) ||
			!errors.Is(lags[0].Err, snapshot.ErrNotFound) {
			t.Errorf("%+v, %v", lags, err)
		}
	}
	for _, s := range stores[:2] {
		for name := range s.objects {
			s.objects[name] = []byte("altered")
		}
	}
	lags, err := several(newMemory()).RepairReplicas(t.Context(), list, box(1), 1<<20)
	if err != nil || len(lags) != 3 {
		t.Fatalf("%+v, %v", lags, err)
	}
	for _, l := range lags {
		if l.MissingObjects != len(list) || !errors.Is(l.Err, snapshot.ErrFormat) {
			t.Errorf("%+v", l)
		}
	}
}

// unreadable is a backend whose Open fails with err, if that is set.
type unreadable struct {
	*memory
	err        error
	distrusted string
}

func (u *unreadable) Open(_ context.Context, name string) (io.ReadCloser, snapshot.Object, error) {
	if u.err != nil {
		return nil, snapshot.Object{}, u.err
	}
	return u.memory.Open(ctx, name)
}

func (u *unreadable) MarkCorrupt(name string, _ error) { u.distrusted = name }

// The caller gets the error that says most. Only a good copy makes an altered one distrusted.
func TestErrorsOfTwoCopies(t *testing.T) {
	t.Parallel()
	m := newMemory()
	item := putSegment(t, snapshot.New(m, "p", ""), 1, 1, 1)
	missing, damaged := snapshot.ErrNotFound, snapshot.ErrCorrupt
	for _, c := range []struct {
		first, second, want error
		distrusts           bool
	}{
		{missing, damaged, damaged, false},
		{damaged, missing, damaged, false},
		{damaged, errStore, errStore, false},
		{errStore, damaged, errStore, false},
		{errStore, nil, nil, false},
		{snapshot.ErrHeaderMismatch, nil, nil, true},
	} {
		first, second := &unreadable{memory: m, err: c.first}, &unreadable{memory: m, err: c.second}
		_, err := snapshot.New(mirrored{m, []snapshot.BackendReplica{first, second}}, "p", "").ReadHeader(ctx, item)
		if !errors.Is(err, c.want) || (first.distrusted == "p/"+item.Name) != c.distrusts {
			t.Errorf("%v, then %v: %v, distrusted %q", c.first, c.second, err, first.distrusted)
		}
	}
}

func TestEntriesComeOnceWhenACopyBreaksOff(t *testing.T) {
	t.Parallel()
	cut, whole := &faulty{memory: newMemory()}, &faulty{memory: newMemory()}
	a := snapshot.New(mirrored{whole, []snapshot.BackendReplica{cut, whole}}, "", "")
	item := must[snapshot.ObjectInfo](t)(a.PutSegment(ctx, head(1, 1, 3), open{}, entriesOf(1, 3), nil))
	cut.objects[item.Name] = whole.objects[item.Name][:item.Size-1]
	var s sum
	_, err := a.ReadSegment(ctx, item, open{}, s.Apply)
	if err != nil || s.state != wantState("", 1, 3) {
		t.Errorf("%q, %v", s.state, err)
	}
}

// Repair reports what it had no budget, time or room for. It never copies a claim.
func TestRepairReportsWhatIsLeft(t *testing.T) {
	t.Parallel()
	full, spool := &faulty{memory: newMemory()}, t.TempDir()
	one := snapshot.New(full, "", spool)
	if err := one.ClaimIncarnation(ctx, claimed(1, 1)); err != nil {
		t.Fatal(err)
	}
	list := must[[]snapshot.ObjectInfo](t)(one.List(ctx, cluster))
	list = append(list, putSegment(t, one, 1, 1, 1), putSegment(t, one, 1, 2, 2))
	size := list[1].Size
	ended, cancel := context.WithCancel(ctx)
	cancel()
	for name, c := range map[string]struct {
		ctx    context.Context
		spool  string
		budget int64
		left   int
	}{
		"budget for one": {ctx, spool, size, 1},
		"canceled":       {ended, spool, 2 * size, 2},
		"no spool":       {ctx, spool + "/none", 2 * size, 2},
	} {
		empty := &faulty{memory: newMemory()}
		a := snapshot.New(mirrored{full, []snapshot.BackendReplica{full, empty}}, "", c.spool)
		lags, err := a.RepairReplicas(c.ctx, list, box(1), c.budget)
		if !errors.Is(err, c.ctx.Err()) || len(empty.objects) != 2-c.left ||
			len(lags) != 1 || lags[0].MissingObjects != c.left || lags[0].MissingBytes != int64(c.left)*size {
			t.Errorf("%s: %+v, %v", name, lags, err)
		}
		if lags, err := a.RepairReplicas(ctx, nil, box(1), 1); lags != nil || err != nil {
			t.Errorf("nothing is wanted: %+v, %v", lags, err)
		}
	}
}
