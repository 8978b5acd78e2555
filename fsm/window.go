package fsm

import (
	"bytes"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// dedupEntry is the result of an applied command, or the refusal of a change. It is stored for
// retries with the same write id. It is immutable.
type dedupEntry struct {
	writeID            [16]byte
	requestFingerprint [32]byte
	fingerprintLen     uint8
	writeIDIndex       uint64 // index in the write id
	appliedIndex       uint64 // Raft index of the result
	revision           uint64
	// packedOpResults has, for each operation, the version that it wrote, the number of versions that it
	// changed, and those versions. One flat list takes a fraction of the memory of messages.
	packedOpResults []uint64
	refusal         *fsmpb.Refusal // nil if the change was made
}

func newDedupEntry(w *fsmpb.WriteID, appliedIndex uint64) *dedupEntry {
	e := &dedupEntry{
		writeID:        [16]byte(w.Id),
		writeIDIndex:   w.Index,
		fingerprintLen: uint8(len(w.Request)),
		appliedIndex:   appliedIndex,
	}
	copy(e.requestFingerprint[:], w.Request)
	return e
}

// checkRefusal returns the reason why a refusal is invalid, or an empty string.
func checkRefusal(r *fsmpb.Refusal) string {
	if hasUnknownFields(r) || r.GetCode() == "" || len(r.Code) > 32 || r.Operation > MaxOpsPerTransaction {
		return "bad refusal"
	}
	return ""
}

func (e *dedupEntry) fingerprintBytes() []byte { return e.requestFingerprint[:e.fingerprintLen] }

func (e *dedupEntry) size() uint64 {
	// Refusals are limited by number, not by size.
	return dedupEntryOverheadBytes + uint64(e.fingerprintLen) + 8*uint64(len(e.packedOpResults))
}

// packOpResults stores the results of a transaction's operations in e.
func (e *dedupEntry) packOpResults(results []*fsmpb.OperationResult) {
	for _, r := range results {
		e.packedOpResults = append(append(e.packedOpResults, r.Version, uint64(len(r.Versions))), r.Versions...)
	}
}

// unpackOpResults returns the results that keep stored.
func (e *dedupEntry) unpackOpResults() (results []*fsmpb.OperationResult) {
	for rest := e.packedOpResults; len(rest) > 0; {
		end := 2 + rest[1]
		results = append(results, &fsmpb.OperationResult{Version: rest[0], Versions: rest[2:end]})
		rest = rest[end:]
	}
	return results
}

func (e *dedupEntry) result() *fsmpb.Result {
	if e.refusal != nil {
		return &fsmpb.Result{Code: fsmpb.Code_REFUSED, Index: e.appliedIndex, Replayed: true, Refusal: e.refusal}
	}
	return &fsmpb.Result{
		Code:       fsmpb.Code_OK,
		Index:      e.appliedIndex,
		Replayed:   true,
		Revision:   e.revision,
		Operations: e.unpackOpResults(),
	}
}

// dedupWindow holds the results and refusals of the last commands with a write id, first in, first out.
// Refusals have a queue and a bound of their own, so they never evict a result. Views share the
// slices. The machine only appends to them and cuts them at the front, so the part that a view
// holds never changes.
type dedupWindow struct {
	entries  []*dedupEntry // results
	refusals []*dedupEntry
	// The entries of both queues; for look-ups only, because map order is random.
	byWriteID map[[16]byte]*dedupEntry
}

// maxDedupRefusals bounds the stored refusals to about 8 MiB.
const maxDedupRefusals = 1 << 15

func newDedupWindow() dedupWindow { return dedupWindow{byWriteID: map[[16]byte]*dedupEntry{}} }

func clipEntries(entries []*dedupEntry) []*dedupEntry { return entries[:len(entries):len(entries)] }

// ResultForRetry returns the answer that the window gives to a retry of a write id. It lets a writer detect
// its own earlier change without proposing again, for example when that change now causes a
// conflict.
//
//   - The stored result or refusal, if the request is the same.
//   - WRITE_ID_REUSED, if another request used the id.
//   - WINDOW_EXPIRED, if the result may have been dropped.
//   - nil, if no command with this id was applied.
//
// after is the index in the write id. No result of the id is older.
func (v *View) ResultForRetry(writeID [16]byte, request []byte, afterIndex uint64) *fsmpb.Result {
	for _, entries := range [][]*dedupEntry{v.dedupRefusals, v.dedupResults} {
		for i := len(entries) - 1; i >= 0 && entries[i].appliedIndex > afterIndex; i-- {
			if e := entries[i]; e.writeID == writeID {
				if !bytes.Equal(e.fingerprintBytes(), request) {
					return &fsmpb.Result{Code: fsmpb.Code_WRITE_ID_REUSED, Index: v.index}
				}
				return e.result()
			}
		}
	}
	if afterIndex < v.dedupMinIndex() {
		return &fsmpb.Result{Code: fsmpb.Code_WINDOW_EXPIRED, Index: v.index}
	}
	return nil
}

// dedupMinIndex returns an index. The window may have dropped the results and refusals of write ids with a
// lower index.
func (s *stateHeader) dedupMinIndex() uint64 {
	return max(s.dedupResultMinIndex, s.dedupRefusalMinIndex)
}

// addToDedupWindow adds a result or a refusal to the window.
func (s *workingState) addToDedupWindow(h *recordHasher, e *dedupEntry) {
	w := &s.dedupWindow
	w.byWriteID[e.writeID] = e
	s.hashes.dedupWindowHash = s.hashes.dedupWindowHash.plus(h.hashDedupEntry(e))
	if e.refusal == nil {
		w.entries = append(w.entries, e)
		s.dedupWindowUsedBytes += e.size()
		s.trimDedupWindow(h)
		return
	}
	if w.refusals = append(w.refusals, e); len(w.refusals) > maxDedupRefusals {
		oldest := w.refusals[0]
		w.refusals = w.refusals[1:]
		delete(w.byWriteID, oldest.writeID)
		s.hashes.dedupWindowHash = s.hashes.dedupWindowHash.minus(h.hashDedupEntry(oldest))
		s.dedupRefusalMinIndex = oldest.appliedIndex // see trimDedupWindow
	}
}

// trimDedupWindow drops the oldest results until the window is within its bounds, and raises the floor.
//
// Suppose that the last dropped result has Raft index r. The floor is r, for these reasons:
//
//   - A write id carries an index i that was published before its first attempt. So its result has
//     a Raft index above i.
//   - An id with i < r may have been applied and dropped, so it must be refused.
//   - An id with i >= r can only have a result above r, and no such result was dropped.
func (s *workingState) trimDedupWindow(h *recordHasher) {
	w := &s.dedupWindow
	for len(w.entries) > 0 &&
		(uint64(len(w.entries)) > s.settings.WindowEntries || s.dedupWindowUsedBytes > s.settings.WindowBytes) {
		e := w.entries[0]
		w.entries = w.entries[1:]
		delete(w.byWriteID, e.writeID)
		s.dedupWindowUsedBytes -= e.size()
		s.hashes.dedupWindowHash = s.hashes.dedupWindowHash.minus(h.hashDedupEntry(e))
		s.dedupResultMinIndex = e.appliedIndex
	}
}
