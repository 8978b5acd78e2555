package backup

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/snapshot"
	"github.com/spike-ha/spike-ha/snapshot/quorum"
)

// An archive may have several stores. The leader compares them, and copies what one of them lacks.

const (
	// compareEvery is the time between two comparisons of the stores. They list all objects.
	compareEvery = 24 * time.Hour
	// compareAgain is the same time while a store lags.
	compareAgain = 10 * time.Minute
	// repairBytes bounds what one comparison copies. Drills and retention wait for it.
	repairBytes = 1 << 30
)

// several has the stores of an archive with more than one. All parts of a peer share the bucket, so
// that each knows at once which store does not answer.
type several struct {
	mu       sync.Mutex // guards the rest
	bucket   *quorum.Bucket
	compared time.Time            // start of the last comparison, by the system's clock
	found    []types.ArchiveStore // its result: all stores
}

// openSeveral returns the stores of the archive as one bucket.
func (b *Backup) openSeveral() (*quorum.Bucket, error) {
	s := &b.several
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.bucket != nil {
		return s.bucket, nil
	}
	list, err := openStores(b.life, b.cfg.Archive, b.mayWrite)
	if err != nil {
		return nil, err
	}
	for _, one := range list {
		s.found = append(s.found, types.ArchiveStore{Name: one.Name})
	}
	s.bucket = quorum.New(list, cmp.Or(b.cfg.Quorum, quorum.Majority(len(list))))
	return s.bucket, nil
}

// status returns what is known of each store. A store lags if it lacked something at the last
// comparison, or has failed since then.
func (s *several) status() []types.ArchiveStore {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.bucket == nil {
		return nil
	}
	list := slices.Clone(s.found)
	for _, f := range s.bucket.Faults() {
		at := slices.IndexFunc(list, func(l types.ArchiveStore) bool { return l.Name == f.Store })
		if f.Last.Before(s.compared) {
			continue
		}
		if list[at].Error = f.Err.Error(); list[at].Since.IsZero() {
			list[at].Since = f.First
		}
	}
	return list
}

// lagging returns the stores that lag.
func lagging(list []types.ArchiveStore) []types.ArchiveStore {
	return slices.DeleteFunc(slices.Clone(list), func(s types.ArchiveStore) bool { return s.Since.IsZero() })
}

// compareDue reports whether the stores should be compared now.
func (b *Backup) compareDue(since time.Duration) bool {
	return len(Stores(b.cfg.Archive)) > 1 && (since >= compareEvery || since >= compareAgain && len(lagging(b.several.status())) > 0)
}

// compare compares the stores, and copies what some of them lack. It reports whether it could.
func (b *Backup) compare(ctx context.Context) bool {
	began := time.Now()
	archive, err := b.open()
	if err == nil {
		var wanted []snapshot.Item
		if wanted, _, err = b.retained(ctx, archive, b.replica.View()); err == nil {
			var lags []snapshot.Lag
			if lags, err = archive.Repair(ctx, wanted, cipher{b.seal}, repairBytes); err == nil {
				b.several.remember(lags, began, b.now())
				if len(lags) == 0 { // tells an operator who replaces a store when the next one may go
					b.log.Info("every store of the archive has all objects", "archive", b.Name())
				}
			}
		}
	}
	if err != nil && ctx.Err() == nil {
		b.log.Warn("the stores of the archive could not be compared; it is tried again", "error", err)
	}
	return err == nil
}

// remember replaces the result of the last comparison. A store that lagged before has done so since
// then.
func (s *several) remember(lags []snapshot.Lag, began, now time.Time) {
	before := s.status()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.compared = began
	for i, old := range before {
		s.found[i] = types.ArchiveStore{Name: old.Name}
		at := slices.IndexFunc(lags, func(l snapshot.Lag) bool { return l.Store == old.Name })
		if at < 0 {
			continue
		}
		s.found[i].Objects, s.found[i].Bytes, s.found[i].Since = lags[at].Objects, lags[at].Bytes, old.Since
		if old.Since.IsZero() {
			s.found[i].Since = now
		}
		if lags[at].Err != nil {
			s.found[i].Error = lags[at].Err.Error()
		}
	}
}

// AlarmStore is on while one of several stores lags.
const AlarmStore = "archive-store"

func storeAlarm(list []types.ArchiveStore) types.Alarm {
	a := types.Alarm{Kind: AlarmStore, Since: list[0].Since}
	var texts []string
	for _, s := range list {
		text := s.Name
		if s.Objects > 0 {
			text += fmt.Sprintf(" lacks %d objects (%d bytes)", s.Objects, s.Bytes)
		}
		if s.Error != "" {
			text += " fails: " + s.Error
		}
		texts = append(texts, text)
		if s.Since.Before(a.Since) {
			a.Since = s.Since
		}
	}
	a.Detail = "not every store of the archive has everything: " + strings.Join(texts, "; ") +
		". The others have it. When the store works again, it gets what it lacks. If it is lost, put another in its place: docs/archive.md"
	return a
}
