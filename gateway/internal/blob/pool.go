package blob

import (
	"context"
	"sync"
	"time"
)

// bufferPatience is the longest wait for a buffer.
const bufferPatience = 20 * time.Second

// pool lends buffers for whole blobs. One tenant gets three quarters of them at most, so that its slow
// clients cannot stop the uploads of all others.
type pool struct {
	places chan struct{} // one element for each buffer in use

	mu      sync.Mutex               // guards the next fields
	free    [][]byte                 // buffers that were used before
	tenants map[string]chan struct{} // like places, for each tenant
}

func newPool(memory int64) *pool {
	n := max(memory/int64(blobSize(SegmentSize)), 2)
	return &pool{places: make(chan struct{}, n), tenants: map[string]chan struct{}{}}
}

// acquire returns a buffer, and a function that gives it back. Error: ErrBusy.
func (p *pool) acquire(ctx context.Context, tenant string, size int) (buffer []byte, release func(), err error) {
	if size <= sealedSize { // small blobs do not wait for large ones
		return make([]byte, size), func() {}, nil
	}
	ctx, cancel := context.WithTimeoutCause(ctx, bufferPatience, ErrBusy)
	defer cancel()
	share := p.shareOf(tenant)
	select {
	case share <- struct{}{}:
	case <-ctx.Done():
		return nil, nil, context.Cause(ctx)
	}
	select {
	case p.places <- struct{}{}:
	case <-ctx.Done():
		<-share
		return nil, nil, context.Cause(ctx)
	}
	whole := p.take()
	return whole[:size], func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.free = append(p.free, whole)
		<-p.places
		<-share
	}, nil
}

func (p *pool) shareOf(tenant string) chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.tenants[tenant] == nil {
		p.tenants[tenant] = make(chan struct{}, cap(p.places)*3/4)
	}
	return p.tenants[tenant]
}

func (p *pool) take() []byte {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := len(p.free) - 1
	if last < 0 {
		return make([]byte, blobSize(SegmentSize))
	}
	buffer := p.free[last]
	p.free = p.free[:last]
	return buffer
}
