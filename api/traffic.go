package api

import (
	"errors"
	"io"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// traffic bounds the memory of requests that wait for their clients: for the rest of a body, or
// until an answer is read. Such requests have none of the limited places for running requests, so a slow client
// cannot keep out others.
//
// When an identity needs more than its part of the memory, its oldest waiting request is ended.
// When all identities together need too much, the one with the most memory loses its oldest waiting
// request.
type traffic struct {
	all, each int // largest numbers of bytes: in all, and of one identity

	mu      sync.Mutex // guards the fields below, except ended
	bytes   int
	callers map[string]*load

	ended atomic.Uint64 // number of requests that were ended so far
}

// load is the traffic of one identity.
type load struct {
	who     string
	bytes   int
	parcels int
	waiting []*parcel // the oldest first
}

// parcel is the body and the answer of one request. The mutex of the traffic guards it.
type parcel struct {
	load    *load // nil before begin
	bytes   int
	stop    func() // ends the wait
	dropped bool   // the request was ended to make room for others
}

// parcelBytes is what a waiting request needs apart from its body: a goroutine and buffers.
const parcelBytes = 32 << 10

// trafficEach is enough for 64 requests with the largest body. One identity may run as many at once.
const trafficEach, trafficAll = 80 << 20, 256 << 20

var errTooSlow = errors.New("the request was ended to make room for others")

func newTraffic(all, each int) *traffic {
	return &traffic{all: all, each: each, callers: map[string]*load{}}
}

// begin counts p for the identity who, until end.
func (t *traffic) begin(p *parcel, who string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	l := t.callers[who]
	if l == nil {
		l = &load{who: who}
		t.callers[who] = l
	}
	l.parcels++
	*p = parcel{load: l}
}

// wait notes that p waits for its client from now on, and returns at once. To make room, t calls stop
// with the mutex locked, so stop must not call t.
func (t *traffic) wait(p *parcel, stop func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	p.stop = stop
	p.load.waiting = append(p.load.waiting, p)
	t.grow(p, parcelBytes)
}

// need counts n more bytes before they are allocated. It returns false if the request was ended.
func (t *traffic) need(p *parcel, n int) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !p.dropped {
		t.grow(p, n)
	}
	return !p.dropped
}

// move notes that p no longer waits. From then on, p is not ended to make room. move returns false if
// it was ended before.
func (t *traffic) move(p *parcel) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !p.dropped {
		t.unlist(p)
		t.grow(p, -parcelBytes)
	}
	return !p.dropped
}

// end ends the request p, also during a wait.
func (t *traffic) end(p *parcel) {
	t.mu.Lock()
	defer t.mu.Unlock()
	l := p.load
	t.unlist(p)
	t.grow(p, -p.bytes)
	if l.parcels--; l.parcels == 0 {
		delete(t.callers, l.who)
	}
}

// grow changes the size of p, and ends waiting requests until the limits hold. Requests that do not
// wait are never ended.
func (t *traffic) grow(p *parcel, n int) {
	p.bytes += n
	p.load.bytes += n
	t.bytes += n
	for p.load.bytes > t.each && len(p.load.waiting) > 0 {
		t.drop(p.load.waiting[0])
	}
	for t.bytes > t.all {
		var most *load
		for _, l := range t.callers {
			if len(l.waiting) > 0 && (most == nil || l.bytes > most.bytes) {
				most = l
			}
		}
		if most == nil {
			return
		}
		t.drop(most.waiting[0])
	}
}

func (t *traffic) drop(p *parcel) {
	t.unlist(p)
	p.dropped = true
	p.load.bytes -= p.bytes
	t.bytes -= p.bytes
	p.bytes = 0
	t.ended.Add(1)
	p.stop()
}

func (t *traffic) unlist(p *parcel) {
	if i := slices.Index(p.load.waiting, p); i >= 0 {
		p.load.waiting = slices.Delete(p.load.waiting, i, i+1)
	}
}

// received is a request body that the server has read before the request enters an admission.
type received struct {
	data []byte // without the part that the handler has read
	err  error  // follows the data: io.EOF, or the error with which reading ended
}

func (b *received) Read(p []byte) (int, error) {
	if len(b.data) == 0 {
		return 0, b.err
	}
	n := copy(p, b.data)
	b.data = b.data[n:]
	return n, nil
}

func (b *received) Close() error { return nil }

// receive reads the body of r before the request enters an admission, so that a slow client holds no
// place there. Handlers then read the same body from memory, or get the same error. receive returns
// false if the request was ended to make room. When the handler has returned,
// the caller must overwrite the data with zeros.
func (s *Server) receive(w http.ResponseWriter, r *http.Request, p *parcel) (data []byte, ok bool) {
	if r.Body == nil || r.Body == http.NoBody || r.ContentLength > s.cfg.BodyLimit || isStream(r) {
		return nil, true
	}
	control := http.NewResponseController(w)
	s.traffic.wait(p, func() { _ = control.SetReadDeadline(time.Now()) })
	data, err := s.traffic.read(p, r.Body, r.ContentLength, s.cfg.BodyLimit)
	ok = s.traffic.move(p)
	r.Body = &received{data, err}
	return data, ok
}

// read reads at most limit+1 bytes. The last of them shows that the body is too large.
func (t *traffic) read(p *parcel, body io.Reader, declared, limit int64) (data []byte, err error) {
	const first = 4 << 10
	size := first
	if declared >= 0 {
		size = int(min(declared+1, first))
	}
	for {
		if !t.need(p, size-len(data)) {
			return data, errTooSlow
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
		if int64(len(data)) > limit {
			return data, errBodyTooLarge
		}
		size = int(min(2*int64(size), limit+1))
	}
}

// answering takes a request out of its admission before the answer of n bytes is sent. So a client
// that reads slowly holds no place there. The answer counts as traffic until the client has read it.
func answering(w http.ResponseWriter, n int) {
	a, ok := w.(*observed)
	if !ok || a.leave == nil {
		return
	}
	a.leave()
	a.leave = nil
	control := http.NewResponseController(a.ResponseWriter)
	a.traffic.wait(&a.parcel, func() { _ = control.SetWriteDeadline(time.Now()) })
	a.traffic.need(&a.parcel, n)
}
