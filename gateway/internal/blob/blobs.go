// Package blob keeps encrypted, immutable blobs in several S3 stores.
//
// A body is cut into segments. Each segment is encrypted once, and sent to all chosen stores from one
// buffer of a fixed pool. A read streams from one store, and goes on at another if that one fails.
//
// The package assumes nothing about the stores: one may be away, slow, or answer wrong bytes. It
// guarantees:
//
//   - A store sees random names and ciphertext.
//   - Only the function spread sends blobs, and only to stores that their rule allows.
//   - Write returns after a quorum of stores has every segment, and the body has ended well.
//   - No byte is given out before it was authenticated.
//   - Each copy has a name of its own, which is written once.
package blob

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// Errors of the methods.
var (
	ErrTooFew = errors.New("too few stores took a copy")
	ErrNoCopy = errors.New("no store returned a good copy")
	ErrBusy   = errors.New("all buffers are in use")
)

// SegmentSize is the greatest number of plaintext bytes in a blob.
const SegmentSize = 8 << 20

// cleanup is the longest time for the deletion of an unneeded copy. A sweep finds what is left.
const cleanup = 10 * time.Second

// Member is a store that may be read.
type Member struct {
	*backend.Store
	Active bool // whether it takes new copies
}

// Stores is safe for concurrent use.
type Stores struct {
	origin  uint32
	log     *slog.Logger
	pool    *pool
	members atomic.Pointer[map[string]Member] // by name; a map is never changed
	work    sync.WaitGroup                    // copies that are still sent or deleted in the background
}

// New returns a set without stores. origin is that of the catalogue, and memory the number of bytes
// for buffers.
func New(origin uint32, memory int64, log *slog.Logger) *Stores {
	s := &Stores{origin: origin, log: log, pool: newPool(memory)}
	s.Use(nil)
	return s
}

// Use replaces the stores. The caller must not change the map afterwards.
func (s *Stores) Use(members map[string]Member) { s.members.Store(&members) }

// Members returns the stores by name. The caller must not change the map.
func (s *Stores) Members() map[string]Member { return *s.members.Load() }

// Close waits for copies that are still sent or deleted.
func (s *Stores) Close() { s.work.Wait() }

// forWriting returns the active stores, the healthy ones first. Among equals the order is random, so
// that they fill up evenly.
func (s *Stores) forWriting() (stores []*backend.Store) {
	for _, m := range s.Members() {
		if m.Active {
			stores = append(stores, m.Store)
		}
	}
	rand.Shuffle(len(stores), func(i, j int) { stores[i], stores[j] = stores[j], stores[i] })
	slices.SortStableFunc(stores, func(a, b *backend.Store) int { return cmp.Compare(a.Health(), b.Health()) })
	return stores
}

// holder is a store with its copy of one blob.
type holder struct {
	Member
	copy catalog.Copy
	name string // name of the copy in the store
}

// holders returns the stores that have a copy, the healthy and fast ones first.
func (s *Stores) holders(folder Folder, b catalog.Blob) (list []holder) {
	members := s.Members()
	for _, c := range b.Copies {
		if m, ok := members[c.Store]; ok {
			list = append(list, holder{m, c, Name{folder, b.ID, c.Tag}.String()})
		}
	}
	slices.SortFunc(list, func(a, b holder) int {
		return cmp.Or(cmp.Compare(a.Health(), b.Health()), cmp.Compare(a.Delay(), b.Delay()))
	})
	return list
}

// Discard deletes blobs in the background. The caller must be sure that the catalogue does not have
// them, and never will.
func (s *Stores) Discard(folder Folder, blobs []catalog.Blob) {
	s.work.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), cleanup)
		defer cancel()
		for i := 0; i < len(blobs) && ctx.Err() == nil; i++ {
			s.Delete(folder, blobs[i])
		}
	})
}

// Delete deletes the copies of a blob, as far as their stores answer.
func (s *Stores) Delete(folder Folder, b catalog.Blob) {
	ctx, cancel := context.WithTimeout(context.Background(), cleanup)
	defer cancel()
	var all sync.WaitGroup
	for _, h := range s.holders(folder, b) {
		all.Go(func() {
			if err := h.Delete(ctx, h.name); err != nil {
				s.log.Debug("an unneeded copy stays until a sweep", "store", h.Name, "name", h.name, "error", err)
			}
		})
	}
	all.Wait()
}
