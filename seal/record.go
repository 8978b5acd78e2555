package seal

import (
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/spike-ha/spike-ha/seal/internal/erase"
)

// A sealed record has this form:
//
//	format(1) ‖ epoch id(8) ‖ process id(16) ‖ nonce(12) ‖ AES-256-GCM ciphertext ‖ tag(16)
//
// Its AAD has these fields, each after its length in four bytes:
//
//	format(1) ‖ cluster id(16) ‖ kind ‖ token ‖ version(8) ‖ epoch id(8) ‖ process id(16)
//
// The incarnation is not part of it, because records outlive a restore.

const (
	ciphertextFormat     = 1
	nonceSize            = 12
	gcmTagSize           = 16
	ciphertextHeaderSize = 1 + epochIDSize + processIDSize

	// CiphertextOverhead is the difference in length between a sealed record and its plaintext.
	CiphertextOverhead = ciphertextHeaderSize + nonceSize + gcmTagSize
	// MaxPlaintextBytes is the length of the longest plaintext that one call encrypts.
	MaxPlaintextBytes = 64 << 20
	// maxAADFieldLen bounds the length of kinds, tokens and names.
	maxAADFieldLen = 4096
)

// cipherAPIKind separates the records of the cipher API from all others. They have no token or version.
const cipherAPIKind = "cipher-api"

// Encrypt encrypts the plaintext of record a under the newest key of purpose p.
// Errors: ErrSealed, ErrNoKeyForPurpose, ErrTooLarge.
func (s *Seal) Encrypt(p KeyPurpose, a AAD, plaintext []byte) ([]byte, error) {
	if err := checkAADAndPlaintextSizes(a, len(plaintext)); err != nil {
		return nil, err
	}
	k, err := s.acquireKeys()
	if err != nil {
		return nil, err
	}
	defer k.release()
	w, err := k.nextEncryptor()
	if err != nil {
		return nil, err
	}
	c := w.cipherByPurpose[p]
	if c == nil {
		return nil, fmt.Errorf("%w: %q", ErrNoKeyForPurpose, p)
	}
	out := make([]byte, 0, len(plaintext)+CiphertextOverhead)
	out = append(out, ciphertextFormat)
	out = append(out, c.epoch[:]...)
	out = append(out, w.processID[:]...)
	aad := encodeAAD(k.cluster.ID, a, c.epoch, w.processID)
	// Allocates nothing, because out is large enough.
	erase.Do(func() { out = c.aead.Seal(out, nil, plaintext, aad) })
	return out, nil
}

// Decrypt decrypts a result of Encrypt for the same purpose and AAD. Any process of the cluster may
// have encrypted it. Errors: ErrSealed, and ErrDecrypt for any fault of the bytes.
func (s *Seal) Decrypt(p KeyPurpose, a AAD, sealed []byte) ([]byte, error) {
	k, err := s.acquireKeys()
	if err != nil {
		return nil, err
	}
	defer k.release()
	if len(sealed) < CiphertextOverhead || len(sealed) > MaxPlaintextBytes+CiphertextOverhead ||
		sealed[0] != ciphertextFormat ||
		checkAADAndPlaintextSizes(a, 0) != nil {
		return nil, ErrDecrypt
	}
	id, process := epochID(sealed[1:1+epochIDSize]), processID(sealed[1+epochIDSize:ciphertextHeaderSize])
	return k.decrypt(p, id, process, sealed[ciphertextHeaderSize:], encodeAAD(k.cluster.ID, a, id, process))
}

// CiphertextEpochID returns the id of the epoch that a record is encrypted under, without decrypting it.
// It returns nil if sealed is not a record. The result is a slice of sealed, to save an allocation.
func CiphertextEpochID(sealed []byte) []byte {
	if len(sealed) < CiphertextOverhead || sealed[0] != ciphertextFormat {
		return nil
	}
	return sealed[1 : 1+epochIDSize : 1+epochIDSize]
}

// CurrentEpochID returns the id of the newest key of a purpose. Errors: ErrSealed, ErrNoKeyForPurpose.
func (s *Seal) CurrentEpochID(p KeyPurpose) ([]byte, error) {
	k, err := s.acquireKeys()
	if err != nil {
		return nil, err
	}
	defer k.release()
	e := k.currentKeyByPurpose[p]
	if e == nil {
		return nil, fmt.Errorf("%w: %q", ErrNoKeyForPurpose, p)
	}
	return slices.Clone(e.id[:]), nil
}

// EncryptDetachedNonce encrypts for the cipher API. There the nonce is a separate field. The key id and the
// process id are the first 24 bytes of the ciphertext. Errors: ErrSealed, ErrTooLarge.
func (s *Seal) EncryptDetachedNonce(plaintext []byte) (nonce [nonceSize]byte, ciphertext []byte, err error) {
	sealed, err := s.Encrypt(PurposeCipherAPI, AAD{RecordKind: cipherAPIKind}, plaintext)
	if err != nil {
		return nonce, nil, err
	}
	// format ‖ ids ‖ nonce ‖ rest → ids ‖ rest, in place.
	copy(nonce[:], sealed[ciphertextHeaderSize:])
	copy(sealed[1+nonceSize:], sealed[1:ciphertextHeaderSize])
	return nonce, sealed[1+nonceSize:], nil
}

// DetachedNonceOverhead is the difference in length between a ciphertext of EncryptDetachedNonce, without its nonce,
// and the plaintext.
const DetachedNonceOverhead = CiphertextOverhead - 1 - nonceSize

// DecryptDetachedNonce decrypts a result of EncryptDetachedNonce. Errors: ErrSealed, ErrDecrypt.
func (s *Seal) DecryptDetachedNonce(nonce, ciphertext []byte) ([]byte, error) {
	if len(nonce) != nonceSize || len(ciphertext) < DetachedNonceOverhead ||
		len(ciphertext) > MaxPlaintextBytes+DetachedNonceOverhead {
		if s.IsSealed() {
			return nil, ErrSealed
		}
		return nil, ErrDecrypt
	}
	sealed := make([]byte, 0, len(ciphertext)+1+nonceSize)
	sealed = append(sealed, ciphertextFormat)
	sealed = append(sealed, ciphertext[:ciphertextHeaderSize-1]...)
	sealed = append(sealed, nonce...)
	sealed = append(sealed, ciphertext[ciphertextHeaderSize-1:]...)
	return s.Decrypt(PurposeCipherAPI, AAD{RecordKind: cipherAPIKind}, sealed)
}

// encodeAAD returns the AAD of a record. It contains every field after its length, so no two
// records share an AAD.
func encodeAAD(cluster [16]byte, a AAD, id epochID, process processID) []byte {
	b := make([]byte, 0, 7*4+1+16+len(a.RecordKind)+len(a.LookupToken)+8+epochIDSize+processIDSize)
	b = appendField(b, []byte{ciphertextFormat})
	b = appendField(b, cluster[:])
	b = binary.BigEndian.AppendUint32(b, uint32(len(a.RecordKind)))
	b = append(b, a.RecordKind...)
	b = appendField(b, a.LookupToken)
	b = binary.BigEndian.AppendUint32(b, 8)
	b = binary.BigEndian.AppendUint64(b, a.Version)
	b = appendField(b, id[:])
	return appendField(b, process[:])
}

func appendField(b, f []byte) []byte {
	b = binary.BigEndian.AppendUint32(b, uint32(len(f)))
	return append(b, f...)
}

func checkAADAndPlaintextSizes(a AAD, plaintextLen int) error {
	if plaintextLen > MaxPlaintextBytes {
		return fmt.Errorf("%w: %d bytes of plaintext; at most %d fit into one encrypted record",
			ErrTooLarge, plaintextLen, MaxPlaintextBytes)
	}
	if len(a.RecordKind) > maxAADFieldLen || len(a.LookupToken) > maxAADFieldLen {
		return fmt.Errorf("%w: cannot encrypt the record: its type name or lookup key exceeds %d bytes",
			ErrTooLarge, maxAADFieldLen)
	}
	return nil
}

// newID returns a random id of 16 bytes, the form of cluster and share-set ids.
func newID() (id [16]byte) {
	rand.Read(id[:])
	return id
}
