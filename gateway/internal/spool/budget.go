package spool

import "sync"

// Budget divides a number of bytes among tenants. A tenant gets at most three quarters of what the others leave, so
// some bytes stay free for the next one. A Budget is safe for concurrent use.
type Budget struct {
	mu                sync.Mutex // guards the next fields
	freeBytes         int64
	usedBytesByTenant map[string]int64
}

// NewBudget returns a budget of size bytes.
func NewBudget(size int64) *Budget {
	return &Budget{freeBytes: size, usedBytesByTenant: map[string]int64{}}
}

// TryAcquire takes size bytes for a tenant, and reports whether its share had them. It never waits.
func (b *Budget) TryAcquire(tenant string, size int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if size > b.freeBytes || (b.usedBytesByTenant[tenant]+size)/3 > b.freeBytes-size {
		return false
	}
	b.freeBytes -= size
	b.usedBytesByTenant[tenant] += size
	return true
}

// Release gives back size bytes that a tenant has acquired.
func (b *Budget) Release(tenant string, size int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.freeBytes += size
	if b.usedBytesByTenant[tenant] -= size; b.usedBytesByTenant[tenant] == 0 {
		delete(b.usedBytesByTenant, tenant)
	}
}
