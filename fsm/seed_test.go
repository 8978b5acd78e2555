package fsm_test

import (
	"bytes"
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// A renewed state keeps its secrets and policies, and nothing else of the previous cluster. A
// snapshot preserves it.
func TestPrepareSeedKeepsDataAndDropsClusterState(t *testing.T) {
	t.Parallel()
	m := full(t)
	want(t, do(t, m, with(99, m.View().Index(), put("renewed", 0, 1, "x"))), fsmpb.Code_OK)
	do(t, m, anchor("n1", 40))
	do(t, m, setSeal(true, m.View().Seal().Generation))
	before := m.View()
	data, _ := before.StateHashes()
	seal := proto.Clone(before.Seal()).(*fsmpb.SealState)
	seal.Keyring, seal.Pending = []byte("another keyring"), seal.Committed
	// Recovery shares were written after the restored state.
	seal.RecoveryIndex, seal.RecoveryTime = before.Index()+100, 7
	if err := m.PrepareForNewIncarnation(seal, 44); err != nil {
		t.Fatal(err)
	}
	v := m.View()
	if now, _ := v.StateHashes(); now != data || v.SecretCount() != before.SecretCount() ||
		v.PolicyCount() != before.PolicyCount() {
		t.Error("secrets or policies changed")
	}
	if s := v.Seal(); s.Sealed || s.Pending != nil || string(s.Keyring) != "another keyring" ||
		s.Generation <= before.Seal().Generation {
		t.Errorf("%v", s)
	}
	if id, incarnation := v.ClusterIdentity(); incarnation != 44 || !bytes.Equal(id, mustID(before)) {
		t.Errorf("cluster %x, incarnation %d", id, incarnation)
	}
	if _, there := v.AuditAnchor("n1"); there {
		t.Error("an anchor of a previous audit log is there")
	}
	if s := v.Seal(); s.RecoveryIndex == 0 || s.RecoveryTime != 7 {
		t.Errorf("it is not known any more that there are recovery shares: %v", s)
	}
	restored := fsm.New(fsm.Options{})
	if err := restored.Restore(bytes.NewReader(snapshot(t, v))); err != nil {
		t.Fatal(err)
	}
	equal(t, v, restored.View())
	want(t, do(t, restored, with(99, before.Index()-2, put("renewed", 0, 1, "x"))), fsmpb.Code_WINDOW_EXPIRED)
	want(t, do(t, restored, put("renewed", secret(restored, "renewed").Revision, 2, "y")), fsmpb.Code_OK)
}

func mustID(v *fsm.View) []byte {
	id, _ := v.ClusterIdentity()
	return id
}

func TestPrepareSeedRejectsUnusableSeal(t *testing.T) {
	t.Parallel()
	if err := fsm.New(fsm.Options{}).PrepareForNewIncarnation(full(t).View().Seal(), 1); !errors.Is(err,
		fsm.ErrCannotStartCluster) {
		t.Errorf("an empty machine: %v", err)
	}
	m := full(t)
	_, incarnation := m.View().ClusterIdentity()
	good := m.View().Seal()
	for what, seal := range map[string]*fsmpb.SealState{
		"nothing":      nil,
		"no share set": {Keyring: []byte("k")},
		"no keyring":   {Committed: good.Committed, Epochs: good.Epochs},
	} {
		if err := m.PrepareForNewIncarnation(seal, incarnation); !errors.Is(err, fsm.ErrCannotStartCluster) {
			t.Errorf("%s: %v", what, err)
		}
	}
	if err := m.PrepareForNewIncarnation(good, incarnation-1); !errors.Is(err, fsm.ErrCannotStartCluster) {
		t.Errorf("a lower incarnation: %v", err)
	}
}
