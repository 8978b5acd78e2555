package seal

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"hash"
	"slices"
	"strings"
	"sync"

	"github.com/spike-ha/spike-ha/seal/internal/erase"
)

// Uses of the MAC keys. They are part of the key derivation.
const (
	macUseLookupToken = "token"
	macUseAuditPath   = "audit-path"
	macUseFingerprint = "fingerprint"
	macUseArchiveName = "archive-name"
)

// LookupToken returns the name under which the state machine stores a record. It is a MAC of kind and
// name under the newest path key, so the state machine does not learn the name. pathKeyID is the id of
// that key. Tokens of different kinds never collide. Errors: ErrSealed, ErrTooLarge.
func (s *Seal) LookupToken(kind, name string) (token [32]byte, keyID []byte, err error) {
	return s.mac(PurposePath, nil, []byte(kind), []byte(name))
}

// LookupTokenWithKey is LookupToken under an older path key. Errors: as LookupToken, and ErrNoKeyForPurpose if the
// keyring lacks that key.
func (s *Seal) LookupTokenWithKey(keyID []byte, kind, name string) (token [32]byte, err error) {
	if len(keyID) != epochIDSize {
		return token, fmt.Errorf("%w: the id of the path-hashing key has an invalid length of %d bytes",
			ErrNoKeyForPurpose, len(keyID))
	}
	token, _, err = s.mac(PurposePath, keyID, []byte(kind), []byte(name))
	return token, err
}

// HashPath returns the text that stands for a path in an audit record: "<key id>.<MAC>", both in
// hex. Equal paths have equal hashes until the audit-path key is rotated. Errors: ErrSealed,
// ErrTooLarge.
func (s *Seal) HashPath(path string) (hashed string, err error) {
	k, err := s.acquireKeys()
	if err != nil {
		return "", err
	}
	defer k.release()
	if hashed, ok := k.pathHashCache.get(path); ok {
		return hashed, nil
	}
	var name string
	erase.Do(func() { // the copies of the path must not outlive the keys
		var h [32]byte
		var id []byte
		if h, id, err = k.mac(PurposeAuditPath, nil, []byte(path)); err == nil {
			name, hashed = strings.Clone(path), formatPathHash(id, h)
		}
	})
	if err == nil && len(name) <= maxCachedPathLen {
		k.pathHashCache.put(name, hashed)
	}
	return hashed, err
}

// HashPaths returns every text that stands for a path in audit records: that of HashPath, and those
// under the older audit-path keys. Errors: as HashPath.
func (s *Seal) HashPaths(path string) ([]string, error) {
	k, err := s.acquireKeys()
	if err != nil {
		return nil, err
	}
	defer k.release()
	var list []string
	for id, e := range k.keysByEpochID {
		if e.purpose != PurposeAuditPath {
			continue
		}
		h, _, err := k.mac(PurposeAuditPath, id[:], []byte(path))
		if err != nil {
			return nil, err
		}
		list = append(list, formatPathHash(id[:], h))
	}
	slices.Sort(list)
	return list, nil
}

func formatPathHash(id []byte, h [32]byte) string {
	return hex.EncodeToString(id) + "." + hex.EncodeToString(h[:16])
}

// Fingerprint returns a MAC over a list of byte strings. Only equal lists have equal fingerprints.
// They are the same on every peer until the token-mac key changes. Errors: ErrSealed, ErrTooLarge.
func (s *Seal) Fingerprint(parts ...[]byte) ([32]byte, error) {
	f, _, err := s.mac(PurposeFingerprintMAC, nil, parts...)
	return f, err
}

func (s *Seal) mac(p KeyPurpose, id []byte, parts ...[]byte) (out [32]byte, keyID []byte, err error) {
	k, err := s.acquireKeys()
	if err != nil {
		return out, nil, err
	}
	defer k.release()
	return k.mac(p, id, parts...)
}

// mac computes HMAC-SHA-256 over the parts, each after its length. id is an epoch of p, or nil for
// the newest.
func (k *unsealedKeys) mac(p KeyPurpose, id []byte, parts ...[]byte) (out [32]byte, keyID []byte, err error) {
	size := 0
	for _, part := range parts {
		size += len(part)
	}
	if size > MaxPlaintextBytes || (p != PurposeFingerprintMAC && size > 2*maxAADFieldLen) {
		return out, nil, fmt.Errorf("%w: a name of %d bytes is too long to encrypt or hash", ErrTooLarge, size)
	}
	at := k.currentKeyByPurpose[p].id // exists, because checkKeyring requires every purpose
	if id != nil {
		at = epochID(id)
	}
	macs := k.macPoolsByEpochAndUse[macCacheKey{at, macUseByPurpose[p]}]
	if macs == nil {
		return out, nil, fmt.Errorf("%w: the keyring holds no %s key %x", ErrNoKeyForPurpose, p, at)
	}
	h := macs.idleMACs.Get().(hash.Hash)
	var length [4]byte
	erase.Do(func() {
		for _, part := range parts {
			binary.BigEndian.PutUint32(length[:], uint32(len(part)))
			h.Write(length[:])
			h.Write(part)
		}
		h.Sum(out[:0])
		h.Reset() // also clears the name
	})
	macs.idleMACs.Put(h)
	return out, slices.Clone(at[:]), nil
}

// macPool are reusable MACs under one key. They are made within erase.Do, because a new MAC holds its
// key twice, under masks.
type macPool struct{ idleMACs sync.Pool }

// newMACPool returns the MACs under key. It does not copy key, which must stay valid in locked memory
// while the MACs are in use.
func newMACPool(key []byte) *macPool {
	m := &macPool{}
	m.idleMACs.New = func() (h any) {
		erase.Do(func() {
			mac := hmac.New(sha256.New, key)
			mac.Reset() // replaces the masked keys by precomputed states
			h = mac
		})
		return h
	}
	return m
}
