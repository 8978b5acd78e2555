package check

import (
	"slices"

	"github.com/anishathalye/porcupine"

	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// register is a secret that is only read and written. Its older versions do not matter. So
// different histories lead to the same state, and the search for an order is short.
type register struct {
	version int
	value   string
}

var registerModel = porcupine.Model{
	Init: func() any { return register{} },
	Step: func(state, input, _ any) (bool, any) {
		s, op := state.(register), input.(history.Op)
		if op.F == "read" { // a secret that does not exist has version 0
			return op.Version == s.version && (s.version == 0 || op.Out == s.value), s
		}
		fits := op.Expect == history.AnyVersion || op.Expect == s.version
		switch {
		case op.Out == "conflict":
			return !fits, s
		case !fits:
			return op.Outcome == history.Unknown && op.Version == 0, s
		}
		next := register{s.version + 1, op.In}
		// 0: the version is not known, see resolveUnknownOutcomes.
		return op.Version == next.version || op.Version == 0, next
	},
}

// isPlainRegister reports whether a secret was only read and written.
func isPlainRegister(ops []history.Op) bool {
	return !slices.ContainsFunc(ops, func(op history.Op) bool { return op.F != "read" && op.F != "write" })
}

// resolveUnknownOutcomes returns the history of a register with fewer unknown outcomes.
//
//   - A write of unknown outcome whose value was read made the version that was read.
//   - A write whose value was never read may have made a version that no other known write made.
//     When there is no such version, the write came last. It can only show in a conflict with the
//     last version. Without such a conflict, it is left out, because the history is the same
//     without it.
//   - A write that expected a version can only have made the next one. It is left out when another
//     write made that version.
func resolveUnknownOutcomes(ops []history.Op) (rest []history.Op) {
	written, read := map[string]int{}, map[string]int{}
	last := 0
	for _, op := range ops {
		if op.F == "write" {
			written[op.In]++
		} else if op.Version > 0 {
			read[op.Out] = op.Version
		}
		last = max(last, op.Version)
	}
	made := map[int]bool{}
	ops = slices.Clone(ops)
	for i, op := range ops {
		if op.F == "write" && op.Outcome == history.Unknown && written[op.In] == 1 {
			ops[i].Version = read[op.In]
		}
		if op.F == "write" && ops[i].Version > 0 {
			made[ops[i].Version] = true
		}
	}
	needed := slices.ContainsFunc(ops, func(op history.Op) bool { return op.Out == "conflict" && op.Expect == last })
	for v := 1; v <= last; v++ {
		needed = needed || !made[v]
	}
	for _, op := range ops {
		unseen := op.F == "write" && op.Outcome == history.Unknown && op.Version == 0 && written[op.In] == 1
		if unseen && (!needed || op.Expect != history.AnyVersion && made[op.Expect+1]) {
			continue
		}
		rest = append(rest, op)
	}
	return rest
}
