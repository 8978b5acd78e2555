package fsm

import (
	"bufio"
	"crypto/sha256"
	"fmt"
	"hash"
	"io"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// A snapshot is the magic bytes followed by records. Each is a SnapshotRecord after its length as a
// varint. Secrets and their versions are separate records, so that no record is much larger than
// one value.
const (
	snapshotMagic  = "spike-ha fsm\x00\x01\r\n"
	snapshotFormat = 1
	// maxSnapshotRecordBytes bounds the length of a record before Restore has decoded it.
	maxSnapshotRecordBytes = MaxSecretValueBytes + 64<<10
)

// WriteSnapshot writes the state of the view, including the write-id window. It starts at once, and
// neither Apply nor other readers wait for it. It writes blocks of 64 KiB and retries none: after
// an error, the written data is useless.
func (v *View) WriteSnapshot(w io.Writer) error {
	if err := v.writeSnapshot(w); err != nil {
		return fmt.Errorf("failed to write the state snapshot at index %d: %w", v.index, err)
	}
	return nil
}

func (v *View) writeSnapshot(out io.Writer) error {
	w := &snapshotWriter{out: bufio.NewWriterSize(out, 64<<10), sha: sha256.New()}
	w.write([]byte(snapshotMagic))
	w.writeRecord(&fsmpb.SnapshotRecord{Record: &fsmpb.SnapshotRecord_Header{Header: v.snapshotHeader()}})

	t := &fsmpb.SnapshotTrailer{
		Anchors: uint64(v.auditAnchors.Len()),
		Window:  uint64(len(v.dedupResults) + len(v.dedupRefusals)),
	}
	w.writeRecords(v.secrets, v.policies, t)
	v.auditAnchors.Scan(func(a *fsmpb.Anchor) bool {
		w.writeRecord(&fsmpb.SnapshotRecord{Record: &fsmpb.SnapshotRecord_Anchor{Anchor: a}})
		return w.err == nil
	})
	for _, e := range slices.Concat(v.dedupResults, v.dedupRefusals) {
		if w.err != nil {
			break
		}
		w.writeRecord(&fsmpb.SnapshotRecord{Record: &fsmpb.SnapshotRecord_Window{Window: &fsmpb.WindowEntry{
			Id: e.writeID[:], Index: e.writeIDIndex, Request: e.fingerprintBytes(), Applied: e.appliedIndex,
			Revision: e.revision, Operations: e.unpackOpResults(), Refusal: e.refusal,
		}}})
	}

	if v.stagedRestore != nil {
		w.writeRecord(&fsmpb.SnapshotRecord{Record: &fsmpb.SnapshotRecord_Staging{Staging: v.stagedRestore.toProto()}})
		w.writeRecords(v.stagedRestore.secrets, v.stagedRestore.policies, t)
	}
	data, all := v.StateHashes()
	t.DataHash, t.AllHash, t.StreamHash = data[:], all[:], w.sha.Sum(nil)
	w.writeRecord(&fsmpb.SnapshotRecord{Record: &fsmpb.SnapshotRecord_Trailer{Trailer: t}})
	if w.err != nil {
		return w.err
	}
	return w.out.Flush()
}

func (v *View) snapshotHeader() *fsmpb.SnapshotHeader {
	return &fsmpb.SnapshotHeader{
		Format:           snapshotFormat,
		Level:            v.formatLevel,
		Index:            v.index,
		Term:             v.term,
		ClusterId:        v.clusterID,
		Incarnation:      v.incarnation,
		Settings:         v.settings,
		SettingsRevision: v.settingsRevision,
		Revision:         v.lastRevision,
		PolicyRevision:   v.policyRevision,
		Seal:             v.sealState,
		WindowFloor:      v.dedupResultMinIndex,
		RefusalFloor:     v.dedupRefusalMinIndex,
		Restored:         v.lastRestore,
		Drills:           v.restoreDrills,
		Quotas:           v.quotaLimits(),
		QuotaRevision:    v.quotaRevision,
	}
}

// snapshotWriter keeps its first error and writes nothing after it.
type snapshotWriter struct {
	out          *bufio.Writer
	sha          hash.Hash
	buf          []byte // current record
	lengthPrefix []byte // length of buf, as a varint
	err          error
}

func (w *snapshotWriter) write(b []byte) {
	if w.err == nil {
		w.sha.Write(b)
		_, w.err = w.out.Write(b)
	}
}

// writeRecords writes and counts policies and secrets. Each secret is followed by its versions.
func (w *snapshotWriter) writeRecords(
	secrets recordTree[*secretRecord], policies recordTree[*policyRecord], t *fsmpb.SnapshotTrailer,
) {
	// All secrets use the same messages. Garbage would make the collector scan the whole state.
	head, version := new(fsmpb.Secret), new(fsmpb.SnapshotRecord_Version)
	headRecord := &fsmpb.SnapshotRecord{Record: &fsmpb.SnapshotRecord_Secret{Secret: head}}
	versionRecord := &fsmpb.SnapshotRecord{Record: version}
	secrets.scan(func(r *secretRecord) bool {
		copyMetadata(head, &r.pb)
		w.writeRecord(headRecord)
		t.Secrets++
		for _, v := range r.pb.Versions {
			version.Version = v
			w.writeRecord(versionRecord)
			t.Versions++
		}
		return w.err == nil
	})
	policies.scan(func(r *policyRecord) bool {
		w.writeRecord(&fsmpb.SnapshotRecord{Record: &fsmpb.SnapshotRecord_Policy{Policy: &r.pb}})
		t.Policies++
		return w.err == nil
	})
}

func (w *snapshotWriter) writeRecord(r *fsmpb.SnapshotRecord) {
	if w.err != nil {
		return
	}
	opts := proto.MarshalOptions{Deterministic: true}
	if w.buf, w.err = opts.MarshalAppend(w.buf[:0], r); w.err == nil {
		w.lengthPrefix = protowire.AppendVarint(w.lengthPrefix[:0], uint64(len(w.buf)))
		w.write(w.lengthPrefix)
		w.write(w.buf)
	}
}
