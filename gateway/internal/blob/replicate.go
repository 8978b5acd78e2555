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

// A copy is late when it takes twice as long as another one, and slowUploadMargin more. While no copy is
// complete, the limit is slowUploadBaseTimeout and slowUploadTimeoutPerByte. Another store then gets the blob, too.
const (
	slowUploadMargin         = 500 * time.Millisecond
	slowUploadBaseTimeout    = 3 * time.Second
	slowUploadTimeoutPerByte = time.Microsecond
)

// uploadState is how far a store has come with its copy of one blob. Stores are chosen in this order.
type uploadState int

const (
	uploadUnneeded uploadState = iota // the store had its copy before
	uploadDone
	uploadInFlight
	uploadNotStarted
	uploadSlow
	uploadFailed
)

// copyUpload is the way of one blob to one store.
type copyUpload struct {
	backend *backend.Client
	copy    catalog.Copy
	state   uploadState
}

// chooseUploads returns transfers that meet the rule, among those whose state is not after worst. It returns
// none if there is no such choice.
func chooseUploads(rule placement.Rule, transfers []*copyUpload, worst uploadState) (chosen []*copyUpload) {
	slices.SortStableFunc(transfers, func(a, b *copyUpload) int { return int(a.state - b.state) })
	var places []placement.BackendLocation
	for _, t := range transfers {
		if t.state <= worst {
			places = append(places, t.backend.BackendLocation)
		}
	}
	indexes, _ := rule.ChooseBackends(places)
	for _, i := range indexes {
		chosen = append(chosen, transfers[i])
	}
	return chosen
}

// replicate sends a blob to active stores until its copies meet a rule, and returns these copies. Copies
// that the blob has already count, and are never deleted.
func (s *Store) replicate(
	ctx context.Context, folder Folder, blob catalog.Blob, rule placement.Rule, preferred []string, data backend.Body,
) ([]catalog.Copy, error) {
	var transfers []*copyUpload
	for _, store := range s.writableBackends(blob.PlacementSeed, preferred) {
		t := &copyUpload{store, catalog.Copy{Backend: store.Name, Tag: s.newCopyTag()}, uploadNotStarted}
		if i := slices.Index(blob.BackendNames(), store.Name); i >= 0 {
			t.copy, t.state = blob.Copies[i], uploadUnneeded
		}
		transfers = append(transfers, t)
	}
	kept, err := runHedgedUploads(ctx, rule, transfers, blob.Size, func(ctx context.Context, t *copyUpload) error {
		return t.backend.Put(ctx, CopyObjectName{folder, blob.ID, t.copy.Tag}.String(), data, blob.SHA256)
	})
	var copies, extra []catalog.Copy
	for _, t := range transfers {
		if slices.Contains(kept, t) {
			copies = append(copies, t.copy)
		} else if t.state != uploadNotStarted && t.state != uploadUnneeded {
			// a store that failed may have its copy all the same
			extra = append(extra, t.copy)
		}
	}
	if len(extra) > 0 {
		s.DeleteAsync(folder, []catalog.Blob{{ID: blob.ID, Copies: extra}})
	}
	slices.SortFunc(copies, func(a, b catalog.Copy) int { return strings.Compare(a.Backend, b.Backend) })
	return copies, err
}

// runHedgedUploads runs transfers until the complete ones meet the rule, and returns those. It starts another one
// for each that fails or is late. When it returns, no call of send is running.
func runHedgedUploads(
	ctx context.Context,
	rule placement.Rule,
	transfers []*copyUpload,
	size int,
	send func(context.Context, *copyUpload) error,
) ([]*copyUpload, error) {
	type result struct {
		*copyUpload
		err error
	}
	results := make(chan result, len(transfers))
	var senders sync.WaitGroup
	defer senders.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	begin, timeout := time.Now(), time.NewTicker(slowUploadBaseTimeout+time.Duration(size)*slowUploadTimeoutPerByte)
	defer timeout.Stop()
	for {
		if kept := chooseUploads(rule, transfers, uploadDone); kept != nil {
			reportSlowBackends(transfers)
			return kept, nil
		}
		chosen := chooseUploads(rule, transfers, uploadNotStarted)
		if chosen == nil {
			chosen = chooseUploads(rule, transfers, uploadSlow)
		}
		if chosen == nil {
			return nil, ErrTooFewCopies
		}
		for _, t := range chosen {
			if t.state == uploadNotStarted {
				t.state = uploadInFlight
				senders.Go(func() { results <- result{t, send(ctx, t)} })
			}
		}
		select {
		case r := <-results:
			if r.state = uploadFailed; r.err == nil {
				r.state = uploadDone
				timeout.Reset(time.Since(begin) + slowUploadMargin)
			}
		case <-timeout.C:
			for _, t := range transfers {
				if t.state == uploadInFlight {
					t.state = uploadSlow
				}
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// reportSlowBackends lowers the health of the stores whose uploads are still late.
func reportSlowBackends(transfers []*copyUpload) {
	for _, t := range transfers {
		if t.state == uploadSlow {
			t.backend.ReportHealth(backend.HealthSlow)
		}
	}
}
