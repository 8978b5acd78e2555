package backup

import (
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/fsm"
)

// A drill may be unable to start, for example while another one is running. Each such attempt
// leaves a record. So the next attempt comes after a minute, not at the next check.
func TestDrillDue(t *testing.T) {
	t.Parallel()
	view, now := fsm.New(fsm.Options{}).View(), time.Unix(1e9, 0)
	for _, c := range []struct {
		failed time.Time
		due    bool
	}{
		{time.Time{}, true},
		{now, false},
		{now.Add(-drillStartRetryInterval + 1), false},
		{now.Add(-drillStartRetryInterval), true},
		{now.Add(2 * drillStartRetryInterval), true},
	} {
		if got := isRestoreDrillDue(view, now, c.failed); got != c.due {
			t.Errorf("failed %v ago: %t", now.Sub(c.failed), got)
		}
	}
}
