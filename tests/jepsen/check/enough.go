package check

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// minOpsPerPeer is how many operations of a workload each peer must have answered. It is small because a
// peer may answer very few. In one run, all peers were killed repeatedly, on two processors with a
// load of thirty. There, a peer answered five operations of the bank in thirty seconds.
const minOpsPerPeer = 3

// kind returns the kind of an answered operation: its function, and its answer if that is one of a
// few. A write with an expected version is a kind of its own, and so is a conflict.
func kind(op history.Op) string {
	f := op.F
	if f == "write" && op.Expect != history.AnyVersion {
		f = "compare-and-set"
	}
	if slices.Contains([]string{"allowed", "denied", "conflict", "not found"}, op.Out) {
		return f + " " + op.Out
	}
	return f
}

// EnoughOps checks that the operations of a workload mean something:
//
//   - Each kind that the workload depends on was answered at least once.
//   - Each peer answered at least a few operations.
//   - Each peer answered the last read, whose function is final, if the workload has one.
//
// This finds a peer that hangs for one workload and serves the others.
func EnoughOps(ops []history.Op, kinds []string, final string, peers int) Result {
	r := Result{Checker: "enough answers"}
	seen, answered, finals := map[string]bool{}, map[int]int{}, map[int]bool{}
	for _, op := range ops {
		if op.Codes == string(secret.CodeConflict) { // a conflict is an answer too
			answered[op.Peer]++
		}
		if op.Outcome != history.OK {
			continue
		}
		r.Checked++
		seen[kind(op)] = true
		answered[op.Peer]++
		if op.Final && op.F == final {
			finals[op.Peer] = true
		}
	}
	var missing []string
	for _, k := range kinds {
		if !seen[k] {
			missing = append(missing, "none was answered that is \""+k+"\"")
		}
	}
	for i := range peers {
		if answered[i] < minOpsPerPeer {
			missing = append(missing, fmt.Sprintf("peer %d answered %d operations", i, answered[i]))
		}
		if final != "" && !finals[i] {
			missing = append(missing, fmt.Sprintf("no last look at peer %d was answered", i))
		}
	}
	r.Undecided = strings.Join(missing, "; ")
	return r
}
