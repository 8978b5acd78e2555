package seal

import (
	"bytes"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// Encrypting, decrypting and loading a keyring wipe each copy of a key at once. A change that adds
// a copy must update the numbers here.
func TestCopiesOfKeyringsAreWiped(t *testing.T) {
	root, cluster := newRoot(), ClusterRef{ID: newID(), Incarnation: 1}
	secret, set := bytes.Clone(root.Bytes()), newID()
	ring := newKeyring(time.Now())
	var keys [][]byte
	for _, r := range ring.GetRings() {
		for _, e := range r.GetEpochs() {
			keys = append(keys, bytes.Clone(e.GetKey()))
		}
	}
	watch := locked.NewWatch(keys...)
	defer watch.Stop()
	wiped := func(what string, want int) {
		t.Helper()
		if got := int(watch.Wiped()); got != want {
			t.Errorf("%s: %d copies were wiped, want %d", what, got, want)
		}
	}
	sealed, err := sealKeyring(secret, cluster, set, ring)
	if err != nil {
		t.Fatal(err)
	}
	wiped("seal", 1)
	if _, err := openKeyring(secret, cluster, set, sealed); err != nil {
		t.Fatal(err)
	}
	wiped("open", 2)
	k, err := newKeys(root, State{Cluster: cluster, Keyring: sealed, Committed: &ShareSet{ID: set}}, maxEncryptions)
	if err != nil {
		t.Fatal(err)
	}
	wiped("take into use", 2+len(keys))
	k.release()
}

// RootAndPathKey returns copies of the root key, and of one key that every keyring has.
func (s *Seal) RootAndPathKey() (root, path []byte) {
	k := s.keys.Load()
	for _, e := range k.epochs {
		if e.purpose == Path {
			path = bytes.Clone(e.key)
		}
	}
	return bytes.Clone(k.root.Bytes()), path
}
