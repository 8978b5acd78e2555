package seal

import (
	"context"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/binary"
	"slices"
	"sync"

	"github.com/spike-ha/spike-ha/seal/internal/erase"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// A Keeper proves that it holds its share by a simple challenge and response: a MAC over a new
// nonce, under a key that is derived from the share. Only a process that has the share can compute
// or check the proof. Unsealed processes can, because they can compute every share. To all others a
// proof reveals nothing.
//
// The nonce makes the proof fresh. The MAC also covers cluster, incarnation, set, index and the
// Keeper's name. So a proof answers one question to one Keeper only.
const macUseShareProof = "spike-ha/seal/1/share-proof"

// ShareProof returns the answer to a challenge: HMAC-SHA-256 under HKDF-SHA-256(share) over nonce, slot
// and the Keeper's name.
func ShareProof(share []byte, ref ShareRef, keeper string, nonce [32]byte) (proof [32]byte) {
	erase.Do(func() {
		key := shareProofKey(share)
		defer locked.Wipe(key)
		proof = computeShareProof(key, ref, keeper, nonce)
	})
	return proof
}

func shareProofKey(share []byte) []byte {
	key, err := hkdf.Key(sha256.New, share, nil, kdfLabel(macUseShareProof), keySize)
	if err != nil {
		panic("seal: a share always has a proof key: " + err.Error())
	}
	return key
}

func computeShareProof(key []byte, ref ShareRef, keeper string, nonce [32]byte) (proof [32]byte) {
	h := hmac.New(sha256.New, key)
	h.Write(
		[]byte(kdfLabel(macUseShareProof, nonce[:], ref.Cluster.ID[:],
			binary.BigEndian.AppendUint64(nil, ref.Cluster.Incarnation),
			ref.Set[:], binary.BigEndian.AppendUint32(nil, uint32(ref.ShareIndex)), []byte(keeper))))
	h.Sum(proof[:0])
	return proof
}

// shareProofKeyCache holds the proof keys of all shares of a set. They are computed on first use, so that
// the check of the Keepers every few seconds needs no share.
type shareProofKeyCache struct {
	mu   sync.Mutex     // guards keys
	keys *locked.Buffer // proof keys of shares 1 … n, one after the other; nil until first used
}

// shareProofKeys returns the proof keys of k's share set. They are valid while the caller holds its
// reference to k.
func (k *unsealedKeys) shareProofKeys() ([]byte, error) {
	k.proofKeyCache.mu.Lock()
	defer k.proofKeyCache.mu.Unlock()
	if k.proofKeyCache.keys == nil {
		shares, err := k.computeShares()
		if err != nil {
			return nil, err
		}
		defer destroyAll(shares)
		k.proofKeyCache.keys = locked.New(len(shares) * keySize)
		erase.Do(func() {
			for i, share := range shares {
				key := shareProofKey(share.Bytes())
				copy(k.proofKeyCache.keys.Bytes()[i*keySize:], key)
				locked.Wipe(key)
			}
		})
	}
	return k.proofKeyCache.keys.Bytes(), nil
}

// computeShares computes all shares of the set that k's root key belongs to.
func (k *unsealedKeys) computeShares() ([]*locked.Buffer, error) {
	shares, err := splitRootKey(k.rootKey.Bytes(), k.shareSet.ID, k.shareSet.ShareCount, k.shareSet.Threshold)
	if err != nil {
		return nil, err
	}
	for i, share := range shares {
		if !k.shareSet.matchesShare(i+1, share.Bytes()) {
			destroyAll(shares)
			return nil, ErrRootKeyMismatch
		}
	}
	return shares, nil
}

// acquireKeysForShareSet returns the keys in use if they can verify the shares of the state's committed set. The
// caller releases the reference. Errors: ErrSealed, ErrStaleSealState, ErrRootKeyMismatch.
func (s *Seal) acquireKeysForShareSet(st State) (*unsealedKeys, error) {
	k, err := s.acquireKeys()
	if err != nil {
		return nil, err
	}
	switch {
	case !k.belongsTo(st):
		err = ErrStaleSealState
	case !slices.Equal(k.shareSet.ShareFingerprints, st.CommittedShareSet.ShareFingerprints):
		err = ErrRootKeyMismatch // this id has fingerprints of another set, so the state was forged
	default:
		return k, nil
	}
	k.release()
	return nil, err
}

// computeShares computes all shares of the committed set. The root key of that set must be in use. Errors:
// as acquireKeysForShareSet.
func (s *Seal) computeShares(st State) ([]*locked.Buffer, error) {
	k, err := s.acquireKeysForShareSet(st)
	if err != nil {
		return nil, err
	}
	defer k.release()
	return k.computeShares()
}

// challengeKeeper asks one Keeper to prove its share.
func challengeKeeper(ctx context.Context, st State, holder shareHolder, shareProofKeys []byte) KeeperReport {
	if holder.keeper == nil {
		return noAddressReport(holder)
	}
	var nonce [32]byte
	rand.Read(nonce[:])
	slot := ShareRef{st.Cluster, st.CommittedShareSet.ID, holder.shareIndex}
	proof, err := holder.keeper.ProveShare(ctx, slot, nonce)
	if err != nil {
		return failureReport(holder.name, holder.shareIndex, err)
	}
	var want [32]byte
	erase.Do(func() {
		want = computeShareProof(shareProofKeys[(holder.shareIndex-1)*keySize:holder.shareIndex*keySize], slot,
			holder.name,
			nonce)
	})
	if subtle.ConstantTimeCompare(proof[:], want[:]) != 1 {
		return KeeperReport{
			Name:       holder.name,
			ShareIndex: holder.shareIndex,
			Health:     HealthWrongShare,
			Detail:     "the Keeper's proof does not match its share",
		}
	}
	return KeeperReport{Name: holder.name, ShareIndex: holder.shareIndex, Health: HealthGood}
}

// listKeeperShares asks one Keeper which shares it holds. A sealed process cannot learn more without fetching
// the share.
func listKeeperShares(ctx context.Context, st State, holder shareHolder) KeeperReport {
	if holder.keeper == nil {
		return noAddressReport(holder)
	}
	slots, err := holder.keeper.ListShares(ctx)
	if err != nil {
		return failureReport(holder.name, holder.shareIndex, err)
	}
	r := KeeperReport{
		Name:       holder.name,
		ShareIndex: holder.shareIndex,
		Health:     HealthUnverified,
		Detail:     "the Keeper reports that it holds its share; only an unsealed peer can verify that",
	}
	switch {
	case slices.Contains(slots, ShareRef{st.Cluster, st.CommittedShareSet.ID, holder.shareIndex}):
	case len(slots) == 0:
		r.Health, r.Detail = HealthNoShare, ErrNoShare.Error()
	case slices.ContainsFunc(slots, func(s ShareRef) bool { return s.Cluster.ID != st.Cluster.ID }):
		r.Health, r.Detail = HealthForeignKeeper, ErrOtherCluster.Error()
	default:
		r.Health, r.Detail = HealthStaleShare, ErrOtherShareSet.Error()
	}
	return r
}

func noAddressReport(holder shareHolder) KeeperReport {
	return KeeperReport{
		Name:       holder.name,
		ShareIndex: holder.shareIndex,
		Health:     HealthUnreachable,
		Detail:     "no address is configured for this Keeper",
	}
}
