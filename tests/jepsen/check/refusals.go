package check

import (
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// expected are the codes of refusals that an attack explains. These refusals are violations:
//
//   - an internal error
//   - a record that cannot be decrypted
//   - an invalid request
//   - a denial; all clients are superusers, except in the workload grants, which treats a denial as
//     an answer
var expected = []secret.Code{secret.CodeNotFound, secret.CodeConflict, secret.CodeSealed, secret.CodeUnavailable, secret.CodeOverloaded,
	secret.CodeUnknown, secret.CodeExpired, secret.CodeForgotten}

// Refusals finds operations that were refused for a reason that no attack explains.
func Refusals(ops []history.Op) Result {
	r := Result{Checker: "refusals"}
	for _, op := range ops {
		if op.Outcome == history.OK {
			continue
		}
		r.Checked++
		for code := range strings.FieldsSeq(op.Codes) {
			if !slices.Contains(expected, secret.Code(code)) {
				r.violate("%s was refused with %q: %s", show(op), code, op.Error)
			}
		}
	}
	return r
}
