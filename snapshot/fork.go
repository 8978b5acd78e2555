package snapshot

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// IncarnationForkError reports that two incarnations of a cluster wrote to the archive side by side. Only an
// operator knows which of them has the right data.
type IncarnationForkError struct {
	OlderIncarnation, NewerIncarnation uint64    // incarnations
	OlderLastWrite                     time.Time // creation of the last object of OlderIncarnation
	NewerFirstWrite                    time.Time // creation of the first object of NewerIncarnation
}

func (e *IncarnationForkError) Error() string {
	return fmt.Sprintf("snapshot: two clusters wrote to the archive: incarnation %d still wrote at %s, "+
		"after incarnation %d began at %s", e.OlderIncarnation, e.OlderLastWrite.UTC().Format(time.RFC3339),
		e.NewerIncarnation, e.NewerFirstWrite.UTC().Format(time.RFC3339))
}

// soleWriterTimeToEndFork is the time for which the newest incarnation must have written alone until a fork no
// longer counts. A running cluster writes at least the record of its daily drill.
const soleWriterTimeToEndFork = 7 * 24 * time.Hour

// CheckIncarnationFork returns a *IncarnationForkError if an older incarnation wrote after the newest one began. ours
// has the objects of one cluster whose names are authentic, and unknown those whose names are not. Other errors: those
// of Bucket.
//
// Unknown objects count if they continue an older incarnation, because that may have made keys that
// the reader does not have. They never hide an authentic object, and never make an incarnation the
// newest.
//
// The times are those in the headers, because a copy of an object has a new time in its backend. For
// unknown objects, the backend's time counts too, because nothing protects their headers.
func (a *Archive) CheckIncarnationFork(ctx context.Context, authentic, unauthenticated []ObjectInfo) error {
	newer, others, err := a.writePeriods(ctx, authentic, unauthenticated)
	if err != nil {
		return err
	}
	for _, older := range others {
		fork := &IncarnationForkError{OlderIncarnation: older.incarnation, NewerIncarnation: newer.incarnation}
		switch {
		case newer.hasOutlived(older):
			continue
		case !newer.firstByPeerClock.IsZero() && older.lastByPeerClock.After(newer.firstByPeerClock):
			fork.OlderLastWrite, fork.NewerFirstWrite = older.lastByPeerClock, newer.firstByPeerClock
		case older.endsWithUnauthenticatedObjects && older.lastByBackendClock.After(newer.firstByBackendClock):
			fork.OlderLastWrite, fork.NewerFirstWrite = older.lastByBackendClock, newer.firstByBackendClock
		default:
			continue
		}
		return fork
	}
	return nil
}

// olderLiveIncarnations returns the older incarnations of a cluster that may still be in use. ours has its
// authentic objects. An incarnation is superseded only if ours has its end, and the newest one has
// written alone for soleWriterTimeToEndFork since.
func (a *Archive) olderLiveIncarnations(
	ctx context.Context, cluster [16]byte, authentic []ObjectInfo,
) (map[uint64]bool, error) {
	inUse, newest := map[uint64]bool{}, HighestIncarnationWithSnapshot(authentic)
	if !slices.ContainsFunc(authentic, func(i ObjectInfo) bool { return i.Incarnation < newest }) {
		return inUse, nil
	}
	all, err := a.List(ctx, cluster)
	if err != nil {
		return nil, err
	}
	known := map[string]bool{}
	for _, i := range authentic {
		known[i.Name] = true
	}
	newer, others, err := a.writePeriods(ctx, authentic,
		slices.DeleteFunc(all, func(i ObjectInfo) bool { return known[i.Name] }))
	if err != nil {
		return nil, err
	}
	for _, older := range others {
		inUse[older.incarnation] = older.endsWithUnauthenticatedObjects || !newer.hasOutlived(older)
	}
	return inUse, nil
}

// incarnationWritePeriod is the period in which an incarnation wrote.
type incarnationWritePeriod struct {
	incarnation                             uint64
	firstByPeerClock, lastByPeerClock       time.Time // by the clocks of its peers; zero if no header is readable
	firstByBackendClock, lastByBackendClock time.Time // by the backend's clock
	endsWithUnauthenticatedObjects          bool      // unknown objects follow its authentic ones
}

// hasOutlived reports whether p wrote for soleWriterTimeToEndFork after older had ended. The clocks of the peers and of
// the backend must agree on that.
func (p incarnationWritePeriod) hasOutlived(older incarnationWritePeriod) bool {
	return p.lastByPeerClock.Sub(older.lastByPeerClock) > soleWriterTimeToEndFork &&
		p.lastByBackendClock.Sub(older.lastByBackendClock) > soleWriterTimeToEndFork
}

// writePeriods returns the activity of the newest incarnation in ours, and those of all older ones in
// descending order. It reads nothing if there is no older one.
func (a *Archive) writePeriods(
	ctx context.Context, ours, unknown []ObjectInfo,
) (newer incarnationWritePeriod, others []incarnationWritePeriod, err error) {
	newest := HighestIncarnationWithSnapshot(ours)
	counts := func(i ObjectInfo) bool { return i.Kind != KindIncarnationClaim && i.Kind != KindAuditFile }
	authentic, tails := map[uint64][]ObjectInfo{}, map[uint64][]ObjectInfo{}
	ends := map[uint64]uint64{} // last authentic index of each incarnation up to the newest
	for _, i := range ours {
		if counts(i) && i.Incarnation <= newest {
			authentic[i.Incarnation] = append(authentic[i.Incarnation], i)
			ends[i.Incarnation] = max(ends[i.Incarnation], i.LastIndex)
		}
	}
	for _, i := range unknown {
		if counts(i) && i.Incarnation < newest && i.LastIndex >= ends[i.Incarnation] {
			tails[i.Incarnation] = append(tails[i.Incarnation], i)
		}
	}
	older := slices.AppendSeq(slices.Collect(maps.Keys(authentic)), maps.Keys(tails))
	slices.Sort(older)
	if older = slices.Compact(older); len(older) < 2 {
		return newer, nil, nil
	}
	own := authentic[newest]
	newer, err = a.writePeriodOf(ctx, newest, own,
		slices.Concat(pickPerKind(own, slices.MinFunc), pickPerKind(own, slices.MaxFunc)))
	if err != nil {
		return newer, nil, err
	}
	for _, n := range slices.Backward(older[:len(older)-1]) {
		last := pickPerKind(authentic[n], slices.MaxFunc)
		period, err := a.writePeriodOf(ctx, n, slices.Concat(last, tails[n]),
			slices.Concat(last, pickPerKind(tails[n], slices.MaxFunc)))
		if err != nil {
			return newer, nil, err
		}
		period.endsWithUnauthenticatedObjects = len(tails[n]) > 0
		others = append(others, period)
	}
	return newer, others, nil
}

// pickPerKind returns the object of each kind that choose selects by position.
func pickPerKind(
	list []ObjectInfo, choose func([]ObjectInfo, func(x, y ObjectInfo) int) ObjectInfo,
) (chosen []ObjectInfo) {
	kinds := map[Kind][]ObjectInfo{}
	for _, i := range list {
		kinds[i.Kind] = append(kinds[i.Kind], i)
	}
	for _, items := range kinds {
		chosen = append(chosen, choose(items, compareLogPosition))
	}
	return chosen
}

// writePeriodOf takes the backend's times from stored, which must not be empty, and the peers' times from the
// headers of the objects in read. It skips those that are damaged or gone.
func (a *Archive) writePeriodOf(
	ctx context.Context, incarnation uint64, stored, read []ObjectInfo,
) (incarnationWritePeriod, error) {
	byTime := func(x, y ObjectInfo) int { return x.Modified.Compare(y.Modified) }
	period := incarnationWritePeriod{
		incarnation:         incarnation,
		firstByBackendClock: slices.MinFunc(stored, byTime).Modified,
		lastByBackendClock:  slices.MaxFunc(stored, byTime).Modified,
	}
	for _, i := range read {
		h, err := a.ReadHeader(ctx, i)
		if isCorrupt(err) || errors.Is(err, ErrNotFound) {
			continue
		}
		if err != nil {
			return period, err
		}
		if period.firstByPeerClock.IsZero() || h.Created.Before(period.firstByPeerClock) {
			period.firstByPeerClock = h.Created
		}
		if h.Created.After(period.lastByPeerClock) {
			period.lastByPeerClock = h.Created
		}
	}
	return period, nil
}

// FindIncarnationAbove returns an incarnation of the cluster above the given one that has an object with
// an authentic name, or 0. It lists no objects of the other incarnations. Errors: those of Bucket and
// of the Cipher.
func (a *Archive) FindIncarnationAbove(ctx context.Context, cluster [16]byte, above uint64, c Cipher) (uint64, error) {
	after := fmt.Sprintf("%s%020d", clusterObjectPrefix(cluster, 0), above+1)
	for o, err := range a.bucket.List(ctx, a.prefix+clusterObjectPrefix(cluster, 0), a.prefix+after) {
		if err != nil {
			return 0, fmt.Errorf("listing %s: %w", a, err)
		}
		item, ok := ParseObjectName(o.Name[len(a.prefix):])
		if !ok || item.Kind == KindIncarnationClaim || item.Incarnation <= above {
			continue
		}
		switch named, err := item.hasValidTag(c); {
		case err != nil:
			return 0, err
		case named:
			return item.Incarnation, nil
		}
	}
	return 0, nil
}
