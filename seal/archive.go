package seal

import (
	"cmp"
	"crypto/subtle"
	"io"
	"log/slog"
	"slices"

	"github.com/spike-ha/spike-ha/seal/internal/sealpb"
)

// EncryptArchiveStream is EncryptStream under the newest archive key, for data that goes into archives.
// The stream does not contain the context, so the reader must pass the same one.
func (s *Seal) EncryptArchiveStream(dst io.Writer, context []byte) (io.WriteCloser, error) {
	return s.encryptStream(archiveStreamKind, dst, context)
}

// DecryptArchiveStream is DecryptStream for data written to an EncryptArchiveStream with the same context. Any
// process of the cluster may have written it, under any archive key that is still in the keyring.
func (s *Seal) DecryptArchiveStream(src io.Reader, context []byte) (io.Reader, error) {
	return s.decryptStream(archiveStreamKind, src, context)
}

// ArchiveNameMAC returns a MAC of the name of an archived object, under the newest archive key. Without
// the key, a writer to the archive cannot invent names. Errors: ErrSealed, ErrTooLarge.
func (s *Seal) ArchiveNameMAC(name string) (tag [32]byte, err error) {
	tag, _, err = s.mac(PurposeArchive, nil, []byte(name))
	return tag, err
}

// VerifyArchiveNameMAC reports whether tag is the beginning of what ArchiveNameMAC has returned for the name, on
// any process of the cluster, under any archive key that is still in the keyring. Errors: as
// ArchiveNameMAC.
func (s *Seal) VerifyArchiveNameMAC(name string, tag []byte) (bool, error) {
	k, err := s.acquireKeys()
	if err != nil {
		return false, err
	}
	defer k.release()
	for id, e := range k.keysByEpochID {
		if e.purpose != PurposeArchive {
			continue
		}
		want, _, err := s.mac(PurposeArchive, id[:], []byte(name))
		if err != nil {
			return false, err
		}
		if len(tag) >= minArchiveNameMACSize && len(tag) <= len(want) &&
			subtle.ConstantTimeCompare(want[:len(tag)], tag) == 1 {
			return true, nil
		}
	}
	return false, nil
}

// minArchiveNameMACSize is the length of the shortest tag that is accepted.
const minArchiveNameMACSize = 12

// ReactivateArchivedKeys makes a keyring for a cluster that begins again from an archive. It is the keyring of
// st, with the archived keys moved back among the keys that decrypt. The records of an older state
// may need them. When the cluster serves, it encrypts the records under retired keys again, and
// archives those keys again.
//
// The keys in use must be of st's share set. This process does not use the new keyring until ReloadKeyring
// gets a state that has it. Errors: ErrNotInitialized, ErrSealed, ErrStaleSealState, ErrKeyringDecrypt,
// ErrTooLarge.
func (s *Seal) ReactivateArchivedKeys(st State) (keyring []byte, epochs []KeyEpochRef, err error) {
	if st.CommittedShareSet == nil {
		return nil, nil, ErrNotInitialized
	}
	k, err := s.acquireKeys()
	if err != nil {
		return nil, nil, err
	}
	defer k.release()
	if !k.belongsTo(st) {
		return nil, nil, ErrStaleSealState
	}
	ring, err := openKeyring(k.rootKey.Bytes(), st.Cluster, st.CommittedShareSet.ID, st.EncryptedKeyring)
	if err != nil {
		return nil, nil, err
	}
	defer wipeKeyring(ring)
	for _, r := range ring.GetArchived() {
		live := ringForPurpose(&ring.Rings, KeyPurpose(r.GetPurpose()))
		retired := slices.Concat(live.Epochs[1:], r.GetEpochs())
		slices.SortStableFunc(retired, func(a, b *sealpb.Epoch) int {
			return cmp.Compare(b.CreatedUnixNano, a.CreatedUnixNano)
		})
		live.Epochs = append(live.Epochs[:1:1], retired...)
	}
	ring.Archived = nil
	epochs = currentEpochs(ring)
	if keyring, err = sealKeyring(k.rootKey.Bytes(), st.Cluster, st.CommittedShareSet.ID, ring); err != nil {
		return nil, nil, err
	}
	if len(keyring) > maxReplicatedKeyringBytes {
		return nil, nil, ErrTooLarge
	}
	opened, err := openKeyring(k.rootKey.Bytes(), st.Cluster, st.CommittedShareSet.ID, keyring)
	if err != nil {
		return nil, nil, err
	}
	wipeKeyring(opened)
	return keyring, epochs, nil
}

// WithArchivedKeys returns a separate Seal that uses the keyring that ReactivateArchivedKeys makes from st. A process
// that serves uses it to read an archive, because its own keys may not open older records. Lock of
// s locks the new Seal too. The caller locks it when it has finished. The returned state is st with
// the new keyring. Errors: as ReactivateArchivedKeys.
func (s *Seal) WithArchivedKeys(st State) (*Seal, State, error) {
	ticket := s.keyDropGeneration()
	keyring, epochs, err := s.ReactivateArchivedKeys(st)
	if err != nil {
		return nil, st, err
	}
	k, err := s.acquireKeys()
	if err != nil {
		return nil, st, err
	}
	defer k.release()
	if !k.belongsTo(st) {
		return nil, st, ErrStaleSealState
	}
	st.EncryptedKeyring, st.CurrentEpochs = keyring, epochs
	fresh, err := newUnsealedKeys(k.copyRootKey(), st, s.cfg.maxEncryptionsPerProcessID)
	if err != nil {
		return nil, st, err
	}
	r := &Seal{cfg: s.cfg, log: slog.New(slog.DiscardHandler), parent: s}
	r.keys.Store(fresh)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.keyDropCount != ticket {
		fresh.release()
		return nil, st, ErrSealed
	}
	if s.archivedKeySeals == nil {
		s.archivedKeySeals = make(map[*Seal]struct{})
	}
	s.archivedKeySeals[r] = struct{}{}
	return r, st, nil
}
