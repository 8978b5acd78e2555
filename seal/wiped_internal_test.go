package seal

import (
	"bytes"
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/seal/internal/locked"
	"github.com/spike-ha/spike-ha/seal/internal/sealpb"
)

// Encrypting, decrypting and loading a keyring wipe each copy of a key at once. A change that adds
// a copy must update the numbers here.
func TestCopiesOfKeyringsAreWiped(t *testing.T) {
	root, cluster := newRootKey(), ClusterRef{ID: newID(), Incarnation: 1}
	secret, set := bytes.Clone(root.Bytes()), newID()
	ring := newKeyring(time.Now())
	var keys [][]byte
	for _, r := range ring.GetRings() {
		for _, e := range r.GetEpochs() {
			keys = append(keys, bytes.Clone(e.GetKey()))
		}
	}
	watch := locked.NewWipeCounter(keys...)
	defer watch.Stop()
	wiped := func(what string, want int) {
		t.Helper()
		if got := int(watch.WipedCopies()); got != want {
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
	k, err := newUnsealedKeys(root, State{
		Cluster:           cluster,
		EncryptedKeyring:  sealed,
		CommittedShareSet: &ShareSet{ID: set},
	}, maxEncryptionsPerProcessID)
	if err != nil {
		t.Fatal(err)
	}
	wiped("take into use", 2+len(keys))
	k.release()
}

// RootAndPathKey returns copies of the root key, and of one key that every keyring has.
func (s *Seal) RootAndPathKey() (root, path []byte) {
	k := s.keys.Load()
	for _, e := range k.keysByEpochID {
		if e.purpose == PurposePath {
			path = bytes.Clone(e.key)
		}
	}
	return bytes.Clone(k.rootKey.Bytes()), path
}

// Each refused keyring is just beyond a limit. Its keys are wiped.
func TestKeyringsAtTheirLimits(t *testing.T) {
	watch := locked.NewWipeCounter(archivedKeyring().Archived[0].Epochs[0].Key)
	defer watch.Stop()
	for name, edit := range map[string]func(r *sealpb.Keyring, over int){
		"long purpose": func(r *sealpb.Keyring, over int) { r.Archived[0].Purpose = strings.Repeat("p", 64+over) },
		"no purpose":   func(r *sealpb.Keyring, over int) { r.Archived[0].Purpose = "p"[over:] },
		"set id":       func(r *sealpb.Keyring, over int) { r.InheritedFrom = make([]byte, 16+over) },
		"epoch id":     func(r *sealpb.Keyring, over int) { r.Rings[0].Epochs[0].Id = make([]byte, 8+over) },
	} {
		for over, want := range []error{nil, ErrKeyringDecrypt} {
			ring := archivedKeyring()
			edit(ring, over)
			plain, err := encodeKeyring(ring)
			if err != nil {
				t.Fatal(err)
			}
			_, err = decodeKeyring(plain)
			if wiped := watch.WipedCopies(); !errors.Is(err, want) || wiped != 1 {
				t.Errorf("%s, %d over: %v; %d copies were wiped", name, over, err, wiped)
			}
		}
	}
}

func TestEndedStreamsKeepNoPlaintext(t *testing.T) {
	t.Parallel()
	s, plain := unsealedFor(t, Config{}), []byte("CANARY-CANARY")
	var sealed bytes.Buffer
	begin := func() *streamWriter {
		w, err := s.EncryptStream(&sealed)
		if err == nil {
			_, err = w.Write(plain)
		}
		if err != nil {
			t.Fatal(err)
		}
		return w.(*streamWriter)
	}
	whole, broken := begin(), begin()
	if err := whole.Close(); err != nil {
		t.Fatal(err)
	}
	if n, err := whole.Write(plain); n != 0 || err == nil || whole.Close() == nil {
		t.Errorf("a closed stream took %d bytes: %v", n, err)
	}
	r, err := s.DecryptStream(&sealed)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := io.ReadAll(r); !bytes.Equal(got, plain) || bytes.Contains(r.(*streamReader).buffer, plain) {
		t.Errorf("the reader keeps plaintext, or read %q: %v", got, err)
	}
	s.DropKeys()
	if err := broken.Close(); err == nil || sealed.Len() > 0 || bytes.Equal(broken.buffer[:len(plain)], plain) {
		t.Error("the writer keeps or sends plaintext:", err)
	}
}
