package snapshot

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

// Retention defines which snapshots of a cluster are kept. Hourly, Daily, Weekly and Monthly are
// numbers of hours, days, ISO weeks and months (UTC). For each of the latest ones that have
// snapshots, the newest snapshot is kept. Minimum is the number of newest snapshots that are always
// kept, at least one.
//
// Periods without a snapshot do not count. So if no new snapshots arrive, none is deleted.
type Retention struct {
	Hourly, Daily, Weekly, Monthly int
	MinNewestSnapshots             int
}

// DefaultRetention keeps snapshots of a whole year.
var DefaultRetention = Retention{Hourly: 24, Daily: 7, Weekly: 5, Monthly: 12, MinNewestSnapshots: 3}

// SplitByRetention divides the objects of an archive into those to keep and those that may be deleted. The
// list may have several clusters. verified has the names of the snapshots that a drill has
// restored. For each cluster these rules hold:
//
//   - The newest verified snapshot is kept, with all of the log after it. Nothing is deleted before
//     any snapshot was verified. While no snapshot of the newest incarnation was verified, the
//     newest verified incarnation and all later ones are kept.
//   - Every index that can be restored from the oldest kept snapshot of an incarnation stays
//     restorable. So all later segments are kept, and also snapshots that close a gap between them.
//     Snapshots without a log follow the policy alone.
//   - Nothing that is newer than the newest snapshot is deleted.
//   - Claims and audit logs are kept.
//   - The keyring that was in force at the oldest kept snapshot is kept, and all later ones.
//
// A stale list has fewer objects, so less is deleted. An object that may be deleted now would not
// be kept by a later call. So it does not matter how often SplitByRetention is used.
func SplitByRetention(list []ObjectInfo, policy Retention, verified map[string]bool) (keep, drop []ObjectInfo) {
	clusters := map[[16]byte][]ObjectInfo{}
	for _, i := range list {
		clusters[i.ClusterID] = append(clusters[i.ClusterID], i)
	}
	stays := map[string]bool{}
	for _, items := range clusters {
		newInventory(items, verified).markRetained(policy, stays)
	}
	for _, i := range list {
		// A claim keeps other peers from beginning its incarnation again. Audit logs are kept
		// permanently.
		if stays[i.Name] || i.Kind == KindIncarnationClaim || i.Kind == KindAuditFile {
			keep = append(keep, i)
		} else {
			drop = append(drop, i)
		}
	}
	return keep, drop
}

// SplitByRetention is like the function SplitByRetention, but no single clock decides. It keeps an object if the policy
// keeps it by the times of the backend, or by the times that the cluster wrote into the snapshots. It may read the
// header of each snapshot. list has the authentic objects. Errors: those of Bucket.
//
// It also keeps all objects of an older incarnation, unless that is proven to be superseded: no object
// outside list continues it, and the newest incarnation has written alone for seven days since.
func (a *Archive) SplitByRetention(ctx context.Context, list []ObjectInfo, policy Retention,
	verified map[string]bool,
) (keep, drop []ObjectInfo, err error) {
	keep, unwanted, err := a.retainByPeerAndBackendClocks(ctx, list, policy, verified)
	if err != nil {
		return nil, nil, err
	}
	inUse := map[[16]byte]map[uint64]bool{} // by cluster and incarnation
	for _, item := range unwanted {
		if inUse[item.ClusterID] == nil {
			ours := slices.DeleteFunc(slices.Clone(list), func(i ObjectInfo) bool {
				return i.ClusterID != item.ClusterID
			})
			if inUse[item.ClusterID], err = a.olderLiveIncarnations(ctx, item.ClusterID, ours); err != nil {
				return nil, nil, err
			}
		}
		if inUse[item.ClusterID][item.Incarnation] {
			keep = append(keep, item)
		} else {
			drop = append(drop, item)
		}
	}
	slices.SortFunc(keep, func(x, y ObjectInfo) int { return cmp.Compare(x.Name, y.Name) })
	return keep, drop, nil
}

func (a *Archive) retainByPeerAndBackendClocks(ctx context.Context, list []ObjectInfo, policy Retention,
	verified map[string]bool,
) (keep, drop []ObjectInfo, err error) {
	byStore, rest := SplitByRetention(list, policy, verified)
	// other times would change nothing
	if len(rest) == 0 || policy == (Retention{MinNewestSnapshots: policy.MinNewestSnapshots}) {
		return byStore, rest, nil
	}
	dated := slices.Clone(list)
	for n, item := range dated {
		if item.Kind != KindSnapshot {
			continue
		}
		switch h, err := a.ReadHeader(ctx, item); {
		case err == nil:
			dated[n].Modified = h.Created
		case errors.Is(err, ErrUnavailable), errors.Is(err, ErrForbidden), ctx.Err() != nil:
			return nil, nil, err
		} // otherwise the snapshot is damaged or gone, and has only the backend's time
	}
	byCluster, _ := SplitByRetention(dated, policy, verified)
	stays := map[string]bool{}
	for _, item := range slices.Concat(byStore, byCluster) {
		stays[item.Name] = true
	}
	for _, item := range list {
		if stays[item.Name] {
			keep = append(keep, item)
		} else {
			drop = append(drop, item)
		}
	}
	return keep, drop, nil
}

// compareLogPosition defines the order of a cluster's objects.
func compareLogPosition(x, y ObjectInfo) int {
	return cmp.Or(cmp.Compare(x.Incarnation, y.Incarnation), cmp.Compare(x.LastIndex, y.LastIndex),
		cmp.Compare(x.Name, y.Name))
}

// objectInventory has the objects of one cluster, each kind sorted by position.
type objectInventory struct {
	snapshots, segments, keyrings []ObjectInfo
	newestIncarnation             uint64 // newest incarnation
	// Newest verified snapshot of the newest incarnation that has one.
	newestVerifiedSnapshot ObjectInfo
}

func newInventory(items []ObjectInfo, verified map[string]bool) *objectInventory {
	s := &objectInventory{}
	for _, i := range slices.SortedFunc(slices.Values(items), compareLogPosition) {
		s.newestIncarnation = max(s.newestIncarnation, i.Incarnation)
		switch i.Kind {
		case KindSnapshot:
			s.snapshots = append(s.snapshots, i)
			if verified[i.Name] {
				s.newestVerifiedSnapshot = i
			}
		case KindLogSegment:
			s.segments = append(s.segments, i)
		case KindKeyring:
			s.keyrings = append(s.keyrings, i)
		}
	}
	return s
}

// canPruneIncarnation reports whether objects of an incarnation may be deleted.
func (s *objectInventory) canPruneIncarnation(incarnation uint64) bool {
	return incarnation < s.newestVerifiedSnapshot.Incarnation ||
		incarnation == s.newestVerifiedSnapshot.Incarnation && incarnation == s.newestIncarnation
}

// markRetained adds the names of the kept objects to stays.
func (s *objectInventory) markRetained(policy Retention, retainedNames map[string]bool) {
	chosen := policy.selectSnapshots(s.snapshots)
	oldest := map[uint64]ObjectInfo{} // oldest kept snapshot of each incarnation
	for _, i := range s.snapshots {
		if chosen[i.Name] || i == s.newestVerifiedSnapshot || !s.canPruneIncarnation(i.Incarnation) {
			retainedNames[i.Name] = true
			if _, there := oldest[i.Incarnation]; !there {
				oldest[i.Incarnation] = i
			}
		}
	}
	for _, i := range s.segments {
		if from, there := oldest[i.Incarnation]; !s.canPruneIncarnation(i.Incarnation) ||
			there && i.LastIndex > from.LastIndex {
			retainedNames[i.Name] = true
		}
	}
	for _, from := range oldest {
		s.retainLogGapSnapshots(from, retainedNames)
	}
	s.retainKeyrings(retainedNames)
}

// retainLogGapSnapshots keeps the snapshots that close a gap in the log, if the log continues after them.
func (s *objectInventory) retainLogGapSnapshots(from ObjectInfo, retainedNames map[string]bool) {
	list := slices.DeleteFunc(slices.Clone(s.segments), func(i ObjectInfo) bool {
		return i.Incarnation != from.Incarnation
	})
	through := LastContiguousIndex(list, from)
	for _, i := range s.snapshots {
		if i.Incarnation != from.Incarnation || i.LastIndex <= through {
			continue
		}
		if through = LastContiguousIndex(list, i); through > i.LastIndex {
			retainedNames[i.Name] = true
		}
	}
}

func (s *objectInventory) retainKeyrings(retainedNames map[string]bool) {
	var first ObjectInfo // oldest kept snapshot
	for _, i := range s.snapshots {
		if retainedNames[i.Name] {
			first = i
			break
		}
	}
	var inForce ObjectInfo
	for _, k := range s.keyrings {
		if cmp.Or(cmp.Compare(k.Incarnation, first.Incarnation), cmp.Compare(k.LastIndex, first.LastIndex)) <= 0 {
			inForce = k
		}
	}
	for _, k := range s.keyrings {
		if !s.canPruneIncarnation(k.Incarnation) ||
			cmp.Or(cmp.Compare(k.Incarnation, inForce.Incarnation), cmp.Compare(k.LastIndex, inForce.LastIndex)) >= 0 {
			retainedNames[k.Name] = true
		}
	}
}

// selectSnapshots returns the names of the snapshots that the policy keeps. The list is sorted by position.
// If two incarnations shipped in the same period, the snapshot of the later one is kept.
func (p Retention) selectSnapshots(snapshots []ObjectInfo) map[string]bool {
	rules := []struct {
		count int
		of    func(time.Time) int
		seen  map[int]bool
	}{
		{p.Hourly, func(t time.Time) int { return int(t.Unix() / 3600) }, map[int]bool{}},
		{p.Daily, func(t time.Time) int { return t.Year()*1000 + t.YearDay() }, map[int]bool{}},
		{p.Weekly, func(t time.Time) int { year, week := t.ISOWeek(); return year*100 + week }, map[int]bool{}},
		{p.Monthly, func(t time.Time) int { return t.Year()*100 + int(t.Month()) }, map[int]bool{}},
	}
	chosen := map[string]bool{}
	for n, i := range slices.Backward(snapshots) {
		if len(snapshots)-n <= max(p.MinNewestSnapshots, 1) {
			chosen[i.Name] = true
		}
		for _, r := range rules {
			if at := r.of(i.Modified.UTC()); !r.seen[at] && len(r.seen) < r.count {
				r.seen[at] = true
				chosen[i.Name] = true
			}
		}
	}
	return chosen
}

// PruneResult is the result of Prune.
type PruneResult struct {
	DeletedCount int
	DeletedBytes int64
	// objects that the backend's retention still protects; a later Prune deletes them
	RetentionLockedObjects []ObjectInfo
	LeftAfterErrorCount    int // objects that are left because of the error
}

// pruneWorkers is the number of concurrent deletions.
const pruneWorkers = 8

// Prune deletes the objects in drop: first snapshots, then segments, then keyrings. So if it stops
// early, each remaining snapshot still has the objects that it needs. It may be repeated at any
// time. It stops at the first error. Errors: those of Bucket.
func (a *Archive) Prune(ctx context.Context, drop []ObjectInfo) (done PruneResult, err error) {
	var mu sync.Mutex // guards done and err
	for _, kind := range []Kind{KindSnapshot, KindLogSegment, KindKeyring} {
		var wg sync.WaitGroup
		work := make(chan ObjectInfo)
		for range pruneWorkers {
			wg.Go(func() {
				for i := range work {
					e := a.bucket.Delete(ctx, a.prefix+i.Name)
					mu.Lock()
					switch {
					case e == nil:
						done.DeletedCount++
						done.DeletedBytes += i.Size
					case errors.Is(e, ErrRetentionLocked):
						done.RetentionLockedObjects = append(done.RetentionLockedObjects, i)
					default:
						done.LeftAfterErrorCount++
						if err == nil {
							err = fmt.Errorf("deleting the archive object %s in %s: %w", i.Name, a, e)
						}
					}
					mu.Unlock()
				}
			})
		}
		for _, i := range drop {
			if i.Kind != kind {
				continue
			}
			mu.Lock()
			ended := err != nil
			if ended {
				done.LeftAfterErrorCount++
			}
			mu.Unlock()
			if !ended {
				work <- i
			}
		}
		close(work)
		wg.Wait()
	}
	slices.SortFunc(done.RetentionLockedObjects, func(x, y ObjectInfo) int { return cmp.Compare(x.Name, y.Name) })
	return done, err
}
