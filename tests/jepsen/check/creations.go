package check

import (
	"github.com/anishathalye/porcupine"

	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// creationModel is a secret that exists with a value, or does not exist. A refusal is an answer
// like any other. It shows whether the secret existed, and changes nothing, then or later.
var creationModel = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, _ any) (bool, any) {
		value, op := state.(string), input.(history.Op)
		unknown := op.Outcome == history.Unknown
		switch op.F {
		case "create":
			if value != "" {
				return unknown || op.Out == "conflict", value
			}
			return unknown || op.Out == "", op.In
		case "purge":
			return unknown || (value == "") == (op.Out == "not found"), ""
		}
		return op.Out == value, value
	},
}

// Creations checks secrets that are only created, purged and read.
func Creations(ops []history.Op) Result {
	return checkLinearizable("refusals are answers", func(ops []history.Op) (porcupine.Model, []history.Op) {
		return creationModel, ops
	}, ops)
}
