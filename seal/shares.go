package seal

import (
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/binary"
	"fmt"
	"math/big"

	"github.com/cloudflare/circl/group"
	"github.com/cloudflare/circl/math/polynomial"
	"github.com/cloudflare/circl/secretsharing"

	"github.com/spike-ha/spike-ha/seal/internal/erase"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// Shares are points of a polynomial over the scalar field of P-256. The root key is the value at 0,
// and share i is the value at i. SPIKE uses the same field, so its recovery arithmetic gives the
// same results.
//
// The arithmetic of circl uses math/big, which is not constant-time and leaves values on the Go
// heap. So it runs within erase.Do. The timing only helps an attacker who is already inside this
// process.

const (
	shareSize = 32
	// randomBytesPerCoefficient is the length of the key stream that is reduced to a scalar. It has 128 bits
	// more than the field, so that the bias of the reduction is 2^-128.
	randomBytesPerCoefficient = 48
)

// newRootKey returns a random root key. It is never zero, because an all-zero share means "none" to
// SPIKE.
func newRootKey() (root *locked.Buffer) {
	erase.Do(func() {
		b, err := group.P256.RandomNonZeroScalar(rand.Reader).MarshalBinary()
		if err != nil {
			panic("seal: a P-256 scalar always has a binary form: " + err.Error())
		}
		root = locked.MoveToLockedMemory(b)
	})
	return root
}

// splitRootKey computes shares 1 … n. The result depends only on the arguments. So any unsealed peer can
// give a Keeper the same share again.
func splitRootKey(root []byte, shareSetID [16]byte, shareCount, threshold int) (shares []*locked.Buffer, err error) {
	erase.Do(func() { shares, err = splitRootKeyWithoutErasure(root, shareSetID, shareCount, threshold) })
	return shares, err
}

func splitRootKeyWithoutErasure(root []byte, shareSetID [16]byte, shareCount, threshold int) ([]*locked.Buffer, error) {
	coefficients := make([]group.Scalar, threshold)
	coefficients[0] = group.P256.NewScalar()
	if err := coefficients[0].UnmarshalBinary(root); err != nil {
		return nil, fmt.Errorf("seal: the root key is not a P-256 scalar")
	}
	for i := 1; i < threshold; i++ {
		stream, err := hkdf.Key(sha256.New, root, nil,
			kdfLabel("spike-ha/seal/1/share-coefficient", shareSetID[:], []byte{byte(threshold), byte(i)}),
			randomBytesPerCoefficient)
		if err != nil {
			return nil, fmt.Errorf("seal: deriving a share: %w", err)
		}
		coefficients[i] = group.P256.NewScalar().SetBigInt(new(big.Int).SetBytes(stream))
		locked.Wipe(stream)
	}
	p := polynomial.New(coefficients)
	shares := make([]*locked.Buffer, shareCount)
	for i := range shares {
		b, err := p.Evaluate(group.P256.NewScalar().SetUint64(uint64(i + 1))).MarshalBinary()
		if err != nil {
			return nil, fmt.Errorf("seal: deriving a share: %w", err)
		}
		shares[i] = locked.MoveToLockedMemory(b)
	}
	return shares, nil
}

// indexedShare is a share and its index.
type indexedShare struct {
	index int
	share []byte
}

// combineShares recovers the root key from exactly t points with different indexes. It checks the indexes,
// because circl panics on equal ones. The threshold of circl is one lower than ours.
func combineShares(shares []indexedShare) (root *locked.Buffer, err error) {
	erase.Do(func() { root, err = combineSharesWithoutErasure(shares) })
	return root, err
}

func combineSharesWithoutErasure(points []indexedShare) (*locked.Buffer, error) {
	seen := make(map[int]bool, len(points))
	shares := make([]secretsharing.Share, 0, len(points))
	for _, p := range points {
		if p.index < 1 || p.index > MaxShares || seen[p.index] {
			return nil, fmt.Errorf("%w: index %d", ErrInvalidShareIndex, p.index)
		}
		seen[p.index] = true
		value := group.P256.NewScalar()
		if err := value.UnmarshalBinary(p.share); err != nil {
			return nil, fmt.Errorf("%w: share %d is not a P-256 scalar", ErrWrongShare, p.index)
		}
		shares = append(shares, secretsharing.Share{
			ID:    group.P256.NewScalar().SetUint64(uint64(p.index)),
			Value: value,
		})
	}
	if len(shares) == 0 {
		return nil, fmt.Errorf("%w: no shares", ErrInvalidShareSet)
	}
	secret, err := secretsharing.Recover(uint(len(shares)-1), shares)
	if err != nil {
		return nil, fmt.Errorf("seal: failed to recover the root key from its shares: %w", err)
	}
	b, err := secret.MarshalBinary()
	if err != nil {
		return nil, fmt.Errorf("seal: failed to recover the root key from its shares: %w", err)
	}
	return locked.MoveToLockedMemory(b), nil
}

// shareFingerprint returns a hash that identifies a share. It reveals nothing, because a share is a
// uniformly random scalar.
func shareFingerprint(shareSetID [16]byte, index int, share []byte) (f [32]byte) {
	erase.Do(func() { // the state of a hash keeps the end of its input
		h := sha256.New()
		h.Write([]byte("spike-ha/seal/1/share-fingerprint\x00"))
		h.Write(shareSetID[:])
		h.Write(binary.BigEndian.AppendUint32(nil, uint32(index)))
		h.Write(share)
		h.Sum(f[:0])
	})
	return f
}

// matchesShare reports, in constant time, whether share is the one with that index in the set.
func (s *ShareSet) matchesShare(index int, share []byte) bool {
	if index < 1 || index > len(s.ShareFingerprints) || len(share) != shareSize {
		return false
	}
	f := shareFingerprint(s.ID, index, share)
	return subtle.ConstantTimeCompare(f[:], s.ShareFingerprints[index-1][:]) == 1
}

// matchesRootKey reports whether the set's shares belong to root. If not, the fingerprints in the state
// were forged.
func (s *ShareSet) matchesRootKey(root []byte) bool {
	shares, err := splitRootKey(root, s.ID, s.ShareCount, s.Threshold)
	if err != nil {
		return false
	}
	defer destroyAll(shares)
	for i, share := range shares {
		if !s.matchesShare(i+1, share.Bytes()) {
			return false
		}
	}
	return true
}

func destroyAll(buffers []*locked.Buffer) {
	for _, b := range buffers {
		b.Destroy()
	}
}

// kdfLabel returns the info of a key derivation: a fixed name and the parts, each after its length. So
// different lists of parts never give the same bytes.
func kdfLabel(name string, parts ...[]byte) string {
	b := append([]byte(name), 0)
	for _, p := range parts {
		b = binary.BigEndian.AppendUint32(b, uint32(len(p)))
		b = append(b, p...)
	}
	return string(b)
}

func sha256Sum(b []byte) []byte {
	h := sha256.Sum256(b)
	return h[:]
}
