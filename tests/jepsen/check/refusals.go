package check

import (
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// expectedErrorCodes are the codes of refusals that an attack explains. These refusals are violations:
//
//   - an internal error
//   - a record that cannot be decrypted
//   - an invalid request
//   - a denial; all clients are superusers, except in the workload grants, which treats a denial as
//     an answer
var expectedErrorCodes = []secret.Code{
	secret.CodeNotFound, secret.CodeConflict, secret.CodeSealed, secret.CodeUnavailable, secret.CodeOverloaded,
	secret.CodeOutcomeUnknown, secret.CodeWriteIDExpired, secret.CodeWatchIndexCompacted,
}

// Refusals finds operations that were refused for a reason that no attack explains.
func Refusals(ops []history.Op) Result {
	r := Result{Checker: "refusals"}
	for _, op := range ops {
		if op.Outcome == history.OK {
			continue
		}
		r.Checked++
		for code := range strings.FieldsSeq(op.Codes) {
			if !slices.Contains(expectedErrorCodes, secret.Code(code)) {
				r.addViolation("%s was refused with %q: %s", formatOp(op), code, op.Error)
			}
		}
	}
	return r
}
