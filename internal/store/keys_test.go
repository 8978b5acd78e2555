package store_test

import (
	"slices"
	"testing"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// The key is rotated while a value is being encrypted. The command names the old key, so it is
// refused and made again.
func TestKeyRotatedDuringAnEncryption(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	var named []string
	w.log.before = func(c *fsmpb.Command) {
		named = append(named, string(c.Basis.DataEpoch))
		w.log.before = func(c *fsmpb.Command) { named = append(named, string(c.Basis.DataEpoch)) }
	}
	w.keys.during = func() {
		before := w.log.before // the rotation must not run the hook
		w.rotate("epoch-2")
		w.log.before = before
	}
	if _, err := w.PutSecret(ctx, su, "a", values("1"), nil); err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(named, []string{"epoch-1", "epoch-2"}) {
		t.Fatal("the commands named ", named)
	}
}

// plaintextCapturingKeys are keys that keep the plaintext buffers of values.
type plaintextCapturingKeys struct {
	*fakeKeys
	buffers [][]byte
}

func (k *plaintextCapturingKeys) Encrypt(
	kind replica.RecordKind, token fsm.LookupToken, version uint64, b []byte,
) ([]byte, error) {
	if kind == replica.KindSecretValue {
		k.buffers = append(k.buffers, b)
	}
	return k.fakeKeys.Encrypt(kind, token, version, b)
}

func TestPlaintextIsWipedAfterAWrite(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	keys := &plaintextCapturingKeys{fakeKeys: w.keys}
	s := w.newPeerStore(func(c *store.Config) { c.Crypter = keys })
	ops := []store.Op{putOp("a", "1"), opBuilder{putOp("b", "1")}.at(0)}
	for _, code := range []secret.Code{"", secret.CodeConflict} {
		keys.buffers = nil
		wantCode(t, errOf(s.Transact(ctx, su, ops)), code)
		if all := slices.Concat(keys.buffers...); len(all) == 0 || slices.Max(all) != 0 {
			t.Errorf("left in memory: %q", all)
		}
	}
}

func TestNewSecretNamesTheKeyOfItsPath(t *testing.T) {
	t.Parallel()
	w := newPopulatedFixture(t)
	wantCode(t, errOf(w.PutMetadata(ctx, su, "b", store.MetadataChange{})), "")
	for _, path := range []string{"a", "b"} {
		token, id, _ := w.keys.LookupTokenFor(replica.KindSecretValue, path)
		if record, _ := w.machine.View().Secret(token); !slices.Equal(record.GetPathKeyId(), id) {
			t.Errorf("%s: %v", path, record)
		}
	}
}
