// Package check judges histories. Each checker uses only the history, and does not rely on anything
// that clients did not see. A violation is a result that no interleaving of the operations
// explains.
package check

import (
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// Result is the result of a checker.
type Result struct {
	Checker    string
	Violations []string // empty when none was found
	Undecided  string   // reason why the history could not be judged; this does not count as a success
	Checked    int      // number of operations that were examined
	Drawing    []byte   // HTML drawing of a history that no order explains, if there is one
}

func (r *Result) addViolation(format string, args ...any) {
	if len(r.Violations) < 20 { // the first ones are enough
		r.Violations = append(r.Violations, fmt.Sprintf(format, args...))
	}
}

// Checker is a function that judges a history.
type Checker func([]history.Op) Result

func formatOp(op history.Op) string {
	until := "…"
	if op.Return != history.Forever {
		until = op.Return.Round(time.Microsecond).String()
	}
	return fmt.Sprintf("[%s–%s, process %d at peer %d: %s %s %s → %s %s v%d]", op.Call.Round(time.Microsecond), until,
		op.Process, op.Peer, op.F, op.Key, op.In, op.Outcome, op.Out, op.Version)
}
