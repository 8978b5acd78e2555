package seal

import (
	"context"
	"encoding/hex"
	"fmt"
	"time"
)

// KeyPurpose separates the keys. A key of one purpose does not decrypt records of another.
type KeyPurpose string

// Purposes that every keyring has.
const (
	PurposeData           KeyPurpose = "data"       // values of secrets, bodies of policies
	PurposePath           KeyPurpose = "path"       // names, and the tokens that stand for them
	PurposeArchive        KeyPurpose = "archive"    // snapshots and log segments in buckets
	PurposeCipherAPI      KeyPurpose = "cipher"     // records of the cipher API
	PurposeAuditPath      KeyPurpose = "audit-path" // hashed and encrypted paths in audit records
	PurposeFingerprintMAC KeyPurpose = "token-mac"  // request fingerprints
)

// in sorted order
var keyPurposes = []KeyPurpose{
	PurposeArchive, PurposeAuditPath, PurposeCipherAPI, PurposeData, PurposePath, PurposeFingerprintMAC,
}

// ClusterRef identifies a cluster. The id never changes; a restore raises the incarnation.
type ClusterRef struct {
	ID          [16]byte
	Incarnation uint64
}

// String returns a readable form.
func (c ClusterRef) String() string {
	return fmt.Sprintf("%s/%d", hex.EncodeToString(c.ID[:]), c.Incarnation)
}

// MaxShares is the largest number of shares of a set.
const MaxShares = 255

// ShareSet describes one splitting of one root key. It holds nothing secret: a fingerprint is the
// hash of a share of 256 random bits.
type ShareSet struct {
	ID                [16]byte
	ShareCount        int        // n, the number of shares
	Threshold         int        // t, the number of shares that recover the root key
	ShareFingerprints [][32]byte // fingerprints of shares 1 … n
	KeeperNames       []string   // names of the Keepers of shares 1 … n; "" if none is assigned
}

// Validate checks the form of the set. Its error wraps ErrInvalidShareSet.
func (s *ShareSet) Validate() error {
	switch {
	case s.ID == [16]byte{}:
		return fmt.Errorf("%w: the share set has no id", ErrInvalidShareSet)
	case s.ShareCount < 1 || s.ShareCount > MaxShares:
		return fmt.Errorf("%w: the root key cannot be split into %d shares; must be 1 to %d",
			ErrInvalidShareSet, s.ShareCount, MaxShares)
	case s.Threshold < 1 || s.Threshold > s.ShareCount:
		return fmt.Errorf("%w: a threshold of %d is not possible with %d shares",
			ErrInvalidShareSet, s.Threshold, s.ShareCount)
	case len(s.ShareFingerprints) != s.ShareCount:
		return fmt.Errorf("%w: there are %d fingerprints for %d shares; each share needs one",
			ErrInvalidShareSet, len(s.ShareFingerprints), s.ShareCount)
	case len(s.KeeperNames) != s.ShareCount:
		return fmt.Errorf("%w: %d Keepers for %d shares; the numbers must be equal",
			ErrInvalidShareSet, len(s.KeeperNames), s.ShareCount)
	}
	seen := make(map[string]bool, len(s.KeeperNames))
	for _, name := range s.KeeperNames {
		if name != "" && seen[name] {
			return fmt.Errorf("%w: Keeper %q has two shares; each Keeper may hold only one", ErrInvalidShareSet, name)
		}
		seen[name] = true
	}
	return nil
}

// State is the replicated part of sealing, as one view of the state machine shows it.
type State struct {
	LogIndex          uint64 // index of the last applied log entry; the higher, the newer
	Cluster           ClusterRef
	CommittedShareSet *ShareSet // nil before initialization
	PendingShareSet   *ShareSet // set that is neither committed nor superseded; nil if there is none
	EncryptedKeyring  []byte    // encrypted under the root key of CommittedShareSet; opaque
	Sealed            bool      // an operator sealed the cluster
	SealGeneration    uint64    // number of changes of Sealed, and of restores
	// RecoverySharesWritten reports whether operators have recovery shares of CommittedShareSet.
	RecoverySharesWritten bool
	CurrentEpochs         []KeyEpochRef // the current key of each purpose in EncryptedKeyring
}

// KeyEpochRef identifies the current key of a purpose.
type KeyEpochRef struct {
	Purpose KeyPurpose
	ID      []byte
}

// KeyEpochInfo describes one key of the keyring, without the key.
type KeyEpochInfo struct {
	Purpose KeyPurpose
	ID      []byte
	Created time.Time // by the clock of the peer that made it
	Status  KeyEpochStatus
}

// KeyEpochStatus is the remaining use of a key.
type KeyEpochStatus string

// The statuses, in the order of a key's life.
const (
	EpochCurrent  KeyEpochStatus = "current"  // encrypts and decrypts
	EpochRetired  KeyEpochStatus = "retired"  // decrypts
	EpochArchived KeyEpochStatus = "archived" // stays in the encrypted keyring, for older archives only
)

// ShareSetCommit is the data that turns a pending share set into the committed one.
type ShareSetCommit struct {
	Set              [16]byte
	Incarnation      uint64 // incarnation that shares and keyring were made for; 0 if it stays
	EncryptedKeyring []byte // encrypted under the root key of the set
	CurrentEpochs    []KeyEpochRef
}

// StateLog is the replicated part of initialization, rekey and rotation. Each call returns after its
// effect is acknowledged, that is, fsynced on a quorum. An error other than the named ones leaves
// the outcome unknown. Then the caller reads State again.
type StateLog interface {
	// State reads the state after a read-index round, so it includes everything acknowledged before
	// the call.
	State(ctx context.Context) (State, error)
	// BeginShareSet makes set the pending one and replaces any other. It fails with ErrKeyChangeSuperseded if the id
	// of the committed set is not supersedes; zero means that none is committed. Begin, CommitShareSet and
	// Replace fail with ErrOperatorSealed if generation is not that of the state. Then an operator
	// has sealed, unsealed or restored the cluster since the caller read the state.
	BeginShareSet(ctx context.Context, set ShareSet, supersedes [16]byte, generation uint64) error
	// CommitShareSet makes the pending set the committed one, together with the keyring under its root key.
	// It fails with ErrKeyChangeSuperseded if that set is not pending.
	CommitShareSet(ctx context.Context, c ShareSetCommit, generation uint64) error
	// AbandonShareSet drops the pending set, so that it can never be committed. It fails with ErrKeyChangeSuperseded
	// if setID is not pending.
	AbandonShareSet(ctx context.Context, setID [16]byte) error
	// ReplaceKeyring replaces the keyring was by keyring, which is encrypted under the root key of the
	// committed set setID. It fails with ErrShareSetPending while a set is pending. It fails with
	// ErrKeyChangeSuperseded if setID is not committed or was is not the current keyring. So a caller that
	// commits a set for an existing keyring must read that keyring after BeginShareSet.
	ReplaceKeyring(
		ctx context.Context, setID [16]byte, oldKeyring, keyring []byte, epochs []KeyEpochRef, generation uint64,
	) error
}

// ShareRef identifies one share.
type ShareRef struct {
	Cluster    ClusterRef
	Set        [16]byte
	ShareIndex int // 1 … n
}

// Keeper holds one share of each of a few sets, in memory. Implementations are safe for concurrent
// use and respect the context's deadline. Any error that wraps none of the named errors counts as
// "unreachable".
type Keeper interface {
	// Name returns the Keeper's stable name, as in ShareSet.Keepers.
	Name() string
	// PlaceShare stores a share as pending. If the Keeper already has a share of the set, current or
	// pending, PlaceShare replaces it. Errors: ErrOtherCluster (the Keeper serves another cluster),
	// ErrStaleRequest (it knows a higher incarnation), ErrPeerNotAllowed (it does not know this process as a
	// member of the cluster, and has another share).
	PlaceShare(ctx context.Context, ref ShareRef, share []byte) error
	// FetchShare returns the share of exactly this slot, current or pending.
	// Errors: ErrNoShare, ErrOtherShareSet, ErrOtherCluster, ErrStaleRequest, ErrPeerNotAllowed.
	FetchShare(ctx context.Context, ref ShareRef) ([]byte, error)
	// ActivateShare makes the set current and drops the previous current one. It may be repeated. asOf is
	// the Index of a state in which the set is committed. A Keeper that was activated with a newer
	// state refuses with ErrStaleRequest. Errors: as FetchShare.
	ActivateShare(ctx context.Context, cluster ClusterRef, shareSetID [16]byte, stateIndex uint64) error
	// ProveShare answers a challenge with the share of exactly this slot, current or pending, without
	// revealing the share. See ShareProof. Errors: as FetchShare.
	ProveShare(ctx context.Context, ref ShareRef, nonce [32]byte) (proof [32]byte, err error)
	// ListShares lists the slots of the Keeper's shares, without the shares.
	ListShares(ctx context.Context) ([]ShareRef, error)
}

// KeeperHealth is the result of asking a Keeper for its share.
type KeeperHealth string

// Possible results.
const (
	HealthGood          KeeperHealth = "good"        // has the right share, proven or fetched
	HealthUnverified    KeeperHealth = "held"        // says that it holds its share; not verified
	HealthNoShare       KeeperHealth = "empty"       // restarted, or never had a share
	HealthWrongShare    KeeperHealth = "wrong"       // has a share that does not match the fingerprint
	HealthStaleShare    KeeperHealth = "stale"       // holds another set, or another incarnation, of this cluster
	HealthForeignKeeper KeeperHealth = "foreign"     // serves another cluster, or is not in the share set
	HealthRefusesPeer   KeeperHealth = "refusing"    // does not know this peer as a member of the cluster
	HealthUnreachable   KeeperHealth = "unreachable" // did not answer in time, or could not be reached
	HealthUnknown       KeeperHealth = "unknown"     // was not waited for, because enough others had answered
)

// KeeperReport is the result of asking one Keeper. It holds no secret.
type KeeperReport struct {
	Name          string
	ShareIndex    int // index of its share in the committed set; 0 if it has none
	Health        KeeperHealth
	Detail        string // for people; empty when good
	ShareRefilled bool   // its share was placed again; Health is the state after that
}

// AAD identifies a record. A ciphertext opens only as the record that it was made for.
type AAD struct {
	RecordKind  string // type of record, for example "secret"
	LookupToken []byte // token of the record
	Version     uint64 // version of the record
}
