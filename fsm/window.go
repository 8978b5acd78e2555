package fsm

import (
	"bytes"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// windowEntry is the result of an applied command, or the refusal of a change. It is stored for
// retries with the same write id. It is immutable.
type windowEntry struct {
	id         [16]byte
	request    [32]byte
	requestLen uint8
	index      uint64 // index in the write id
	applied    uint64 // Raft index of the result
	revision   uint64
	// operations has, for each operation, the version that it wrote, the number of versions that it
	// changed, and those versions. One flat list takes a fraction of the memory of messages.
	operations []uint64
	refusal    *fsmpb.Refusal // nil if the change was made
}

func newWindowEntry(w *fsmpb.WriteID, applied uint64) *windowEntry {
	e := &windowEntry{id: [16]byte(w.Id), index: w.Index, requestLen: uint8(len(w.Request)), applied: applied}
	copy(e.request[:], w.Request)
	return e
}

// checkRefusal returns the reason why a refusal is invalid, or an empty string.
func checkRefusal(r *fsmpb.Refusal) string {
	if hasUnknownFields(r) || r.GetCode() == "" || len(r.Code) > 32 || r.Operation > MaxOperations {
		return "bad refusal"
	}
	return ""
}

func (e *windowEntry) requestBytes() []byte { return e.request[:e.requestLen] }

func (e *windowEntry) size() uint64 {
	// Refusals are limited by number, not by size.
	return windowOverhead + uint64(e.requestLen) + 8*uint64(len(e.operations))
}

// setResults stores the results of a transaction's operations in e.
func (e *windowEntry) setResults(results []*fsmpb.OperationResult) {
	for _, r := range results {
		e.operations = append(append(e.operations, r.Version, uint64(len(r.Versions))), r.Versions...)
	}
}

// results returns the results that keep stored.
func (e *windowEntry) results() (results []*fsmpb.OperationResult) {
	for rest := e.operations; len(rest) > 0; {
		end := 2 + rest[1]
		results = append(results, &fsmpb.OperationResult{Version: rest[0], Versions: rest[2:end]})
		rest = rest[end:]
	}
	return results
}

func (e *windowEntry) result() *fsmpb.Result {
	if e.refusal != nil {
		return &fsmpb.Result{Code: fsmpb.Code_REFUSED, Index: e.applied, Replayed: true, Refusal: e.refusal}
	}
	return &fsmpb.Result{
		Code:       fsmpb.Code_OK,
		Index:      e.applied,
		Replayed:   true,
		Revision:   e.revision,
		Operations: e.results(),
	}
}

// dedupWindow holds the results and refusals of the last commands with a write id, first in, first out.
// Refusals have a queue and a bound of their own, so they never evict a result. Views share the
// slices. The machine only appends to them and cuts them at the front, so the part that a view
// holds never changes.
type dedupWindow struct {
	entries  []*windowEntry // results
	refusals []*windowEntry
	// The entries of both queues; for look-ups only, because map order is random.
	byID map[[16]byte]*windowEntry
}

// maxRefusals bounds the stored refusals to about 8 MiB.
const maxRefusals = 1 << 15

func newDedupWindow() dedupWindow { return dedupWindow{byID: map[[16]byte]*windowEntry{}} }

func clipEntries(entries []*windowEntry) []*windowEntry { return entries[:len(entries):len(entries)] }

// Replay returns the answer that the window gives to a retry of a write id. It lets a writer detect
// its own earlier change without proposing again, for example when that change now causes a
// conflict.
//
//   - The stored result or refusal, if the request is the same.
//   - WRITE_ID_REUSED, if another request used the id.
//   - WINDOW_EXPIRED, if the result may have been dropped.
//   - nil, if no command with this id was applied.
//
// after is the index in the write id. No result of the id is older.
func (v *View) Replay(id [16]byte, request []byte, after uint64) *fsmpb.Result {
	for _, entries := range [][]*windowEntry{v.refusals, v.window} {
		for i := len(entries) - 1; i >= 0 && entries[i].applied > after; i-- {
			if e := entries[i]; e.id == id {
				if !bytes.Equal(e.requestBytes(), request) {
					return &fsmpb.Result{Code: fsmpb.Code_WRITE_ID_REUSED, Index: v.index}
				}
				return e.result()
			}
		}
	}
	if after < v.dedupFloor() {
		return &fsmpb.Result{Code: fsmpb.Code_WINDOW_EXPIRED, Index: v.index}
	}
	return nil
}

// dedupFloor returns an index. The window may have dropped the results and refusals of write ids with a
// lower index.
func (s *stateHeader) dedupFloor() uint64 { return max(s.windowFloor, s.refusalFloor) }

// addToWindow adds a result or a refusal to the window.
func (s *state) addToWindow(h *hasher, e *windowEntry) {
	w := &s.window
	w.byID[e.id] = e
	s.hashes.window = s.hashes.window.plus(h.window(e))
	if e.refusal == nil {
		w.entries = append(w.entries, e)
		s.windowBytes += e.size()
		s.trimWindow(h)
		return
	}
	if w.refusals = append(w.refusals, e); len(w.refusals) > maxRefusals {
		oldest := w.refusals[0]
		w.refusals = w.refusals[1:]
		delete(w.byID, oldest.id)
		s.hashes.window = s.hashes.window.minus(h.window(oldest))
		s.refusalFloor = oldest.applied // see trimWindow
	}
}

// trimWindow drops the oldest results until the window is within its bounds, and raises the floor.
//
// Suppose that the last dropped result has Raft index r. The floor is r, for these reasons:
//
//   - A write id carries an index i that was published before its first attempt. So its result has
//     a Raft index above i.
//   - An id with i < r may have been applied and dropped, so it must be refused.
//   - An id with i >= r can only have a result above r, and no such result was dropped.
func (s *state) trimWindow(h *hasher) {
	w := &s.window
	for len(w.entries) > 0 &&
		(uint64(len(w.entries)) > s.settings.WindowEntries || s.windowBytes > s.settings.WindowBytes) {
		e := w.entries[0]
		w.entries = w.entries[1:]
		delete(w.byID, e.id)
		s.windowBytes -= e.size()
		s.hashes.window = s.hashes.window.minus(h.window(e))
		s.windowFloor = e.applied
	}
}
