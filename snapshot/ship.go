package snapshot

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/spike-ha/spike-ha/internal/wait"
)

// ShipperSource is the peer whose log is shipped.
type ShipperSource interface {
	// Entries returns committed entries after an index. The list is complete up to the index
	// through. If there is nothing new, through equals after. ErrCompacted means that the log no
	// longer has these entries.
	Entries(after uint64, maxBytes int) (list []LogEntry, through uint64, err error)
	// State returns the header of the current state, without the fields of the archive, and a
	// function that writes this state, now or later.
	State() (Header, func(io.Writer) error)
	// Keyring returns the current state of the seal, and an index after which it is in force.
	Keyring() (sealState []byte, index uint64)
	// CommitIndex returns an index that covers everything that any peer has committed before the call.
	CommitIndex(ctx context.Context) (uint64, error)
}

// ErrCompacted means that the log no longer has the requested entries.
var ErrCompacted = errors.New("snapshot: the requested Raft log entries were already compacted")

// ShipperConfig has the settings of a Shipper. Zero durations and sizes mean the defaults.
type ShipperConfig struct {
	Archive       *Archive
	Source        ShipperSource
	Cipher        Cipher
	CommitTracker *CommitTracker // commits of the same peer
	// ClusterID, Incarnation and Peer are part of every header.
	ClusterID   [16]byte
	Incarnation uint64
	PeerID      string
	// ShipInterval is the time between two reads of the log (default 1 s). It is about the most that is
	// lost if all peers are lost.
	ShipInterval time.Duration
	// MaxSegmentBytes bounds the size of a segment (default 1 MiB). Only a single larger entry may
	// exceed it.
	MaxSegmentBytes int
	// SnapshotInterval is the time between two snapshots (default 1 h), if anything has changed.
	SnapshotInterval time.Duration
	// SnapshotIntervalOverride, if set and positive, overrides SnapshotInterval.
	SnapshotIntervalOverride func() time.Duration
	// MaxBackoff bounds the pause after an error (default 30 s).
	MaxBackoff time.Duration
	// ArchiveScanInterval is the time between two scans of the archive (default 10 min).
	ArchiveScanInterval time.Duration
	// KnownShippedIndex returns the index up to which a previous shipper of this incarnation has shipped, as far
	// as this peer knows. Optional.
	KnownShippedIndex func() uint64
	Logger            *slog.Logger
	Now               func() time.Time
	// IsClusterTimeKnown reports whether Now is the time of the cluster. If not, objects are marked as
	// Unconfirmed. Once true, it must stay true. Optional.
	IsClusterTimeKnown func(context.Context) bool
}

// ShipperStatus is the status of a Shipper.
type ShipperStatus struct {
	IsRunning    bool
	ShippedIndex uint64 // the archive has everything up to this index
	// OldestUnshippedAge is the age of the oldest change that the archive lacks, so everything since then would
	// be lost now. Until ShippedIndex is known, it is the time since the start of Run.
	OldestUnshippedAge time.Duration
	NewestSnapshot     ObjectInfo     // newest known snapshot
	Error              string         // error of the last attempt; empty if it succeeded
	LastSuccess        time.Time      // time of the last successful attempt
	TamperFindings     TamperFindings // objects that the cluster did not store, at the last scan
	// IndexBeforeTruncation is the index up to which the archive had everything before its end disappeared. It is 0 if
	// nothing was missing at the last scan.
	IndexBeforeTruncation uint64
	TamperingFirstSeenAt  time.Time // time at which the findings or the cut were first seen
}

// Shipper copies the committed log of one peer into an archive while Run is active. Normally only
// the leader runs it. Two concurrent ones do no harm.
type Shipper struct {
	cfg ShipperConfig

	mu              sync.Mutex // guards the next fields
	status          ShipperStatus
	startedAt       time.Time                  // start of Run
	isSnapshotting  bool                       // a scheduled snapshot is in progress
	nextSnapshotAt  time.Time                  // earliest time of the next snapshot after a failure
	snapshotBackoff backoff.ExponentialBackOff // delays after failed snapshots
	snapshotError   string                     // error of the last scheduled snapshot; empty if it succeeded
	nextScanAt      time.Time                  // time of the next scan of the archive

	wake               chan struct{} // capacity 1; signals that there is much to ship
	shippedKeyringHash [32]byte      // SHA-256 of the keyring that is in the archive
}

// NewShipper returns a Shipper.
func NewShipper(cfg ShipperConfig) *Shipper {
	def := func(d *time.Duration, to time.Duration) {
		if *d <= 0 {
			*d = to
		}
	}
	def(&cfg.ShipInterval, time.Second)
	def(&cfg.SnapshotInterval, time.Hour)
	def(&cfg.MaxBackoff, 30*time.Second)
	def(&cfg.ArchiveScanInterval, 10*time.Minute)
	if cfg.MaxSegmentBytes <= 0 {
		cfg.MaxSegmentBytes = 1 << 20
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	if cfg.KnownShippedIndex == nil {
		cfg.KnownShippedIndex = func() uint64 { return 0 }
	}
	retry := backoff.ExponentialBackOff{
		InitialInterval: min(10*cfg.ShipInterval, maxSnapshotBackoff),
		MaxInterval:     maxSnapshotBackoff,
		Multiplier:      2,
	}
	return &Shipper{cfg: cfg, snapshotBackoff: retry, wake: make(chan struct{}, 1)}
}

// Wake makes the Shipper read the log now, not only after ShipInterval. It has no effect while the backend
// fails.
func (s *Shipper) Wake() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// Status returns the current status.
func (s *Shipper) Status() ShipperStatus {
	s.mu.Lock()
	defer s.mu.Unlock()
	status := s.status
	if status.Error == "" {
		status.Error = s.snapshotError
	}
	switch {
	case status.ShippedIndex > 0:
		status.OldestUnshippedAge = s.cfg.CommitTracker.AgeOfOldestCommitAfter(status.ShippedIndex)
	case !s.startedAt.IsZero(): // the end of the archive is not known yet
		status.OldestUnshippedAge = s.cfg.Now().Sub(s.startedAt)
	}
	return status
}

// Run ships until ctx ends. It starts at the end of the archive. It retries after every error, with
// growing pauses.
func (s *Shipper) Run(ctx context.Context) {
	s.updateStatus(func(st *ShipperStatus) { st.IsRunning, s.startedAt = true, s.cfg.Now() })
	defer s.updateStatus(func(st *ShipperStatus) { st.IsRunning = false })
	var snapshots sync.WaitGroup
	defer snapshots.Wait()
	at := uint64(0)
	pause := time.Duration(0)
	// The delays are random, so that successive peers do not retry at the same moments.
	retry := backoff.ExponentialBackOff{
		InitialInterval:     min(2*s.cfg.ShipInterval, s.cfg.MaxBackoff),
		MaxInterval:         s.cfg.MaxBackoff,
		Multiplier:          2,
		RandomizationFactor: 0.25,
	}
	var wake <-chan struct{} // nil after a failure
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		case <-wake:
		}
		wake = nil
		var err error
		if s.isScanDue() {
			at, err = s.findResumeIndex(ctx)
		}
		if err == nil {
			at, err = s.shipEntries(ctx, at)
		}
		switch {
		case errors.Is(err, ErrCompacted): // a snapshot replaces the missing entries
			s.cfg.Logger.Warn(
				"the Raft log was compacted before it was archived; uploading a snapshot to close the gap",
				"after index", at)
			var last uint64
			if last, err = s.shipSnapshot(ctx); err == nil {
				at = max(at, last)
			}
		case err == nil && s.isSnapshotDue():
			s.updateStatus(func(*ShipperStatus) { s.isSnapshotting = true })
			snapshots.Go(func() { s.takeScheduledSnapshot(ctx) })
		}
		if ctx.Err() != nil {
			return
		}
		if err == nil {
			s.updateStatus(func(st *ShipperStatus) { st.Error, st.LastSuccess = "", s.cfg.Now() })
			retry.Reset()
			pause, wake = s.cfg.ShipInterval, s.wake
			continue
		}
		if first := s.recordError(err); first {
			s.cfg.Logger.Warn("failed to upload the log to the archive; retrying, and writes continue", "error", err)
		}
		pause = retry.NextBackOff()
	}
}

func (s *Shipper) updateStatus(change func(*ShipperStatus)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change(&s.status)
}

func (s *Shipper) recordError(err error) (isFirstFailure bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	isFirstFailure = s.status.Error == ""
	s.status.Error = err.Error()
	return isFirstFailure
}

// isScanDue reports whether it is time to scan the archive.
func (s *Shipper) isScanDue() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.cfg.Now().Before(s.nextScanAt)
}

// scheduleScan sets the time of the next scan.
func (s *Shipper) scheduleScan(delay time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.nextScanAt = s.cfg.Now().Add(delay)
}

// findResumeIndex scans the archive and returns its end, from which shipping continues. So if the end was
// deleted, it is shipped again. Objects that the list does not show yet are also shipped again.
func (s *Shipper) findResumeIndex(ctx context.Context) (uint64, error) {
	before := s.Status()
	known := max(before.ShippedIndex, s.cfg.KnownShippedIndex())
	plan, findings, err := s.scanArchive(ctx, before.NewestSnapshot)
	if err == nil && plan.TargetIndex < known {
		// A list may lag behind what was stored. A second one, a little later, would not.
		if !wait.Sleep(ctx, shipIntervalsUntilListed*s.cfg.ShipInterval) {
			return 0, ctx.Err()
		}
		plan, findings, err = s.scanArchive(ctx, ObjectInfo{})
	}
	if err != nil {
		return 0, err
	}
	cut := uint64(0)
	if plan.TargetIndex < known {
		cut = known
		s.cfg.Logger.Error("the newest objects of the archive are missing; uploading them again as far as possible",
			"uploaded_index", known, "archived_index", plan.TargetIndex)
	}
	if findings.IsNonEmpty() {
		s.cfg.Logger.Error("the archive has objects that this cluster did not store; they are ignored",
			"objects", findings.String())
	}
	s.updateStatus(func(st *ShipperStatus) {
		if !st.TamperFindings.IsNonEmpty() && st.IndexBeforeTruncation == 0 {
			st.TamperingFirstSeenAt = s.cfg.Now()
		}
		st.TamperFindings, st.IndexBeforeTruncation = findings, cut
	})
	if plan.Snapshot.Name == "" || plan.hasLogGap {
		last, err := s.shipSnapshot(ctx)
		if err != nil {
			return 0, err
		}
		plan.TargetIndex = last
	} else {
		s.updateStatus(func(st *ShipperStatus) {
			if !s.isSnapshotting { // a snapshot in progress may be newer than the list
				st.NewestSnapshot = plan.Snapshot
			}
			st.ShippedIndex = plan.TargetIndex
		})
	}
	s.scheduleScan(s.cfg.ArchiveScanInterval)
	return plan.TargetIndex, nil
}

// shipIntervalsUntilListed is the time after which a list shows every object, in units of ShipperConfig.ShipInterval.
const shipIntervalsUntilListed = 5

// archiveEndPosition is how far the archive goes.
type archiveEndPosition struct {
	RestorePlan
	hasLogGap bool // the log continues after a gap
}

// scanArchive lists the archive, from the snapshot that is known if there is one, and verifies its
// objects.
func (s *Shipper) scanArchive(
	ctx context.Context, from ObjectInfo,
) (position archiveEndPosition, f TamperFindings, err error) {
	var list []ObjectInfo
	if from.LastIndex > 0 {
		list, err = s.cfg.Archive.listSince(ctx, s.cfg.ClusterID, s.cfg.Incarnation, from.LastIndex)
	} else {
		list, err = s.cfg.Archive.List(ctx, s.cfg.ClusterID)
	}
	if err != nil {
		return position, f, err
	}
	// In this order, so that a previous shipper cannot have stored anything later.
	committed, err := s.cfg.Source.CommitIndex(ctx)
	if err != nil {
		return position, f, err
	}
	ours, f, err := VerifyObjectNames(list, s.cfg.Cipher, s.cfg.Incarnation, committed)
	if err != nil {
		return position, f, err
	}
	position.RestorePlan, err = PlanRestore(ours, s.cfg.Incarnation, 0)
	position.hasLogGap = errors.As(err, new(*LogGapError))
	if errors.Is(err, ErrNoSnapshot) || position.hasLogGap {
		err = nil
	}
	return position, f, err
}

// shipEntries ships the entries that were committed after at. It returns the last shipped index.
func (s *Shipper) shipEntries(ctx context.Context, shippedIndex uint64) (uint64, error) {
	if err := s.shipKeyring(ctx); err != nil {
		return shippedIndex, err
	}
	for ctx.Err() == nil {
		list, through, err := s.cfg.Source.Entries(shippedIndex, s.cfg.MaxSegmentBytes)
		if err != nil {
			return shippedIndex, err
		}
		if through == shippedIndex {
			return shippedIndex, nil
		}
		h := s.completeHeader(ctx, Header{FirstIndex: shippedIndex + 1, LastIndex: through})
		if len(list) > 0 {
			h.Term = list[len(list)-1].Term
		}
		item, err := s.cfg.Archive.PutSegment(ctx, h, s.cfg.Cipher, list, s.shipKeyring)
		if err != nil && !errors.Is(err, ErrExists) {
			return shippedIndex, err
		}
		s.rescanIfNameTaken(item)
		shippedIndex = through
		s.updateStatus(func(st *ShipperStatus) { st.ShippedIndex = max(st.ShippedIndex, shippedIndex) })
	}
	return shippedIndex, ctx.Err()
}

// rescanIfNameTaken scans the archive soon if another object had the name of an item.
func (s *Shipper) rescanIfNameTaken(item ObjectInfo) {
	if item.NameCollisionCount > 0 {
		s.scheduleScan(0)
	}
}

func (s *Shipper) completeHeader(ctx context.Context, h Header) Header {
	h.IsTimeUnconfirmed = s.cfg.IsClusterTimeKnown != nil && !s.cfg.IsClusterTimeKnown(ctx) // before Now is read
	h.ClusterID, h.Incarnation, h.WriterPeerID, h.Created = s.cfg.ClusterID, s.cfg.Incarnation, s.cfg.PeerID,
		s.cfg.Now()
	return h
}

// shipKeyring makes sure that the archive has the current keyring. It is called before each object
// is stored, because this keyring has the key of that object.
func (s *Shipper) shipKeyring(ctx context.Context) error {
	sealState, index := s.cfg.Source.Keyring()
	sum := sha256.Sum256(sealState)
	s.mu.Lock()
	there := sum == s.shippedKeyringHash
	s.mu.Unlock()
	if there || len(sealState) == 0 {
		return nil
	}
	h := s.completeHeader(ctx, Header{LastIndex: index})
	if _, err := s.cfg.Archive.PutKeyring(ctx, h, s.cfg.Cipher, sealState); err != nil && !errors.Is(err, ErrExists) {
		return err
	}
	s.mu.Lock()
	s.shippedKeyringHash = sum
	s.mu.Unlock()
	return nil
}

// isSnapshotDue reports whether a snapshot is due.
func (s *Shipper) isSnapshotDue() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.isSnapshotting && !s.cfg.Now().Before(s.nextSnapshotAt) &&
		s.status.ShippedIndex > s.status.NewestSnapshot.LastIndex &&
		s.cfg.Now().Sub(s.status.NewestSnapshot.Modified) >= s.SnapshotInterval()
}

// maxSnapshotBackoff bounds the pause after a failed snapshot. It is long, because each attempt
// writes the whole state.
const maxSnapshotBackoff = 10 * time.Minute

// takeScheduledSnapshot makes a snapshot that is due. After each failure the pause before the next attempt
// grows.
func (s *Shipper) takeScheduledSnapshot(ctx context.Context) {
	_, err := s.SaveSnapshot(ctx)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isSnapshotting = false
	if err == nil || ctx.Err() != nil {
		s.nextSnapshotAt, s.snapshotError = time.Time{}, ""
		s.snapshotBackoff.Reset()
		return
	}
	delay := s.snapshotBackoff.NextBackOff()
	s.nextSnapshotAt, s.snapshotError = s.cfg.Now().Add(delay), "no new snapshot: "+err.Error()
	s.cfg.Logger.Warn("failed to upload a snapshot to the archive; retrying", "in", delay, "error", err)
}

// SnapshotInterval returns the current time between two snapshots.
func (s *Shipper) SnapshotInterval() time.Duration {
	if s.cfg.SnapshotIntervalOverride != nil {
		if d := s.cfg.SnapshotIntervalOverride(); d > 0 {
			return d
		}
	}
	return s.cfg.SnapshotInterval
}

// shipSnapshot stores the current state in the archive at full speed, because shipping waits for it.
func (s *Shipper) shipSnapshot(ctx context.Context) (uint64, error) {
	h, write := s.cfg.Source.State()
	item, err := s.putSnapshot(ctx, h, write)
	return item.LastIndex, err
}

// SaveSnapshot stores the current state in the archive now, even if Run is not active. It writes a large
// state at half speed. Errors: those of PutSnapshot, except ErrExists, which means that the archive
// already has this state.
func (s *Shipper) SaveSnapshot(ctx context.Context) (ObjectInfo, error) {
	h, write := s.cfg.Source.State()
	return s.putSnapshot(ctx, h, throttleWriteFunc(write))
}

// putSnapshot stores a state in the archive, and notes it in the status.
func (s *Shipper) putSnapshot(ctx context.Context, h Header, write func(io.Writer) error) (ObjectInfo, error) {
	if h.FormatLevel == 0 {
		return ObjectInfo{}, fmt.Errorf("snapshot: there is no state to archive yet")
	}
	item, _, err := s.cfg.Archive.PutSnapshot(ctx, s.completeHeader(ctx, h), s.cfg.Cipher, write, s.shipKeyring)
	if err != nil && !errors.Is(err, ErrExists) {
		return ObjectInfo{}, err
	}
	s.rescanIfNameTaken(item)
	item.Modified = s.cfg.Now()
	s.updateStatus(func(st *ShipperStatus) {
		if item.LastIndex >= st.NewestSnapshot.LastIndex {
			st.NewestSnapshot = item
		}
		st.ShippedIndex = max(st.ShippedIndex, item.LastIndex)
	})
	return item, nil
}
