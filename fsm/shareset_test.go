package fsm_test

import (
	"bytes"
	"crypto/sha256"
	"testing"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// TestShareSetModel runs random histories of share sets against these rules:
//
//   - The pending set is the last one begun, unless it was committed or abandoned.
//   - Only the pending set can be committed.
//   - The keyring changes only while no set is pending.
//   - The incarnation never decreases.
//   - A command with an old generation of the seal is refused.
//
// A second machine that is restored at random times must agree.
func TestShareSetModel(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		m := founded(t, nil)
		var pending, committed byte
		keyring, incarnation, generation, sealed := "", uint64(1), uint64(0), false
		for range rapid.IntRange(1, 40).Draw(t, "commands") {
			n := byte(rapid.IntRange(1, 5).Draw(t, "set"))
			code := fsmpb.Code_OK
			var c *fsmpb.Command
			var then func()
			switch rapid.SampledFrom([]string{
				"begin", "begin", "commit", "commit", "abandon", "replace", "seal",
			}).Draw(t, "kind") {
			case "begin":
				on := byte(rapid.SampledFrom([]byte{committed, committed, 9}).Draw(t, "supersedes"))
				var supersedes []byte
				if on != 0 {
					supersedes = shareID(on)
				}
				c, then = begin(n, supersedes), func() { pending = n }
				if on != committed || n == committed {
					code = fsmpb.Code_CONFLICT
				}
			case "commit":
				to := rapid.Uint64Range(0, 4).Draw(t, "incarnation")
				c = commitFor(n, to)
				then = func() {
					pending, committed, keyring, incarnation = 0, n, "sealed keyring", max(incarnation, to)
				}
				switch {
				case n != pending:
					code = fsmpb.Code_SUPERSEDED
				case to != 0 && to < incarnation:
					code = fsmpb.Code_CONFLICT
				}
			case "abandon":
				c, then = abandon(n), func() { pending = 0 }
				if n != pending {
					code = fsmpb.Code_SUPERSEDED
				}
			case "replace":
				c, then = replace(n, keyring, keyring+"+", 4), func() { keyring += "+" }
				switch {
				case sealed:
					code = fsmpb.Code_SEALED
				case pending != 0 || n != committed:
					code = fsmpb.Code_CONFLICT
				}
			case "seal":
				to := !sealed
				c, then = setSeal(to, generation), func() { sealed, generation = to, generation+1 }
			}
			if rapid.Bool().Draw(t, "basis") {
				on := rapid.SampledFrom([]uint64{generation, generation, generation + 1}).Draw(t, "generation")
				c.Basis = &fsmpb.Basis{SealGeneration: &on}
				if on != generation {
					code = fsmpb.Code_BASIS_MOVED
				}
			}
			want(t, do(t, m, c), code)
			if code == fsmpb.Code_OK {
				then()
			}
			s := m.View().Seal()
			of := func(n byte) []byte {
				if n == 0 {
					return nil
				}
				return shareID(n)
			}
			_, at := m.View().ClusterIdentity()
			if !bytes.Equal(s.Pending.GetId(), of(pending)) || !bytes.Equal(s.Committed.GetId(), of(committed)) ||
				at != incarnation ||
				sha256.Sum256(s.Keyring) != sha256.Sum256([]byte(keyring)) || s.Sealed != sealed ||
				s.Generation != generation {
				t.Fatal("state: ", s, at, "; wanted ", pending, committed, keyring, incarnation, sealed, generation)
			}
			restored := fsm.New(fsm.Options{})
			if err := restored.Restore(bytes.NewReader(snapshot(t, m.View()))); err != nil {
				t.Fatal(err)
			}
			equal(t, m.View(), restored.View())
		}
	})
}

// The record of written recovery shares belongs to one share set. A rekey clears it, because the
// old shares no longer open the cluster.
func TestRecoveryIsOfOneShareSet(t *testing.T) {
	t.Parallel()
	m := founded(t, nil)
	want(t, do(t, m, recovery(1)), fsmpb.Code_SUPERSEDED)
	want(t, do(t, m, begin(1, nil)), fsmpb.Code_OK)
	want(t, do(t, m, recovery(1)), fsmpb.Code_SUPERSEDED)
	want(t, do(t, m, commit(1)), fsmpb.Code_OK)
	want(t, do(t, m, at(7, recovery(1))), fsmpb.Code_OK)
	index := m.View().Index()
	want(t, do(t, m, setSealFor(true, 0, 2)), fsmpb.Code_CONFLICT)
	want(t, do(t, m, setSealFor(true, 0, 1)), fsmpb.Code_OK)
	if s := m.View().Seal(); s.RecoveryIndex != index || s.RecoveryTime != 7 || !s.Sealed {
		t.Error(s)
	}
	restored := fsm.New(fsm.Options{})
	if err := restored.Restore(bytes.NewReader(snapshot(t, m.View()))); err != nil {
		t.Fatal(err)
	}
	equal(t, m.View(), restored.View())
	want(t, do(t, m, setSeal(false, 1)), fsmpb.Code_OK)
	want(t, do(t, m, begin(2, shareID(1))), fsmpb.Code_OK)
	want(t, do(t, m, commit(2)), fsmpb.Code_OK)
	if s := m.View().Seal(); s.RecoveryIndex != 0 || s.RecoveryTime != 0 {
		t.Error("the shares of the set before count for the new one:", s)
	}
}

// A cluster begins at the level of its Found command. A repeated Found command does not change it.
func TestFoundedAtALevel(t *testing.T) {
	t.Parallel()
	m := fsm.New(fsm.Options{MaxFormatLevel: newer})
	want(t, do(t, m, level(newer, found(nil))), fsmpb.Code_OK)
	want(t, do(t, m, found(nil)), fsmpb.Code_OK)
	if m.View().FormatLevel() != newer {
		t.Error(m.View().FormatLevel())
	}
}
