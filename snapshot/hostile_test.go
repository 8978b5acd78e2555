package snapshot_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/snapshot"
)

// plant stores an object as a writer without keys would.
func plant(m *memory, kind, name string, content []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.objects[fmt.Sprintf("v1/%x/%020d/%s/%s-00%030x", cluster, 1, kind, name, 7)] = content
}

// ours returns the objects that a reader believes, and what it passes over.
func ours(t *testing.T, a *snapshot.Archive, committed uint64) ([]snapshot.ObjectInfo, snapshot.TamperFindings) {
	t.Helper()
	list, findings, err := snapshot.VerifyObjectNames(must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster)), box(1), 1,
		committed)
	if err != nil {
		t.Fatal(err)
	}
	return list, findings
}

// restores checks that the archive leads to the state of the log, whatever else is in it.
func restores(t *testing.T, a *snapshot.Archive, last uint64) {
	t.Helper()
	list, _ := ours(t, a, last)
	plan, err := snapshot.PlanRestore(list, 1, 0)
	if err != nil || plan.TargetIndex != last {
		t.Fatalf("the archive leads to %d (%v), the log to %d", plan.TargetIndex, err, last)
	}
	var s sum
	if _, _, err := a.Replay(ctx, plan, box(1), &s, nil); err != nil || s.state != wantState("empty", 1, last) {
		t.Errorf("%v, %q", err, s.state)
	}
}

// A writer without keys adds objects to the bucket: a snapshot far ahead, the next segments, and a
// keyring. Shipping goes on from the true end, and says what it has found.
func TestForgedNamesAreIgnored(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := newMemory()
		a := snapshot.New(m, "", t.TempDir())
		l := &log{keyring: "k"}
		l.grow(10)
		for kind, names := range map[string][]string{
			"snapshot": {fmt.Sprintf("%020d-%020d", uint64(1)<<60, 9)},
			"log":      {fmt.Sprintf("%020d-%020d", 11, 1<<40), fmt.Sprintf("%020d-%020d", 11, 15)},
			"keyring":  {fmt.Sprintf("%020d-%08x", uint64(1)<<60, 7)},
		} {
			for _, name := range names {
				plant(m, kind, name, []byte("forged"))
			}
		}
		s := shipper(a, l, nil)
		run, cancel := context.WithCancel(t.Context())
		go s.Run(run)
		time.Sleep(2 * time.Second)
		l.grow(20)
		time.Sleep(2 * time.Second)
		if st := s.Status(); st.ShippedIndex != 30 || st.Error != "" || len(st.TamperFindings.Forged) != 4 {
			t.Errorf("%+v", st)
		}
		found := s.Status().TamperingFirstSeenAt
		time.Sleep(time.Hour) // some looks later
		if st := s.Status(); found.IsZero() || st.TamperingFirstSeenAt != found {
			t.Errorf("found at %s, and then at %s", found, st.TamperingFirstSeenAt)
		}
		cancel()
		synctest.Wait()
		restores(t, a, 30)
	})
}

// Objects have the right names and the wrong content or index: an outsider put back what retention
// had deleted, or a copy of a peer ships. Changes are stored under another name, and an index that
// the cluster has not reached is ignored.
func TestTakenNames(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m, other := newMemory(), newMemory()
		a := snapshot.New(m, "", t.TempDir())
		l := &log{keyring: "k"}
		l.grow(3)
		s := shipper(a, l, nil)
		run, cancel := context.WithCancel(t.Context())
		go s.Run(run)
		time.Sleep(2 * time.Second)

		names := snapshot.New(other, "", t.TempDir())
		next := putSegment(t, names, 1, 4, 8) // entries come in fives
		m.mu.Lock()
		m.objects[next.Name] = []byte("something else")
		m.mu.Unlock()
		putSnapshot(t, a, 1, 1000, "of a copy")
		l.grow(9)
		time.Sleep(4 * time.Second)
		st := s.Status()
		if st.ShippedIndex != 12 || len(st.TamperFindings.Altered) != 1 ||
			st.TamperFindings.Altered[0].Name != next.Name ||
			len(st.TamperFindings.NewerThanCommitIndex) != 1 {
			t.Errorf("%+v", st)
		}
		if text := st.TamperFindings.String(); !strings.Contains(text, next.Name) ||
			!strings.Contains(text, "never had") {
			t.Error(text)
		}
		cancel()
		synctest.Wait()
		restores(t, a, 12)
	})
}

// The end of the archive is deleted. The shipper notices at its next scan, or the next one when it
// begins, and ships the end again.
func TestDeletedTailIsShippedAgain(t *testing.T) {
	t.Parallel()
	for _, successor := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			m := newMemory()
			a := snapshot.New(m, "", t.TempDir())
			l := &log{keyring: "k"}
			l.grow(3)
			s := shipper(a, l, nil)
			run, cancel := context.WithCancel(t.Context())
			defer cancel()
			go s.Run(run)
			time.Sleep(2 * time.Second)
			l.grow(4)
			time.Sleep(2 * time.Second)
			l.grow(4)
			time.Sleep(2 * time.Second)
			list, _ := ours(t, a, 11)
			end := list[slices.IndexFunc(list, func(i snapshot.ObjectInfo) bool {
				return i.Kind == snapshot.KindLogSegment && i.LastIndex == 11
			})]
			if err := m.Delete(ctx, end.Name); err != nil {
				t.Fatal(err)
			}
			if successor {
				cancel()
				synctest.Wait()
				s = shipper(a, l, func(c *snapshot.ShipperConfig) { c.KnownShippedIndex = func() uint64 { return 11 } })
				run, cancel = context.WithCancel(t.Context())
				defer cancel()
				go s.Run(run)
			}
			time.Sleep(11 * time.Minute)
			if st := s.Status(); successor && st.TamperingFirstSeenAt.IsZero() ||
				!successor && st.IndexBeforeTruncation != 11 ||
				st.ShippedIndex != 11 {
				t.Errorf("successor %v: %+v", successor, st)
			}
			restores(t, a, 11)
			time.Sleep(11 * time.Minute)
			if st := s.Status(); st.IndexBeforeTruncation != 0 {
				t.Errorf("the alarm stays on: %+v", st)
			}
			cancel()
			synctest.Wait()
		})
	}
}

// A list that fails says nothing about the archive. It must not look like a missing end, which would
// be shipped again.
func TestListThatFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := newMemory()
		l := &log{keyring: "k"}
		l.grow(7)
		s := shipper(snapshot.New(unlisted{m}, "", t.TempDir()), l, func(c *snapshot.ShipperConfig) {
			c.KnownShippedIndex = func() uint64 { return 7 }
		})
		run, cancel := context.WithCancel(t.Context())
		go s.Run(run)
		time.Sleep(time.Minute)
		if st := s.Status(); st.Error == "" || st.IndexBeforeTruncation != 0 || st.ShippedIndex != 0 ||
			len(m.objects) > 0 {
			t.Errorf("%+v, and %d objects", st, len(m.objects))
		}
		cancel()
		synctest.Wait()
	})
}

// unlisted is a bucket that cannot be listed.
type unlisted struct{ *memory }

func (unlisted) List(context.Context, string, string) iter.Seq2[snapshot.Object, error] {
	return func(yield func(snapshot.Object, error) bool) { yield(snapshot.Object{}, errStore) }
}

// A peer that stores what another one has stored learns that it is there. Nothing else counts as
// stored.
func TestWhatCountsAsStored(t *testing.T) {
	t.Parallel()
	m := newMemory()
	a := snapshot.New(m, "", t.TempDir())
	put := func() (snapshot.ObjectInfo, error) {
		item, _, err := a.PutSnapshot(ctx, head(1, 0, 5), box(1), func(w io.Writer) error {
			_, err := io.WriteString(w, "state")
			return err
		}, nil)
		return item, err
	}
	first := must[snapshot.ObjectInfo](t)(put())
	if again, err := put(); again.Name != first.Name || err == nil {
		t.Errorf("again: %s, %v", again.Name, err)
	}
	m.objects[first.Name] = m.objects[first.Name][:40]
	second := must[snapshot.ObjectInfo](t)(put())
	if again, err := put(); second.Name == first.Name || again.Name != second.Name || err == nil {
		t.Errorf("after it was cut: %s, then %s, %v", second.Name, again.Name, err)
	}
	list, findings := ours(t, a, 5)
	if len(list) != 1 || list[0].Name != second.Name || len(findings.Altered) != 1 {
		t.Errorf("%v, %v", list, findings)
	}
}

func TestSnapshotsAreEqualByHashOrContent(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		hashes [2]byte // 0 means unknown
		second string
		want   error
	}{
		{[2]byte{1, 1}, "b", snapshot.ErrExists},
		{[2]byte{1, 2}, "a", snapshot.ErrExists},
		{[2]byte{1, 2}, "b", nil},
		{[2]byte{0, 0}, "b", nil},
	} {
		a, h := snapshot.New(newMemory(), "", t.TempDir()), head(1, 0, 5)
		var err error
		for i, state := range []string{"a", c.second} {
			h.StateHash[0] = c.hashes[i]
			write := func(w io.Writer) error { return errOf(io.WriteString(w, state)) }
			_, _, err = a.PutSnapshot(ctx, h, box(1), write, nil)
		}
		if !errors.Is(err, c.want) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

// Credentials that may only write cannot compare, so a taken name counts as stored.
func TestTakenNameThatCannotBeRead(t *testing.T) {
	t.Parallel()
	for read, want := range map[error]error{
		snapshot.ErrForbidden: snapshot.ErrExists, snapshot.ErrNotFound: snapshot.ErrNotFound,
		snapshot.ErrCorrupt: nil, snapshot.ErrHeaderMismatch: nil,
	} {
		a := snapshot.New(&unreadable{memory: newMemory(), err: read}, "", "")
		putSegment(t, a, 1, 1, 1)
		if _, err := a.PutSegment(ctx, head(1, 1, 1), box(1), nil, nil); !errors.Is(err, want) {
			t.Errorf("%v: %v, want %v", read, err, want)
		}
	}
}

func TestOneFindingIsReported(t *testing.T) {
	t.Parallel()
	one := []snapshot.ObjectInfo{{Object: snapshot.Object{Name: "x"}}}
	for _, f := range []snapshot.TamperFindings{{Forged: one}, {NewerThanCommitIndex: one}, {Altered: one}} {
		if text := f.String(); !f.IsNonEmpty() || !strings.HasPrefix(text, "1 ") {
			t.Error(f.IsNonEmpty(), text)
		}
	}
}
