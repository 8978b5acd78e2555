package seal

import (
	"bytes"
	"cmp"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/seal/internal/erase"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
	"github.com/spike-ha/spike-ha/seal/internal/sealpb"
)

// A sealed keyring has this form:
//
//	format(1) ‖ nonce(12) ‖ AES-256-GCM(sealpb.Keyring) ‖ tag(16)
//
// It is encrypted under HKDF-SHA-256(root key; cluster id, incarnation, share set). The same three
// values are the AAD.

const (
	keyringFormat = 1
	epochIDSize   = 8
	keySize       = 32
	// maxKeyringBytes bounds the size of a keyring that is opened: 6 purposes with thousands of epochs
	// each.
	maxKeyringBytes     = 4 << 20
	maxEpochsPerKeyring = 1 << 15
	keyringOverhead     = 1 + nonceSize + gcmTagSize
)

// newKeyring returns a keyring with one new epoch for each purpose.
func newKeyring(now time.Time) *sealpb.Keyring {
	ring := &sealpb.Keyring{}
	for _, p := range keyPurposes {
		ring.Rings = append(ring.Rings, &sealpb.Ring{Purpose: string(p), Epochs: []*sealpb.Epoch{newEpoch(now)}})
	}
	return ring
}

func newEpoch(now time.Time) (e *sealpb.Epoch) {
	erase.Do(func() {
		e = &sealpb.Epoch{Id: make([]byte, epochIDSize), Key: make([]byte, keySize), CreatedUnixNano: now.UnixNano()}
		rand.Read(e.Id) // never fails: on an error the runtime stops the process
		rand.Read(e.Key)
	})
	return e
}

func wipeKeyring(ring *sealpb.Keyring) {
	for _, r := range slices.Concat(ring.GetRings(), ring.GetArchived()) {
		for _, e := range r.GetEpochs() {
			locked.Wipe(e.GetKey())
		}
	}
}

func currentEpochs(ring *sealpb.Keyring) []KeyEpochRef {
	var out []KeyEpochRef
	for _, r := range ring.GetRings() {
		out = append(out, KeyEpochRef{Purpose: KeyPurpose(r.GetPurpose()), ID: slices.Clone(r.GetEpochs()[0].GetId())})
	}
	return out
}

func keyringKDFContext(c ClusterRef, shareSetID [16]byte) [][]byte {
	return [][]byte{c.ID[:], binary.BigEndian.AppendUint64(nil, c.Incarnation), shareSetID[:]}
}

func keyringCipher(root []byte, c ClusterRef, shareSetID [16]byte) (cipher.AEAD, error) {
	key, err := hkdf.Key(sha256.New, root, nil,
		kdfLabel("spike-ha/seal/1/keyring-key", keyringKDFContext(c, shareSetID)...),
		keySize)
	if err != nil {
		return nil, fmt.Errorf("seal: failed to derive the key that encrypts the keyring: %w", err)
	}
	defer locked.Wipe(key)
	return newGCM(key)
}

// sealKeyring encrypts a keyring for the ledger.
func sealKeyring(root []byte, c ClusterRef, shareSetID [16]byte, ring *sealpb.Keyring) (sealed []byte, err error) {
	erase.Do(func() { sealed, err = sealKeyringWithoutErasure(root, c, shareSetID, ring) })
	return slices.Clone(sealed), err
}

func sealKeyringWithoutErasure(root []byte, c ClusterRef, shareSetID [16]byte, ring *sealpb.Keyring) ([]byte, error) {
	aead, err := keyringCipher(root, c, shareSetID)
	if err != nil {
		return nil, err
	}
	plain, err := encodeKeyring(ring)
	if err != nil {
		return nil, err
	}
	defer locked.Wipe(plain)
	aad := kdfLabel("spike-ha/seal/1/keyring", keyringKDFContext(c, shareSetID)...)
	return aead.Seal([]byte{keyringFormat}, nil, plain, []byte(aad)), nil
}

// openKeyring decrypts the result of sealKeyring. Every error wraps ErrKeyringDecrypt.
func openKeyring(root []byte, c ClusterRef, shareSetID [16]byte, sealed []byte) (ring *sealpb.Keyring, err error) {
	erase.Do(func() { ring, err = openKeyringWithoutErasure(root, c, shareSetID, sealed) })
	return ring, err
}

func openKeyringWithoutErasure(root []byte, c ClusterRef, shareSetID [16]byte, sealed []byte) (*sealpb.Keyring, error) {
	switch {
	case len(sealed) < keyringOverhead || len(sealed) > maxKeyringBytes:
		return nil, fmt.Errorf("%w: invalid keyring size of %d bytes", ErrKeyringDecrypt, len(sealed))
	case sealed[0] != keyringFormat:
		return nil, fmt.Errorf("%w: keyring format %d is unknown to this version", ErrKeyringDecrypt, sealed[0])
	}
	aead, err := keyringCipher(root, c, shareSetID)
	if err != nil {
		return nil, err
	}
	aad := kdfLabel("spike-ha/seal/1/keyring", keyringKDFContext(c, shareSetID)...)
	plain, err := aead.Open(nil, nil, sealed[1:], []byte(aad))
	if err != nil {
		return nil, ErrKeyringDecrypt
	}
	defer locked.Wipe(plain)
	return decodeKeyring(plain)
}

func encodeKeyring(ring *sealpb.Keyring) ([]byte, error) {
	for _, rings := range [][]*sealpb.Ring{ring.Rings, ring.Archived} {
		slices.SortFunc(rings, func(a, b *sealpb.Ring) int { return cmp.Compare(a.Purpose, b.Purpose) })
	}
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(ring)
	if err != nil {
		return nil, fmt.Errorf("seal: failed to encode the keyring: %w", err)
	}
	return b, nil
}

// decodeKeyring is strict: it accepts only bytes that it would encode itself, so no hidden data can
// pass.
func decodeKeyring(plain []byte) (*sealpb.Keyring, error) {
	ring := &sealpb.Keyring{}
	// Unmarshal drops unknown fields. The keyring then encodes to other bytes, which checkKeyring
	// notices.
	if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(plain, ring); err != nil {
		// The cause could contain key bytes.
		return nil, fmt.Errorf("%w: the decrypted data is not a keyring", ErrKeyringDecrypt)
	}
	if err := checkKeyring(ring, plain); err != nil {
		wipeKeyring(ring)
		return nil, err
	}
	return ring, nil
}

func checkKeyring(ring *sealpb.Keyring, plain []byte) error {
	ids := make(map[string]bool)
	have := make(map[KeyPurpose]bool)
	for _, rings := range [][]*sealpb.Ring{ring.GetRings(), ring.GetArchived()} {
		last := ""
		for _, r := range rings {
			if r.GetPurpose() <= last || len(r.GetPurpose()) > 64 || len(r.GetEpochs()) == 0 {
				return fmt.Errorf("%w: the key purposes are not sorted in the decrypted keyring", ErrKeyringDecrypt)
			}
			last = r.GetPurpose()
			for _, e := range r.GetEpochs() {
				if len(e.GetId()) != epochIDSize || len(e.GetKey()) != keySize || ids[string(e.GetId())] {
					return fmt.Errorf("%w: the keyring has an invalid key epoch", ErrKeyringDecrypt)
				}
				ids[string(e.GetId())] = true
			}
		}
	}
	for _, r := range ring.GetRings() {
		have[KeyPurpose(r.GetPurpose())] = true
	}
	for _, p := range keyPurposes {
		if !have[p] {
			return fmt.Errorf("%w: the keyring has no key for %s", ErrKeyringDecrypt, p)
		}
	}
	if n := len(ring.GetInheritedFrom()); n != 0 && n != 16 {
		return fmt.Errorf("%w: the id of the keyring's previous share set is invalid", ErrKeyringDecrypt)
	}
	if len(ids) > maxEpochsPerKeyring {
		return fmt.Errorf("%w: too many key epochs (%d) in the keyring", ErrKeyringDecrypt, len(ids))
	}
	again, err := proto.MarshalOptions{Deterministic: true}.Marshal(ring)
	defer locked.Wipe(again)
	if err != nil || !bytes.Equal(again, plain) {
		return fmt.Errorf("%w: the keyring is not in canonical form", ErrKeyringDecrypt)
	}
	return nil
}

// newGCM returns AES-256-GCM that draws a random nonce for each Seal and puts it before the
// ciphertext.
func newGCM(key []byte) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, fmt.Errorf("seal: %w", err)
	}
	aead, err := cipher.NewGCMWithRandomNonce(block)
	if err != nil {
		return nil, fmt.Errorf("seal: %w", err)
	}
	return aead, nil
}
