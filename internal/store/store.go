package store

import (
	"context"
	"crypto/rand"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/denials"
	"github.com/spike-ha/spike-ha/internal/login"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/timeslice"
	"github.com/spike-ha/spike-ha/secret"
)

// RaftLog is the replicated log. Its errors are *secret.Error. CodeUnavailable and CodeOverloaded
// mean that the command was certainly not proposed. CodeOutcomeUnknown means that it may or may not
// take effect. All calls return when their context ends.
type RaftLog interface {
	// Propose returns the state machine's result, once the command is durable on a quorum and
	// applied by the leader.
	Propose(ctx context.Context, command []byte) (result []byte, err error)
	// WaitRead returns an index that this peer has applied. It covers everything that any peer
	// acknowledged before the call.
	WaitRead(ctx context.Context) (index uint64, err error)
}

// Crypter does the cryptography of an unsealed process. While sealed, every method except Sealed
// returns a *secret.Error with CodeSealed. A ciphertext or token of one kind is never valid as
// another kind.
type Crypter interface {
	IsSealed() bool
	Encrypt(kind replica.RecordKind, token fsm.LookupToken, version uint64, plaintext []byte) ([]byte, error)
	Decrypt(kind replica.RecordKind, token fsm.LookupToken, version uint64, sealed []byte) ([]byte, error)
	LookupTokenFor(kind replica.RecordKind, name string) (token fsm.LookupToken, keyID []byte, err error)
	CurrentDataKeyID() ([]byte, error)            // id of the epoch that Encrypt uses
	HashPath(path string) (string, error)         // for audit records
	EncryptAuditPath(path string) (string, error) // for audit records
	Fingerprint(parts ...[]byte) ([]byte, error)  // keyed hash, at most 32 bytes
	EncryptMessage(plaintext []byte) (nonce, ciphertext []byte, err error)
	DecryptMessage(nonce, ciphertext []byte) ([]byte, error) // CodeDecryptFailed if decryption fails
	// Streams of any length. Errors of dst and src are returned unchanged. CodeSealed and
	// CodeDecryptFailed may occur at any time.
	EncryptStream(dst io.Writer) (io.WriteCloser, error)
	DecryptStream(src io.Reader) (io.Reader, error)
}

// AuditLog writes the audit records. audit.Log implements it.
type AuditLog interface {
	Append(r audit.Record, durable bool) error
}

// Clock is the time of the cluster, which does not depend on any one machine. clock.Clock implements it.
type Clock interface {
	// Now returns the time for timestamps. It never waits.
	Now() time.Time
	// Agreed returns a time that a majority of the voters confirms, or an error with CodeUnavailable.
	Agreed(ctx context.Context) (time.Time, error)
}

// localClock is the Clock of a store without other peers.
type localClock func() time.Time

func (c localClock) Now() time.Time                            { return c() }
func (c localClock) Agreed(context.Context) (time.Time, error) { return c(), nil }

// OutcomeTracker finds and records the outcomes of changes that outlast their requests. outcomes.UnfinishedWriteTracker
// implements it.
type OutcomeTracker interface {
	Track(audit.UnfinishedWrite)
}

// Config holds the collaborators and the options of a Store.
type Config struct {
	Machine  *fsm.Machine
	RaftLog  RaftLog
	Crypter  Crypter
	AuditLog AuditLog
	// OutcomeTracker gets the changes whose outcome is unknown. If it is nil, their intents stay unfinished.
	OutcomeTracker OutcomeTracker
	// SelfIdentity is the identity of this peer, for records of its own actions.
	SelfIdentity secret.Caller
	// TrustDomains give logins their ids and roles.
	TrustDomains secret.TrustDomains
	// ProviderKeys has the keys of identity providers. If it is nil, the store has a cache of its own.
	ProviderKeys *login.KeyCache
	// Incarnation returns the incarnation for index tokens. If it is nil, that of the replicated
	// state is used.
	Incarnation func() uint64
	Logger      *slog.Logger
	// Scheduler gives time slices to all long requests at this peer. If it is nil, the store has its own.
	Scheduler *timeslice.Scheduler
	// AuditPlaintextPaths writes paths into audit records in plaintext. By default, records hold keyed
	// hashes.
	AuditPlaintextPaths bool
	// OperationTimeout bounds one operation, including the wait for a leader. 0 means 5 s.
	OperationTimeout time.Duration
	// Now is this machine's clock, for durations. If it is nil, time.Now is used.
	Now func() time.Time
	// Clock gives all times that are stored or compared with stored ones. If it is nil, Now is used.
	Clock Clock
}

// Store implements the operations on secrets, policies and settings. It is safe for concurrent
// use.
type Store struct {
	cfg                    Config
	denialRecorder         *denials.Recorder
	pathLocks              timeslice.KeyedMutex // one for each name
	refusalLimiter         refusalLimiter
	logoutLimiter          refusalLimiter            // like refusals, logouts write to the log without any right
	currentReadState       atomic.Pointer[readState] // nil while sealed
	stateChanged           broadcaster               // fires after each change of public
	assignedQuotaRevision  atomic.Uint64             // revision of the quotas when AssignQuotas last came to its end
	auditErrorLoggedAtUnix atomic.Int64              // Unix second in which a withheld answer was last logged

	watchers        watchRegistry
	idleWatchAudits idleWatchAuditCache

	mu        sync.Mutex          // guards live, and each change of public
	publisher *readStatePublisher // observer that publishes; nil while sealed
}

// New returns a sealed store. Call Open once this process has the keys.
func New(cfg Config) *Store {
	if cfg.OperationTimeout <= 0 {
		cfg.OperationTimeout = 5 * time.Second
	}
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	if cfg.Clock == nil {
		cfg.Clock = localClock(cfg.Now)
	}
	if cfg.ProviderKeys == nil {
		cfg.ProviderKeys = new(login.KeyCache)
	}
	if cfg.Scheduler == nil {
		cfg.Scheduler = new(timeslice.Scheduler)
	}
	return &Store{
		cfg:            cfg,
		logoutLimiter:  refusalLimiter{perSecond: 1},
		denialRecorder: denials.New(cfg.AuditLog, cfg.Now),
	}
}

// FlushDenials records how many refusals the open series cover. The peer calls it before it closes the
// audit log.
func (s *Store) FlushDenials() error { return s.denialRecorder.Close() }

// Request identifies a caller and its request.
type Request struct {
	Caller  secret.Caller
	ID      string // request id, for audit records and answers
	WriteID WriteID
	// FallBackToUndeletedVersion marks requests of the SPIKE protocol. There, the current version of a secret is the
	// highest that is not deleted. Everywhere else it is the newest, so that the value before a deleted one does not
	// come back.
	FallBackToUndeletedVersion bool
	// Consistency and IndexToken say how recent the state must be for a read. Changes are always decided on
	// the newest state.
	Consistency Consistency
	IndexToken  string
	// ResponseRaftIndexOut, if not nil, receives the Raft index of the answer. It stays 0 if the answer rests on
	// the newest read state, or on none.
	ResponseRaftIndexOut *uint64
	// PredatesProcessFreeze, if not nil, reports whether this process was frozen since the request may have been
	// sent. The caller may have had an answer from another peer in the meantime.
	PredatesProcessFreeze func() bool
}

// checkNotBeforeFreeze returns an error if the request may be older than a freeze of this process. Such a
// request must not change anything.
func (r Request) checkNotBeforeFreeze() error {
	if r.PredatesProcessFreeze != nil && r.PredatesProcessFreeze() {
		return ErrProcessWasFrozen
	}
	return nil
}

// ErrProcessWasFrozen refuses a request that was sent before or while this process was frozen.
var ErrProcessWasFrozen = &secret.Error{
	Code:    secret.CodeUnavailable,
	Reason:  "stood_still",
	Message: "request rejected: this process was paused after the connection was opened; nothing was changed, retry",
}

func (r Request) setResponseIndex(index uint64) {
	if r.ResponseRaftIndexOut != nil {
		*r.ResponseRaftIndexOut = index
	}
}

// WriteID makes retries of a change harmless: the same ID is applied once, even if the client
// sends it to several peers. The zero WriteID asks for a new id.
//
// Index is an index that the client received before its first attempt. With 0, this peer takes
// its own index, which is right only for a first attempt.
//
// Keyed marks ids that clients derive from their own keys and may repeat at any time. This peer
// cannot tell a first attempt from a late retry then. Its own index would admit a retry whose
// result is already forgotten. So a keyed id needs an Index (else CodeIdempotencyIndexRequired) that this
// cluster has published (else CodeInvalid).
//
// Retry is set if an earlier attempt had no answer. A refusal then either holds for all
// attempts (secret.Error.IsFinalRefusal), or is reported as an unknown outcome. Keyed ids are always
// treated this way.
type WriteID struct {
	ID                      [16]byte
	IndexBeforeFirstAttempt uint64
	IsIdempotencyKey        bool
	IsRetry                 bool
}

// writeIDForLog returns the id that the client sent, or a random one, and the write id that the log gets for
// it. That one is bound to the caller, so that the ids of two callers never collide.
func (s *Store) writeIDForLog(r Request, stateIndex uint64) (clientWriteID [16]byte, id *fsmpb.WriteID) {
	clientWriteID, index := r.WriteID.ID, r.WriteID.IndexBeforeFirstAttempt
	if clientWriteID == ([16]byte{}) {
		rand.Read(clientWriteID[:])
	}
	if index == 0 || index > stateIndex {
		index = stateIndex // an older index is always safe
	}
	sum := hashWithDomain("write id", []byte(r.Caller.ID), clientWriteID[:])
	return clientWriteID, &fsmpb.WriteID{Id: sum[:16], Index: index}
}

// localState returns the newest read state of this peer, without asking another peer.
func (s *Store) localState() (*readState, error) {
	if p := s.currentReadState.Load(); p != nil {
		return p, nil
	}
	return nil, sealedError()
}

func sealedError() error {
	return secret.Errorf(secret.CodeSealed, "this peer is sealed: it has no keys yet")
}

// linearizableState returns a read state that includes everything acknowledged before the call.
func (s *Store) linearizableState(ctx context.Context) (*readState, error) {
	if s.currentReadState.Load() == nil { // sealed: no read index is needed
		return s.localState()
	}
	if _, err := s.cfg.RaftLog.WaitRead(ctx); err != nil {
		return nil, err
	}
	return s.localState()
}

// ReadStateIndex returns the index of the current read state, or 0 while sealed.
func (s *Store) ReadStateIndex() uint64 {
	if p := s.currentReadState.Load(); p != nil {
		return p.view.Index()
	}
	return 0
}

// RunTimeSlice runs one step of a long request: see package timeslice. It fails if this peer has no keys any
// more.
func (s *Store) RunTimeSlice(ctx context.Context, r Request, step func()) error {
	if s.Sealed() {
		return sealedError()
	}
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	return s.cfg.Scheduler.RunSlice(ctx, r.Caller.ID, step)
}

func (s *Store) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, s.cfg.OperationTimeout)
}
