// Package locked holds secret bytes outside the Go heap. It asks the system not to swap or dump
// this memory, and not to copy it to a forked process.
//
// It never fails and never panics. If the system refuses to lock memory (RLIMIT_MEMLOCK), the bytes
// stay unlocked, and FirstMlockFailure returns the reason. The usual choice, memguard, treats that refusal
// as fatal and first wipes every buffer of the process. So a small limit would cause an outage.
// This package uses memguard's system layer (memcall) directly.
//
// It protects against swap files, core dumps, and reads and writes beyond a buffer. It does not
// protect against an attacker who can read the memory of this process.
package locked

import (
	"bytes"
	"os"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/awnumar/memcall"
)

// mlockFailure is a failure of the system to lock memory.
type mlockFailure struct {
	at  time.Time
	err error
}

// firstMlockFailure is the first refusal, or nil.
var firstMlockFailure atomic.Pointer[mlockFailure]

// FirstMlockFailure returns the first refusal to lock memory and its time. err is nil if there was none.
func FirstMlockFailure() (since time.Time, err error) {
	if r := firstMlockFailure.Load(); r != nil {
		return r.at, r.err
	}
	return time.Time{}, nil
}

// Buffer is a fixed number of secret bytes between two inaccessible pages. The caller must not use
// Bytes after Destroy: by design, that crashes the process.
type Buffer struct {
	bytes        []byte
	mappedRegion []byte // guard page, data pages, guard page; nil if the bytes are on the heap
	isLocked     bool
	once         sync.Once
}

// New returns a buffer of n zero bytes. n is at least 1.
func New(size int) *Buffer {
	page := os.Getpagesize()
	inner := (size + page - 1) / page * page
	region, err := memcall.Alloc(inner + 2*page)
	if err != nil {
		recordMlockFailure(err)
		return &Buffer{bytes: make([]byte, size)}
	}
	b := &Buffer{mappedRegion: region, bytes: region[page+inner-size : page+inner : page+inner]}
	if err := memcall.Lock(region[page : page+inner]); err != nil {
		recordMlockFailure(err)
	} else {
		b.isLocked = true
	}
	excludeFromFork(region[page : page+inner])
	// Without guard pages, only the protection against overruns is missing, and Go checks bounds
	// anyway.
	_ = memcall.Protect(region[:page], memcall.NoAccess())
	_ = memcall.Protect(region[page+inner:], memcall.NoAccess())
	return b
}

// MoveToLockedMemory copies secret into a new buffer and wipes the original.
func MoveToLockedMemory(secret []byte) *Buffer {
	b := New(len(secret))
	copy(b.bytes, secret)
	Wipe(secret)
	return b
}

// Bytes returns the memory of the buffer itself. It is valid until Destroy.
func (b *Buffer) Bytes() []byte { return b.bytes }

// IsLocked reports whether the system keeps this buffer out of swap.
func (b *Buffer) IsLocked() bool { return b.isLocked }

// Destroy wipes the bytes and frees the memory. It is idempotent and accepts nil.
func (b *Buffer) Destroy() {
	if b == nil {
		return
	}
	b.once.Do(func() {
		Wipe(b.bytes)
		if b.mappedRegion == nil {
			return
		}
		page := os.Getpagesize()
		if b.isLocked {
			_ = memcall.Unlock(b.mappedRegion[page : len(b.mappedRegion)-page])
		}
		_ = memcall.Free(b.mappedRegion)
		b.mappedRegion, b.bytes = nil, nil
	})
}

// Wipe overwrites b with zeros. The compiler does not remove this.
func Wipe(b []byte) {
	if w := activeWipeCounter.Load(); w != nil {
		w.countIfSecret(b)
	}
	clear(b)
	runtime.KeepAlive(b)
}

func recordMlockFailure(err error) {
	firstMlockFailure.CompareAndSwap(nil, &mlockFailure{time.Now(), err})
}

// activeWipeCounter counts the wiped copies of a secret for a test. It is nil in production.
var activeWipeCounter atomic.Pointer[WipeCounter]

// WipeCounter counts the copies of a secret that are wiped. It records nothing else about them.
type WipeCounter struct {
	secretEncodings [][]byte // byte forms of the secret
	wipedCount      atomic.Int64
}

// NewWipeCounter starts counting. It is for tests that made the secret themselves. Only one WipeCounter is
// active at a time.
func NewWipeCounter(secretEncodings ...[]byte) *WipeCounter {
	w := &WipeCounter{secretEncodings: secretEncodings}
	activeWipeCounter.Store(w)
	return w
}

func (w *WipeCounter) countIfSecret(b []byte) {
	if slices.ContainsFunc(w.secretEncodings, func(form []byte) bool { return bytes.Contains(b, form) }) {
		w.wipedCount.Add(1)
	}
}

// WipedCopies returns the number of copies that were wiped since the previous call.
func (w *WipeCounter) WipedCopies() int64 { return w.wipedCount.Swap(0) }

// Stop ends the counting.
func (w *WipeCounter) Stop() { activeWipeCounter.CompareAndSwap(w, nil) }
