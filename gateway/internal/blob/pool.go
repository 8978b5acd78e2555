package blob

import (
	"context"
	"sync"
	"time"
)

// bufferTimeout is the longest wait for a buffer.
const bufferTimeout = 20 * time.Second

// bufferPool lends buffers for whole blobs. One tenant gets three quarters of them at most, so that its slow
// clients cannot stop the uploads of all others.
type bufferPool struct {
	slots chan struct{} // one element for each buffer in use

	mu          sync.Mutex               // guards the next fields
	freeBuffers [][]byte                 // buffers that were used before
	tenantSlots map[string]chan struct{} // like slots, for each tenant
}

func newBufferPool(memory int64) *bufferPool {
	n := max(memory/int64(encryptedSize(SegmentSize)), 2)
	return &bufferPool{slots: make(chan struct{}, n), tenantSlots: map[string]chan struct{}{}}
}

// acquire returns a buffer, and a function that gives it back. Error: ErrNoFreeBuffer.
func (p *bufferPool) acquire(ctx context.Context, tenant string, size int) (buffer []byte, release func(), err error) {
	if size <= encryptedChunkSize { // small blobs do not wait for large ones
		return make([]byte, size), func() {}, nil
	}
	ctx, cancel := context.WithTimeoutCause(ctx, bufferTimeout, ErrNoFreeBuffer)
	defer cancel()
	share := p.slotsOfTenant(tenant)
	select {
	case share <- struct{}{}:
	case <-ctx.Done():
		return nil, nil, context.Cause(ctx)
	}
	select {
	case p.slots <- struct{}{}:
	case <-ctx.Done():
		<-share
		return nil, nil, context.Cause(ctx)
	}
	whole := p.takeBuffer()
	return whole[:size], func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.freeBuffers = append(p.freeBuffers, whole)
		<-p.slots
		<-share
	}, nil
}

func (p *bufferPool) slotsOfTenant(tenant string) chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.tenantSlots[tenant] == nil {
		p.tenantSlots[tenant] = make(chan struct{}, cap(p.slots)*3/4)
	}
	return p.tenantSlots[tenant]
}

func (p *bufferPool) takeBuffer() []byte {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := len(p.freeBuffers) - 1
	if last < 0 {
		return make([]byte, encryptedSize(SegmentSize))
	}
	buffer := p.freeBuffers[last]
	p.freeBuffers = p.freeBuffers[:last]
	return buffer
}
