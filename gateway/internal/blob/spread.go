package blob

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// A copy is late when it takes twice as long as another one, and lateMargin more. While no copy is
// complete, the limit is lateFirst and latePerByte. Another store then gets the blob, too.
const (
	lateMargin  = 500 * time.Millisecond
	lateFirst   = 3 * time.Second
	latePerByte = time.Microsecond
)

// progress is how far a store has come with its copy of one blob. Stores are chosen in this order.
type progress int

const (
	held progress = iota // the store had its copy before
	done
	sending
	idle
	late
	failed
)

// transfer is the way of one blob to one store.
type transfer struct {
	store *backend.Store
	copy  catalog.Copy
	state progress
}

// choose returns transfers that meet the rule, among those whose state is not after worst. It returns
// none if there is no such choice.
func choose(rule placement.Rule, transfers []*transfer, worst progress) (chosen []*transfer) {
	slices.SortStableFunc(transfers, func(a, b *transfer) int { return int(a.state - b.state) })
	var places []placement.Store
	for _, t := range transfers {
		if t.state <= worst {
			places = append(places, t.store.Store)
		}
	}
	indexes, _ := rule.Choose(places)
	for _, i := range indexes {
		chosen = append(chosen, transfers[i])
	}
	return chosen
}

// spread sends a blob to active stores until its copies meet a rule, and returns these copies. Copies
// that the blob has already count, and are never deleted.
func (s *Stores) spread(ctx context.Context, folder Folder, blob catalog.Blob, rule placement.Rule, data []byte) ([]catalog.Copy, error) {
	var transfers []*transfer
	for _, store := range s.forWriting() {
		t := &transfer{store, catalog.Copy{Store: store.Name, Tag: s.newTag()}, idle}
		if i := slices.Index(blob.Stores(), store.Name); i >= 0 {
			t.copy, t.state = blob.Copies[i], held
		}
		transfers = append(transfers, t)
	}
	kept, err := race(ctx, rule, transfers, len(data), func(ctx context.Context, t *transfer) error {
		return t.store.Put(ctx, Name{folder, blob.ID, t.copy.Tag}.String(), data, blob.Sum)
	})
	var copies, extra []catalog.Copy
	for _, t := range transfers {
		if slices.Contains(kept, t) {
			copies = append(copies, t.copy)
		} else if t.state != idle && t.state != held { // a store that failed may have its copy all the same
			extra = append(extra, t.copy)
		}
	}
	if len(extra) > 0 {
		s.Discard(folder, []catalog.Blob{{ID: blob.ID, Copies: extra}})
	}
	slices.SortFunc(copies, func(a, b catalog.Copy) int { return strings.Compare(a.Store, b.Store) })
	return copies, err
}

// race runs transfers until the complete ones meet the rule, and returns those. It starts another one
// for each that fails or is late. When it returns, no call of send is running.
func race(ctx context.Context, rule placement.Rule, transfers []*transfer, size int, send func(context.Context, *transfer) error) ([]*transfer, error) {
	type result struct {
		*transfer
		err error
	}
	results := make(chan result, len(transfers))
	var senders sync.WaitGroup
	defer senders.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	begin, patience := time.Now(), time.NewTicker(lateFirst+time.Duration(size)*latePerByte)
	defer patience.Stop()
	for {
		if kept := choose(rule, transfers, done); kept != nil {
			for _, t := range transfers {
				if t.state == late {
					t.store.Report(backend.Slow)
				}
			}
			return kept, nil
		}
		chosen := choose(rule, transfers, idle)
		if chosen == nil {
			chosen = choose(rule, transfers, late)
		}
		if chosen == nil {
			return nil, ErrTooFew
		}
		for _, t := range chosen {
			if t.state == idle {
				t.state = sending
				senders.Go(func() { results <- result{t, send(ctx, t)} })
			}
		}
		select {
		case r := <-results:
			if r.state = failed; r.err == nil {
				r.state = done
				patience.Reset(time.Since(begin) + lateMargin)
			}
		case <-patience.C:
			for _, t := range transfers {
				if t.state == sending {
					t.state = late
				}
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}
