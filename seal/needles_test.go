package seal

import (
	"bytes"
	"crypto/hkdf"
	"crypto/sha256"
	"fmt"
	"testing"

	"github.com/spike-ha/spike-ha/seal/internal/sealpb"
)

// Needles passes every key that depends on the shares to add, with a name. These are the shares,
// the root key, and the key of the keyring. For each epoch they are also its key and the keys
// derived from it, for the given processes and stream headers.
func Needles(
	t testing.TB,
	st State,
	shares map[int][]byte,
	processes [][processIDSize]byte,
	streams [][]byte,
	add func(name string, key []byte),
) {
	t.Helper()
	var points []indexedShare
	for i, share := range shares {
		add(fmt.Sprintf("share %d", i), share)
		if len(points) < st.CommittedShareSet.Threshold {
			points = append(points, indexedShare{i, share})
		}
	}
	must := func(err error) {
		if err != nil {
			t.Helper()
			t.Fatal(err)
		}
	}
	salted := func(name string, key, salt []byte, info string, size int) {
		b, err := hkdf.Key(sha256.New, key, salt, info, size)
		must(err)
		add(name, b)
	}
	derived := func(name string, key []byte, info string, size int) { salted(name, key, nil, info, size) }
	for i, share := range shares {
		derived(fmt.Sprintf("proof key %d", i), share, kdfLabel(macUseShareProof), keySize)
	}
	root, err := combineShares(points)
	must(err)
	defer root.Destroy()
	add("root key", root.Bytes())
	for i := 1; i < st.CommittedShareSet.Threshold; i++ {
		derived(fmt.Sprintf("coefficient %d", i), root.Bytes(),
			kdfLabel("spike-ha/seal/1/share-coefficient", st.CommittedShareSet.ID[:],
				[]byte{byte(st.CommittedShareSet.Threshold), byte(i)}), randomBytesPerCoefficient)
	}
	derived("keyring key", root.Bytes(),
		kdfLabel("spike-ha/seal/1/keyring-key", keyringKDFContext(st.Cluster, st.CommittedShareSet.ID)...), keySize)
	ring, err := openKeyring(root.Bytes(), st.Cluster, st.CommittedShareSet.ID, st.EncryptedKeyring)
	must(err)
	for _, rings := range [][]*sealpb.Ring{ring.GetRings(), ring.GetArchived()} {
		for _, r := range rings {
			for i, e := range r.GetEpochs() {
				name := fmt.Sprintf("%s epoch %d", r.GetPurpose(), i)
				add(name, e.GetKey())
				if use := macUseByPurpose[KeyPurpose(r.GetPurpose())]; use != "" {
					derived(name+" MAC key", e.GetKey(), kdfLabel("spike-ha/seal/1/mac-key", []byte(use), e.GetId()),
						keySize)
				}
				for j, h := range streams {
					if bytes.Equal(h[1:1+epochIDSize], e.GetId()) {
						salted(fmt.Sprintf("key of stream %d", j), e.GetKey(),
							h[streamHeaderSize-saltSize:streamHeaderSize],
							kdfLabel("spike-ha/seal/1/stream-key", st.Cluster.ID[:], h[1:1+epochIDSize],
								h[1+epochIDSize:streamHeaderSize-saltSize]), keySize)
					}
				}
				for j, process := range processes {
					derived(fmt.Sprintf("%s record key of process %d", name, j), e.GetKey(),
						kdfLabel("spike-ha/seal/1/record-key", []byte(r.GetPurpose()), e.GetId(), process[:]), keySize)
				}
			}
		}
	}
}

// Process returns the id of the process that encrypted a record.
func Process(record []byte) [processIDSize]byte {
	return [processIDSize]byte(record[1+epochIDSize:])
}

// Leak keeps the keys in use from ever being wiped.
func (s *Seal) Leak() { s.keys.Load().retain() }

// Users returns the number of operations that have not given the keys in use back.
func (s *Seal) Users() int64 {
	if k := s.keys.Load(); k != nil {
		return k.refCount.Load() - 1
	}
	return 0
}
