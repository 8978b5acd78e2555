package main

import (
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/tests/jepsen/history"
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
		r := &run{
			spec:    RunSpec{Duration: time.Minute},
			nemesis: nemesis.Nemesis{Faults: c.planned},
			faults:  make([]report.Fault, c.done),
		}
		if r.needsFault(c.lasted) != c.goesOn {
			t.Errorf("%+v", c)
		}
	}
}

// A peer without a disk may repeat a denial. A peer that is cut off may not even do that.
func TestWhatASilencedPeerMayAnswer(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		answer         string
		mayDeny, valid bool
	}{
		{"denied", true, true},
		{"allowed", true, false},
		{"denied", false, false},
	} {
		r := &run{recorder: history.NewRecorder()}
		r.recorder.Do(history.Op{Peer: 1}, func(op *history.Op) { op.Outcome, op.Out = history.OK, c.answer })
		r.checkFaultEffect(&report.Fault{Done: -inFlightGrace, End: time.Hour},
			nemesis.Fault{Silenced: []int{1}, MayDeny: c.mayDeny})
		if valid := len(r.problems) == 0; valid != c.valid {
			t.Errorf("%+v: %q", c, r.problems)
		}
	}
}

func TestFloodsAndDisksRunAlone(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]bool{
		"flood":             true,
		"hostile":           true,
		"kill-one+hostile":  true,
		"disk-stall-leader": true,
		"kill-one":          false,
	} {
		if needsExclusiveMachine(name) != want {
			t.Errorf("%s runs alone: %t", name, !want)
		}
	}
}
