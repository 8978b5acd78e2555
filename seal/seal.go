// Package seal is the only holder of key bytes in a Nexus process. A sealed process has no keys. An
// unsealed one encrypts, decrypts and computes MACs for its callers. Key bytes come from Keepers or
// operators. The package never returns them, except for the shares for emergency recovery.
//
// The keys depend on each other like this:
//
//	shares ──t of n──► root key ──► opens the keyring ──► epoch keys per purpose ──► one subkey per process
//
// The root key is a P-256 scalar. It exists only in the locked memory of unsealed processes. The
// keyring is ciphertext in the replicated state.
//
// Records are encrypted with AES-256-GCM and random nonces, under HKDF(epoch key, process id). Each
// unsealed process draws a random process id, and a new one after 2^31 encryptions. So no key sees
// enough nonces to make a repetition likely. This holds across restores and forks of the log, where
// a counter would repeat.
//
// # Assumes
//
// The StateLog is consistent with the other peers. Connections to Keepers are authenticated.
//
// # Guarantees
//
//   - A share is accepted only if it matches the fingerprint in the replicated state.
//   - Each key has exactly one use.
//   - After DropKeys, no operation begins.
//   - Key bytes are wiped when the last operation in flight has ended. Locked memory
//     (internal/locked) is wiped at once. Ciphers, MACs and big numbers are on the Go heap, where
//     the garbage collector wipes them (internal/erase), in programs built as the Makefile builds
//     them. Afterwards no test finds a root key, share, epoch key or derived key in the memory of
//     the process. The same holds for the names that HashPath remembers.
//
// This does not cover memory outside the package. Shares on their way from and to Keepers and
// operators pass through buffers of TLS, HTTP and JSON.
//
// The package knows neither the log nor the network. Of this repository it imports only its own
// internal packages and failpoint.
package seal

import (
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// Config configures a Seal; the zero value is usable.
type Config struct {
	// KeeperCallTimeout bounds each call to one Keeper (default 5 s).
	KeeperCallTimeout time.Duration
	// Logger records events of Keepers and keys, never key bytes. Nil means slog.Default.
	Logger *slog.Logger
	// Now gives the times at which keys are created and archived. Nil means time.Now.
	Now func() time.Time

	maxEncryptionsPerProcessID uint64        // encryptions per process id; 0 means maxEncryptionsPerProcessID
	previousKeysTTL            time.Duration // time for which previous keys stay in memory; 0 means lingering
}

// defaultPreviousKeysTTL is the time for which the previous keys stay in memory after a change of the keyring.
// It is longer than any operation that may still have a record under them.
const defaultPreviousKeysTTL = time.Minute

// Seal holds the keys of one process. All methods are safe for concurrent use.
type Seal struct {
	cfg Config
	log *slog.Logger

	// keys is nil while sealed. Operations load it without a lock, and hold a reference while they
	// use it.
	keys atomic.Pointer[unsealedKeys]

	mu               sync.Mutex         // orders DropKeys against the installation of new keys
	keyDropCount     uint64             // counts calls of DropKeys; guarded by mu
	archivedKeySeals map[*Seal]struct{} // seals made by WithArchivedKeys and not locked yet; guarded by mu
	parent           *Seal              // the Seal whose WithArchivedKeys made this one; nil for most
}

// New returns a sealed Seal. It logs a warning if the system does not let this process lock memory.
func New(cfg Config) *Seal {
	if cfg.KeeperCallTimeout <= 0 {
		cfg.KeeperCallTimeout = 5 * time.Second
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.Default()
	}
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	if cfg.maxEncryptionsPerProcessID == 0 {
		cfg.maxEncryptionsPerProcessID = maxEncryptionsPerProcessID
	}
	if cfg.previousKeysTTL == 0 {
		cfg.previousKeysTTL = defaultPreviousKeysTTL
	}
	locked.New(1).Destroy() // reports a refusal now, not with the first key
	if _, err := locked.FirstMlockFailure(); err != nil {
		cfg.Logger.Warn("the system refuses to lock memory: keys could reach swap; "+
			"raise RLIMIT_MEMLOCK (LimitMEMLOCK) or turn swap off", "error", err)
	}
	return &Seal{cfg: cfg, log: cfg.Logger}
}

// MemoryLockError returns the first refusal of the system to lock key bytes in memory, and its time.
// After a refusal, keys could reach swap. err is nil if there was none.
func MemoryLockError() (since time.Time, err error) { return locked.FirstMlockFailure() }

// IsSealed reports whether this process has no keys.
func (s *Seal) IsSealed() bool { return s.keys.Load() == nil }

// DropKeys drops all keys. It does not wait: operations in flight end with the keys that they began
// with. Later operations, and an unsealing in flight, fail with ErrSealed. Lock also locks every
// Seal that WithArchivedKeys made from this one. It is idempotent.
func (s *Seal) DropKeys() {
	s.mu.Lock()
	s.keyDropCount++
	k := s.keys.Swap(nil)
	lent := s.archivedKeySeals
	s.archivedKeySeals = nil
	s.mu.Unlock()
	for l := range lent {
		l.DropKeys()
	}
	if s.parent != nil {
		s.parent.mu.Lock()
		delete(s.parent.archivedKeySeals, s)
		s.parent.mu.Unlock()
	}
	if k != nil {
		k.release()
		s.log.Info("sealed: the keys were removed from memory")
	}
}

// keyDropGeneration returns the number of calls of DropKeys. An unsealing takes it at its start and passes it to
// install.
func (s *Seal) keyDropGeneration() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.keyDropCount
}

// installKeys makes k the keys in use, unless DropKeys was called since the ticket was taken. It takes over
// k in either case. The previous keys stay in memory for a while.
func (s *Seal) installKeys(k *unsealedKeys, lockGeneration uint64) error {
	return s.installKeysIf(k, lockGeneration, func(*unsealedKeys) bool { return true })
}

// installKeysIf is install, but returns ErrStaleSealState if keys are in use that k may not replace.
func (s *Seal) installKeysIf(k *unsealedKeys, lockGeneration uint64, mayReplace func(inUse *unsealedKeys) bool) error {
	s.mu.Lock()
	old := s.keys.Load()
	var err error
	if s.keyDropCount != lockGeneration {
		err = ErrSealed
	} else if old != nil && !mayReplace(old) {
		err = ErrStaleSealState
	}
	if err != nil {
		s.mu.Unlock()
		k.release()
		return err
	}
	k.previousKeys.Store(old)
	s.keys.Store(k)
	s.mu.Unlock()
	if old != nil {
		time.AfterFunc(s.cfg.previousKeysTTL, k.releasePreviousKeys)
	}
	return nil
}

// acquireKeys returns the keys in use, with a reference that the caller releases.
func (s *Seal) acquireKeys() (*unsealedKeys, error) {
	for {
		k := s.keys.Load()
		if k == nil {
			return nil, ErrSealed
		}
		if k.retain() {
			return k, nil
		}
		// k lost its last reference after the Load, so it has been replaced or dropped.
	}
}
