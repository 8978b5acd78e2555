package keymanager_test

import (
	"crypto/sha256"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/keymanager"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

// The leader has found no record under a retired key, and is about to archive it. Then a restore
// brings such a record back. The key must stay until that record is encrypted again.
func TestKeyOfRestoredRecordIsNotArchived(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	token := fsm.LookupToken{1}
	body, err := replica.Crypter{Seal: p.seal}.Encrypt(replica.KindPolicy, token, 0, []byte("policy"))
	if err != nil {
		t.Fatal(err)
	}
	p.apply(&fsmpb.Command{Op: &fsmpb.Command_PutPolicy{PutPolicy: &fsmpb.PutPolicy{Token: token[:], Body: body}}})
	previous := p.world.log.machine.View()
	restore := sync.OnceFunc(func() { p.restore(previous) })
	p.store.beforeArchiving.Store(&restore)

	if err := p.RotateKeys(ctx, types.RotateRequest{Purposes: []string{"data"}}); err != nil {
		t.Fatal(err)
	}
	p.eventually("the previous key is archived", func() bool {
		epochs, _ := p.seal.Epochs(replica.SealState(p.world.log.machine.View()))
		return slices.ContainsFunc(epochs, func(e seal.KeyEpochInfo) bool { return e.Status == seal.EpochArchived })
	})

	p.stop()
	again := p.world.start(t, p.dir)
	again.eventually("it serves", func() bool { return !again.store.Sealed() })
	body = slices.Collect(p.world.log.machine.View().Policies())[0].Body
	if _, err := (replica.Crypter{Seal: again.seal}).Decrypt(replica.KindPolicy, token, 0, body); err != nil {
		t.Errorf("after a restart, the restored record does not decrypt: %v", err)
	}
}

// A rotation seals every peer that lacks the root key. So it must not follow a rekey that came after
// the members were asked.
func TestRotationDoesNotOutrunARekey(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	rekey := func() {
		if err := p.Rekey(ctx, types.RekeyRequest{ID: types.NewID(), Force: true}); err != nil {
			t.Error(err)
		}
	}
	p.afterReport.Store(&rekey)
	if err := p.RotateKeys(ctx, types.RotateRequest{}); secret.CodeOf(err) != secret.CodeUnavailable {
		t.Errorf("%v, want a refusal that the client retries", err)
	}
}

// A member that misses one report may still serve with the previous root key. The rotation after a
// rekey would seal it. A member that stays silent does not hold the rotation up.
func TestRotationWaitsForUnreachableMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newUnsealedPeer(t)
		report := func(h keymanager.PeerKeyStatus, lasts time.Duration, wantRotated bool) {
			t.Helper()
			p.setMembers(h)
			time.Sleep(lasts) // on the test's own clock
			if rotated := !p.seal.HasKeysFromPreviousRoot(); rotated != wantRotated {
				t.Fatalf("after %s of %+v, rotated: %t", lasts, h, rotated)
			}
		}
		silent, late := keymanager.PeerKeyStatus{ID: "nexus-2", IsUnreachable: true},
			keymanager.PeerKeyStatus{ID: "nexus-2", IsServing: true, ShareSetID: "previous"}
		rekey := func() {
			p.setMembers(silent)
			if err := p.Rekey(ctx, types.RekeyRequest{ID: types.NewID(), Force: true}); err != nil {
				t.Fatal(err)
			}
		}
		rekey()
		report(silent, 3*time.Second, false)
		report(late, 6*time.Minute, false)
		rekey() // the ten minutes begin again
		report(late, 6*time.Minute, false)
		report(silent, 3*time.Second, false)
		report(silent, 10*time.Second, true)
	})
}

// apply applies a command that the state machine must accept.
func (p *testPeer) apply(command *fsmpb.Command) {
	p.t.Helper()
	result, err := replica.New(p.world.log, p.world.log.machine, p.world.now).ProposeCommand(ctx, command)
	if err != nil || result.Code != fsmpb.Code_OK {
		p.t.Errorf("%T: %v, %v", command.Op, result, err)
	}
}

// restore replaces all records by those of a previous view, as a restore into a running cluster does.
func (p *testPeer) restore(previous *fsm.View) {
	st := replica.SealState(p.world.log.machine.View())
	id, basis := [16]byte{1}, replica.SealPrecondition(st.SealGeneration)
	begin := previous.BeginRestoreCommand(id, id)
	p.apply(&fsmpb.Command{Basis: basis, Op: &fsmpb.Command_BeginRestore{BeginRestore: begin}})
	for chunk := range previous.RestoreChunks(id, 1<<16) {
		p.apply(&fsmpb.Command{Op: &fsmpb.Command_RestoreChunk{RestoreChunk: chunk}})
	}
	keyring, epochs, err := p.seal.ReactivateArchivedKeys(st)
	if err != nil {
		p.t.Error(err)
	}
	replaces := sha256.Sum256(st.EncryptedKeyring)
	p.apply(&fsmpb.Command{Basis: basis, Op: &fsmpb.Command_CommitRestore{CommitRestore: &fsmpb.CommitRestore{
		Id: id[:], DataHash: begin.DataHash,
		Keyring: &fsmpb.ReplaceKeyring{
			Committed: st.CommittedShareSet.ID[:],
			Replaces:  replaces[:],
			Keyring:   keyring,
			Epochs:    replica.EpochsToProto(epochs),
		},
	}}})
}
