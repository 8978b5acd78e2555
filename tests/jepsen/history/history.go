// Package history records the answers that clients got from a cluster. Each operation has one
// record, with the request, the peer that was asked, the answer, and the times. The checkers know
// nothing else. The package imports no other package of this repository.
package history

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"sync"
	"time"
)

// Outcome is what a client knows about the effect of an operation.
type Outcome string

// The outcomes. Failed means that the operation certainly had no effect. A read without an answer
// is also Failed, because its effect does not matter.
const (
	OK      Outcome = "ok"
	Failed  Outcome = "fail"
	Unknown Outcome = "info" // it may take effect at any time after its call, or never
)

// Forever is the return time of an operation with an unknown outcome.
const Forever = time.Duration(math.MaxInt64)

// AnyPeer is the peer of a client that may ask any peer.
const AnyPeer = -1

// Op is one operation. The meaning of the later fields depends on the workload.
type Op struct {
	Workload string `json:"workload"`
	// Id of the process, which makes one operation at a time.
	Process int           `json:"process"`
	Peer    int           `json:"peer"` // peer that was asked
	Call    time.Duration `json:"call"` // time since the run began, on a monotonic clock
	Return  time.Duration `json:"return"`
	Outcome Outcome       `json:"outcome"`
	Error   string        `json:"error,omitempty"`
	Codes   string        `json:"codes,omitempty"` // codes of the error and of its causes

	F   string `json:"f"`             // function: read, write, …
	Key string `json:"key,omitempty"` // key that the function was applied to
	In  string `json:"in,omitempty"`
	// Expected version of a compare-and-set; AnyVersion for none.
	Expect  int    `json:"expect,omitempty"`
	Out     string `json:"out,omitempty"`
	Version int    `json:"version,omitempty"`
	Index   uint64 `json:"index,omitempty"` // index in the log, as acknowledged
	Local   bool   `json:"local,omitempty"` // the peer may answer without asking any other peer
	Final   bool   `json:"final,omitempty"` // made after the end of the last fault
}

// Err returns the error of an operation that did not succeed.
func (o Op) Err() error {
	if o.Outcome != OK {
		return errors.New(o.Error)
	}
	return nil
}

// AnyVersion means that no version is expected.
const AnyVersion = -1

// Recorder collects a history. Safe for concurrent use.
type Recorder struct {
	begin time.Time
	mu    sync.Mutex
	ops   []Op
}

// NewRecorder returns a recorder for a run that begins now.
func NewRecorder() *Recorder { return &Recorder{begin: time.Now()} }

// Now returns the time since the run began.
func (r *Recorder) Now() time.Duration { return time.Since(r.begin) }

// Do makes an operation and records it. The function do sets the outcome and the answer.
func (r *Recorder) Do(op Op, do func(*Op)) Op {
	op.Call = r.Now()
	do(&op)
	op.Return = r.Now()
	if op.Outcome == Unknown {
		op.Return = Forever
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ops = append(r.ops, op)
	return op
}

// Ops returns all operations so far, in the order of their calls.
func (r *Recorder) Ops() []Op {
	r.mu.Lock()
	defer r.mu.Unlock()
	ops := slices.Clone(r.ops)
	slices.SortStableFunc(ops, func(a, b Op) int { return int(a.Call - b.Call) })
	return ops
}

// SuccessesByPeer counts the successful operations of each peer that were called after since. It leaves out
// reads that a peer may answer while it is cut off.
func (r *Recorder) SuccessesByPeer(since time.Duration) map[int]int {
	return r.count(since, func(op Op) bool { return op.Outcome == OK })
}

// ChangesByPeer counts the operations among them that changed something.
func (r *Recorder) ChangesByPeer(since time.Duration) map[int]int {
	return r.count(since, func(op Op) bool { return op.Outcome == OK && op.Index > 0 })
}

// ServedByPeer is like SuccessesByPeer, without the denials.
func (r *Recorder) ServedByPeer(since time.Duration) map[int]int {
	return r.count(since, func(op Op) bool { return op.Outcome == OK && op.Out != "denied" })
}

func (r *Recorder) count(since time.Duration, what func(Op) bool) map[int]int {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := map[int]int{}
	// Records are in the order of their returns, except for unknown outcomes.
	for i := len(r.ops) - 1; i >= 0 && r.ops[i].Return >= since; i-- {
		if op := r.ops[i]; op.Call >= since && !op.Local && what(op) {
			n[op.Peer]++
		}
	}
	return n
}

// Write writes the operations as JSON, one per line.
func Write(w io.Writer, ops []Op) error {
	out := bufio.NewWriter(w)
	enc := json.NewEncoder(out)
	for _, op := range ops {
		if err := enc.Encode(op); err != nil {
			return err
		}
	}
	return out.Flush()
}

// Read reads operations that Write has written.
func Read(r io.Reader) (ops []Op, err error) {
	dec := json.NewDecoder(bufio.NewReader(r))
	for {
		var op Op
		switch err := dec.Decode(&op); err {
		case nil:
			ops = append(ops, op)
		case io.EOF:
			return ops, nil
		default:
			return nil, fmt.Errorf("operation %d: %w", len(ops)+1, err)
		}
	}
}

// FilterByWorkload returns the operations of the given workloads.
func FilterByWorkload(ops []Op, workloads ...string) []Op {
	return slices.DeleteFunc(slices.Clone(ops), func(op Op) bool { return !slices.Contains(workloads, op.Workload) })
}
