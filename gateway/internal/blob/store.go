// Package blob keeps encrypted, immutable blobs in several S3 stores.
//
// A body is cut into segments. Each segment is encrypted once, and sent to all chosen stores from one
// buffer. A read streams from one store, and goes on at another if that one fails.
//
// The package assumes nothing about the stores: one may be away, slow, or answer wrong bytes. It
// guarantees:
//
//   - A store sees random names and ciphertext.
//   - Only the method replicate sends blobs, and only to stores that their rule allows.
//   - Write returns after a quorum of stores has every segment, and the body has ended well.
//   - No byte is given out before it was authenticated.
//   - Each copy has a name of its own, which is written once.
package blob

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/spool"
)

// Errors of the methods.
var (
	ErrTooFewCopies = errors.New("too few stores accepted a copy of the blob to satisfy its storage class")
	ErrNoGoodCopy   = errors.New("no store returned an intact copy of the blob")
	// ErrLost comes with ErrNoGoodCopy if another attempt is useless.
	ErrLost = errors.New("every copy of the blob is missing or altered")
)

// SegmentSize is the greatest number of plaintext bytes in a blob.
const SegmentSize = 8 << 20

// deleteTimeout is the longest time for the deletion of an unneeded copy. A sweep finds what is left.
const deleteTimeout = 10 * time.Second

// Backend is a store that may be read.
type Backend struct {
	*backend.Client
	AcceptsCopies bool // whether it takes new copies
}

// Store is safe for concurrent use.
type Store struct {
	copyTagOrigin  uint32
	log            *slog.Logger
	buffers        bufferPools
	backends       atomic.Pointer[map[string]Backend] // by name; a map is never changed
	backgroundWork sync.WaitGroup                     // copies that are still sent or deleted in the background
}

// New returns a set without stores. origin is that of the catalog, and uploads has the buffers for
// objects.
func New(origin uint32, uploads *spool.Pool, log *slog.Logger) *Store {
	s := &Store{copyTagOrigin: origin, log: log, buffers: newBufferPools(uploads)}
	s.SetBackends(nil)
	return s
}

// SetBackends replaces the stores. The caller must not change the map afterwards.
func (s *Store) SetBackends(members map[string]Backend) { s.backends.Store(&members) }

// Backends returns the stores by name. The caller must not change the map.
func (s *Store) Backends() map[string]Backend { return *s.backends.Load() }

// Close waits for copies that are still sent or deleted.
func (s *Store) Close() { s.backgroundWork.Wait() }

// ActiveLocations returns the locations of the stores that take new copies, whether or not they answer.
func (s *Store) ActiveLocations() (places []placement.BackendLocation) {
	for _, m := range s.Backends() {
		if m.AcceptsCopies {
			places = append(places, m.Client.BackendLocation)
		}
	}
	return places
}

// writableBackends returns the active stores, in the order of preference for a blob. preferred are the stores that
// have other blobs of the same object. They come first, as long as they answer.
func (s *Store) writableBackends(seed uint64, preferred []string) (stores []*backend.Client) {
	members, places := s.Backends(), s.ActiveLocations()
	places = slices.DeleteFunc(places, func(p placement.BackendLocation) bool { return !members[p.Name].AcceptsCopies })
	placement.SortByPreference(places, seed, func(p placement.BackendLocation) int {
		health := members[p.Name].Health()
		if health <= backend.HealthCorrupting && slices.Contains(preferred, p.Name) {
			return -1
		}
		return int(health)
	})
	for _, p := range places {
		stores = append(stores, members[p.Name].Client)
	}
	return stores
}

// replica is a store with its copy of one blob.
type replica struct {
	Backend
	copy       catalog.Copy
	objectName string // name of the copy in the store
}

// replicasOf returns the stores that have a copy, the healthy and fast ones first.
func (s *Store) replicasOf(folder Folder, b catalog.Blob) (list []replica) {
	members := s.Backends()
	for _, c := range b.Copies {
		if m, ok := members[c.Backend]; ok {
			list = append(list, replica{m, c, CopyObjectName{folder, b.ID, c.Tag}.String()})
		}
	}
	slices.SortFunc(list, func(a, b replica) int {
		return cmp.Or(cmp.Compare(a.Health(), b.Health()), cmp.Compare(a.FirstByteLatency(), b.FirstByteLatency()))
	})
	return list
}

// DeleteAsync deletes blobs in the background. The caller must be sure that the catalog does not have
// them, and never will.
func (s *Store) DeleteAsync(folder Folder, blobs []catalog.Blob) {
	s.backgroundWork.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), deleteTimeout)
		defer cancel()
		for i := 0; i < len(blobs) && ctx.Err() == nil; i++ {
			s.Delete(folder, blobs[i])
		}
	})
}

// Delete deletes the copies of a blob, as far as their stores answer.
func (s *Store) Delete(folder Folder, b catalog.Blob) {
	ctx, cancel := context.WithTimeout(context.Background(), deleteTimeout)
	defer cancel()
	var all sync.WaitGroup
	for _, h := range s.replicasOf(folder, b) {
		all.Go(func() {
			if err := h.Delete(ctx, h.objectName); err != nil {
				s.log.Debug("failed to delete an unneeded blob copy; a later cleanup will remove it",
					"store", h.Name, "name", h.objectName, "error", err)
			}
		})
	}
	all.Wait()
}
