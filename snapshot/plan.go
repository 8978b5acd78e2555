package snapshot

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"
)

var (
	// ErrNoSnapshot means that the archive has no snapshot from which the restore could begin.
	ErrNoSnapshot = errors.New("snapshot: the archive holds no snapshot to restore from")
	// ErrNoKeyring means that the archive has no keyring, so no other object can be decrypted.
	ErrNoKeyring = errors.New("snapshot: the archive holds no keyring")
	// ErrUnreliableTimes means that objects have wrong or unconfirmed dates, so that a time selects no certain state.
	ErrUnreliableTimes = errors.New("snapshot: the times in the archive are not reliable; give an index instead")
)

// LogGapError reports that the log in the archive does not reach the requested index.
type LogGapError struct {
	LastContiguousIndex, TargetIndex uint64
	NextArchivedIndex                uint64 // first archived index after the gap; 0 if there is none
}

func (e *LogGapError) Error() string {
	if e.NextArchivedIndex == 0 {
		return fmt.Sprintf("snapshot: the archive ends at index %d, and index %d was asked for",
			e.LastContiguousIndex, e.TargetIndex)
	}
	return fmt.Sprintf("snapshot: the segments from index %d to %d are missing, and index %d was asked for; "+
		"restore to %d, or to a later snapshot", e.LastContiguousIndex+1, e.NextArchivedIndex-1, e.TargetIndex,
		e.LastContiguousIndex)
}

// List lists the objects of a cluster, or of all clusters if cluster is zero, in the order of their
// names. It skips objects that do not belong to an archive. Anyone who can write to the bucket can
// have made the names: see VerifyObjectNames.
func (a *Archive) List(ctx context.Context, cluster [16]byte) ([]ObjectInfo, error) {
	prefix := "v1/"
	if cluster != [16]byte{} {
		prefix = clusterObjectPrefix(cluster, 0)
	}
	return a.list(ctx, prefix, "")
}

// ClusterIDs returns the ids of all clusters in the archive. It reads one page of names for each
// cluster, however many objects the cluster has.
func (a *Archive) ClusterIDs(ctx context.Context) (list [][16]byte, err error) {
	for after := ""; ; {
		found := false
		for o, err := range a.bucket.List(ctx, a.prefix+"v1/", after) {
			if err != nil {
				return nil, fmt.Errorf("listing %s: %w", a, err)
			}
			if item, ok := ParseObjectName(o.Name[len(a.prefix):]); ok {
				list, found = append(list, item.ClusterID), true
				// Sorts after all names with that prefix.
				after = a.prefix + strings.TrimSuffix(clusterObjectPrefix(item.ClusterID, 0), "/") + "0"
				break
			}
		}
		if !found {
			return list, nil
		}
	}
}

func (a *Archive) list(ctx context.Context, prefix, after string) ([]ObjectInfo, error) {
	var list []ObjectInfo
	if after != "" {
		after = a.prefix + after
	}
	for o, err := range a.bucket.List(ctx, a.prefix+prefix, after) {
		if err != nil {
			return nil, fmt.Errorf("listing %s: %w", a, err)
		}
		if item, ok := ParseObjectName(o.Name[len(a.prefix):]); ok {
			item.Size, item.Modified = o.Size, o.Modified
			list = append(list, item)
		}
	}
	slices.SortFunc(list, func(x, y ObjectInfo) int { return cmp.Compare(x.Name, y.Name) })
	return list, nil
}

// RestorePlan is the sequence of objects that leads to a state: a snapshot, and the segments after it.
type RestorePlan struct {
	Snapshot    ObjectInfo
	Segments    []ObjectInfo
	TargetIndex uint64 // index of the state; later commands in the last segment are skipped
}

// HighestIncarnationWithSnapshot returns the highest incarnation that has a snapshot, or 0.
func HighestIncarnationWithSnapshot(list []ObjectInfo) (newest uint64) {
	for _, i := range list {
		if i.Kind == KindSnapshot {
			newest = max(newest, i.Incarnation)
		}
	}
	return newest
}

// KeyringsNewestFirst returns the keyring objects of all incarnations, the newest first. The first one that
// opens, and whose name is the cluster's, opens all objects, except those under keys that an operator
// has pruned. Error: ErrNoKeyring.
func KeyringsNewestFirst(list []ObjectInfo) (keyrings []ObjectInfo, err error) {
	for _, i := range list {
		if i.Kind == KindKeyring {
			keyrings = append(keyrings, i)
		}
	}
	if len(keyrings) == 0 {
		return nil, ErrNoKeyring
	}
	slices.SortStableFunc(keyrings, func(x, y ObjectInfo) int { return -compareLogPosition(x, y) })
	return keyrings, nil
}

// PlanRestore returns the plan for the state after index in an incarnation. It begins with the newest
// snapshot that is not later. An incarnation of 0 means the newest one. An index of 0 means the end
// of the archive. Errors: ErrNoSnapshot, *LogGapError.
func PlanRestore(list []ObjectInfo, incarnation, index uint64) (RestorePlan, error) {
	if incarnation == 0 {
		incarnation = HighestIncarnationWithSnapshot(list)
	}
	var plan RestorePlan
	for _, i := range list {
		if i.Kind == KindSnapshot && i.Incarnation == incarnation && (index == 0 || i.LastIndex <= index) &&
			(plan.Snapshot.Name == "" || i.LastIndex > plan.Snapshot.LastIndex) {
			plan.Snapshot = i
		}
	}
	if plan.Snapshot.Name == "" {
		return plan, fmt.Errorf("%w (requested: incarnation %d, index %d)", ErrNoSnapshot, incarnation, index)
	}
	plan.TargetIndex = plan.Snapshot.LastIndex
	var segments []ObjectInfo
	for _, i := range list {
		if i.Kind == KindLogSegment && i.Incarnation == incarnation && i.LastIndex > plan.TargetIndex {
			segments = append(segments, i)
		}
	}
	slices.SortFunc(segments, func(x, y ObjectInfo) int { return cmp.Compare(x.FirstIndex, y.FirstIndex) })
	for at := 0; index == 0 || plan.TargetIndex < index; {
		var best ObjectInfo // the longest of the segments that continue from here
		for ; at < len(segments) && segments[at].FirstIndex <= plan.TargetIndex+1; at++ {
			if segments[at].LastIndex > best.LastIndex {
				best = segments[at]
			}
		}
		switch {
		case best.LastIndex > plan.TargetIndex:
			plan.Segments, plan.TargetIndex = append(plan.Segments, best), best.LastIndex
		case at < len(segments):
			return plan, &LogGapError{
				LastContiguousIndex: plan.TargetIndex,
				TargetIndex:         max(index, segments[at].FirstIndex),
				NextArchivedIndex:   segments[at].FirstIndex,
			}
		case index == 0:
			return plan, nil
		default:
			return plan, &LogGapError{LastContiguousIndex: plan.TargetIndex, TargetIndex: index}
		}
	}
	plan.TargetIndex = index
	return plan, nil
}

// LastContiguousIndex returns the index that the log reaches from a snapshot without a gap.
func LastContiguousIndex(list []ObjectInfo, s ObjectInfo) uint64 {
	only := []ObjectInfo{s}
	for _, i := range list {
		if i.Kind == KindLogSegment {
			only = append(only, i)
		}
	}
	plan, _ := PlanRestore(only, s.Incarnation, 0)
	return plan.TargetIndex
}

// LogIndexAtTime returns the highest index of an incarnation that the archive had at the given time, by
// the time of the cluster. It checks the result against the times of the backend. An incarnation of 0
// means the newest one. Errors: ErrNoSnapshot, ErrUnreliableTimes, those of Bucket.
func (a *Archive) LogIndexAtTime(
	ctx context.Context, list []ObjectInfo, incarnation uint64, when time.Time,
) (uint64, error) {
	if incarnation == 0 {
		incarnation = HighestIncarnationWithSnapshot(list)
	}
	var objects []ObjectInfo
	for _, i := range list {
		if (i.Kind == KindSnapshot || i.Kind == KindLogSegment) && i.Incarnation == incarnation {
			objects = append(objects, i)
		}
	}
	slices.SortStableFunc(objects, func(x, y ObjectInfo) int {
		return cmp.Or(cmp.Compare(x.LastIndex, y.LastIndex), x.Modified.Compare(y.Modified))
	})
	at, err := a.countCreatedUntil(ctx, objects, when)
	if err == nil {
		err = a.checkTimesReliable(ctx, objects, at, when)
	}
	switch {
	case err != nil:
		return 0, err
	case at == 0:
		return 0, fmt.Errorf("%w (created at or before %s)", ErrNoSnapshot, when.Format(time.RFC3339))
	}
	return objects[at-1].LastIndex, nil
}

// countCreatedUntil returns the number of objects that were made until when. It searches by confirmed dates only,
// and returns ErrUnreliableTimes if the state at that time depends on an object with another date.
func (a *Archive) countCreatedUntil(ctx context.Context, objects []ObjectInfo, cutoff time.Time) (int, error) {
	// objects[:low] are until when, objects[high:later] are unconfirmed, and objects[later:] are after when.
	low, high, later := 0, len(objects), len(objects)
	for low < high {
		middle := (low + high) / 2
		at, h := middle, Header{}
		for ; at < high; at++ {
			var err error
			if h, err = a.ReadHeader(ctx, objects[at]); err != nil {
				return 0, err
			}
			if !h.IsTimeUnconfirmed {
				break
			}
		}
		switch {
		case at == high:
			high = middle
		case h.Created.After(cutoff):
			high, later = middle, at
		default:
			low = at + 1
		}
	}
	if later > low && (low == 0 || objects[later-1].LastIndex > objects[low-1].LastIndex) {
		return 0, fmt.Errorf("%w (no majority of the peers confirmed the timestamps of log entries %d to %d)",
			ErrUnreliableTimes, cmp.Or(objects[low].FirstIndex, objects[low].LastIndex), objects[later-1].LastIndex)
	}
	return low, nil
}

// maxBackendClockSkew is the largest difference between the clocks of a backend and a cluster that is ignored.
const maxBackendClockSkew = time.Minute

// checkTimesReliable returns ErrUnreliableTimes unless objects[:at] can be those that were made until when.
func (a *Archive) checkTimesReliable(
	ctx context.Context, objects []ObjectInfo, splitIndex int, cutoff time.Time,
) error {
	early, late := cutoff.Add(-maxBackendClockSkew), cutoff.Add(maxBackendClockSkew)
	for _, item := range objects[splitIndex:] {
		if !item.Modified.IsZero() && item.Modified.Before(early) {
			return fmt.Errorf("%w (the archive backend had stored Raft index %d before the requested time)",
				ErrUnreliableTimes, item.LastIndex)
		}
	}
	// A backend also has late times for objects that were copied into it. So only a header proves disorder.
	first := slices.IndexFunc(objects[:splitIndex], func(i ObjectInfo) bool { return i.Modified.After(late) })
	if first < 0 || objects[first].LastIndex == objects[splitIndex-1].LastIndex {
		return nil
	}
	h, err := a.ReadHeader(ctx, objects[first])
	if err == nil && !h.IsTimeUnconfirmed && h.Created.After(late) {
		err = fmt.Errorf("%w (in the archive, Raft index %d is dated after index %d)",
			ErrUnreliableTimes, h.LastIndex, objects[splitIndex-1].LastIndex)
	}
	return err
}

// StateMachine is a state machine that Replay applies a plan to.
type StateMachine interface {
	// Restore reads the state of a snapshot, and checks that it is the one that the header
	// describes.
	Restore(h Header, r io.Reader) error
	// Apply applies the next entry.
	Apply(e LogEntry) error
}

// Replay applies a plan to m: first the snapshot, and then each later entry up to plan.Last, once.
// It returns the header of the snapshot and the number of entries. Errors: those of ReadSnapshot
// and ReadSegment.
func (a *Archive) Replay(
	ctx context.Context, plan RestorePlan, c Cipher, m StateMachine, progress func(ObjectInfo),
) (h Header, entries int, err error) {
	if progress == nil {
		progress = func(ObjectInfo) {}
	}
	err = a.ReadSnapshot(ctx, plan.Snapshot, c, func(head Header, r io.Reader) error {
		h = head
		return m.Restore(head, r)
	})
	if err != nil {
		return h, 0, err
	}
	progress(plan.Snapshot)
	at := plan.Snapshot.LastIndex
	for _, item := range plan.Segments {
		if item.FirstIndex > at+1 {
			return h, entries, &LogGapError{
				LastContiguousIndex: at,
				TargetIndex:         plan.TargetIndex,
				NextArchivedIndex:   item.FirstIndex,
			}
		}
		_, err := a.ReadSegment(ctx, item, c, func(e LogEntry) error {
			if e.Index <= at || e.Index > plan.TargetIndex {
				return nil
			}
			at = e.Index
			entries++
			return m.Apply(e)
		})
		if err != nil {
			return h, entries, err
		}
		at = item.LastIndex
		progress(item)
	}
	return h, entries, nil
}
