package check

import (
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// Indices checks the indexes in acknowledgements. A change that was called after another one was
// acknowledged must have a later index. Concurrent changes may share an index.
func Indices(ops []history.Op) Result {
	r := Result{Checker: "order of changes"}
	var byCall []history.Op
	for _, op := range ops {
		if op.Outcome == history.OK && op.Index > 0 {
			byCall = append(byCall, op)
		}
	}
	r.Checked = len(byCall)
	byReturn := slices.Clone(byCall)
	slices.SortFunc(byCall, func(a, b history.Op) int { return int(a.Call - b.Call) })
	slices.SortFunc(byReturn, func(a, b history.Op) int { return int(a.Return - b.Return) })
	var latest history.Op // change with the highest index among those acknowledged before the call
	before := func(t time.Duration) bool { return len(byReturn) > 0 && byReturn[0].Return < t }
	for _, op := range byCall {
		for ; before(op.Call); byReturn = byReturn[1:] {
			if byReturn[0].Index > latest.Index {
				latest = byReturn[0]
			}
		}
		if op.Index <= latest.Index {
			r.addViolation("%s is at index %d, and was called after %s was acknowledged at %d",
				formatOp(op), op.Index, formatOp(latest), latest.Index)
		}
	}
	return r
}
