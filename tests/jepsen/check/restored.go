package check

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// Restored checks a set of secrets while operators sometimes restore the whole cluster to an
// earlier index.
//
// Acknowledgements and restores have indexes, so the correct content at each index is known. Each
// read, of one element or of all, must show the content at one index. That index covers all changes
// that were acknowledged or shown before the read was called. It covers no change that was called
// after the read returned.
//
// A restore that is incomplete, or was made at one peer only, matches no index. Elements of unknown
// outcome may be present or not.
func Restored(ops []history.Op) Result {
	r := Result{Checker: "restores"}
	l := timeline{added: map[string]history.Op{}}
	for _, op := range ops {
		switch {
		case op.F == "restore" && op.Outcome == history.Unknown:
			r.Undecided = "the log index of a restore is unknown: " + op.Error
			return r
		case op.F == "restore" && op.Outcome == history.OK:
			to, err := strconv.ParseUint(op.In, 10, 64)
			if err != nil || to >= op.Index {
				r.addViolation("%s at index %d does not go back", formatOp(op), op.Index)
				return r
			}
			l.restores = append(l.restores, rollback{at: op.Index, to: to})
		case op.F == "add":
			l.added[op.Key] = op
		}
	}
	l.build(ops)
	finals := 0
	for _, read := range slices.SortedStableFunc(slices.Values(ops), byReturn) {
		if read.Outcome != history.OK || read.F != "list" && read.F != "read" {
			continue
		}
		r.Checked++
		if read.Final && read.F == "list" {
			finals++
		}
		if wrong := l.checkRead(read); wrong != "" {
			r.addViolation("a %s at peer %d, process %d, called at %s: %s",
				read.F, read.Peer, read.Process, read.Call.Round(time.Microsecond), wrong)
		}
	}
	switch {
	case finals == 0:
		r.Undecided = "no final read of the set succeeded"
	case !l.hasEffectiveRestore():
		r.Undecided = "no restore took an acknowledged element back"
	}
	return r
}

// rollback is a restore. At index at, it returns everything to the state at index to.
type rollback struct{ at, to uint64 }

// timeline holds the known parts of the log.
type timeline struct {
	added         map[string]history.Op
	known         []history.Op // acknowledged elements, sorted by index
	restores      []rollback   // restores, sorted by index
	changeIndexes []uint64     // indexes at which the set changes
	// Acknowledged changes by their returns. Each has the highest index so far.
	returned []history.Op
	// The same changes by their calls. Each has the lowest index from there on.
	called []history.Op
	// Reads by their returns. Each has the highest index that was shown so far.
	shown []history.Op
}

func byReturn(a, b history.Op) int { return cmp.Compare(a.Return, b.Return) }

// lastIndexBefore returns the index of the last operation in list that returned before t.
func lastIndexBefore(list []history.Op, t time.Duration) uint64 {
	i, _ := slices.BinarySearchFunc(list, t, func(op history.Op, t time.Duration) int {
		return cmp.Compare(op.Return, t)
	})
	if i == 0 {
		return 0
	}
	return list[i-1].Index
}

func (l *timeline) build(ops []history.Op) {
	for _, op := range ops {
		if op.Outcome != history.OK || op.Index == 0 || op.F != "add" && op.F != "restore" {
			continue
		}
		l.changeIndexes, l.returned = append(l.changeIndexes, op.Index), append(l.returned, op)
		if op.F == "add" {
			l.known = append(l.known, op)
		}
	}
	l.called = slices.Clone(l.returned)
	slices.Sort(l.changeIndexes)
	l.changeIndexes = slices.Compact(l.changeIndexes)
	slices.SortFunc(l.known, func(a, b history.Op) int { return cmp.Compare(a.Index, b.Index) })
	slices.SortFunc(l.restores, func(a, b rollback) int { return cmp.Compare(a.at, b.at) })
	slices.SortFunc(l.returned, byReturn)
	slices.SortFunc(l.called, func(a, b history.Op) int { return cmp.Compare(a.Call, b.Call) })
	for i := 1; i < len(l.returned); i++ {
		l.returned[i].Index = max(l.returned[i].Index, l.returned[i-1].Index)
	}
	for i := len(l.called) - 2; i >= 0; i-- {
		l.called[i].Index = min(l.called[i].Index, l.called[i+1].Index)
	}
}

// contains reports whether the element that was added at index is in the state at place. A restore
// leaves the elements of the place to which it goes back. An earlier restore may have changed those
// too.
func (l *timeline) contains(index, place uint64) bool {
	if index > place {
		return false
	}
	for _, r := range slices.Backward(l.restores) {
		if r.at <= place && index <= r.at {
			return l.contains(index, r.to)
		}
	}
	return true
}

// allowedIndexes returns the indexes that a read may show. Each of them covers all changes that had
// returned when the read was called. None covers a change that was called after the read returned.
func (l *timeline) allowedIndexes(read history.Op) []uint64 {
	from := max(lastIndexBefore(l.returned, read.Call), lastIndexBefore(l.shown, read.Call))
	i, _ := slices.BinarySearchFunc(l.called, read.Return, func(op history.Op, t time.Duration) int {
		return cmp.Compare(op.Call, t+1)
	})
	begin, _ := slices.BinarySearch(l.changeIndexes, from+1)
	end := len(l.changeIndexes)
	if i < len(l.called) {
		end, _ = slices.BinarySearch(l.changeIndexes, l.called[i].Index)
	}
	return append([]uint64{from}, l.changeIndexes[begin:max(begin, end)]...)
}

// checkRead returns the error of a read at the index that explains it best, or "" when an index
// explains it. The caller must pass the reads in the order of their returns.
func (l *timeline) checkRead(read history.Op) string {
	seen, among := l.observed(read)
	for e := range seen {
		if op, asked := l.added[e]; !asked || op.Outcome == history.Failed || op.Call > read.Return {
			return e + " was never added"
		}
		if read.F == "read" && read.Out != l.added[e].In {
			return fmt.Sprintf("it shows %q, and %s", read.Out, formatOp(l.added[e]))
		}
	}
	var best []history.Op
	at := uint64(0)
	for i, place := range l.allowedIndexes(read) {
		var wrong []history.Op
		for _, op := range among {
			if l.contains(op.Index, place) != seen[op.Key] {
				wrong = append(wrong, op)
			}
			if i > 0 && len(wrong) >= len(best) {
				break
			}
		}
		if i == 0 || len(wrong) < len(best) {
			best, at = wrong, place
		}
		if len(best) == 0 {
			read.Index = max(at, lastIndexBefore(l.shown, history.Forever))
			l.shown = append(l.shown, read)
			return ""
		}
	}
	return l.describe(best, at)
}

// observed returns the elements that a read has seen, and the acknowledged ones that it could have seen.
func (l *timeline) observed(read history.Op) (map[string]bool, []history.Op) {
	seen, among := map[string]bool{}, l.known
	if read.F == "list" {
		for _, e := range elements(read.Out) {
			seen[e] = true
		}
	} else {
		among = nil
		if op, asked := l.added[read.Key]; asked && op.Outcome == history.OK {
			among = []history.Op{op}
		}
		if read.Version > 0 {
			seen[read.Key] = true
		}
	}
	return seen, among
}

// describe describes the first of some wrong elements at an index.
func (l *timeline) describe(wrong []history.Op, place uint64) string {
	first, what := wrong[0], "is missing"
	switch {
	case first.Index > place:
		what = "came later, and is there"
	case !l.contains(first.Index, place):
		what = "was taken back by a restore, and is there"
	}
	return fmt.Sprintf("%s, at index %d, %s, the first of %d such elements, as of index %d",
		formatOp(first), first.Index, what, len(wrong), place)
}

// hasEffectiveRestore reports whether a restore removed an acknowledged element.
func (l *timeline) hasEffectiveRestore() bool {
	return slices.ContainsFunc(l.restores, func(r rollback) bool {
		return slices.ContainsFunc(l.known, func(op history.Op) bool {
			return l.contains(op.Index, r.at-1) && !l.contains(op.Index, r.at)
		})
	})
}
