package snapshot_test

import (
	"context"
	"errors"
	"io"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/snapshot"
)

func hour(n int) time.Time { return time.Unix(1700000000, 0).Add(time.Duration(n) * time.Hour) }

// dated returns an archive with snapshots of index 1, 2, …. The cluster made them at the hours in made, and
// the backend has them from the hours in stored.
func dated(t *testing.T, made, stored []int) (*snapshot.Archive, []snapshot.ObjectInfo) {
	t.Helper()
	a := snapshot.New(newMemory(), "", t.TempDir())
	for i, at := range made {
		h := head(1, 0, uint64(i+1))
		h.Created = hour(at)
		if _, _, err := a.PutSnapshot(ctx, h, box(1), func(io.Writer) error { return nil }, nil); err != nil {
			t.Fatal(err)
		}
	}
	list := must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))
	for i := range list {
		list[i].Modified = hour(stored[list[i].LastIndex-1])
	}
	return a, list
}

func TestIndexAtRefusesWrongTimes(t *testing.T) {
	t.Parallel()
	right := []int{1, 2, 3, 4, 5}
	for name, c := range map[string]struct {
		made, stored []int
		when         int
		want         uint64 // 0: refused
	}{
		"right clocks":           {right, right, 3, 3},
		"copied archive":         {right, []int{9, 9, 9, 9, 9}, 3, 3},
		"after a jump ahead":     {[]int{1, 99, 99, 4, 5}, right, 4, 0},
		"during a jump ahead":    {[]int{1, 99, 99, 99, 5}, right, 3, 0},
		"before a jump backward": {[]int{1, 2, -9, -8, 5}, right, 1, 0},
	} {
		a, list := dated(t, c.made, c.stored)
		got, err := a.LogIndexAtTime(ctx, list, 0, hour(c.when).Add(30*time.Minute))
		if got != c.want || errors.Is(err, snapshot.ErrUnreliableTimes) != (c.want == 0) {
			t.Errorf("%s: index %d, %v", name, got, err)
		}
	}
}

// A clock that jumps invents days. They must not displace the snapshots of real days.
func TestRetentionNeedsBothClocks(t *testing.T) {
	t.Parallel()
	right, wrong := []int{0, 24, 48, 48, 48}, []int{0, 24, 48, 480, 960}
	for _, times := range [][2][]int{{right, wrong}, {wrong, right}} {
		a, list := dated(t, times[0], times[1])
		_, drop, err := a.SplitByRetention(ctx, list, snapshot.Retention{Daily: 2}, map[string]bool{list[4].Name: true})
		if err != nil || len(drop) != 2 || drop[0].LastIndex != 1 || drop[1].LastIndex != 3 {
			t.Errorf("dropped %v, %v", drop, err)
		}
	}
}

// A date that no majority has confirmed selects no state, even if the backend cannot contradict it.
func TestIndexAtRefusesUnconfirmedTimes(t *testing.T) {
	t.Parallel()
	const count = 5
	for unknown := range 1 << count { // bit i: index i+1 has an unconfirmed date
		isKnown := func(index int) bool { return index < 1 || index > count || unknown>>(index-1)&1 == 0 }
		a, l := snapshot.New(newMemory(), "", t.TempDir()), new(log)
		for index := 1; index <= count; index++ {
			l.grow(1)
			made := hour(index)
			if !isKnown(index) {
				made = hour(count - index)
			}
			must[snapshot.ObjectInfo](t)(shipper(a, l, func(c *snapshot.ShipperConfig) {
				c.Now = func() time.Time { return made }
				c.IsClusterTimeKnown = func(context.Context) bool { return isKnown(index) }
			}).SaveSnapshot(ctx))
		}
		list := must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))
		for i := range list {
			list[i].Modified = hour(99)
		}
		for index := range count + 1 {
			got, err := a.LogIndexAtTime(ctx, list, 0, hour(index).Add(time.Minute))
			isCertain := isKnown(index) && isKnown(index+1)
			if errors.Is(err, snapshot.ErrUnreliableTimes) == isCertain || isCertain && got != uint64(index) {
				t.Errorf("unconfirmed %05b, after index %d: index %d, %v", unknown, index, got, err)
			}
		}
	}
}
