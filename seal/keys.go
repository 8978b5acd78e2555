package seal

import (
	"bytes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/spike-ha/spike-ha/seal/internal/erase"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
	"github.com/spike-ha/spike-ha/seal/internal/sealpb"
)

const (
	processIDSize = 16
	// maxEncryptionsPerProcessID bounds the encryptions of one process id. NIST SP 800-38D allows 2^32 random
	// nonces of 96 bits under one key. Half of that leaves room for uncounted ones.
	maxEncryptionsPerProcessID = 1 << 31
	// maxCachedCiphers bounds the cache of derived keys for decryption. Each entry takes about 1 KiB.
	// There is one for each combination of epoch and start of a peer.
	maxCachedCiphers = 2048
	// maxPathCacheEntries bounds the caches of HashPath and EncryptAuditPath, and maxCachedPathLen their names. So they
	// take at most 32 MiB, whatever callers ask for.
	maxPathCacheEntries, maxCachedPathLen = 1 << 14, 512
)

type (
	epochID   [epochIDSize]byte
	processID [processIDSize]byte
)

// keyringKey is one key of the keyring.
type keyringKey struct {
	id      epochID
	purpose KeyPurpose
	key     []byte // points into keys.keyMemory
}

// unsealedKeys holds everything that is derived from one root key and one keyring. The keys in it are
// immutable. It counts its references, and is wiped when the last one is released.
type unsealedKeys struct {
	refCount atomic.Int64

	cluster                 ClusterRef
	shareSet                ShareSet
	keyringHash             [32]byte
	hasKeysFromPreviousRoot bool // the epochs in use were made under a previous root key
	// sealGeneration is that of the newest state that is known to have this keyring.
	sealGeneration atomic.Uint64

	rootKey                    *locked.Buffer
	keyMemory                  *locked.Buffer             // all epoch keys and the MAC keys
	keysByEpochID              map[epochID]*keyringKey    // every epoch
	currentKeyByPurpose        map[KeyPurpose]*keyringKey // newest epoch of each purpose
	macPoolsByEpochAndUse      map[macCacheKey]*macPool   // MACs of every epoch of the MAC purposes
	maxEncryptionsPerProcessID uint64                     // encryptions per process id
	encryptor                  atomic.Pointer[encryptor]
	encryptorMu                sync.Mutex // held while a new writer is made
	proofKeyCache              shareProofKeyCache

	// previousKeys holds the previous keys for a while, then nil. Operations that began earlier may have
	// records whose key is archived by now.
	previousKeys atomic.Pointer[unsealedKeys]

	decryptionCipherCache *boundedCache[cipherCacheKey, cipher.AEAD] // derived keys that have opened something
	// results of HashPath by name; both were allocated within erase.Do
	pathHashCache      *boundedCache[string, string]
	encryptedPathCache *boundedCache[string, string] // results of EncryptAuditPath by name, likewise
}

type cipherCacheKey struct {
	epoch     epochID
	processID processID
}

type macCacheKey struct {
	epoch  epochID
	macUse string
}

// encryptor has what this process encrypts with: one process id, its subkeys, and a count of their
// uses.
type encryptor struct {
	processID       processID
	encryptionCount atomic.Uint64
	cipherByPurpose map[KeyPurpose]*epochCipher
}

type epochCipher struct {
	epoch epochID
	aead  cipher.AEAD
}

// macUseByPurpose is the use of the MACs of each purpose.
var macUseByPurpose = map[KeyPurpose]string{
	PurposePath:           macUseLookupToken,
	PurposeAuditPath:      macUseAuditPath,
	PurposeFingerprintMAC: macUseFingerprint,
	PurposeArchive:        macUseArchiveName,
}

// newUnsealedKeys opens the keyring of st with root, and takes over root. The caller gets one reference.
func newUnsealedKeys(root *locked.Buffer, st State, maxEncryptionsPerKey uint64) (*unsealedKeys, error) {
	ring, err := openKeyring(root.Bytes(), st.Cluster, st.CommittedShareSet.ID, st.EncryptedKeyring)
	if err != nil {
		root.Destroy()
		return nil, err
	}
	defer wipeKeyring(ring)
	k := &unsealedKeys{
		cluster:                    st.Cluster,
		shareSet:                   *st.CommittedShareSet,
		keyringHash:                [32]byte(sha256Sum(st.EncryptedKeyring)),
		hasKeysFromPreviousRoot:    len(ring.GetInheritedFrom()) > 0,
		rootKey:                    root,
		maxEncryptionsPerProcessID: maxEncryptionsPerKey,
		keysByEpochID:              make(map[epochID]*keyringKey),
		currentKeyByPurpose:        make(map[KeyPurpose]*keyringKey),
		macPoolsByEpochAndUse:      make(map[macCacheKey]*macPool),
		decryptionCipherCache:      newCache[cipherCacheKey, cipher.AEAD](maxCachedCiphers),
		pathHashCache:              newCache[string, string](maxPathCacheEntries),
		encryptedPathCache:         newCache[string, string](maxPathCacheEntries),
	}
	k.refCount.Store(1)
	k.sealGeneration.Store(st.SealGeneration)
	erase.Do(func() { err = k.loadKeyring(ring) })
	if err != nil {
		k.release()
		return nil, err
	}
	w, err := k.newEncryptor()
	if err != nil {
		k.release()
		return nil, err
	}
	k.encryptor.Store(w)
	return k, nil
}

// loadKeyring copies the keyring into locked memory and derives the MAC keys.
func (k *unsealedKeys) loadKeyring(ring *sealpb.Keyring) error {
	size := 0
	for _, r := range ring.GetRings() {
		size += len(r.GetEpochs()) * keySize
		if macUseByPurpose[KeyPurpose(r.GetPurpose())] != "" {
			size += len(r.GetEpochs()) * keySize
		}
	}
	k.keyMemory = locked.New(size)
	free := k.keyMemory.Bytes()
	store := func(key []byte) []byte {
		at := free[:keySize:keySize]
		free = free[keySize:]
		copy(at, key)
		return at
	}
	for _, r := range ring.GetRings() {
		p := KeyPurpose(r.GetPurpose())
		for i, e := range r.GetEpochs() {
			ep := &keyringKey{id: epochID(e.GetId()), purpose: p, key: store(e.GetKey())}
			k.keysByEpochID[ep.id] = ep
			if i == 0 {
				k.currentKeyByPurpose[p] = ep
			}
			if use := macUseByPurpose[p]; use != "" {
				derived, err := hkdf.Key(sha256.New, ep.key, nil,
					kdfLabel("spike-ha/seal/1/mac-key", []byte(use), ep.id[:]), keySize)
				if err != nil {
					return fmt.Errorf("seal: failed to derive a MAC key: %w", err)
				}
				k.macPoolsByEpochAndUse[macCacheKey{ep.id, use}] = newMACPool(store(derived))
				locked.Wipe(derived)
			}
		}
	}
	return nil
}

// copyRootKey returns a copy of the root key in a new buffer.
func (k *unsealedKeys) copyRootKey() *locked.Buffer {
	root := locked.New(len(k.rootKey.Bytes()))
	// Copies through registers, which Do clears.
	erase.Do(func() { copy(root.Bytes(), k.rootKey.Bytes()) })
	return root
}

// retain adds a reference. It returns false if the last reference was already released.
func (k *unsealedKeys) retain() bool {
	for {
		n := k.refCount.Load()
		if n == 0 {
			return false
		}
		if k.refCount.CompareAndSwap(n, n+1) {
			return true
		}
	}
}

// release gives a reference back. The last release wipes the keys.
func (k *unsealedKeys) release() {
	if k.refCount.Add(-1) != 0 {
		return
	}
	k.releasePreviousKeys()
	k.rootKey.Destroy()
	k.keyMemory.Destroy()
	k.proofKeyCache.keys.Destroy()
	k.encryptor.Store(nil)
	k.macPoolsByEpochAndUse, k.decryptionCipherCache, k.pathHashCache, k.encryptedPathCache = nil, nil, nil, nil
	erase.ScheduleGC() // ciphers, MACs and names are on the heap
}

// releasePreviousKeys releases the previous keys.
func (k *unsealedKeys) releasePreviousKeys() {
	if p := k.previousKeys.Swap(nil); p != nil {
		p.release()
	}
}

// deriveCipher returns the cipher of one process under one epoch. Each context gives another one.
func (e *keyringKey) deriveCipher(process processID, context ...[]byte) (aead cipher.AEAD, err error) {
	context = append([][]byte{[]byte(e.purpose), e.id[:], process[:]}, context...)
	erase.Do(func() {
		var key []byte
		key, err = hkdf.Key(sha256.New, e.key, nil,
			kdfLabel("spike-ha/seal/1/record-key", context...), keySize)
		if err != nil {
			err = fmt.Errorf("seal: failed to derive a record encryption key: %w", err)
			return
		}
		aead, err = newGCM(key)
		locked.Wipe(key)
	})
	return aead, err
}

func (k *unsealedKeys) newEncryptor() (*encryptor, error) {
	w := &encryptor{cipherByPurpose: make(map[KeyPurpose]*epochCipher, len(k.currentKeyByPurpose))}
	rand.Read(w.processID[:])
	for p, e := range k.currentKeyByPurpose {
		aead, err := e.deriveCipher(w.processID)
		if err != nil {
			return nil, err
		}
		w.cipherByPurpose[p] = &epochCipher{epoch: e.id, aead: aead}
	}
	return w, nil
}

// nextEncryptor counts one encryption and returns the writer to encrypt with. It counts all uses of the
// process id together, which is stricter than one count per subkey.
func (k *unsealedKeys) nextEncryptor() (*encryptor, error) {
	w := k.encryptor.Load()
	if w.encryptionCount.Add(1) <= k.maxEncryptionsPerProcessID {
		return w, nil
	}
	k.encryptorMu.Lock()
	defer k.encryptorMu.Unlock()
	if w = k.encryptor.Load(); w.encryptionCount.Add(1) <= k.maxEncryptionsPerProcessID {
		return w, nil // another goroutine has renewed it in the meantime
	}
	w, err := k.newEncryptor()
	if err != nil {
		return nil, err
	}
	w.encryptionCount.Store(1)
	k.encryptor.Store(w)
	return w, nil
}

// decrypt decrypts a record that the given process encrypted under an epoch of purpose p. It caches a
// derived key only after a successful decryption. So invented process ids cannot evict useful keys.
func (k *unsealedKeys) decrypt(p KeyPurpose, id epochID, process processID, sealed, aad []byte) ([]byte, error) {
	e := k.keysByEpochID[id]
	if e == nil {
		if prior := k.previousKeys.Load(); prior != nil && prior.retain() {
			defer prior.release()
			return prior.decrypt(p, id, process, sealed, aad)
		}
	}
	if e == nil || e.purpose != p {
		return nil, ErrDecrypt
	}
	at := cipherCacheKey{id, process}
	aead, cached := k.decryptionCipherCache.get(at)
	if !cached {
		var err error
		if aead, err = e.deriveCipher(process); err != nil {
			return nil, err
		}
	}
	if len(sealed) < nonceSize+gcmTagSize {
		return nil, ErrDecrypt
	}
	plain := make([]byte, 0, len(sealed)-nonceSize-gcmTagSize)
	var err error
	// Allocates nothing, because plain is large enough.
	erase.Do(func() { plain, err = aead.Open(plain, nil, sealed, aad) })
	if err != nil {
		return nil, ErrDecrypt
	}
	if !cached {
		k.decryptionCipherCache.put(at, aead)
	}
	return plain, nil
}

// belongsTo reports whether k has the keys of the state's committed set.
func (k *unsealedKeys) belongsTo(st State) bool {
	return st.CommittedShareSet != nil && k.cluster == st.Cluster && k.shareSet.ID == st.CommittedShareSet.ID
}

// hasAllRecordKeys reports whether k has all keys that the records of st may need. After a restore, they may
// need keys that were archived.
func (k *unsealedKeys) hasAllRecordKeys(st State) bool {
	for _, e := range st.CurrentEpochs {
		if have := k.currentKeyByPurpose[e.Purpose]; have == nil || !bytes.Equal(have.id[:], e.ID) {
			return false
		}
	}
	return len(st.CurrentEpochs) > 0 && st.SealGeneration <= k.sealGeneration.Load()
}

// isUpToDate reports whether k has the keyring of the state, so that nothing needs reloading.
func (k *unsealedKeys) isUpToDate(st State) bool {
	return k.belongsTo(st) && bytes.Equal(k.keyringHash[:], sha256Sum(st.EncryptedKeyring))
}
