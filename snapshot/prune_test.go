package snapshot_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/snapshot"
)

// item returns the list entry of an object with this header.
func item(kind snapshot.Kind, incarnation, first, last uint64, at time.Time) snapshot.ObjectInfo {
	name := fmt.Sprintf("v1/%x/%020d/%s/", cluster, incarnation, kind)
	switch kind {
	case snapshot.KindSnapshot:
		name += fmt.Sprintf("%020d-%020d", last, 3)
	case snapshot.KindLogSegment:
		name += fmt.Sprintf("%020d-%020d", first, last)
	case snapshot.KindKeyring:
		name += fmt.Sprintf("%020d-%08x", last, last)
	}
	i, ok := snapshot.ParseObjectName(name + anyTag)
	if !ok {
		panic(name)
	}
	i.Size, i.Modified = 10, at
	return i
}

// drawArchive draws a random archive as shippers may leave it: logs of some incarnations, in
// segments with overlaps and gaps, occasional snapshots, and keyrings.
func drawArchive(t *rapid.T, incarnations uint64) (list []snapshot.ObjectInfo) {
	at := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	for incarnation := uint64(1); incarnation <= incarnations; incarnation++ {
		index := rapid.Uint64Range(1, 20).Draw(t, "start")
		gap := uint64(0) // no later segment covers this gap
		for range rapid.IntRange(0, 40).Draw(t, "objects") {
			at = at.Add(time.Duration(rapid.IntRange(0, 200).Draw(t, "hours")) * time.Hour / 4)
			switch rapid.IntRange(0, 9).Draw(t, "what") {
			case 0, 1, 2:
				list = append(list, item(snapshot.KindSnapshot, incarnation, 0, index, at))
			case 3:
				list = append(list, item(snapshot.KindKeyring, incarnation, 0, index, at))
			case 4: // a gap, usually with a snapshot after it
				index += 3
				gap = index
				if rapid.IntRange(0, 4).Draw(t, "closed") > 0 {
					list = append(list, item(snapshot.KindSnapshot, incarnation, 0, index, at))
				}
			default:
				first := index + 1 - min(index-gap, rapid.Uint64Range(0, 3).Draw(t, "overlap"))
				index += rapid.Uint64Range(1, 5).Draw(t, "entries")
				list = append(list, item(snapshot.KindLogSegment, incarnation, first, index, at))
			}
		}
	}
	slices.SortFunc(list, func(x, y snapshot.ObjectInfo) int { return strings.Compare(x.Name, y.Name) })
	return slices.CompactFunc(list, func(x, y snapshot.ObjectInfo) bool { return x.Name == y.Name })
}

func drawVerified(t *rapid.T, list []snapshot.ObjectInfo) map[string]bool {
	verified := map[string]bool{"v1/gone": true}
	for _, i := range list {
		if i.Kind == snapshot.KindSnapshot && rapid.IntRange(0, 3).Draw(t, "verified") == 0 {
			verified[i.Name] = true
		}
	}
	return verified
}

var drawPolicy = rapid.Custom(func(t *rapid.T) snapshot.Retention {
	n := rapid.IntRange(0, 4)
	return snapshot.Retention{
		Hourly:             n.Draw(t, "hourly"),
		Daily:              n.Draw(t, "daily"),
		Weekly:             n.Draw(t, "weekly"),
		Monthly:            n.Draw(t, "monthly"),
		MinNewestSnapshots: n.Draw(t, "minimum"),
	}
})

func has(list []snapshot.ObjectInfo) map[string]bool {
	m := map[string]bool{}
	for _, i := range list {
		m[i.Name] = true
	}
	return m
}

// reached returns the result of the plan for an index, and whether the log leads there.
func reached(list []snapshot.ObjectInfo, incarnation, index uint64) (how string, byLog bool) {
	plan, err := snapshot.PlanRestore(list, incarnation, index)
	var gap *snapshot.LogGapError
	switch {
	case errors.As(err, &gap):
		return "gap", true
	case err != nil:
		return err.Error(), true
	}
	return fmt.Sprint(plan.TargetIndex), len(plan.Segments) > 0
}

func TestRetain(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		list := drawArchive(t, rapid.Uint64Range(1, 3).Draw(t, "incarnations"))
		verified, policy := drawVerified(t, list), drawPolicy.Draw(t, "policy")
		keep, drop := snapshot.SplitByRetention(list, policy, verified)
		kept := has(keep)
		if len(keep)+len(drop) != len(list) || len(kept) != len(keep) ||
			slices.ContainsFunc(drop, func(i snapshot.ObjectInfo) bool { return kept[i.Name] }) {
			t.Fatal("what stays and what goes are not what there is")
		}

		var proof snapshot.ObjectInfo // newest verified snapshot
		newest := uint64(0)
		for _, i := range list {
			newest = max(newest, i.Incarnation)
			if i.Kind == snapshot.KindSnapshot && verified[i.Name] &&
				(i.Incarnation > proof.Incarnation ||
					i.Incarnation == proof.Incarnation && i.LastIndex > proof.LastIndex) {
				proof = i
			}
		}
		if proof.Name == "" && len(drop) > 0 {
			t.Fatalf("nothing was verified, and %d objects go", len(drop))
		}
		if proof.Name != "" && !kept[proof.Name] {
			t.Fatalf("the last verified snapshot goes: %s", proof.Name)
		}
		if k, err := newestKeyring(list); err == nil && !kept[k.Name] {
			t.Fatal("the newest keyring goes")
		}
		for _, i := range drop {
			if i.Incarnation > proof.Incarnation || i.Incarnation == proof.Incarnation && i.Incarnation != newest {
				t.Fatalf("%s goes, and no newer incarnation has a verified snapshot", i.Name)
			}
			if i.Kind != snapshot.KindSnapshot && i.Incarnation == proof.Incarnation && i.LastIndex > proof.LastIndex {
				t.Fatalf("%s goes, which is after the last verified snapshot %s", i.Name, proof.Name)
			}
		}

		// Every index that was restorable from the oldest kept snapshot on is still restorable.
		oldest, last := map[uint64]uint64{}, map[uint64]uint64{}
		for _, i := range list {
			last[i.Incarnation] = max(last[i.Incarnation], i.LastIndex)
			if at, there := oldest[i.Incarnation]; i.Kind == snapshot.KindSnapshot && kept[i.Name] &&
				(!there || i.LastIndex < at) {
				oldest[i.Incarnation] = i.LastIndex
			}
		}
		for incarnation, from := range oldest {
			for index := from; index <= last[incarnation]+1; index++ {
				before, byLog := reached(list, incarnation, index)
				if after, _ := reached(keep, incarnation, index); before != after && byLog {
					t.Fatalf("incarnation %d, index %d: %s before and %s after", incarnation, index, before, after)
				}
			}
		}
		before, _ := reached(list, 0, 0)
		if after, _ := reached(keep, 0, 0); before != after {
			t.Fatalf("as far as it goes: %s before and %s after", before, after)
		}
		// The keyring that was in force at any kept snapshot is kept.
		for _, s := range keep {
			if s.Kind != snapshot.KindSnapshot {
				continue
			}
			inForce := func(list []snapshot.ObjectInfo) string {
				k, _ := newestKeyring(slices.DeleteFunc(slices.Clone(list), func(k snapshot.ObjectInfo) bool {
					return k.Incarnation > s.Incarnation || k.Incarnation == s.Incarnation && k.LastIndex > s.LastIndex
				}))
				return k.Name
			}
			if before, after := inForce(list), inForce(keep); before != after {
				t.Fatalf("keyring at %s: %q before and %q after", s.Name, before, after)
			}
		}

		if _, more := snapshot.SplitByRetention(keep, policy, verified); len(more) > 0 {
			t.Fatalf("a second time %s goes, too", more[0].Name)
		}
		// A policy that keeps more never keeps less of anything.
		wider := policy
		for _, n := range []*int{
			&wider.Hourly, &wider.Daily, &wider.Weekly, &wider.Monthly, &wider.MinNewestSnapshots,
		} {
			*n += rapid.IntRange(0, 2).Draw(t, "more")
		}
		wide, _ := snapshot.SplitByRetention(list, wider, verified)
		for _, i := range keep {
			if !has(wide)[i.Name] {
				t.Fatalf("%s stays under %+v and not under %+v", i.Name, policy, wider)
			}
		}
	})
}

// An object that is deleted early would not be kept later.
func TestRetainInSteps(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		list := drawArchive(t, 1)
		policy := drawPolicy.Draw(t, "policy")
		slices.SortStableFunc(list, func(x, y snapshot.ObjectInfo) int { return x.Modified.Compare(y.Modified) })
		early := list[:rapid.IntRange(0, len(list)).Draw(t, "early")]
		verified := drawVerified(t, early)
		_, gone := snapshot.SplitByRetention(early, policy, verified)
		keep, _ := snapshot.SplitByRetention(list, policy, verified)
		for _, i := range gone {
			if has(keep)[i.Name] {
				t.Fatalf("%s went, and later it would have stayed", i.Name)
			}
		}
	})
}

func TestRetainCounts(t *testing.T) {
	t.Parallel()
	// One snapshot every half hour for 100 days. The first is from Thursday, 1 January.
	var list []snapshot.ObjectInfo
	verified := map[string]bool{}
	start := time.Date(2026, 1, 1, 0, 30, 0, 0, time.UTC)
	for n := range 100 * 48 {
		list = append(list, item(snapshot.KindSnapshot, 1, 0, uint64(n+1), start.Add(time.Duration(n)*30*time.Minute)))
	}
	verified[list[len(list)-1].Name] = true
	snapshots := list
	when := func(policy snapshot.Retention) (times []string) {
		keep, _ := snapshot.SplitByRetention(list, policy, verified)
		for _, i := range keep {
			if i.Kind != snapshot.KindSnapshot {
				continue
			}
			times = append(times, i.Modified.Format("01-02T15:04"))
		}
		return times
	}
	for _, tc := range []struct {
		policy snapshot.Retention
		want   []string
	}{
		{snapshot.Retention{}, []string{"04-11T00:00"}},
		{snapshot.Retention{MinNewestSnapshots: 3}, []string{"04-10T23:00", "04-10T23:30", "04-11T00:00"}},
		{snapshot.Retention{Hourly: 3}, []string{"04-10T22:30", "04-10T23:30", "04-11T00:00"}},
		{snapshot.Retention{Daily: 3}, []string{"04-09T23:30", "04-10T23:30", "04-11T00:00"}},
		{snapshot.Retention{Weekly: 3}, []string{"03-29T23:30", "04-05T23:30", "04-11T00:00"}},
		{snapshot.Retention{Monthly: 9}, []string{"01-31T23:30", "02-28T23:30", "03-31T23:30", "04-11T00:00"}},
	} {
		// With a complete log, and without one.
		for _, log := range [][]snapshot.ObjectInfo{nil, {item(snapshot.KindLogSegment, 1, 1, 100*48, start)}} {
			list = append(slices.Clone(log), snapshots...)
			if got := when(tc.policy); !slices.Equal(got, tc.want) {
				t.Errorf("%+v keeps %d: %.200q, want %q", tc.policy, len(got), fmt.Sprint(got), tc.want)
			}
		}
	}
}

// stubborn is a bucket that retains some objects and fails for others.
type stubborn struct {
	*memory
	mu            sync.Mutex
	retains, fail string
	deleted       []string
}

func (s *stubborn) Delete(ctx context.Context, name string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.retains != "" && strings.Contains(name, s.retains):
		return fmt.Errorf("%w until tomorrow", snapshot.ErrRetentionLocked)
	case s.fail != "" && strings.Contains(name, s.fail):
		return errStore
	}
	s.deleted = append(s.deleted, name)
	return s.memory.Delete(ctx, name)
}

func TestPrune(t *testing.T) {
	t.Parallel()
	store := &stubborn{memory: newMemory(), retains: "snapshot/00000000000000000010-"}
	a := snapshot.New(store, "p", t.TempDir())
	newest := snapshot.ObjectInfo{}
	for i := range uint64(5) {
		newest = putSnapshot(t, a, 1, 10*i, wantState("empty", 1, 10*i))
		putSegment(t, a, 1, 10*i+1, 10*i+10)
		must[snapshot.ObjectInfo](t)(a.PutKeyring(ctx, head(1, 0, 10*i), box(1), fmt.Append(nil, "keyring ", i)))
	}
	other := [16]byte{9}
	h := head(1, 1, 10)
	h.ClusterID = other
	must[snapshot.ObjectInfo](t)(a.PutSegment(ctx, h, box(1), entriesOf(1, 10), nil))

	list := must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))
	verified := map[string]bool{newest.Name: true}
	_, drop := snapshot.SplitByRetention(list, snapshot.Retention{MinNewestSnapshots: 2}, verified)
	if len(drop) != 9 {
		t.Fatalf("%d go", len(drop))
	}
	store.fail = "/log/"
	done, err := a.Prune(ctx, drop)
	if !errors.Is(err, snapshot.ErrUnavailable) || done.DeletedCount != 2 || len(done.RetentionLockedObjects) != 1 ||
		done.LeftAfterErrorCount != 6 {
		t.Errorf("%+v, %v", done, err)
	}
	for _, name := range store.deleted {
		if !strings.Contains(name, "/snapshot/") {
			t.Errorf("%s went before the snapshots were gone", name)
		}
	}
	store.fail = ""
	list = must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))
	_, drop = snapshot.SplitByRetention(list, snapshot.Retention{MinNewestSnapshots: 2}, verified)
	done, err = a.Prune(ctx, drop)
	if err != nil || done.DeletedCount != 6 || len(done.RetentionLockedObjects) != 1 || done.LeftAfterErrorCount != 0 {
		t.Errorf("%+v, %v", done, err)
	}
	if state, last := replayed(t, a); last != 50 || state != wantState("empty", 1, 50) {
		t.Errorf("to %d: %s", last, state)
	}
	if left := must[[]snapshot.ObjectInfo](t)(a.List(ctx, other)); len(left) != 1 {
		t.Error("another cluster's object went")
	}
	if done, err := a.Prune(ctx, drop); err != nil || done.LeftAfterErrorCount != 0 {
		t.Errorf("again: %+v, %v", done, err)
	}
}

func TestPruneReportsBytesAndSortsRetainedObjects(t *testing.T) {
	t.Parallel()
	var at time.Time
	drop := []snapshot.ObjectInfo{
		item(snapshot.KindKeyring, 1, 0, 9, at), item(snapshot.KindSnapshot, 1, 0, 9, at),
		item(snapshot.KindLogSegment, 1, 1, 2, at), item(snapshot.KindLogSegment, 1, 3, 4, at),
	}
	done, err := snapshot.New(&stubborn{memory: newMemory(), retains: "9-"}, "", "").Prune(ctx, drop)
	if err != nil || done.DeletedBytes != 20 || !slices.Equal(done.RetentionLockedObjects, drop[:2]) {
		t.Errorf("%+v, %v", done, err)
	}
}

func TestPreviousIncarnationGoesAfterADrill(t *testing.T) {
	t.Parallel()
	var at time.Time
	list := []snapshot.ObjectInfo{
		item(snapshot.KindSnapshot, 1, 0, 1, at), item(snapshot.KindLogSegment, 1, 2, 9, at),
		item(snapshot.KindKeyring, 1, 0, 1, at), item(snapshot.KindKeyring, 2, 0, 9, at),
		item(snapshot.KindSnapshot, 2, 0, 9, at),
	}
	_, drop := snapshot.SplitByRetention(list, snapshot.Retention{}, has(list[4:]))
	if !slices.Equal(drop, list[:3]) {
		t.Errorf("%+v", drop)
	}
}
