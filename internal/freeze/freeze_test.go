package freeze_test

import (
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/freeze"
)

func TestCountDetectsPause(t *testing.T) {
	t.Parallel()
	now := time.Now()
	c := freeze.New(func() time.Time { return now })
	for _, step := range []struct {
		after time.Duration
		want  uint64
	}{
		{freeze.MaxTickGap, 0},
		{freeze.MaxTickGap, 0},
		{freeze.MaxTickGap + 1, 1},
		{0, 1},
		{time.Second, 1},
		{time.Hour, 2},
		{-time.Hour, 2},
		{time.Second, 2},
	} {
		now = now.Add(step.after)
		if got := c.FreezeCount(); got != step.want {
			t.Errorf("%d standstills after %s more, want %d", got, step.after, step.want)
		}
	}
}

// While a machine is suspended, its monotonic clock may stop. Then only the wall clock shows the
// freeze.
func TestCountDetectsWallClockJump(t *testing.T) {
	t.Parallel()
	now := time.Now().Round(0)
	c := freeze.New(func() time.Time { return now })
	if now = now.Add(time.Minute); c.FreezeCount() != 1 {
		t.Error("not noticed")
	}
}
