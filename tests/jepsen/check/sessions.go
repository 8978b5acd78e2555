package check

import "github.com/spike-ha/spike-ha/tests/jepsen/history"

// Sessions checks reads of level "index", for which a peer asks no other peer. Each process must
// see its own writes. It must never see an older version of a secret than before, whichever process
// writes that secret. A version must have the value that was written with it.
func Sessions(ops []history.Op) Result {
	r := Result{Checker: "sessions"}
	type version struct {
		key    string
		number int
	}
	type value struct{ key, value string }
	written, by := map[version]string{}, map[value]history.Op{}
	for _, op := range ops {
		if op.F != "write" {
			continue
		}
		by[value{op.Key, op.In}] = op
		if op.Outcome == history.OK {
			written[version{op.Key, op.Version}] = op.In
		}
	}
	type session struct {
		process int
		key     string
	}
	newest := map[session]history.Op{}
	for _, op := range ops { // a process makes one operation after the other
		if op.Outcome != history.OK {
			continue
		}
		r.Checked++
		s := session{op.Process, op.Key}
		if last := newest[s]; op.Version < last.Version {
			r.addViolation("%s, after %s", formatOp(op), formatOp(last))
		} else {
			newest[s] = op
		}
		if op.F != "read" || op.Version == 0 {
			continue
		}
		if was, known := written[version{op.Key, op.Version}]; known && was != op.Out {
			r.addViolation("%s, but %q was written with that version", formatOp(op), was)
		}
		if w, there := by[value{op.Key, op.Out}]; !there || w.Outcome == history.Failed || w.Call > op.Return {
			r.addViolation("%s has what nobody had written", formatOp(op))
		}
	}
	return r
}
