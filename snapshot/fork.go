package snapshot

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// ForkError reports that two incarnations of a cluster wrote to the archive side by side. Only an
// operator knows which of them has the right data.
type ForkError struct {
	Older, Newer uint64    // incarnations
	OlderWrote   time.Time // creation of the last object of Older
	NewerBegan   time.Time // creation of the first object of Newer
}

func (e *ForkError) Error() string {
	return fmt.Sprintf("snapshot: two clusters wrote to the archive: incarnation %d still wrote at %s, "+
		"after incarnation %d began at %s", e.Older, e.OlderWrote.UTC().Format(time.RFC3339),
		e.Newer, e.NewerBegan.UTC().Format(time.RFC3339))
}

// forkExpiry is the time for which the newest incarnation must have written alone until a fork no
// longer counts. A running cluster writes at least the record of its daily drill.
const forkExpiry = 7 * 24 * time.Hour

// CheckFork returns a *ForkError if an older incarnation in list wrote after the newest one began.
// list has the objects of one cluster. Other errors: those of Bucket.
//
// The times are those in the headers, because a copy of an object has a new time in its store.
func (a *Archive) CheckFork(ctx context.Context, list []Item) error {
	newest := NewestIncarnation(list)
	groups := map[uint64][]Item{}
	for _, i := range list {
		if i.Incarnation <= newest && i.Kind != Claim && i.Kind != Audit {
			groups[i.Incarnation] = append(groups[i.Incarnation], i)
		}
	}
	if len(groups) < 2 {
		return nil
	}
	newer, err := a.activityOf(ctx, slices.Concat(
		ofEachKind(groups[newest], slices.MinFunc), ofEachKind(groups[newest], slices.MaxFunc)))
	if err != nil {
		return err
	}
	delete(groups, newest)
	for _, incarnation := range slices.Backward(slices.Sorted(maps.Keys(groups))) {
		older, err := a.activityOf(ctx, ofEachKind(groups[incarnation], slices.MaxFunc))
		if err != nil {
			return err
		}
		// The clocks of the peers and of the store must agree that a fork has expired.
		expired := newer.last.Sub(older.last) > forkExpiry && newer.stored.Sub(older.stored) > forkExpiry
		if !newer.first.IsZero() && older.last.After(newer.first) && !expired {
			return &ForkError{Older: incarnation, Newer: newest, OlderWrote: older.last, NewerBegan: newer.first}
		}
	}
	return nil
}

// activity is the period in which an incarnation wrote.
type activity struct {
	first, last time.Time // by the clocks of its peers; zero if no header is readable
	stored      time.Time // time of its last object by the store's clock
}

// ofEachKind returns the object of each kind that choose selects by position.
func ofEachKind(list []Item, choose func([]Item, func(x, y Item) int) Item) (chosen []Item) {
	kinds := map[Kind][]Item{}
	for _, i := range list {
		kinds[i.Kind] = append(kinds[i.Kind], i)
	}
	for _, items := range kinds {
		chosen = append(chosen, choose(items, position))
	}
	return chosen
}

// activityOf reads the headers of these objects. It skips those that are damaged or gone.
func (a *Archive) activityOf(ctx context.Context, list []Item) (period activity, err error) {
	for _, i := range list {
		h, err := a.Head(ctx, i)
		if isAltered(err) || errors.Is(err, ErrNotFound) {
			continue
		}
		if err != nil {
			return period, err
		}
		if period.first.IsZero() || h.Created.Before(period.first) {
			period.first = h.Created
		}
		if h.Created.After(period.last) {
			period.last, period.stored = h.Created, i.Modified
		}
	}
	return period, nil
}

// HigherIncarnation returns an incarnation of the cluster above the given one that has an object with
// an authentic name, or 0. It lists no objects of the other incarnations. Errors: those of Bucket and
// of the Cipher.
func (a *Archive) HigherIncarnation(ctx context.Context, cluster [16]byte, above uint64, c Cipher) (uint64, error) {
	after := fmt.Sprintf("%s%020d", prefixOf(cluster, 0), above+1)
	for o, err := range a.bucket.List(ctx, a.prefix+prefixOf(cluster, 0), a.prefix+after) {
		if err != nil {
			return 0, fmt.Errorf("listing %s: %w", a, err)
		}
		item, ok := ParseName(o.Name[len(a.prefix):])
		if !ok || item.Kind == Claim || item.Incarnation <= above {
			continue
		}
		switch named, err := item.named(c); {
		case err != nil:
			return 0, err
		case named:
			return item.Incarnation, nil
		}
	}
	return 0, nil
}
