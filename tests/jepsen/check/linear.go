package check

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// perKeyTimeout limits the search for an order in the history of one key. totalTimeout limits the search for all
// keys. Time and memory of the search grow exponentially with the number of operations of unknown
// outcome. So only one key is searched at a time.
const (
	perKeyTimeout = 20 * time.Second
	totalTimeout  = 2 * time.Minute
)

// checkLinearizable searches for an order of each key's operations that the model allows. The function
// of returns the model for a key, and the operations that matter.
func checkLinearizable(name string, of func([]history.Op) (porcupine.Model, []history.Op), ops []history.Op) Result {
	r := Result{Checker: name}
	byKey := map[string][]history.Op{}
	for _, op := range ops {
		if op.Outcome != history.Failed {
			byKey[op.Key] = append(byKey[op.Key], op)
			r.Checked++
		}
	}
	begun, undecided := time.Now(), 0
	for _, key := range slices.Sorted(maps.Keys(byKey)) {
		left := min(perKeyTimeout, totalTimeout-time.Since(begun))
		if left <= 0 {
			undecided++
			continue
		}
		model, list := of(byKey[key])
		model.DescribeOperation = func(in, _ any) string {
			op := in.(history.Op)
			return fmt.Sprintf("%s %s → %s %s v%d", op.F, op.In, op.Outcome, op.Out, op.Version)
		}
		var history []porcupine.Operation
		for _, op := range list {
			history = append(history, porcupine.Operation{
				ClientId: op.Process,
				Input:    op,
				Output:   op,
				Call:     int64(op.Call),
				Return:   int64(op.Return),
			})
		}
		result, info := porcupine.CheckOperationsVerbose(model, history, left)
		switch result {
		case porcupine.Illegal:
			r.addViolation("no order of the %d operations on %s explains their answers", len(byKey[key]), key)
			var drawing bytes.Buffer
			if r.Drawing == nil && porcupine.Visualize(model, info, &drawing) == nil {
				r.Drawing = drawing.Bytes()
			}
		case porcupine.Unknown:
			undecided++
		}
	}
	if undecided > 0 {
		r.Undecided = fmt.Sprintf("for %d of %d keys no order of the operations was found in time, and none excluded",
			undecided, len(byKey))
	}
	return r
}

// secretState is a secret with its versions, the oldest first. The newest is the current one.
type secretState struct {
	first    int // number of versions[0]
	versions []versionState
}

type versionState struct {
	value     string
	deleted   bool
	destroyed bool // permanently deleted
}

// maxVersions is the number of versions that a secret keeps.
const maxVersions = 10

// newest returns the number of the newest version, deleted or not; 0: there is none.
func (s secretState) newest() int { return s.first + len(s.versions) - 1 }

func (s secretState) write(value string) secretState {
	s.versions = append(slices.Clone(s.versions), versionState{value: value})
	if len(s.versions) > maxVersions {
		s.first, s.versions = s.first+1, s.versions[1:]
	}
	return s
}

// at returns the version with the given number, if the secret has it.
func (s secretState) at(version int) (versionState, bool) {
	if i := version - s.first; version > 0 && i >= 0 && i < len(s.versions) {
		return s.versions[i], true
	}
	return versionState{}, false
}

// versionOf returns the version that an operation names.
func versionOf(op history.Op) int {
	n, _ := strconv.Atoi(op.In)
	return n
}

// set changes the version with the given number, if the secret has it.
func (s secretState) set(version int, change func(*versionState)) secretState {
	if i := version - s.first; version > 0 && i >= 0 && i < len(s.versions) {
		s.versions = slices.Clone(s.versions)
		change(&s.versions[i])
	}
	return s
}

func remove(v *versionState)  { v.deleted = true }
func restore(v *versionState) { v.deleted = v.destroyed }
func destroy(v *versionState) { *v = versionState{deleted: true, destroyed: true} }

var secretModel = porcupine.Model{
	Init: func() any { return secretState{first: 1} },
	Equal: func(a, b any) bool {
		x, y := a.(secretState), b.(secretState)
		return x.first == y.first && slices.Equal(x.versions, y.versions)
	},
	Step: func(state, input, _ any) (bool, any) {
		s, op := state.(secretState), input.(history.Op)
		unknown := op.Outcome == history.Unknown
		switch op.F {
		case "read": // the answer is 0 when the newest version is deleted, or there is none
			v, there := s.at(s.newest())
			if !there || v.deleted {
				return op.Version == 0, s
			}
			return op.Version == s.newest() && op.Out == v.value, s
		case "write":
			fits := op.Expect == history.AnyVersion || op.Expect == s.newest()
			switch {
			case op.Out == "conflict":
				return !fits, s
			case !fits:
				return unknown, s
			}
			return unknown || op.Version == s.newest()+1, s.write(op.In)
		case "delete":
			// When the newest version is deleted already, the request succeeds, too.
			there := len(s.versions) > 0
			return unknown || there == (op.Out != "not found"), s.set(s.newest(), remove)
		// In is the version; the answer is 0 when it is deleted, destroyed, dropped, or does not
		// exist yet.
		case "read-version":
			v, there := s.at(versionOf(op))
			if !there || v.deleted {
				return op.Version == 0, s
			}
			return op.Version == versionOf(op) && op.Out == v.value, s
		// In is the version; the answer is "not found" unless it is deleted, and not destroyed.
		case "undelete":
			v, there := s.at(versionOf(op))
			possible := there && v.deleted && !v.destroyed
			return unknown || possible == (op.Out != "not found"), s.set(versionOf(op), restore)
		case "destroy": // In is the version, which need not exist; the secret must exist
			return unknown || len(s.versions) > 0 == (op.Out != "not found"), s.set(versionOf(op), destroy)
		}
		return false, s
	},
}

// Secrets checks operations on single secrets for linearizability: reads, writes, compare-and-set,
// deletions and undeletions.
func Secrets(ops []history.Op) Result {
	return checkLinearizable("linearizable", func(ops []history.Op) (porcupine.Model, []history.Op) {
		if isPlainRegister(ops) {
			return registerModel, resolveUnknownOutcomes(ops)
		}
		return secretModel, ops
	}, ops)
}

var grantModel = porcupine.Model{
	Init: func() any { return false },
	Step: func(state, input, _ any) (bool, any) {
		granted, op := state.(bool), input.(history.Op)
		switch op.F {
		case "grant":
			return true, true
		case "revoke":
			if op.Out == "not found" {
				return !granted, false
			}
			return granted || op.Outcome == history.Unknown, false
		case "read":
			return (op.Out == "allowed") == granted, granted
		case "setup": // creates the secret that is read
			return true, granted
		}
		return false, granted
	},
}

// Grants checks that each request is allowed or denied by the policy in force. This must hold at
// every peer as soon as a grant or a revocation is acknowledged.
func Grants(ops []history.Op) Result {
	return checkLinearizable("grants and revocations", func(ops []history.Op) (porcupine.Model, []history.Op) {
		return grantModel, ops
	}, ops)
}
