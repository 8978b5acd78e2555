package check

import (
	"fmt"

	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// eventKindByFunction maps the functions of workloads to the names of events in watches.
var eventKindByFunction = map[string]string{"write": "put", "delete": "deleted"}

// change is an event of a watch. One entry of the log, with its index, may make many changes.
type change struct {
	index     uint64
	kind, key string
	version   int
}

// withoutPosition returns the part of a change that is known when its outcome is not.
func (e change) withoutPosition() change { return change{kind: e.kind, key: e.key} }

// Watches checks the events that watches received. A watch covers the indexes from its beginning to
// its last event. It must have received each acknowledged change in that range once, in the order
// of the log. It must not have received a change that was never made, or was made later. All
// watches at all peers must have received the same changes.
func Watches(ops []history.Op) Result {
	r := Result{Checker: "watches"}
	done, maybe := map[change]history.Op{}, map[change]bool{}
	for _, op := range ops {
		e := change{op.Index, eventKindByFunction[op.F], op.Key, op.Version}
		switch {
		case e.kind == "":
		case op.Outcome == history.Unknown:
			maybe[e.withoutPosition()] = true
		case op.Outcome == history.OK && op.Version > 0: // otherwise there was nothing to delete
			done[e] = op
		}
	}
	streams, finals := map[string]*watchStream{}, 0
	for _, op := range ops {
		if op.Outcome != history.OK || op.F != "begin" && op.F != "watch" {
			continue
		}
		r.Checked++
		to := uint64(op.Version)
		if op.F == "begin" {
			streams[op.Key] = &watchStream{begin: to, at: to, told: map[change]bool{}}
			continue
		}
		s := streams[op.Key]
		if op.Final {
			finals++
		}
		r.checkEvents(op, s, done, maybe)
		s.at = to
	}
	r.checkMissedEvents(streams, done)
	if finals == 0 {
		r.Undecided = "no watch came to the end"
	}
	return r
}

// checkEvents checks the events of one operation against the acknowledged changes and the possible ones.
func (r *Result) checkEvents(op history.Op, s *watchStream, done map[change]history.Op, maybe map[change]bool) {
	last, to := s.at+1, uint64(op.Version)
	for _, text := range elements(op.Out) {
		var e change
		if n, _ := fmt.Sscanf(text, "%d %s %s [%d]", &e.index, &e.kind, &e.key, &e.version); n != 4 {
			r.addViolation("%s: %q is no event", formatOp(op), text)
			continue
		}
		if s.told[e] {
			r.addViolation("%s was told %q twice", formatOp(op), text)
		}
		if e.index < last || e.index > to {
			r.addViolation("%s was told %q, out of order", formatOp(op), text)
		}
		last, s.told[e] = e.index, true
		switch made, acknowledged := done[e]; {
		case acknowledged && made.Call > op.Return:
			r.addViolation("%s was told %q before it was asked for: %s", formatOp(op), text, formatOp(made))
		case !acknowledged && !maybe[e.withoutPosition()]:
			r.addViolation("%s was told %q, which was not done", formatOp(op), text)
		}
	}
}

// watchStream is the range of indexes that one watch has covered, with the events that it received.
type watchStream struct {
	begin, at uint64
	told      map[change]bool
}

// checkMissedEvents finds changes that a watch did not receive, although they are in its range.
func (r *Result) checkMissedEvents(streams map[string]*watchStream, done map[change]history.Op) {
	told := map[change]bool{} // events that any watch received
	for _, s := range streams {
		for e := range s.told {
			told[e] = true
		}
	}
	for name, s := range streams {
		missed := func(e change, why string) {
			if e.index > s.begin && e.index <= s.at && !s.told[e] {
				r.addViolation("watch %s came from index %d to %d and was not told of %v, %s",
					name, s.begin, s.at, e, why)
			}
		}
		for e, op := range done {
			missed(e, formatOp(op))
		}
		for e := range told {
			missed(e, "as another watch was")
		}
	}
}
