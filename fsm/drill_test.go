package fsm_test

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// drill returns the command that records a drill. reason is empty for a successful one.
func drill(id byte, reason string) *fsmpb.Command {
	d := &fsmpb.Drill{
		Id:           bytes.Repeat([]byte{id}, 16),
		Peer:         "nexus-1",
		Reason:       reason,
		Object:       "v1/c1/1/snapshot/17-2",
		Incarnation:  1,
		Snapshot:     17,
		Last:         20,
		Secrets:      2,
		Versions:     3,
		Policies:     1,
		Entries:      3,
		Milliseconds: 12,
	}
	if reason == "" {
		d.DataHash = bytes.Repeat([]byte{id}, 32)
	}
	return &fsmpb.Command{Op: &fsmpb.Command_RecordDrill{RecordDrill: &fsmpb.RecordDrill{Drill: d}}}
}

// The state keeps only the newest results, and always the newest success. A restored machine has
// the same ones.
func TestDrillsAreKept(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		m := founded(t, nil)
		empty, _ := m.View().SizeBytes()
		var good *fsmpb.Drill
		for i := range rapid.IntRange(0, 3*fsm.MaxStoredRestoreDrills).Draw(t, "drills") {
			reason := rapid.SampledFrom([]string{"", "no", "no", "no"}).Draw(t, "reason")
			want(t, do(t, m, at(int64(i), drill(byte(i+1), reason))), fsmpb.Code_OK)
			list := m.View().RestoreDrills()
			last := list[len(list)-1]
			if reason == "" {
				good = last
			}
			if len(list) != min(i+1, fsm.MaxStoredRestoreDrills) || last.Id[0] != byte(i+1) ||
				last.Index != m.View().Index() ||
				last.Time != int64(i) {
				t.Fatal(len(list), last)
			}
			if fsm.LastGoodRestoreDrill(list) != good || good != nil && !slices.Contains(list, good) {
				t.Fatal("the newest success is not there")
			}
			if !slices.IsSortedFunc(list, func(a, b *fsmpb.Drill) int { return int(a.Index) - int(b.Index) }) {
				t.Fatal("out of order")
			}
		}
		if size, _ := m.View().SizeBytes(); (size > empty) != (len(m.View().RestoreDrills()) > 0) {
			t.Fatal("its size is not counted")
		}
		twin := fsm.New(fsm.Options{})
		if err := twin.Restore(bytes.NewReader(snapshot(t, m.View()))); err != nil {
			t.Fatal(err)
		}
		equal(t, m.View(), twin.View())
		a, _ := m.View().SizeBytes()
		if b, _ := twin.View().SizeBytes(); a != b {
			t.Fatal(a, b)
		}
	})
}

// The newest success stays, wherever it is in the list and however many failures follow.
func TestNewestSuccessStays(t *testing.T) {
	t.Parallel()
	m := founded(t, nil)
	for i := range 60 {
		reason := "no"
		if i == 1 || i == 25 {
			reason = ""
		}
		want(t, do(t, m, drill(byte(i+1), reason)), fsmpb.Code_OK)
	}
	list := m.View().RestoreDrills()
	if good := fsm.LastGoodRestoreDrill(list); good == nil || good.Id[0] != 26 ||
		len(list) != fsm.MaxStoredRestoreDrills ||
		list[len(list)-1].Id[0] != 60 {
		t.Fatal(good, len(list))
	}
}

// Impossible results are refused and change nothing. No result changes secrets or policies.
func TestDrillsAreChecked(t *testing.T) {
	t.Parallel()
	m := founded(t, nil)
	data, all := m.View().StateHashes()
	for name, change := range map[string]func(*fsmpb.Drill){
		"no id":            func(d *fsmpb.Drill) { d.Id = nil },
		"no peer":          func(d *fsmpb.Drill) { d.Peer = "" },
		"long reason":      func(d *fsmpb.Drill) { d.Reason = strings.Repeat("x", fsm.MaxDrillReasonBytes+1) },
		"long object":      func(d *fsmpb.Drill) { d.Object = strings.Repeat("x", fsm.MaxDrillObjectNameBytes+1) },
		"success, no hash": func(d *fsmpb.Drill) { d.DataHash = nil },
		"short hash":       func(d *fsmpb.Drill) { d.DataHash, d.Reason = []byte{1}, "x" },
		"no object":        func(d *fsmpb.Drill) { d.Object = "" },
		"last before it":   func(d *fsmpb.Drill) { d.Last = 1 },
		"recorded":         func(d *fsmpb.Drill) { d.Index = 1 },
	} {
		c := drill(1, "")
		change(c.GetRecordDrill().Drill)
		if r := do(t, m, c); r.Code != fsmpb.Code_INVALID {
			t.Errorf("%s: %v", name, r)
		}
	}
	for _, care := range []*fsmpb.ArchiveCare{
		{SnapshotSeconds: fsm.MaxArchiveIntervalSeconds + 1},
		{DrillSeconds: proto.Uint64(fsm.MaxArchiveIntervalSeconds + 1)},
		{Weekly: fsm.MaxRetainedSnapshots + 1},
	} {
		want(t, do(t, m, putSettings(m.View().SettingsRevision(), &fsmpb.Settings{Archive: care})), fsmpb.Code_INVALID)
	}
	if d, a := m.View().StateHashes(); d != data || a != all {
		t.Fatal("something changed")
	}
	want(t, do(t, m, drill(1, "")), fsmpb.Code_OK)
	if d, a := m.View().StateHashes(); d != data || a == all {
		t.Error("a drill is of all, and not of the data")
	}
	want(t, do(t, m, setSeal(true, 0)), fsmpb.Code_OK)
	want(t, do(t, m, drill(2, "")), fsmpb.Code_SEALED)
}
