// Package catalogbackup keeps a backup of the catalogue in the stores, and restores the catalogue from it.
//
// The backup is a dump and the changes since, in pieces. The head lists the pieces with their keys, and
// names the catalogue. It is a secret in the Nexus cluster, so no store can hide, exchange or bring
// back a piece.
//
// The package assumes that only gateways write the head. It guarantees:
//
//   - What was acknowledged some seconds ago survives the loss of the catalogue, or there is an alarm.
//   - The rows of a bucket reach only stores that its lock allows.
//   - A catalogue that was replaced, or that has lost changes, never overwrites the backup.
//   - It deletes no piece. So a cluster that was restored with an older head still finds them.
package catalogbackup

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

// Reasons why a gateway must not use its catalogue.
var (
	ErrMissing = errors.New("there are objects already, and this catalogue is empty. Start the gateway with the --data-dir or the database that has them. " +
		"If that is lost, use --restore: it fills this catalogue from the stores, and ends the gateways of the previous one")
	ErrReplaced = errors.New("another catalogue has replaced this one, by a restore. This gateway does not know the changes since, so it must not serve. " +
		"Keep this catalogue, and use the gateways of the new one")
	ErrOld = errors.New("the catalogue lacks changes that its backup has. Was it brought back from a copy, or did a standby that lagged take over? " +
		"Keep it, and start with --restore and an empty --data-dir or database")
)

const (
	every = time.Second     // time between two looks for changes
	lease = 3 * time.Second // time after which another gateway takes over the work
	// lagAlarm is the lag from which there is an alarm.
	lagAlarm = 30 * time.Second
)

// Backup is the backup of one catalogue. It is safe for concurrent use.
type Backup struct {
	Catalogue *catalog.Catalogue
	Stores    *blob.Stores
	Heads     Heads
	Dir       string // where pieces are put together
	Log       *slog.Logger

	// Run owns the next two fields.
	dumped   error     // result of the last dump
	nextDump time.Time // earliest time for the next one

	mu      sync.Mutex // guards the next fields
	seen    head       // last head that was read
	behind  time.Time  // time since which the backup lacks the change wanted; zero if it has it
	wanted  int64
	failure error // result of the last attempt to save
}

// Open begins the backup if there is none. Errors: ErrMissing, ErrReplaced, ErrOld.
func (b *Backup) Open(ctx context.Context) error {
	h, err := readHead(ctx, b.Heads)
	if err == nil && h.version == 0 {
		err = head{Catalogue: b.Catalogue.ID()}.write(ctx, b.Heads)
	}
	if err != nil && secret.CodeOf(err) != secret.CodeConflict {
		return err
	}
	if _, err = b.confirm(ctx); isFinal(err) {
		if last, failed := b.Catalogue.Last(ctx); failed == nil && last == 0 {
			return ErrMissing
		}
	}
	return err
}

func isFinal(err error) bool { return errors.Is(err, ErrReplaced) || errors.Is(err, ErrOld) }

// confirm reads the head, and checks that the catalogue continues it.
func (b *Backup) confirm(ctx context.Context) (head, error) {
	h, err := readHead(ctx, b.Heads)
	if err != nil {
		return h, err
	}
	if h.version == 0 {
		return h, errors.New("the secret with the head of the backup is gone; restart the gateway to begin a new backup")
	}
	if h.Catalogue != b.Catalogue.ID() {
		return h, ErrReplaced
	}
	if err = b.Catalogue.Confirm(ctx, h.last().Point); errors.Is(err, catalog.ErrDiverged) {
		return h, ErrOld
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.seen = h
	return h, err
}

// Run saves changes until ctx ends. Of several gateways, one does that. Errors: ErrReplaced, ErrOld.
func (b *Backup) Run(ctx context.Context) error {
	tick, holder := time.NewTicker(every), rand.Text()
	defer tick.Stop()
	for {
		var err error
		select {
		case <-ctx.Done():
			return nil
		case <-b.Heads.HeadChanged():
			if _, err = b.confirm(ctx); err == nil {
				continue
			}
		case <-tick.C:
			err = b.step(ctx, holder)
		}
		if isFinal(err) {
			return err
		}
		if ctx.Err() == nil {
			b.note(err)
		}
	}
}

// step saves what is missing, unless another gateway has the lease.
func (b *Backup) step(ctx context.Context, holder string) error {
	last, err := b.Catalogue.Last(ctx)
	if err != nil || b.track(last) {
		return err
	}
	if _, err := b.confirm(ctx); err != nil {
		return err
	}
	if ok, err := b.Catalogue.Lease(ctx, "backup", holder, lease); !ok {
		return err
	}
	defer b.keepLease(ctx, holder)()
	saved := b.Save(ctx)
	h, err := b.confirm(ctx)
	switch begin := time.Now(); {
	case err != nil:
		return err
	case !h.needsDump(b.Stores):
		b.dumped = nil
	case begin.After(b.nextDump):
		// No change is saved during a dump, so dumps take a tenth of the time at most.
		b.dumped = b.dump(ctx)
		b.nextDump = begin.Add(10 * time.Since(begin))
	}
	return cmp.Or(saved, b.dumped)
}

// keepLease renews the lease until stop is called.
func (b *Backup) keepLease(ctx context.Context, holder string) (stop func()) {
	working, stop := context.WithCancel(ctx)
	go func() {
		for wait.Sleep(working, every) {
			_, _ = b.Catalogue.Lease(ctx, "backup", holder, lease) // without it, work is only done twice
		}
	}()
	return stop
}

// track notes the last change of the catalogue, and reports whether there is nothing to do.
func (b *Backup) track(last int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	saved := b.seen.last().Number
	if saved >= b.wanted {
		b.wanted, b.behind = last, time.Now()
	}
	if saved >= last {
		b.behind = time.Time{}
	}
	return saved == last && b.failure == nil && !b.seen.needsDump(b.Stores)
}

func (b *Backup) note(err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if err != nil && b.failure == nil {
		b.Log.Error("saving the catalogue failed; retrying every second", "error", err)
	} else if err == nil && b.failure != nil {
		b.Log.Info("the catalogue is saved again")
	}
	b.failure = err
}

// Uses reports whether the backup has a copy in a store.
func (b *Backup) Uses(store string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.ContainsFunc(b.seen.Pieces, func(p piece) bool { return slices.Contains(p.Stores, store) })
}

// Obsolete returns the time before which no head of the last day has a piece.
func (b *Backup) Obsolete() time.Time {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.seen.Pieces) == 0 {
		return time.Time{}
	}
	return b.seen.Pieces[0].Made.Add(-dumpEvery - 25*time.Hour)
}

// Lag returns the age of the oldest change that the backup lacks.
func (b *Backup) Lag() time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.behind.IsZero() {
		return 0
	}
	return time.Since(b.behind)
}

// Alarms says what an operator has to mend.
func (b *Backup) Alarms() (alarms []string) {
	if lag := b.Lag(); lag > lagAlarm {
		alarms = append(alarms, fmt.Sprintf("the backup of the catalogue lacks the changes of the last %s; a loss of the catalogue would lose them", lag.Round(time.Second)))
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.failure != nil {
		alarms = append(alarms, fmt.Sprintf("saving the catalogue failed, and is retried: %v", b.failure))
	}
	for _, p := range b.seen.Pieces {
		for lock, copies := range p.Short {
			if copies < 2 {
				alarms = append(alarms, fmt.Sprintf("a part of the backup for %s has %s; bring their stores back, or add one",
					bucketsOf(lock), [...]string{"no copy", "only one copy"}[copies]))
			}
		}
	}
	slices.Sort(alarms)
	return slices.Compact(alarms)
}
