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

// An archive may have several backends. The leader compares them, and copies what one of them lacks.

const (
	// backendRepairInterval is the time between two comparisons of the backends. They list all objects.
	backendRepairInterval = 24 * time.Hour
	// backendRepairRetryInterval is the same time while a backend lags.
	backendRepairRetryInterval = 10 * time.Minute
	// maxBytesPerRepairPass bounds what one comparison copies. Drills and retention wait for it.
	maxBytesPerRepairPass = 1 << 30
)

// archiveBackendGroup has the backends of an archive with more than one. All parts of a peer share the bucket, so
// that each knows at once which backend does not answer.
type archiveBackendGroup struct {
	mu                   sync.Mutex // guards the rest
	bucket               *quorum.Bucket
	lastComparisonAt     time.Time              // start of the last comparison, by the system's clock
	lastComparisonResult []types.ArchiveBackend // its result: all backends
}

// openArchiveBackends returns the backends of the archive as one bucket.
func (b *Service) openArchiveBackends() (*quorum.Bucket, error) {
	s := &b.archiveBackends
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.bucket != nil {
		return s.bucket, nil
	}
	list, err := openBackends(b.ctx, b.cfg.ArchiveURL, b.checkArchiveWritable)
	if err != nil {
		return nil, err
	}
	for _, one := range list {
		s.lastComparisonResult = append(s.lastComparisonResult, types.ArchiveBackend{Name: one.Name})
	}
	s.bucket = quorum.New(list, cmp.Or(b.cfg.BackendWriteQuorum, quorum.Majority(len(list))))
	return s.bucket, nil
}

// status returns what is known of each backend. A backend lags if it lacked something at the last
// comparison, or has failed since then.
func (s *archiveBackendGroup) status() []types.ArchiveBackend {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.bucket == nil {
		return nil
	}
	list := slices.Clone(s.lastComparisonResult)
	for _, f := range s.bucket.Faults() {
		at := slices.IndexFunc(list, func(l types.ArchiveBackend) bool { return l.Name == f.BackendName })
		if f.LastFailedAt.Before(s.lastComparisonAt) {
			continue
		}
		if list[at].Error = f.Err.Error(); list[at].LaggingSince.IsZero() {
			list[at].LaggingSince = f.FirstFailedAt
		}
	}
	return list
}

// laggingBackends returns the backends that lag.
func laggingBackends(list []types.ArchiveBackend) []types.ArchiveBackend {
	return slices.DeleteFunc(slices.Clone(list), func(s types.ArchiveBackend) bool { return s.LaggingSince.IsZero() })
}

// isRepairDue reports whether the backends should be compared now.
func (b *Service) isRepairDue(sinceLastRepair time.Duration) bool {
	return len(SplitBackendURLs(b.cfg.ArchiveURL)) > 1 &&
		(sinceLastRepair >= backendRepairInterval ||
			sinceLastRepair >= backendRepairRetryInterval && len(laggingBackends(b.archiveBackends.status())) > 0)
}

// repairBackends compares the backends, and copies what some of them lack. It reports whether it could.
func (b *Service) repairBackends(ctx context.Context) bool {
	began := time.Now()
	archive, err := b.openArchive()
	if err == nil {
		var wanted []snapshot.ObjectInfo
		if wanted, _, err = b.planRetention(ctx, archive, b.replica.View()); err == nil {
			var lags []snapshot.BackendLag
			if lags, err = archive.RepairReplicas(ctx, wanted, sealCipher{b.seal}, maxBytesPerRepairPass); err == nil {
				b.archiveBackends.recordComparison(lags, began, b.now())
				if len(lags) == 0 { // tells an operator who replaces a backend when the next one may go
					b.log.Info("every archive backend has all objects; none lags behind",
						"archive", b.RedactedArchiveURL())
				}
			}
		}
	}
	if err != nil && ctx.Err() == nil {
		b.log.Warn("failed to compare the archive backends; retrying", "error", err)
	}
	return err == nil
}

// recordComparison replaces the result of the last comparison. A backend that lagged before has done so since
// then.
func (s *archiveBackendGroup) recordComparison(lags []snapshot.BackendLag, began, now time.Time) {
	before := s.status()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lastComparisonAt = began
	for i, old := range before {
		s.lastComparisonResult[i] = types.ArchiveBackend{Name: old.Name}
		at := slices.IndexFunc(lags, func(l snapshot.BackendLag) bool { return l.Store == old.Name })
		if at < 0 {
			continue
		}
		result := &s.lastComparisonResult[i]
		result.MissingObjects, result.MissingBytes = lags[at].MissingObjects, lags[at].MissingBytes
		result.LaggingSince = old.LaggingSince
		if old.LaggingSince.IsZero() {
			result.LaggingSince = now
		}
		if lags[at].Err != nil {
			s.lastComparisonResult[i].Error = lags[at].Err.Error()
		}
	}
}

// AlarmBackendLagging is on while one of several backends lags.
const AlarmBackendLagging = "archive-store"

func backendLagAlarm(list []types.ArchiveBackend) types.Alarm {
	a := types.Alarm{Kind: AlarmBackendLagging, Since: list[0].LaggingSince}
	var texts []string
	for _, s := range list {
		text := s.Name
		if s.MissingObjects > 0 {
			text += fmt.Sprintf(" lacks %d objects (%d bytes)", s.MissingObjects, s.MissingBytes)
		}
		if s.Error != "" {
			text += " fails: " + s.Error
		}
		texts = append(texts, text)
		if s.LaggingSince.Before(a.Since) {
			a.Since = s.LaggingSince
		}
	}
	a.Detail = "some archive backends are missing objects: " + strings.Join(texts, "; ") +
		". The other backends have them, and they are copied once the backend works again. " +
		"If it is lost, replace it: docs/archive.md"
	return a
}
