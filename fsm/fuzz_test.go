package fsm_test

import (
	"bytes"
	"crypto/sha256"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// FuzzApply gives random bytes to a machine with all kinds of records, and to a second one. Neither
// may panic. Both must return a decodable result and have equal states. The data may change only
// if the result is OK. The rest of the state also changes when it keeps a refusal under a write id.
func FuzzApply(f *testing.F) {
	m, a, gone, p := ready(f)
	for _, c := range []*fsmpb.Command{
		found(nil), with(1, 2, put("a", a, 3, "x")), del("a", a, 1, 0), undel("gone", gone),
		destroy("a", a, 1, 2), purge("a", a), with(1, 2,
			all(put("a", a, 3, "x"), put("new", 0, 1, "y"), del("gone", gone, 1))),
		all(destroy("a", a, 2), purge("gone", gone)), putPolicy("p", p, "x"), delPolicy("p", p), begin(2, shareID(1)),
		commit(2),
		setSeal(true, 0), anchor("nexus-1", 11), putSettings(1, &fsmpb.Settings{WindowEntries: 1}),
	} {
		f.Add(encode(f, c))
	}
	twin := fsm.New(fsm.Options{})
	if err := twin.Restore(bytes.NewReader(snapshot(f, m.View()))); err != nil {
		f.Fatal(err)
	}
	want(f, do(f, twin, drill(7, "")), fsmpb.Code_OK)
	for _, c := range []*fsmpb.Command{
		replace(1, "sealed keyring", "x", 2), reseal(resealed("a", a, 1, "x"), resealed("a", a, 2, "y")),
		resealPolicy("p", p, "x"),
		abandon(2), commitFor(2, 9), drill(8, "why"), drill(7, ""), putSettings(twin.View().SettingsRevision(),
			&fsmpb.Settings{Archive: &fsmpb.ArchiveCare{DrillSeconds: new(uint64), Daily: 7}}),
	} {
		f.Add(encode(f, c))
	}
	for _, c := range []*fsmpb.Command{
		with(1, 2, refuseWrite("conflict")), putQuota("q", 0, 100, 2), deleteQuota("q"), assignQuota(0, "a"),
		recovery(1), raise(2),
		configure("a", a, &fsmpb.Operation{MaxVersions: 1, DeleteAfter: 1, Custom: []byte("x")}),
	} {
		f.Add(encode(f, c))
	}
	from := archived(f).View()
	staged := chunks(1, from, 1200)
	want(f, do(f, twin, beginRestore(1, from)), fsmpb.Code_OK)
	for _, c := range append(staged[:len(staged):len(staged)], beginRestore(2, from), commitRestore(1, from, twin),
		abandonRestore(1), abandonRestore(2)) {
		f.Add(encode(f, c))
	}
	for _, c := range staged[:len(staged)-1] { // the fuzzer may find the last one
		want(f, do(f, twin, c), fsmpb.Code_OK)
	}
	base := snapshot(f, twin.View())
	f.Fuzz(func(t *testing.T, b []byte) {
		m, twin := fsm.New(fsm.Options{}), fsm.New(fsm.Options{})
		for _, x := range []*fsm.Machine{m, twin} {
			if err := x.Restore(bytes.NewReader(base)); err != nil {
				t.Fatal(err)
			}
		}
		dataBefore, before := m.View().StateHashes()
		index := m.View().Index() + 1
		raw, err := m.Apply(index, 1, [][]byte{b, b})
		raw2, err2 := twin.Apply(index, 1, [][]byte{bytes.Clone(b), b})
		if (err == nil) != (err2 == nil) {
			t.Fatal(err, err2)
		}
		if err != nil {
			return
		}
		equal(t, m.View(), twin.View())
		accepted, remembered := false, false
		for i := range raw {
			if !bytes.Equal(raw[i], raw2[i]) {
				t.Fatal("results differ")
			}
			r, err := fsm.DecodeResult(raw[i])
			kept := r.GetCode() == fsmpb.Code_OK || r.GetCode() == fsmpb.Code_REFUSED
			if err != nil || r.Code == fsmpb.Code_CODE_UNSPECIFIED || kept != (r.Current == nil) {
				t.Fatal(r, err)
			}
			accepted, remembered = accepted || r.Code == fsmpb.Code_OK, remembered || kept
		}
		if data, after := m.View().StateHashes(); !accepted && data != dataBefore || !remembered && after != before {
			t.Fatal("a rejection changed the state")
		}
		// The accepted state must be restorable.
		if err := twin.Restore(bytes.NewReader(snapshot(t, m.View()))); err != nil {
			t.Fatal(err)
		}
		equal(t, m.View(), twin.View())
	})
}

// FuzzRestore gives random bytes to Restore. It also gives it the same records with a correct
// stream hash, so that the later checks run. Restore must not panic or change a part of the state.
// An accepted state can be written and restored again.
func FuzzRestore(f *testing.F) {
	f.Add(snapshot(f, fsm.New(fsm.Options{}).View()))
	f.Add(snapshot(f, founded(f, nil).View()))
	f.Add(snapshot(f, full(f).View()))
	f.Add(snapshot(f, machineWithStagedRestore(f).View()))
	f.Fuzz(func(t *testing.T, b []byte) {
		tryRestore(t, b)
		if fitting, ok := refit(b); ok {
			tryRestore(t, fitting)
		}
	})
}

func tryRestore(t *testing.T, b []byte) {
	m := founded(t, nil)
	before := m.View()
	if err := m.Restore(bytes.NewReader(b)); err != nil {
		if m.View() != before {
			t.Fatal("an error changed the machine")
		}
		return
	}
	again := fsm.New(fsm.Options{})
	if err := again.Restore(bytes.NewReader(snapshot(t, m.View()))); err != nil {
		t.Fatal(err)
	}
	equal(t, m.View(), again.View())
}

// refit sets the right stream hash in the trailer at the end of b, if there is one.
func refit(b []byte) (out []byte, ok bool) {
	if len(b) < magicLen {
		return nil, false
	}
	for rest := b[magicLen:]; len(rest) > 0; {
		raw, n := protowire.ConsumeBytes(rest)
		if n < 0 {
			return nil, false
		}
		var rec fsmpb.SnapshotRecord
		if n == len(rest) && proto.Unmarshal(raw, &rec) == nil && rec.GetTrailer() != nil {
			head := b[:len(b)-n]
			h := sha256.Sum256(head)
			rec.GetTrailer().StreamHash = h[:]
			raw, _ = proto.Marshal(&rec)
			return protowire.AppendBytes(bytes.Clone(head), raw), true
		}
		rest = rest[n:]
	}
	return nil, false
}

// FuzzRestoreRecord replaces one record of a valid snapshot by a random one.
func FuzzRestoreRecord(f *testing.F) {
	good := snapshot(f, machineWithStagedRestore(f).View())
	recs := records(f, good)
	for i, r := range recs {
		raw, err := proto.Marshal(r)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(i, raw)
		f.Add(i+1, raw)
	}
	f.Fuzz(func(t *testing.T, at int, raw []byte) {
		out := bytes.Clone(good[:magicLen])
		for i, r := range recs {
			b := raw
			if i != at {
				b, _ = proto.Marshal(r)
			}
			out = protowire.AppendBytes(out, b)
		}
		if fitting, ok := refit(out); ok {
			tryRestore(t, fitting)
		}
	})
}
