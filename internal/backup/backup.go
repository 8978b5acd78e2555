// Package backup keeps copies of the cluster's state in an archive, proves that they can be
// restored, and restores them.
//
// Service runs in a running peer. The leader, while it has its keys, ships the log, makes
// snapshots, drills them, and deletes old ones according to the retention settings. Every peer
// ships its own audit log. When an operator asks for it, any peer can drill, export, or restore an
// archived state into the running cluster.
//
// ColdStart begins a cluster from the archive after all peers have lost their disks. ArchiveReadOptions opens
// an archive with recovery shares, without a cluster.
//
// The package assumes that the object store may fail, and may lose, alter or add objects. It
// guarantees:
//
//   - Data from the backend is authenticated before it is used.
//   - No plaintext goes to the backend.
//   - No write of a client waits for the archive.
//   - A peer of a rehearsal changes nothing in the backend.
package backup

import (
	"context"
	"log/slog"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// loopStepTimeout bounds one step of a loop.
const loopStepTimeout = 5 * time.Second

// Auditor serves requests that need the keys.
type Auditor interface {
	Sealed() bool
	// RunSystemOp runs act and records it as an action of this peer itself. The parameter by is the
	// setting or the earlier request that caused it.
	RunSystemOp(requestID, op, triggeredBy, detail string, action func() error) error
}

// CommittedRaftLog is the committed log on this peer.
type CommittedRaftLog interface {
	// Identity returns the cluster's id and the incarnation of this peer's data. ok is false until
	// the cluster has formed.
	Identity() (id [16]byte, incarnation uint64, ok bool)
	AppliedIndex() uint64
	// Entries returns the entries after the index after. It returns snapshot.ErrCompacted if the
	// log no longer has them.
	Entries(after uint64, maxBytes int) (entries []snapshot.LogEntry, through uint64, err error)
}

// Config has the settings of a Service and the other parts of its peer.
type Config struct {
	PeerID             string // id of this peer
	ArchiveURL         string // address of the archive, or of its backends; empty if there is none
	BackendWriteQuorum int    // number of backends that must have what is archived; 0 means a majority
	SpoolDir           string // directory for encrypted temporary files
	AuditDir           string
	// RotateAudit closes the current audit file if it has records. It is called once in AuditRotateInterval.
	RotateAudit         func() error
	AuditRotateInterval time.Duration
	// IsRestoreRehearsal forbids writes to the archive even if the incarnation is not that of a rehearsal.
	IsRestoreRehearsal bool
	// SnapshotInterval is the time between two snapshots. A setting of the cluster overrides it.
	SnapshotInterval time.Duration
	// RaftCompactionThresholdBytes is the size at which the log is compacted.
	RaftCompactionThresholdBytes int64
	Replica                      *replica.Replica
	RaftLog                      CommittedRaftLog
	Seal                         *seal.Seal
	Auditor                      Auditor
	Transport                    rpc.Transport
	// LeaderArchiveStatus returns the leader's id and the state of its archive. They are empty and nil if no
	// leader is known.
	LeaderArchiveStatus func() (id string, archive *types.ArchiveStatus)
	// CheckKeyChangeAllowed returns an error if a serving peer could not open a new keyring.
	CheckKeyChangeAllowed func() error
	Now                   func() time.Time
	// IsClusterTimeKnown reports whether Now is the time of the cluster. See snapshot.ShipperConfig.
	IsClusterTimeKnown func(context.Context) bool
	Logger             *slog.Logger
}

// Service manages the archive at one peer. It is safe for concurrent use.
type Service struct {
	cfg     Config
	replica *replica.Replica
	seal    *seal.Seal
	auditor Auditor
	log     *slog.Logger
	now     func() time.Time
	ctx     context.Context // ends when the peer stops
	wg      sync.WaitGroup  // work that may outlast the request for it

	shipper            atomic.Pointer[snapshot.Shipper] // nil while this peer does not ship the log
	leaderShippedIndex atomic.Uint64                    // index up to which another leader has shipped
	// Snapshots on request, on the peer that ships the log.
	snapshotJob        backgroundJob[snapshot.ObjectInfo]
	restoreDrillJob    backgroundJob[*fsmpb.Drill]       // drills, on any peer
	lastPruneResult    atomic.Pointer[types.PruneResult] // last result of retention, on the leader
	auditArchiveStatus atomic.Pointer[types.AuditArchiveStatus]
	restoreMu          sync.Mutex          // held while this peer plans or carries out a restore into the cluster
	foreignClusters    foreignClusterCache // other clusters in the archive
	archiveBackends    archiveBackendGroup // the backends of the archive, if it has more than one

	newerIncarnation atomic.Pointer[supersedingIncarnation] // nil unless the last check found a higher incarnation
	auditListCache   auditListCache                         // archived audit files, for searches
}

// New returns a Service. All work ends with ctx.
func New(ctx context.Context, cfg Config) *Service {
	return &Service{
		cfg:     cfg,
		replica: cfg.Replica,
		seal:    cfg.Seal,
		auditor: cfg.Auditor,
		log:     cfg.Logger,
		now:     cfg.Now,
		ctx:     ctx,
	}
}

// RegisterHandlers starts to answer the calls of other peers.
func (b *Service) RegisterHandlers() {
	rpc.Handle(b.cfg.Transport, rpcSaveSnapshot, b.handleSaveSnapshot)
}

// Run runs the loops for the archive until the peer stops.
func (b *Service) Run() {
	loops := []func(){b.runAbandonedRestoreCleanup}
	if b.cfg.ArchiveURL != "" && b.waitForClusterID() && !b.isRehearsal() {
		loops = append(loops, b.runLogShipper, b.runShippedIndexTracker, b.runAuditShipper, b.runDrillsAndRetention,
			b.runSupersededCheck)
	}
	for _, loop := range loops {
		b.wg.Go(loop)
	}
	<-b.ctx.Done()
	b.wg.Wait()
}

// RedactedArchiveURL returns the address of the archive for people, without credentials.
func (b *Service) RedactedArchiveURL() string {
	list := SplitBackendURLs(b.cfg.ArchiveURL)
	if len(list) == 1 {
		name, _, _ := strings.Cut(b.cfg.ArchiveURL, "?")
		return name
	}
	for i, one := range list {
		list[i] = BackendName(one)
	}
	return strings.Join(list, ", ")
}

func (b *Service) loopStepContext() (context.Context, context.CancelFunc) {
	return context.WithTimeout(b.ctx, loopStepTimeout)
}

// readSealState returns the state of the seal after a read index.
func (b *Service) readSealState(ctx context.Context) (seal.State, error) {
	view, err := b.replica.LinearizableView(ctx)
	if err != nil {
		return seal.State{}, err
	}
	return replica.SealState(view), nil
}

// openArchive opens the configured archive. In a rehearsal, its backends refuse every change.
func (b *Service) openArchive() (*snapshot.Archive, error) {
	if err := os.MkdirAll(b.cfg.SpoolDir, 0o700); err != nil {
		return nil, err
	}
	if len(SplitBackendURLs(b.cfg.ArchiveURL)) == 1 {
		return openWriteGuardedArchive(b.ctx, b.cfg.ArchiveURL, b.cfg.SpoolDir, b.checkArchiveWritable)
	}
	bucket, err := b.openArchiveBackends()
	if err != nil {
		return nil, err
	}
	return snapshot.New(bucket, "", b.cfg.SpoolDir), nil
}

var errNoArchive = &secret.Error{
	Code:    secret.CodeConflict,
	Subject: "archive",
	Reason:  "no_archive",
	Message: "no archive is configured on this peer: start the peers with --archive, or save into a file (--out)",
}
