package seal

import "sync"

// boundedCache holds at most a number of values that can be computed again. When it is full, any entry makes
// room for the next one: an entry in use returns soon.
type boundedCache[K comparable, V any] struct {
	capacity int

	mu      sync.RWMutex // guards entries
	entries map[K]V
}

func newCache[K comparable, V any](capacity int) *boundedCache[K, V] {
	return &boundedCache[K, V]{capacity: capacity, entries: make(map[K]V)}
}

func (c *boundedCache[K, V]) get(key K) (value V, ok bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	value, ok = c.entries[key]
	return value, ok
}

func (c *boundedCache[K, V]) put(key K, value V) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.entries) >= c.capacity {
		for old := range c.entries {
			delete(c.entries, old)
			break
		}
	}
	c.entries[key] = value
}
