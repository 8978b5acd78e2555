package check

import (
	"cmp"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// Lists checks lists that grow by compare-and-set. Each secret has one list. All reads must be
// prefixes of the same list. That list has every acknowledged element once, and no failed one.
// Reads and appends must also follow each other in real time.
//
// For such lists, this is linearizability. It needs no search, because the version of a secret is
// the length of its list.
func Lists(ops []history.Op) Result {
	r := Result{Checker: "append-only lists"}
	byKey := map[string][]history.Op{}
	for _, op := range ops {
		byKey[op.Key] = append(byKey[op.Key], op)
	}
	for _, key := range byKey {
		r.checkList(key)
	}
	return r
}

func elements(s string) []string {
	if s == "" {
		return nil
	}
	return strings.Split(s, ",")
}

// event is an operation with its place. The place of a read is the number of elements that it
// returned. The place of an append is the length of the list after it.
type event struct {
	history.Op
	position int
	append   bool
}

func (r *Result) checkList(ops []history.Op) {
	longest := longestRead(ops)
	place := map[string]int{}
	for i, e := range longest {
		if _, twice := place[e]; twice {
			r.addViolation("element %s is in the list twice", e)
		}
		place[e] = i + 1
	}
	appended := map[string]history.Op{}
	for _, op := range ops {
		if op.F == "append" {
			appended[op.In] = op
		}
	}
	var events []event
	taken := map[int]history.Op{}
	for _, op := range ops {
		r.Checked++
		if op.F == "append" && op.Outcome == history.OK {
			if other, twice := taken[op.Version]; twice {
				r.addViolation("%s and %s were acknowledged for one place", formatOp(op), formatOp(other))
			}
			taken[op.Version] = op
		}
		switch {
		case op.F == "read" && op.Outcome == history.OK:
			r.checkListRead(op, longest, appended)
			events = append(events, event{op, len(elements(op.Out)), false})
		case op.F == "append":
			at, there := place[op.In]
			switch {
			case op.Outcome == history.OK && !there && op.Version <= len(longest):
				r.addViolation("%s was acknowledged, and is not in the list", formatOp(op))
			// No read has seen this place yet. It counts all the same: a later read must not be shorter.
			case op.Outcome == history.OK && !there:
				events = append(events, event{op, op.Version, true})
			case op.Outcome == history.Failed && there:
				r.addViolation("%s failed, and is in the list", formatOp(op))
			case op.Outcome == history.OK && op.Version != at:
				r.addViolation("%s is at place %d", formatOp(op), at)
			}
			if there {
				events = append(events, event{op, at, true})
			}
		}
	}
	r.checkRealTimeOrder(events)
}

// longestRead returns the longest list that any read has seen.
func longestRead(ops []history.Op) []string {
	var longest []string
	for _, op := range ops {
		if l := elements(op.Out); op.F == "read" && op.Outcome == history.OK && len(l) > len(longest) {
			longest = l
		}
	}
	return longest
}

// checkListRead compares one read with the longest list, and with the appends by their elements.
func (r *Result) checkListRead(op history.Op, longest []string, appended map[string]history.Op) {
	l := elements(op.Out)
	if !slices.Equal(l, longest[:min(len(l), len(longest))]) {
		r.addViolation("%s is no prefix of %v", formatOp(op), longest)
	}
	if len(l) != op.Version {
		r.addViolation("%s: a list of %d elements after %d appends", formatOp(op), len(l), op.Version)
	}
	for _, e := range l {
		if a, there := appended[e]; !there || a.Call > op.Return {
			r.addViolation("%s has %s, which nobody had appended", formatOp(op), e)
		}
	}
}

// checkRealTimeOrder finds an operation whose place is before the place of another one, although that one had
// returned before the call.
func (r *Result) checkRealTimeOrder(events []event) {
	called, returned := slices.Clone(events), slices.Clone(events)
	slices.SortFunc(called, func(a, b event) int { return cmp.Compare(a.Call, b.Call) })
	slices.SortFunc(returned, func(a, b event) int { return cmp.Compare(a.Return, b.Return) })
	var farthest event
	next := 0
	for _, e := range called {
		for ; next < len(returned) && returned[next].Return < e.Call; next++ {
			if returned[next].position > farthest.position {
				farthest = returned[next]
			}
		}
		if e.position < farthest.position || e.append && e.position == farthest.position && farthest.position > 0 {
			r.addViolation("%s is at place %d, and was called after %s, at place %d",
				formatOp(e.Op), e.position, formatOp(farthest.Op), farthest.position)
		}
	}
}
