package main

import (
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/tests/jepsen/nemesis"
	"github.com/spike-ha/spike-ha/tests/jepsen/report"
)

// No attack ends before its first fault, however slow the machine is.
func TestAttackNeedsAFault(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		planned, done int
		lasted        time.Duration
		goesOn        bool
	}{
		{0, 0, time.Hour, true},
		{0, 1, time.Second, true},
		{0, 1, time.Hour, false},
		{2, 1, time.Hour, true},
		{2, 2, time.Second, false},
	} {
		r := &run{cell: Cell{Length: time.Minute}, nemesis: nemesis.Nemesis{Faults: c.planned}, faults: make([]report.Fault, c.done)}
		if r.needsFault(c.lasted) != c.goesOn {
			t.Errorf("%+v", c)
		}
	}
}
