package snapshot_test

import (
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/snapshot"
)

// Behind never returns less than the true age of a change. While no reading was dropped, it is too
// high by at most one reading.
func TestCommitTrackerReportsLag(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		now, committed := time.Unix(0, 0), uint64(rapid.IntRange(0, 5).Draw(t, "at first"))
		started := now
		c := snapshot.NewCommitTracker(func() uint64 { return committed }, func() time.Time { return now })
		when := map[uint64]time.Time{} // time of each commit
		steps := rapid.SampledFrom([]int{50, 20000}).Draw(t, "steps")
		seed := rapid.Uint64().Draw(t, "seed")
		first := committed
		for range steps {
			seed = seed*6364136223846793005 + 1442695040888963407
			for range seed >> 62 {
				committed++
				when[committed] = now.Add(time.Duration(seed>>40) % snapshot.LookEvery)
			}
			now = now.Add(snapshot.LookEvery)
			c.Look()
		}
		for index := first; index <= committed; index++ {
			got, want := c.AgeOfOldestCommitAfter(index), time.Duration(0)
			if index < committed {
				want = now.Sub(when[index+1])
			}
			if got < want || steps == 50 && got > want+snapshot.LookEvery || got > now.Sub(started) {
				t.Fatalf("after %d of %d: %s, it is %s", index, committed, got, want)
			}
			if steps > 50 {
				index += 500
			}
		}
	})
}
