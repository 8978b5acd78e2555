package seal

import (
	"crypto/rand"
	"encoding/binary"

	"github.com/spike-ha/spike-ha/seal/internal/erase"
)

// EncryptWithDerivedKey encrypts under a key that HKDF-SHA-256 derives from the newest cipher key, all fields of a,
// and a random salt. So each kind, token and version has keys of its own, which are never stored and cannot be lost.
// The result has the form of a record, with the salt in the place of the process id.
// Errors: ErrSealed, ErrTooLarge.
func (s *Seal) EncryptWithDerivedKey(a AAD, plaintext []byte) ([]byte, error) {
	if err := checkAADAndPlaintextSizes(a, len(plaintext)); err != nil {
		return nil, err
	}
	k, err := s.acquireKeys()
	if err != nil {
		return nil, err
	}
	defer k.release()
	var salt processID
	rand.Read(salt[:])
	parent := k.currentKeyByPurpose[PurposeCipherAPI]
	aead, err := parent.deriveCipher(salt, a.derivationContext()...)
	if err != nil {
		return nil, err
	}
	out := make([]byte, 0, len(plaintext)+CiphertextOverhead)
	out = append(append(append(out, ciphertextFormat), parent.id[:]...), salt[:]...)
	erase.Do(func() { out = aead.Seal(out, nil, plaintext, encodeAAD(k.cluster.ID, a, parent.id, salt)) })
	return out, nil
}

// DecryptWithDerivedKey reverses EncryptWithDerivedKey. Errors: ErrSealed, and ErrDecrypt for any fault of the bytes.
func (s *Seal) DecryptWithDerivedKey(a AAD, sealed []byte) (plaintext []byte, err error) {
	k, err := s.acquireKeys()
	if err != nil {
		return nil, err
	}
	defer k.release()
	id := CiphertextEpochID(sealed)
	if id == nil || checkAADAndPlaintextSizes(a, len(sealed)-CiphertextOverhead) != nil {
		return nil, ErrDecrypt
	}
	parent, salt := k.keysByEpochID[epochID(id)], processID(sealed[1+epochIDSize:ciphertextHeaderSize])
	if parent == nil || parent.purpose != PurposeCipherAPI {
		return nil, ErrDecrypt
	}
	aead, err := parent.deriveCipher(salt, a.derivationContext()...)
	if err != nil {
		return nil, err
	}
	plaintext = make([]byte, 0, len(sealed)-CiphertextOverhead)
	aad := encodeAAD(k.cluster.ID, a, parent.id, salt)
	erase.Do(func() { plaintext, err = aead.Open(plaintext, nil, sealed[ciphertextHeaderSize:], aad) })
	if err != nil {
		return nil, ErrDecrypt
	}
	return plaintext, nil
}

func (a AAD) derivationContext() [][]byte {
	return [][]byte{[]byte(a.RecordKind), a.LookupToken, binary.BigEndian.AppendUint64(nil, a.Version)}
}
