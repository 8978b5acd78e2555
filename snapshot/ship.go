package snapshot

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"sync"
	"time"
)

// Source is the peer whose log is shipped.
type Source interface {
	// Entries returns committed entries after an index. The list is complete up to the index
	// through. If there is nothing new, through equals after. ErrCompacted means that the log no
	// longer has these entries.
	Entries(after uint64, maxBytes int) (list []LogEntry, through uint64, err error)
	// State returns the header of the current state, without the fields of the archive, and a
	// function that writes this state, now or later.
	State() (Header, func(io.Writer) error)
	// Keyring returns the current state of the seal, and an index after which it is in force.
	Keyring() (sealState []byte, index uint64)
	// Committed returns an index that covers everything that any peer has committed before the call.
	Committed(ctx context.Context) (uint64, error)
}

// ErrCompacted means that the log no longer has the requested entries.
var ErrCompacted = errors.New("snapshot: the log does not go back that far any more")

// ShipperConfig has the settings of a Shipper. Zero durations and sizes mean the defaults.
type ShipperConfig struct {
	Archive *Archive
	Source  Source
	Cipher  Cipher
	Commits *Commits // commits of the same peer
	// Cluster, Incarnation and Peer are part of every header.
	Cluster     [16]byte
	Incarnation uint64
	Peer        string
	// Every is the time between two reads of the log (default 1 s). It is about the most that is
	// lost if all peers are lost.
	Every time.Duration
	// SegmentBytes bounds the size of a segment (default 1 MiB). Only a single larger entry may
	// exceed it.
	SegmentBytes int
	// SnapshotEvery is the time between two snapshots (default 1 h), if anything has changed.
	SnapshotEvery time.Duration
	// Interval, if set and positive, overrides SnapshotEvery.
	Interval func() time.Duration
	// MaxBackoff bounds the pause after an error (default 30 s).
	MaxBackoff time.Duration
	// LookEvery is the time between two looks at what is in the archive (default 10 min).
	LookEvery time.Duration
	// Known returns the index up to which a previous shipper of this incarnation has shipped, as far
	// as this peer knows. Optional.
	Known  func() uint64
	Logger *slog.Logger
	Now    func() time.Time
	// IsTimeKnown reports whether Now is the time of the cluster. If not, objects are marked as
	// Unconfirmed. Once true, it must stay true. Optional.
	IsTimeKnown func(context.Context) bool
}

// Shipping is the status of a Shipper.
type Shipping struct {
	Active  bool
	Shipped uint64 // the archive has everything up to this index
	// Behind is the age of the oldest change that the archive lacks, so everything since then would
	// be lost now. Until Shipped is known, it is the time since the start of Run.
	Behind   time.Duration
	Snapshot Item      // newest known snapshot
	Error    string    // error of the last attempt; empty if it succeeded
	Since    time.Time // time of the last successful attempt
	Findings Findings  // objects that the cluster did not store, at the last look
	// Cut is the index up to which the archive had everything before its end disappeared. It is 0 if
	// nothing was missing at the last look.
	Cut   uint64
	Found time.Time // time at which the findings or the cut were first seen
}

// Shipper copies the committed log of one peer into an archive while Run is active. Normally only
// the leader runs it. Two concurrent ones do no harm.
type Shipper struct {
	cfg ShipperConfig

	mu       sync.Mutex // guards the next fields
	status   Shipping
	began    time.Time     // start of Run
	snapping bool          // a scheduled snapshot is in progress
	retry    time.Time     // earliest time of the next snapshot after a failure
	patience time.Duration // time between the last failure and retry
	fault    string        // error of the last scheduled snapshot; empty if it succeeded
	look     time.Time     // time of the next look at the archive

	wake    chan struct{} // capacity 1; signals that there is much to ship
	keyring [32]byte      // SHA-256 of the keyring that is in the archive
}

// NewShipper returns a Shipper.
func NewShipper(cfg ShipperConfig) *Shipper {
	def := func(d *time.Duration, to time.Duration) {
		if *d <= 0 {
			*d = to
		}
	}
	def(&cfg.Every, time.Second)
	def(&cfg.SnapshotEvery, time.Hour)
	def(&cfg.MaxBackoff, 30*time.Second)
	def(&cfg.LookEvery, 10*time.Minute)
	if cfg.SegmentBytes <= 0 {
		cfg.SegmentBytes = 1 << 20
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	if cfg.Known == nil {
		cfg.Known = func() uint64 { return 0 }
	}
	return &Shipper{cfg: cfg, wake: make(chan struct{}, 1)}
}

// Wake makes the Shipper read the log now, not only after Every. It has no effect while the store
// fails.
func (s *Shipper) Wake() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// Status returns the current status.
func (s *Shipper) Status() Shipping {
	s.mu.Lock()
	defer s.mu.Unlock()
	status := s.status
	if status.Error == "" {
		status.Error = s.fault
	}
	switch {
	case status.Shipped > 0:
		status.Behind = s.cfg.Commits.Behind(status.Shipped)
	case !s.began.IsZero(): // the end of the archive is not known yet
		status.Behind = s.cfg.Now().Sub(s.began)
	}
	return status
}

// Run ships until ctx ends. It starts at the end of the archive. It retries after every error, with
// growing pauses.
func (s *Shipper) Run(ctx context.Context) {
	s.set(func(st *Shipping) { st.Active, s.began = true, s.cfg.Now() })
	defer s.set(func(st *Shipping) { st.Active = false })
	var snapshots sync.WaitGroup
	defer snapshots.Wait()
	at := uint64(0)
	pause := time.Duration(0)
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
		if s.looks() {
			at, err = s.resume(ctx)
		}
		if err == nil {
			at, err = s.ship(ctx, at)
		}
		switch {
		case errors.Is(err, ErrCompacted): // a snapshot replaces the missing entries
			s.cfg.Logger.Warn("the log was compacted before it was in the archive; a snapshot closes the gap", "after index", at)
			var last uint64
			if last, err = s.snapshot(ctx); err == nil {
				at = max(at, last)
			}
		case err == nil && s.due():
			s.set(func(*Shipping) { s.snapping = true })
			snapshots.Go(func() { s.schedule(ctx) })
		}
		if ctx.Err() != nil {
			return
		}
		if err == nil {
			s.set(func(st *Shipping) { st.Error, st.Since = "", s.cfg.Now() })
			pause, wake = s.cfg.Every, s.wake
			continue
		}
		if first := s.fail(err); first {
			s.cfg.Logger.Warn("the log does not come into the archive; it is tried again, and writes go on", "error", err)
		}
		pause = min(max(2*pause, s.cfg.Every), s.cfg.MaxBackoff)
		// Random, so that successive peers do not retry at the same moments.
		pause += rand.N(pause/2 + 1)
	}
}

func (s *Shipper) set(change func(*Shipping)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change(&s.status)
}

func (s *Shipper) fail(err error) (first bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	first = s.status.Error == ""
	s.status.Error = err.Error()
	return first
}

// looks reports whether it is time to look at the archive.
func (s *Shipper) looks() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.cfg.Now().Before(s.look)
}

// lookAgain sets the time of the next look.
func (s *Shipper) lookAgain(in time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.look = s.cfg.Now().Add(in)
}

// resume looks at the archive and returns its end, from which shipping continues. So if the end was
// deleted, it is shipped again. Objects that the list does not show yet are also shipped again.
func (s *Shipper) resume(ctx context.Context) (uint64, error) {
	before := s.Status()
	known := max(before.Shipped, s.cfg.Known())
	plan, findings, err := s.examine(ctx, before.Snapshot)
	if err == nil && plan.Last < known {
		// A list may lag behind what was stored. A second one, a little later, would not.
		select {
		case <-time.After(listLag * s.cfg.Every):
		case <-ctx.Done():
			return 0, ctx.Err()
		}
		plan, findings, err = s.examine(ctx, Item{})
	}
	if err != nil {
		return 0, err
	}
	cut := uint64(0)
	if plan.Last < known {
		cut = known
		s.cfg.Logger.Error("the end of the archive is missing, and is shipped again as far as possible", "shipped", known, "there", plan.Last)
	}
	if findings.Any() {
		s.cfg.Logger.Error("the archive has objects that this cluster did not store; they are ignored", "objects", findings.String())
	}
	s.set(func(st *Shipping) {
		if !st.Findings.Any() && st.Cut == 0 {
			st.Found = s.cfg.Now()
		}
		st.Findings, st.Cut = findings, cut
	})
	if plan.Snapshot.Name == "" || plan.gap {
		last, err := s.snapshot(ctx)
		if err != nil {
			return 0, err
		}
		plan.Last = last
	} else {
		s.set(func(st *Shipping) {
			if !s.snapping { // a snapshot in progress may be newer than the list
				st.Snapshot = plan.Snapshot
			}
			st.Shipped = plan.Last
		})
	}
	s.lookAgain(s.cfg.LookEvery)
	return plan.Last, nil
}

// listLag is the time after which a list shows every object, in units of ShipperConfig.Every.
const listLag = 5

// lookedAt is how far the archive goes.
type lookedAt struct {
	Plan
	gap bool // the log continues after a gap
}

// examine lists the archive, from the snapshot that is known if there is one, and judges its
// objects.
func (s *Shipper) examine(ctx context.Context, from Item) (at lookedAt, f Findings, err error) {
	var list []Item
	if from.Last > 0 {
		list, err = s.cfg.Archive.listSince(ctx, s.cfg.Cluster, s.cfg.Incarnation, from.Last)
	} else {
		list, err = s.cfg.Archive.List(ctx, s.cfg.Cluster)
	}
	if err != nil {
		return at, f, err
	}
	// In this order, so that a previous shipper cannot have stored anything later.
	committed, err := s.cfg.Source.Committed(ctx)
	if err != nil {
		return at, f, err
	}
	ours, f, err := Examine(list, s.cfg.Cipher, s.cfg.Incarnation, committed)
	if err != nil {
		return at, f, err
	}
	at.Plan, err = MakePlan(ours, s.cfg.Incarnation, 0)
	at.gap = errors.As(err, new(*GapError))
	if errors.Is(err, ErrNothing) || at.gap {
		err = nil
	}
	return at, f, err
}

// ship ships the entries that were committed after at. It returns the last shipped index.
func (s *Shipper) ship(ctx context.Context, at uint64) (uint64, error) {
	if err := s.shipKeyring(ctx); err != nil {
		return at, err
	}
	for ctx.Err() == nil {
		list, through, err := s.cfg.Source.Entries(at, s.cfg.SegmentBytes)
		if err != nil {
			return at, err
		}
		if through == at {
			return at, nil
		}
		h := s.header(ctx, Header{First: at + 1, Last: through})
		if len(list) > 0 {
			h.Term = list[len(list)-1].Term
		}
		item, err := s.cfg.Archive.PutSegment(ctx, h, s.cfg.Cipher, list, s.shipKeyring)
		if err != nil && !errors.Is(err, ErrExists) {
			return at, err
		}
		s.noticed(item)
		at = through
		s.set(func(st *Shipping) { st.Shipped = max(st.Shipped, at) })
	}
	return at, ctx.Err()
}

// noticed looks at the archive soon if another object had the name of an item.
func (s *Shipper) noticed(item Item) {
	if item.Attempt > 0 {
		s.lookAgain(0)
	}
}

func (s *Shipper) header(ctx context.Context, h Header) Header {
	h.Unconfirmed = s.cfg.IsTimeKnown != nil && !s.cfg.IsTimeKnown(ctx) // before Now is read
	h.Cluster, h.Incarnation, h.Peer, h.Created = s.cfg.Cluster, s.cfg.Incarnation, s.cfg.Peer, s.cfg.Now()
	return h
}

// shipKeyring makes sure that the archive has the current keyring. It is called before each object
// is stored, because this keyring has the key of that object.
func (s *Shipper) shipKeyring(ctx context.Context) error {
	sealState, index := s.cfg.Source.Keyring()
	sum := sha256.Sum256(sealState)
	s.mu.Lock()
	there := sum == s.keyring
	s.mu.Unlock()
	if there || len(sealState) == 0 {
		return nil
	}
	h := s.header(ctx, Header{Last: index})
	if _, err := s.cfg.Archive.PutKeyring(ctx, h, s.cfg.Cipher, sealState); err != nil && !errors.Is(err, ErrExists) {
		return err
	}
	s.mu.Lock()
	s.keyring = sum
	s.mu.Unlock()
	return nil
}

// due reports whether a snapshot is due.
func (s *Shipper) due() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.snapping && !s.cfg.Now().Before(s.retry) && s.status.Shipped > s.status.Snapshot.Last && s.cfg.Now().Sub(s.status.Snapshot.Modified) >= s.Interval()
}

// maxSnapshotBackoff bounds the pause after a failed snapshot. It is long, because each attempt
// writes the whole state.
const maxSnapshotBackoff = 10 * time.Minute

// schedule makes a snapshot that is due. After each failure the pause before the next attempt
// grows.
func (s *Shipper) schedule(ctx context.Context) {
	_, err := s.Save(ctx)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.snapping = false
	if err == nil || ctx.Err() != nil {
		s.retry, s.patience, s.fault = time.Time{}, 0, ""
		return
	}
	s.patience = min(max(2*s.patience, 10*s.cfg.Every), maxSnapshotBackoff)
	s.retry, s.fault = s.cfg.Now().Add(s.patience), "no new snapshot: "+err.Error()
	s.cfg.Logger.Warn("a snapshot was not stored in the archive; it is tried again", "in", s.patience, "error", err)
}

// Interval returns the current time between two snapshots.
func (s *Shipper) Interval() time.Duration {
	if s.cfg.Interval != nil {
		if d := s.cfg.Interval(); d > 0 {
			return d
		}
	}
	return s.cfg.SnapshotEvery
}

// snapshot stores the current state in the archive at full speed, because shipping waits for it.
func (s *Shipper) snapshot(ctx context.Context) (uint64, error) {
	h, write := s.cfg.Source.State()
	item, err := s.put(ctx, h, write)
	return item.Last, err
}

// Save stores the current state in the archive now, even if Run is not active. It writes a large
// state at half speed. Errors: those of PutSnapshot, except ErrExists, which means that the archive
// already has this state.
func (s *Shipper) Save(ctx context.Context) (Item, error) {
	h, write := s.cfg.Source.State()
	return s.put(ctx, h, paced(write))
}

// put stores a state in the archive, and notes it in the status.
func (s *Shipper) put(ctx context.Context, h Header, write func(io.Writer) error) (Item, error) {
	if h.Level == 0 {
		return Item{}, fmt.Errorf("snapshot: there is no state to archive yet")
	}
	item, _, err := s.cfg.Archive.PutSnapshot(ctx, s.header(ctx, h), s.cfg.Cipher, write, s.shipKeyring)
	if err != nil && !errors.Is(err, ErrExists) {
		return Item{}, err
	}
	s.noticed(item)
	item.Modified = s.cfg.Now()
	s.set(func(st *Shipping) {
		if item.Last >= st.Snapshot.Last {
			st.Snapshot = item
		}
		st.Shipped = max(st.Shipped, item.Last)
	})
	return item, nil
}
