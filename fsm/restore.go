package fsm

import (
	"bufio"
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"io"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// ErrCorruptSnapshot means that WriteSnapshot did not write this snapshot, or that it was damaged.
// Restore wraps it.
var ErrCorruptSnapshot = errors.New("corrupt state snapshot")

func corruptError(reason string) error { return fmt.Errorf("%w: %s", ErrCorruptSnapshot, reason) }

// Restore replaces the whole state by a snapshot. r must hold the snapshot and nothing else.
// Restore checks everything before it replaces anything, so after an error the machine is
// unchanged. Observers get one Delta with StateReplaced set.
//
// The error is ErrCorruptSnapshot, *UnknownLevelError, or an error of r. The index may go back,
// because Raft decides which snapshot is installed. Only the goroutine of Apply may call Restore.
func (m *Machine) Restore(r io.Reader) error {
	s := newWorkingState()
	beside := cmp.Or(m.secretInterner, secretInterner{m.state.secrets})
	in := &snapshotRestorer{
		in:             newSnapshotReader(r),
		workingState:   s,
		hasher:         &m.hasher,
		loader:         newRecordLoader(&m.hasher, beside),
		maxFormatLevel: m.maxFormatLevel,
	}
	if err := in.run(); err != nil {
		return fmt.Errorf("failed to restore the state snapshot: %w", err)
	}
	m.state = s
	m.publish(s.newView(&m.hasher), Delta{StateReplaced: true, SealStateChanged: true})
	return nil
}

type snapshotRestorer struct {
	*workingState
	in             *snapshotReader
	hasher         *recordHasher
	maxFormatLevel uint32             // newest format level; see Machine.maxFormatLevel
	loader         recordLoader       // loads the records of the state, and then the staged ones
	stagingArea    *fsmpb.StagingArea // staging area being read; nil while the state's records are read
	recordCounts   fsmpb.SnapshotTrailer
	currentSection int // part of the stream that is being read, by the field numbers of SnapshotRecord
}

func (r *snapshotRestorer) run() error {
	magic := make([]byte, len(snapshotMagic))
	if _, err := io.ReadFull(r.in, magic); err != nil {
		return eofAsCorrupt(err)
	}
	if string(magic) != snapshotMagic {
		return corruptError("invalid magic bytes")
	}
	first, err := r.in.readRecord()
	if err != nil {
		return err
	}
	if err := r.loadHeader(first.GetHeader()); err != nil {
		return err
	}
	var stream []byte // hash of the bytes before the next record
	for {
		stream = r.in.sha.Sum(stream[:0])
		rec, err := r.in.readRecord()
		if err != nil {
			return err
		}
		if t, ok := rec.Record.(*fsmpb.SnapshotRecord_Trailer); ok {
			return r.verifyTrailer(t.Trailer, stream)
		}
		if why := r.loadRecord(rec); why != "" {
			return corruptError(why)
		}
	}
}

func (r *snapshotRestorer) loadHeader(h *fsmpb.SnapshotHeader) error {
	switch {
	case h == nil:
		return corruptError("no header")
	case h.Level > r.maxFormatLevel:
		return &UnknownLevelError{Index: h.Index, FormatLevel: h.Level, MaxKnownLevel: r.maxFormatLevel}
	case h.Format != snapshotFormat:
		return corruptError("unsupported snapshot format")
	case h.Level == 0 || hasUnknownFields(h) || h.Seal == nil || h.Settings == nil:
		return corruptError("bad header")
	}
	r.index, r.term, r.formatLevel = h.Index, h.Term, h.Level
	r.settingsRevision, r.lastRevision, r.policyRevision = h.SettingsRevision, h.Revision, h.PolicyRevision
	r.dedupResultMinIndex, r.dedupRefusalMinIndex, r.lastRestore = h.WindowFloor, h.RefusalFloor, h.Restored
	r.loader.maxRevision, r.loader.maxPolicyRevision = h.Revision, h.PolicyRevision
	if max(h.WindowFloor, h.RefusalFloor) > h.Index || h.SettingsRevision > h.Revision ||
		h.PolicyRevision > h.Revision {
		return corruptError("inconsistent counters in the header")
	}
	if len(h.ClusterId) == 0 {
		if h.Level != FirstFormatLevel || h.Restored != nil || h.Incarnation != 0 || h.Revision != 0 ||
			h.WindowFloor != 0 ||
			h.RefusalFloor != 0 || len(h.Drills) != 0 || len(h.Quotas) != 0 || h.QuotaRevision != 0 ||
			!proto.Equal(h.Settings, r.settings) || !proto.Equal(h.Seal, r.sealState) {
			return corruptError("state without an identity")
		}
		return nil
	}
	settings, bad := settingsWithDefaults(h.Settings)
	if !isValidID(h.ClusterId) || h.Incarnation == 0 || h.Revision == 0 || bad != "" ||
		!proto.Equal(settings, h.Settings) {
		return corruptError("bad identity or settings in the header")
	}
	if bad := checkSealState(h.Seal); bad != "" {
		return corruptError(bad)
	}
	if bad := checkRestoreDrills(h); bad != "" {
		return corruptError(bad)
	}
	if h.Seal.RecoveryIndex > h.Index {
		return corruptError("bad record of recovery shares in the header")
	}
	if h.Restored != nil && (h.Restored.Index > h.Index || !isValidRestoreSummary(h.Restored)) {
		return corruptError("bad last restore in the header")
	}
	r.sizeBytes = sealStateSize(h.Seal) + restoreDrillsSize(h.Drills)
	if bad := r.loadQuotas(h); bad != "" {
		return corruptError(bad)
	}
	r.clusterID, r.incarnation, r.settings, r.sealState, r.restoreDrills = h.ClusterId, h.Incarnation, h.Settings,
		h.Seal, h.Drills
	return nil
}

func checkSealState(s *fsmpb.SealState) string {
	if hasUnknownFields(s) {
		return "unknown field"
	}
	for _, set := range []*fsmpb.ShareSet{s.Committed, s.Pending} {
		if set != nil {
			if bad := checkShareSet(set); bad != "" {
				return bad
			}
		}
	}
	if (s.Committed == nil) != (len(s.Keyring) == 0) || len(s.Keyring) > MaxKeyringBytes ||
		s.Committed == nil && len(s.Epochs) != 0 {
		return "keyring and committed share set do not fit"
	}
	if s.Committed == nil && s.RecoveryIndex != 0 || s.RecoveryIndex == 0 && s.RecoveryTime != 0 {
		return "recovery shares of no share set"
	}
	return checkKeyEpochs(s.Epochs)
}

// loadRecord loads one record between header and trailer. It returns the reason why the record is
// invalid, or an empty string.
func (r *snapshotRestorer) loadRecord(rec *fsmpb.SnapshotRecord) string {
	part := 0
	switch x := rec.Record.(type) {
	case *fsmpb.SnapshotRecord_Version:
		r.recordCounts.Versions++
		return r.loader.addVersion(x.Version) // versions are in the same part as secrets
	case *fsmpb.SnapshotRecord_Secret:
		part = 2
	case *fsmpb.SnapshotRecord_Policy:
		part = 4
	case *fsmpb.SnapshotRecord_Anchor:
		part = 5
	case *fsmpb.SnapshotRecord_Window:
		part = 6
	case *fsmpb.SnapshotRecord_Staging:
		part = 8
	}
	if part < r.currentSection || part == 0 || r.stagingArea != nil && part > 4 {
		return "records out of order"
	}
	r.currentSection = part
	if bad := r.loader.finishSecret(false); bad != "" {
		return bad
	}
	if len(r.clusterID) == 0 {
		return "records without an identity"
	}
	switch x := rec.Record.(type) {
	case *fsmpb.SnapshotRecord_Secret:
		r.recordCounts.Secrets++
		if len(x.Secret.Versions) != 0 {
			return "unknown field in a secret"
		}
		return r.loader.beginSecret(x.Secret, false)
	case *fsmpb.SnapshotRecord_Policy:
		r.recordCounts.Policies++
		return r.loader.addPolicy(x.Policy)
	case *fsmpb.SnapshotRecord_Anchor:
		return r.loadAuditAnchor(x.Anchor)
	case *fsmpb.SnapshotRecord_Window:
		return r.loadDedupEntry(x.Window)
	case *fsmpb.SnapshotRecord_Staging:
		return r.loadStagingArea(x.Staging)
	}
	return ""
}

func (r *snapshotRestorer) loadAuditAnchor(a *fsmpb.Anchor) string {
	if hasUnknownFields(a) || a.Index == 0 || a.Index > r.index {
		return "bad anchor"
	}
	if bad := checkAuditAnchor(a.Peer, a.File, a.Head, a.Count, a.FirstCount); bad != "" {
		return bad
	}
	if last, ok := r.auditAnchors.Max(); ok && last.Peer >= a.Peer || r.recordCounts.Anchors >= MaxAuditAnchors {
		return "anchors out of order or too many"
	}
	r.hashes.auditAnchorsHash = r.hashes.auditAnchorsHash.plus(r.hasher.hashAuditAnchor(a))
	r.sizeBytes += auditAnchorSize(a)
	r.auditAnchors.Set(a)
	r.recordCounts.Anchors++
	return ""
}

func (r *snapshotRestorer) loadDedupEntry(w *fsmpb.WindowEntry) string {
	if hasUnknownFields(w) || len(w.Id) != 16 || len(w.Request) > 32 {
		return "bad write-id result"
	}
	if bad := checkOperationResults(w.Operations); bad != "" {
		return bad
	}
	if bad := checkRefusal(w.Refusal); w.Refusal != nil && (bad != "" || w.Revision != 0 || len(w.Operations) > 0) {
		return "a refusal with a result"
	}
	e := newDedupEntry(&fsmpb.WriteID{Id: w.Id, Index: w.Index, Request: w.Request}, w.Applied)
	e.revision, e.refusal = w.Revision, w.Refusal
	e.packOpResults(w.Operations)
	if _, twice := r.dedupWindow.byWriteID[e.writeID]; twice {
		return "two results of one write id"
	}
	after, line := r.dedupResultMinIndex, r.dedupWindow.entries
	if e.refusal != nil {
		after, line = r.dedupRefusalMinIndex, r.dedupWindow.refusals
	} else if len(r.dedupWindow.refusals) > 0 {
		return "a result after the refusals"
	}
	if n := len(line); n > 0 {
		after = line[n-1].appliedIndex
	}
	if e.appliedIndex < after || e.appliedIndex > r.index || e.writeIDIndex >= e.appliedIndex {
		return "write-id results out of order"
	}
	floors := [2]uint64{r.dedupResultMinIndex, r.dedupRefusalMinIndex}
	r.addToDedupWindow(r.hasher, e)
	if floors != [2]uint64{r.dedupResultMinIndex, r.dedupRefusalMinIndex} {
		return "more write-id results than the settings allow"
	}
	r.recordCounts.Window++
	return ""
}

func checkOperationResults(results []*fsmpb.OperationResult) string {
	versions := 0
	for _, o := range results {
		if hasUnknownFields(o) {
			return "unknown field in a write-id result"
		}
		versions += len(o.Versions)
	}
	if len(results) > MaxOpsPerTransaction || versions > maxChangedVersionsPerCommand {
		return "a write-id result of too many operations"
	}
	return ""
}

// loadStagingArea begins the staging area. Its secrets and policies follow.
func (r *snapshotRestorer) loadStagingArea(s *fsmpb.StagingArea) string {
	if bad := r.installLoadedRecords(); bad != "" {
		return bad
	}
	if bad := checkBeginRestore(s.Begun); bad != "" {
		return bad
	}
	if hasUnknownFields(s) || s.Next == 0 || s.Partial && (s.Secrets == 0 || s.Policies != 0) {
		return "bad staging area"
	}
	r.stagingArea, r.currentSection = s, 0
	r.loader = newStagedRestore(s.Begun, r.hasher, secretInterner{r.secrets}).recordLoader
	return ""
}

// installLoadedRecords moves the loaded records into the state, or into its staging area.
func (r *snapshotRestorer) installLoadedRecords() string {
	l := &r.loader
	if r.stagingArea == nil {
		r.secrets, r.policies, r.hashes.dataHash = l.secrets, l.policies, l.dataHash
		r.sizeBytes += l.sizeBytes
		r.recomputeQuotaUsage()
		return ""
	}
	r.stagedRestore = &stagedRestore{
		beginCommand:     r.stagingArea.Begun,
		nextSequence:     r.stagingArea.Next,
		hasPartialSecret: r.stagingArea.Partial,
		recordLoader:     *l,
	}
	if !proto.Equal(r.stagedRestore.toProto(), r.stagingArea) {
		return "the staged records do not match the staging header"
	}
	r.hashes.stagedRestoreHash = r.hasher.hashStagedRestore(r.stagingArea)
	r.dirty.stagedRestoreChanged = true
	return ""
}

// verifyTrailer checks the loaded state against the counts and hashes of the trailer.
func (r *snapshotRestorer) verifyTrailer(t *fsmpb.SnapshotTrailer, stream []byte) error {
	if bad := r.loader.finishSecret(r.stagingArea.GetPartial()); bad != "" {
		return corruptError(bad)
	}
	if bad := r.installLoadedRecords(); bad != "" {
		return corruptError(bad)
	}
	r.hashes.sealStateHash, r.hashes.settingsHash, r.hashes.restoreDrillsHash = r.hasher.hashSealState(r.sealState),
		r.hasher.hashSettings(r.settings),
		r.hasher.hashRestoreDrills(r.restoreDrills)
	r.hashes.quotasHash = r.hasher.hashQuotas(r.quotas)
	data := r.hashes.dataHash.bytes()
	all := r.hashes.total(r.hasher.hashCounters(&r.stateHeader)).bytes()
	switch {
	case hasUnknownFields(t):
		return corruptError("unknown field in the trailer")
	case t.Secrets != r.recordCounts.Secrets || t.Versions != r.recordCounts.Versions ||
		t.Policies != r.recordCounts.Policies ||
		t.Anchors != r.recordCounts.Anchors || t.Window != r.recordCounts.Window:
		return corruptError("the record counts do not match the trailer")
	case !bytes.Equal(t.StreamHash, stream):
		return corruptError("the checksum of the stream does not match")
	case !bytes.Equal(t.DataHash, data[:]) || !bytes.Equal(t.AllHash, all[:]):
		return corruptError("the state hash does not match")
	}
	switch n, err := io.ReadFull(r.in, make([]byte, 1)); {
	case n > 0:
		return corruptError("bytes after the trailer")
	case err != io.EOF:
		return err
	}
	return nil
}

// snapshotReader reads records and hashes all bytes that it reads.
type snapshotReader struct {
	in  *bufio.Reader
	sha hash.Hash
	buf bytes.Buffer
}

func newSnapshotReader(r io.Reader) *snapshotReader {
	return &snapshotReader{in: bufio.NewReaderSize(r, 64<<10), sha: sha256.New()}
}

func (s *snapshotReader) Read(b []byte) (int, error) {
	n, err := s.in.Read(b)
	s.sha.Write(b[:n])
	return n, err
}

func (s *snapshotReader) ReadByte() (byte, error) {
	b, err := s.in.ReadByte()
	if err == nil {
		s.sha.Write([]byte{b})
	}
	return b, err
}

// readRecord reads one record. Its buffer grows with the data that arrives, not with the announced
// length, which may be false.
func (s *snapshotReader) readRecord() (*fsmpb.SnapshotRecord, error) {
	n, err := s.readLength()
	if err != nil {
		return nil, err
	}
	s.buf.Reset()
	if _, err := io.CopyN(&s.buf, s, int64(n)); err != nil {
		return nil, eofAsCorrupt(err)
	}
	rec := new(fsmpb.SnapshotRecord)
	if err := proto.Unmarshal(s.buf.Bytes(), rec); err != nil || hasUnknownFields(rec) || rec.Record == nil {
		return nil, corruptError("a record is not decodable")
	}
	return rec, nil
}

func (s *snapshotReader) readLength() (uint64, error) {
	var n uint64
	for shift := 0; shift < 28; shift += 7 {
		b, err := s.ReadByte()
		if err != nil {
			return 0, eofAsCorrupt(err)
		}
		n |= uint64(b&0x7f) << shift
		if b < 0x80 {
			if n > maxSnapshotRecordBytes {
				break
			}
			return n, nil
		}
	}
	return 0, corruptError("a record is too long")
}

func eofAsCorrupt(err error) error {
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		return corruptError("unexpected end of data")
	}
	return err
}
