// Package quorum is a snapshot.Bucket over several others, its backends. What it has acknowledged
// survives the loss of some of them.
//
// It assumes that each backend is a correct Bucket, or fails, hangs, hides objects, or returns wrong
// bytes. Bodies of one name are equally good, because an archive authenticates what it reads. With N backends and a
// quorum of W, it guarantees:
//
//   - After Create has returned nil or ErrExists, W backends have the object. So any N-W+1 backends know
//     it, and List and Open need that many answers before they say that an object does not exist.
//   - While N-W backends are down or hang, everything goes on. One that failed lately is asked last.
//
// A backend that was late or down lacks objects, or has some that were deleted. snapshot.Archive.RepairReplicas
// copies what is missing, and the next retention deletes the others again.
package quorum

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/snapshot"
)

const (
	// backendIdleTimeout is the time without any progress after which a backend is given up.
	backendIdleTimeout = 10 * time.Second
	// stragglerGrace is the time that a backend gets when enough others have answered. To store an object, it
	// also gets as much time as they took.
	stragglerGrace = 2 * time.Second
	// failureCooldown is the time for which a backend that failed is asked last.
	failureCooldown = 30 * time.Second
)

// Bucket implements snapshot.ReplicatedBucket.
type Bucket struct {
	backends    []*trackedBackend // always in this order
	writeQuorum int
}

var _ snapshot.ReplicatedBucket = (*Bucket)(nil)

// Majority returns the lowest quorum that n stores can have.
func Majority(n int) int { return n/2 + 1 }

// New returns a Bucket over stores, which has stored an object once a quorum of them has. The quorum
// is at least a majority.
func New(stores []Backend, quorum int) *Bucket {
	b := &Bucket{writeQuorum: quorum}
	for _, s := range stores {
		b.backends = append(b.backends, &trackedBackend{Backend: s})
	}
	return b
}

// String implements snapshot.Bucket.
func (b *Bucket) String() string {
	var list []string
	for _, s := range b.backends {
		list = append(list, s.String())
	}
	return strings.Join(list, ",")
}

// readQuorum is the number of backends of which at least one has each acknowledged object.
func (b *Bucket) readQuorum() int { return len(b.backends) - b.writeQuorum + 1 }

// backendsByHealth returns the backends that should be asked first, and those that failed lately. A backend whose
// cooldown is over is the last of the first, until it has worked once.
func (b *Bucket) backendsByHealth() (ready, coolingDown []*trackedBackend) {
	var back []*trackedBackend
	for _, s := range b.backends {
		switch failed, rests := s.health(); {
		case rests:
			coolingDown = append(coolingDown, s)
		case failed:
			back = append(back, s)
		default:
			ready = append(ready, s)
		}
	}
	return append(ready, back...), coolingDown
}

// Replicas implements snapshot.ReplicatedBucket.
func (b *Bucket) Replicas() (list []snapshot.BackendReplica) {
	ready, resting := b.backendsByHealth()
	for _, s := range slices.Concat(ready, resting) {
		list = append(list, s)
	}
	return list
}

// Create implements snapshot.Bucket. The first backend that answers decides which of several callers
// succeeds. Only if a backend answers one caller and not another, both can.
func (b *Bucket) Create(ctx context.Context, name string, size int64, content io.ReadSeeker) error {
	if err := snapshot.ValidateObjectName(name); err != nil {
		return err
	}
	if n, err := content.Seek(0, io.SeekEnd); err != nil || n != size {
		return errors.Join(fmt.Errorf("snapshot: %s has %d bytes instead of %d", name, n, size), err)
	}
	shared := &revocableBody{source: content}
	defer shared.close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	c := quorumWrite{quorum: b.writeQuorum, send: func(s *trackedBackend) error {
		return s.create(ctx, name, size, shared)
	}}
	ready, resting := b.backendsByHealth()
	for _, wave := range [][]*trackedBackend{ready, resting} {
		for len(wave) > 0 && c.storedCopies == 0 {
			began := time.Now()
			c.recordResult(c.send(wave[0]))
			c.soloBackend, c.soloWriteDuration = wave[0], time.Since(began)
			wave = wave[1:]
		}
		if c.storedCopies < c.quorum {
			c.sendToAll(wave)
		}
	}
	switch {
	case c.storedCopies < c.quorum:
		return fmt.Errorf("only %d of the %d required copies were stored: %w",
			c.storedCopies, c.quorum, c.backendErrors)
	case c.alreadyExisted:
		return snapshot.ErrExists
	}
	return nil
}

// quorumWrite is one call of Create.
type quorumWrite struct {
	quorum            int
	send              func(*trackedBackend) error
	soloBackend       *trackedBackend // last backend that was asked alone
	soloWriteDuration time.Duration   // time that it took
	storedCopies      int             // backends that have the object
	alreadyExisted    bool            // the first of them had it before
	backendErrors     error           // errors of the others
}

func (c *quorumWrite) recordResult(err error) {
	switch exists := errors.Is(err, snapshot.ErrExists); {
	case err == nil, exists:
		c.alreadyExisted = c.alreadyExisted || exists && c.storedCopies == 0
		c.storedCopies++
	default:
		c.backendErrors = joinErrors(c.backendErrors, err)
	}
}

// backendResult is the outcome of a call of one backend.
type backendResult struct {
	backend *trackedBackend
	err     error
}

// sendToAll sends the object to several backends at once. When a quorum has it, the others get a little more
// time. The first backend delays them all, so it gets a cooldown if it was much slower.
func (c *quorumWrite) sendToAll(stores []*trackedBackend) {
	answers := make(chan backendResult, len(stores))
	began := time.Now()
	for _, s := range stores {
		go func() { answers <- backendResult{s, c.send(s)} }()
	}
	var late <-chan time.Time
	for waits := slices.Clone(stores); len(waits) > 0; {
		if c.storedCopies >= c.quorum && late == nil {
			took := time.Since(began)
			late = time.After(stragglerGrace + c.soloWriteDuration + took)
			if c.soloWriteDuration > stragglerGrace+2*took {
				c.soloBackend.startCooldown()
			}
		}
		select {
		case a := <-answers:
			c.recordResult(a.err)
			waits = slices.DeleteFunc(waits, func(s *trackedBackend) bool { return s == a.backend })
		case <-late:
			for _, s := range waits {
				s.recordResult(errTooSlow)
			}
			return
		}
	}
}

// joinErrors returns an error that wraps both, on one line.
func joinErrors(before, err error) error {
	if before == nil {
		return err
	}
	return fmt.Errorf("%w; %w", before, err)
}

// Open implements snapshot.Bucket. An Archive reads from the Replicas instead, because it can go on
// with another one.
func (b *Bucket) Open(ctx context.Context, name string) (io.ReadCloser, snapshot.Object, error) {
	if err := snapshot.ValidateObjectName(name); err != nil {
		return nil, snapshot.Object{}, err
	}
	missing := 0
	var failed error
	for _, s := range b.Replicas() {
		r, o, err := s.Open(ctx, name)
		switch {
		case err == nil:
			return r, o, nil
		case errors.Is(err, snapshot.ErrNotFound):
			missing++
		default:
			failed = joinErrors(failed, err)
		}
	}
	if missing >= b.readQuorum() {
		failed = snapshot.ErrNotFound
	}
	return nil, snapshot.Object{}, failed
}

// Delete implements snapshot.Bucket. A backend that is down keeps the object, so List still shows it
// afterwards, and a later Delete removes it.
func (b *Bucket) Delete(ctx context.Context, name string) error {
	if err := snapshot.ValidateObjectName(name); err != nil {
		return err
	}
	asked, _ := b.backendsByHealth()
	if len(asked) < b.readQuorum() {
		asked = b.backends
	}
	answers := make(chan backendResult, len(asked))
	for _, s := range asked {
		go func() { answers <- backendResult{s, s.Delete(ctx, name)} }()
	}
	deleted := 0
	var failed error
	for range asked {
		a := <-answers
		switch failing, _ := a.backend.health(); {
		case a.err == nil:
			deleted++
		case failing || errors.Is(a.err, snapshot.ErrUnavailable):
			failed = joinErrors(failed, a.err)
		default:
			return a.err // a backend that works keeps it
		}
	}
	if deleted < b.readQuorum() {
		return failed
	}
	return nil
}

// CheckExclusiveCreate implements snapshot.ExclusiveCreator. A majority of the backends has to answer, and none may
// lack conditional creates.
func (b *Bucket) CheckExclusiveCreate(ctx context.Context, prefix string) error {
	able := 0
	var failed error
	for _, s := range b.backends {
		switch err := s.checkExclusiveCreate(ctx, prefix); {
		case err == nil:
			able++
		case errors.Is(err, snapshot.ErrNoConditionalPut):
			return err
		default:
			failed = joinErrors(failed, err)
		}
	}
	if able < Majority(len(b.backends)) {
		return failed
	}
	return nil
}

// BackendFault is the last failure of a backend. The backend may lack an object because of it.
type BackendFault struct {
	BackendName   string
	FirstFailedAt time.Time // time of the first failure after a success
	LastFailedAt  time.Time
	Err           error
}

// Faults returns the last failures of the backends that have had any.
func (b *Bucket) Faults() (list []BackendFault) {
	for _, s := range b.backends {
		if f := s.lastFault(); f.Err != nil {
			list = append(list, f)
		}
	}
	return list
}
