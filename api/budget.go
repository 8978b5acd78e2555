package api

import (
	"cmp"
	"errors"
	"io"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// memoryBudget bounds the memory of requests that wait for their clients: for the rest of a body, or
// until a response is read. Such requests have none of the limited slots for running requests, so a slow client
// cannot keep out others.
//
// When an identity needs more than its part of the memory, its oldest waiting request is evicted.
// When all identities together need too much, the one with the most memory loses its oldest waiting
// request.
type memoryBudget struct {
	maxTotalBytes, maxBytesPerCaller int // limits in bytes

	mu            sync.Mutex // guards the fields below, except evictions
	reservedBytes int
	usageByCaller map[string]*callerUsage

	evictionCount atomic.Uint64 // number of requests that were evicted so far
}

// callerUsage is the memory of one identity.
type callerUsage struct {
	caller                string
	reservedBytes         int
	reservationCount      int
	evictableReservations []*memoryReservation // the oldest first
}

// memoryReservation is the body and the response of one request. The mutex of the memoryBudget guards it.
type memoryReservation struct {
	callerUsage         *callerUsage // nil before register
	reservedBytes       int
	interruptClientWait func() // ends the wait
	isEvicted           bool   // the request was evicted to make room for others
}

// requestOverheadBytes is what a waiting request needs apart from its body: a goroutine and buffers.
const requestOverheadBytes = 32 << 10

// perCallerBudgetBytes is enough for 64 requests with the largest body. One identity may run as many at once.
const perCallerBudgetBytes, totalBudgetBytes = 80 << 20, 256 << 20

var errEvicted = errors.New("request canceled: its client is too slow, and other requests need the memory")

func newMemoryBudget(total, perCaller int) *memoryBudget {
	return &memoryBudget{maxTotalBytes: total, maxBytesPerCaller: perCaller, usageByCaller: map[string]*callerUsage{}}
}

// register counts r for a caller, until release.
func (b *memoryBudget) register(r *memoryReservation, caller string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	u := b.usageByCaller[caller]
	if u == nil {
		u = &callerUsage{caller: caller}
		b.usageByCaller[caller] = u
	}
	u.reservationCount++
	*r = memoryReservation{callerUsage: u}
}

// startClientWait notes that r waits for its client from now on, and returns at once. To make room, b calls interrupt
// with the mutex locked, so interrupt must not call b.
func (b *memoryBudget) startClientWait(r *memoryReservation, interrupt func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	r.interruptClientWait = interrupt
	r.callerUsage.evictableReservations = append(r.callerUsage.evictableReservations, r)
	b.grow(r, requestOverheadBytes)
}

// reserve counts n more bytes before they are allocated. It returns false if the request was evicted.
func (b *memoryBudget) reserve(r *memoryReservation, n int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !r.isEvicted {
		b.grow(r, n)
	}
	return !r.isEvicted
}

// endClientWait notes that r no longer waits. From then on, r is not evicted to make room. endClientWait returns false
// if it was evicted before.
func (b *memoryBudget) endClientWait(r *memoryReservation) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !r.isEvicted {
		b.removeWaiting(r)
		b.grow(r, -requestOverheadBytes)
	}
	return !r.isEvicted
}

// release ends the request r, also during a wait.
func (b *memoryBudget) release(r *memoryReservation) {
	b.mu.Lock()
	defer b.mu.Unlock()
	u := r.callerUsage
	b.removeWaiting(r)
	b.grow(r, -r.reservedBytes)
	if u.reservationCount--; u.reservationCount == 0 {
		delete(b.usageByCaller, u.caller)
	}
}

// grow changes the size of r, and evicts waiting requests until the limits hold. Requests that do not
// wait are never evicted.
func (b *memoryBudget) grow(r *memoryReservation, n int) {
	r.reservedBytes += n
	r.callerUsage.reservedBytes += n
	b.reservedBytes += n
	for r.callerUsage.reservedBytes > b.maxBytesPerCaller && len(r.callerUsage.evictableReservations) > 0 {
		b.evict(r.callerUsage.evictableReservations[0])
	}
	for b.reservedBytes > b.maxTotalBytes {
		var largest *callerUsage
		for _, u := range b.usageByCaller {
			if len(u.evictableReservations) > 0 && (largest == nil || u.reservedBytes > largest.reservedBytes) {
				largest = u
			}
		}
		if largest == nil {
			return
		}
		b.evict(largest.evictableReservations[0])
	}
}

func (b *memoryBudget) evict(r *memoryReservation) {
	b.removeWaiting(r)
	r.isEvicted = true
	r.callerUsage.reservedBytes -= r.reservedBytes
	b.reservedBytes -= r.reservedBytes
	r.reservedBytes = 0
	b.evictionCount.Add(1)
	r.interruptClientWait()
}

func (b *memoryBudget) removeWaiting(r *memoryReservation) {
	if i := slices.Index(r.callerUsage.evictableReservations, r); i >= 0 {
		r.callerUsage.evictableReservations = slices.Delete(r.callerUsage.evictableReservations, i, i+1)
	}
}

// readAll reads a body that ends or fails after at most limit bytes. Its error is io.EOF after a whole body.
func (b *memoryBudget) readAll(r *memoryReservation, body io.Reader, declared, limit int64) (data []byte, err error) {
	const first = 4 << 10
	size := first
	if declared >= 0 {
		size = int(min(declared+1, first))
	}
	for {
		if !b.reserve(r, size-len(data)) {
			return data, errEvicted
		}
		larger := make([]byte, len(data), size)
		copy(larger, data)
		clear(data)
		data = larger
		for len(data) < cap(data) {
			n, err := body.Read(data[len(data):cap(data)])
			data = data[:len(data)+n]
			if err != nil {
				return data, err
			}
		}
		size = int(min(2*int64(size), limit+1))
	}
}

// DefaultBodyLimit is the largest request body, in bytes. The limit applies to the encoded size. So a secret of 1 MiB
// does not fit if JSON escapes each byte as six.
const DefaultBodyLimit = 1<<20 + 64<<10

// MaxLoginBodyBytes is the largest body of a login. It has room for the largest JWT.
const MaxLoginBodyBytes = 20 << 10

var (
	errBodyTooLarge = &secret.Error{
		Code:    secret.CodeTooLarge,
		Subject: "request body",
		Message: "exceeds the size limit of this route",
	}
	errBodyIncomplete = secret.Invalid("request body", "could not be read to its end")
)

// readBody reads the body before the request waits for a slot, so that a slow client holds none. It returns an error
// only if the request was evicted. Exchange.Body returns the other errors.
func (s *Server) readBody(x *Exchange) error {
	s.memoryBudget.register(&x.reservation, x.principal.Caller.ID)
	r, limit := x.HTTP, cmp.Or(x.route.MaxBodyBytes, DefaultBodyLimit)
	if r.Body == nil || r.Body == http.NoBody || x.route.Class == ClassStream {
		return nil
	}
	if r.ContentLength > limit {
		x.bodyErr = errBodyTooLarge
		return nil
	}
	control := http.NewResponseController(x.w)
	s.memoryBudget.startClientWait(&x.reservation, func() { _ = control.SetReadDeadline(time.Now()) })
	body, err := s.memoryBudget.readAll(&x.reservation, http.MaxBytesReader(x.w, r.Body, limit), r.ContentLength, limit)
	x.body = body
	if !s.memoryBudget.endClientWait(&x.reservation) {
		x.closeConnection()
		return errOverloaded
	}
	if _, isTooLarge := errors.AsType[*http.MaxBytesError](err); isTooLarge {
		x.bodyErr = errBodyTooLarge
	} else if !errors.Is(err, io.EOF) {
		x.bodyErr = errBodyIncomplete
	}
	return nil
}

// totalReserved returns the number of reserved bytes.
func (b *memoryBudget) totalReserved() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.reservedBytes
}
