package timeslice_test

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/spike-ha/spike-ha/internal/timeslice"
	"github.com/spike-ha/spike-ha/secret"
)

// An identity with many steps takes no more turns than one with a single step. A caller that leaves
// makes room, and its step is not done.
func TestIdentitiesGetEqualTimeSlices(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var long timeslice.Scheduler
		var wait sync.WaitGroup
		var order []string // guarded by the turns
		take := func(ctx context.Context, who string, want secret.Code) {
			wait.Go(func() {
				if err := long.RunSlice(ctx, who, func() { order = append(order, who) }); secret.CodeOf(err) != want {
					t.Errorf("%s: %v", who, err)
				}
			})
			synctest.Wait() // until it stands in line
		}
		err := long.RunSlice(t.Context(), "first", func() {
			gone, leave := context.WithCancel(t.Context())
			take(gone, "gone", secret.CodeOverloaded)
			for range 3 {
				take(t.Context(), "greedy", "")
			}
			take(t.Context(), "modest", "")
			leave()
			synctest.Wait()
		})
		wait.Wait()
		if err != nil || !slices.Equal(order, []string{"greedy", "modest", "greedy", "greedy"}) {
			t.Errorf("%q, %v", order, err)
		}
	})
}

// A request that needs several lines waits for none while it keeps another one from its turn.
func TestLockAllDoesNotDeadlock(t *testing.T) {
	t.Parallel()
	var lines timeslice.KeyedMutex
	var wait sync.WaitGroup
	count := 0 // guarded by the line "b"
	for _, names := range [][]string{{"a", "b"}, {"b", "a", "b"}, {"c", "b"}, {"b", "c"}} {
		wait.Go(func() {
			for range 1000 {
				leave, err := lines.LockAll(t.Context(), names)
				if err != nil {
					t.Error(err)
					return
				}
				count++
				leave()
			}
		})
	}
	wait.Wait()
	if count != 4000 {
		t.Errorf("%d turns", count)
	}
}
