package fsm_test

import (
	"bytes"
	"encoding/binary"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

func TestRetryGivesTheSameResultOnce(t *testing.T) {
	t.Parallel()
	m := founded(t, nil)
	first := do(t, m, with(1, 1, put("a", 0, 1, "one")))
	do(t, m, put("a", first.Revision, 2, "two"))
	_, all := m.View().StateHashes()
	// The retry was decided again and encrypted again. Only the id and the request count.
	again := do(t, m, with(1, 0, put("a", first.Revision+1, 3, "one, sealed again")))
	first.Replayed = true
	if !proto.Equal(again, first) {
		t.Fatalf("retry %v, first %v", again, first)
	}
	if _, after := m.View().StateHashes(); after != all || len(secret(m, "a").Versions) != 2 {
		t.Fatal("the retry changed something")
	}
	// The same within one entry.
	c := encode(t, with(2, 1, del("a", first.Revision+1, 1)))
	r := apply(t, m, m.View().Index()+1, c, c)
	if r[0].Replayed || !r[1].Replayed || changedBy(r[1])[0] != 1 || r[1].Revision != r[0].Revision {
		t.Fatal(r)
	}
}

func TestRejectedWriteIDMayTryAgain(t *testing.T) {
	t.Parallel()
	m := founded(t, nil)
	r := do(t, m, with(1, 1, put("a", 4, 1, "one")))
	want(t, r, fsmpb.Code_CONFLICT)
	r = do(t, m, with(1, 1, put("a", r.Current.Secrets[0].Revision, r.Current.Secrets[0].NextVersion, "one")))
	if r.Code != fsmpb.Code_OK || r.Replayed {
		t.Fatal(r)
	}
}

// TestWriteIDsBelowWindowFloorExpire checks the floor at its edge. After the result at index r was dropped, an id with
// an index below r may have been applied. An id with index r cannot.
func TestWriteIDsBelowWindowFloorExpire(t *testing.T) {
	t.Parallel()
	m := founded(t, &fsmpb.Settings{WindowEntries: 2})
	want(t, do(t, m, with(1, 1, putPolicy("a", 0, "x"))), fsmpb.Code_OK) // applied at index 2
	want(t, do(t, m, with(2, 2, putPolicy("b", 0, "x"))), fsmpb.Code_OK) // applied at index 3
	if m.View().MinAcceptedWriteIDIndex() != 0 {
		t.Fatal(m.View().MinAcceptedWriteIDIndex())
	}
	// Applied at index 4; drops id 1.
	want(t, do(t, m, with(3, 2, putPolicy("c", 0, "x"))), fsmpb.Code_OK)
	if v := m.View(); v.MinAcceptedWriteIDIndex() != 2 || v.DedupWindowLen() != 2 {
		t.Fatal(v.MinAcceptedWriteIDIndex(), v.DedupWindowLen())
	}
	r := do(t, m, with(1, 1, putPolicy("a", 0, "x"))) // at index 5
	want(t, r, fsmpb.Code_WINDOW_EXPIRED)
	if r.Current.WindowFloor != 2 {
		t.Fatal(r)
	}
	// The result is still in the window. The index of the retry does not matter.
	if r := do(t, m, with(2, 0, putPolicy("b", 0, "x"))); !r.Replayed {
		t.Fatal(r)
	}
	// This id has the index of the floor, so its result cannot have been dropped.
	want(t, do(t, m, with(4, 2, putPolicy("d", 0, "x"))), fsmpb.Code_OK)
	want(t, do(t, m, with(5, 2, putPolicy("e", 0, "x"))), fsmpb.Code_WINDOW_EXPIRED)
	// A smaller window drops results at once.
	want(t, do(t, m, putSettings(m.View().SettingsRevision(), &fsmpb.Settings{WindowEntries: 1})), fsmpb.Code_OK)
	if v := m.View(); v.DedupWindowLen() != 1 || v.MinAcceptedWriteIDIndex() != 4 {
		t.Fatal(v.DedupWindowLen(), v.MinAcceptedWriteIDIndex())
	}
}

func TestWindowIsBoundedInBytes(t *testing.T) {
	t.Parallel()
	m := founded(t, &fsmpb.Settings{WindowBytes: 64 << 10})
	for i := range uint64(2000) {
		c := anchor("nexus-1", i+1)
		id := binary.BigEndian.AppendUint64(make([]byte, 8), i)
		c.WriteId = &fsmpb.WriteID{Id: id, Index: m.View().Index(), Request: bytes.Repeat([]byte{1}, 32)}
		want(t, do(t, m, c), fsmpb.Code_OK)
	}
	if v := m.View(); v.DedupWindowLen() < 200 || v.DedupWindowLen() > 400 || v.MinAcceptedWriteIDIndex() == 0 {
		t.Fatal(v.DedupWindowLen(), v.MinAcceptedWriteIDIndex())
	}
}

// TestOldViewKeepsItsWindow writes a snapshot of an old view, after later entries have dropped
// results.
func TestOldViewKeepsItsWindow(t *testing.T) {
	t.Parallel()
	m := founded(t, &fsmpb.Settings{WindowEntries: 3})
	for i := range byte(5) {
		want(t, do(t, m, with(i, m.View().Index(), anchor("nexus-1", uint64(i)+1))), fsmpb.Code_OK)
	}
	v := m.View()
	before := snapshot(t, v)
	for i := byte(5); i < 50; i++ {
		want(t, do(t, m, with(i, m.View().Index(), anchor("nexus-1", uint64(i)+1))), fsmpb.Code_OK)
	}
	if !bytes.Equal(before, snapshot(t, v)) {
		t.Fatal("the old view changed")
	}
	n := fsm.New(fsm.Options{})
	if err := n.Restore(bytes.NewReader(before)); err != nil {
		t.Fatal(err)
	}
	equal(t, v, n.View())
	if r := do(t, n, with(4, 3, anchor("nexus-1", 5))); !r.Replayed {
		t.Fatal(r)
	}
	want(t, do(t, n, with(1, 1, anchor("nexus-1", 9))), fsmpb.Code_WINDOW_EXPIRED)
}

// Replay answers a retry as Apply would, from the view alone.
func TestReplay(t *testing.T) {
	t.Parallel()
	m := founded(t, nil)
	before := m.View()
	c := with(1, before.Index(), put("a", 0, 1, "one"))
	id := [16]byte(c.WriteId.Id)
	first := do(t, m, c)
	after := m.View()
	if before.ResultForRetry(id, c.WriteId.Request, before.Index()) != nil {
		t.Fatal("a view answers with what came after it")
	}
	if r := after.ResultForRetry(id, c.WriteId.Request, before.Index()); !proto.Equal(r, do(t, m, c)) ||
		r.Index != first.Index {
		t.Fatal(r)
	}
	want(t, after.ResultForRetry(id, []byte("another request"), before.Index()), fsmpb.Code_WRITE_ID_REUSED)
	if r := after.ResultForRetry([16]byte{9}, c.WriteId.Request, 0); r != nil {
		t.Fatal(r)
	}
	// Results at or before the index of a write id belong to other writes.
	if r := after.ResultForRetry(id, c.WriteId.Request, first.Index); r != nil {
		t.Fatal(r)
	}
	restored := fsm.New(fsm.Options{})
	if err := restored.Restore(bytes.NewReader(snapshot(t, after))); err != nil {
		t.Fatal(err)
	}
	if r := restored.View().ResultForRetry(id, c.WriteId.Request, before.Index()); !proto.Equal(r,
		after.ResultForRetry(id, c.WriteId.Request, before.Index())) {
		t.Fatal(r)
	}
}

// After a refusal is recorded, no attempt of the change takes effect, whatever its basis, and also
// after a restore. A write that took effect earlier still gets its result.
func TestRefusedIsNeverApplied(t *testing.T) {
	t.Parallel()
	m := founded(t, nil)
	refused := do(t, m, with(1, 1, refuseWrite("conflict")))
	want(t, refused, fsmpb.Code_REFUSED)
	late := with(1, 1, put("a", 0, 1, "one"))
	again := do(t, m, late)
	if refused.Replayed || !again.Replayed || again.Index != refused.Index ||
		!proto.Equal(again.Refusal, refused.Refusal) || again.Refusal.Current != 2 {
		t.Fatal(refused, again)
	}
	if r := m.View().ResultForRetry([16]byte(late.WriteId.Id), late.WriteId.Request, 1); !proto.Equal(r, again) {
		t.Fatal(r)
	}
	made := do(t, m, with(2, 1, put("b", 0, 1, "one")))
	if r := do(t, m, with(2, 1, refuseWrite("not_found"))); r.Code != fsmpb.Code_OK || r.Index != made.Index {
		t.Fatal("the refusal of a change that was made: ", r)
	}
	restored := fsm.New(fsm.Options{})
	if err := restored.Restore(bytes.NewReader(snapshot(t, m.View()))); err != nil {
		t.Fatal(err)
	}
	equal(t, m.View(), restored.View())
	if r := do(t, restored, late); !proto.Equal(r, again) || restored.View().SecretCount() != 1 {
		t.Fatal(r)
	}
}

// Refusals never evict results, however many there are. The ids of old refusals expire.
func TestSlowRefusalsEvictNoResult(t *testing.T) {
	t.Parallel()
	m := founded(t, &fsmpb.Settings{WindowEntries: 2})
	made := do(t, m, with(1, 1, put("a", 0, 1, "one")))
	const many = 1<<15 + 1
	commands := make([][]byte, 0, many)
	for i := range many {
		c := refuseWrite("denied")
		c.WriteId = &fsmpb.WriteID{Id: binary.BigEndian.AppendUint64(make([]byte, 8), uint64(i)), Index: 2}
		commands = append(commands, encode(t, c))
	}
	apply(t, m, 3, commands[:1]...)
	apply(t, m, 4, commands[1:]...)
	if r := do(t, m, with(1, 1, put("a", 0, 1, "one"))); !r.Replayed || r.Index != made.Index {
		t.Fatal(r)
	}
	first := put("b", 0, 1, "one")
	first.WriteId = &fsmpb.WriteID{Id: make([]byte, 16), Index: 2}
	want(t, do(t, m, first), fsmpb.Code_WINDOW_EXPIRED)
	want(t, do(t, m, with(9, 3, put("b", 0, 1, "one"))), fsmpb.Code_OK)
	restored := fsm.New(fsm.Options{})
	if err := restored.Restore(bytes.NewReader(snapshot(t, m.View()))); err != nil {
		t.Fatal(err)
	}
	equal(t, m.View(), restored.View())
}

func TestReplayAtTheFloor(t *testing.T) {
	t.Parallel()
	v := after(t, putSettings(1, &fsmpb.Settings{WindowEntries: 1}), with(1, 2, anchor("n", 1)),
		with(2, 2, anchor("n", 2))).View()
	if r := v.ResultForRetry(restoreID(1), []byte{1}, 2); r.GetCode() != fsmpb.Code_WINDOW_EXPIRED {
		t.Error("below the floor:", r)
	}
	if r := v.ResultForRetry(restoreID(3), []byte{3}, 3); r != nil {
		t.Error("at the floor:", r)
	}
}
