package blob

import (
	"context"
	"crypto/cipher"
	"errors"
	"io"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

const (
	// hedgeMargin is added to three times the usual delay of a store. After that time without a first
	// chunk, the next store is asked, too.
	hedgeMargin = 50 * time.Millisecond
	// firstPatience and nextPatience are the longest waits for the first chunk, and for each later one.
	firstPatience = 20 * time.Second
	nextPatience  = 2 * time.Second
	// chunkTime is the time that a chunk may take on average. A stream that falls behind by nextPatience
	// is left for another one.
	chunkTime = 100 * time.Millisecond
)

// Index describes blobs, and takes note of damaged ones.
type Index interface {
	Blob(context.Context, catalog.BlobID) (catalog.Blob, error)
	Suspect(context.Context, catalog.Blob) error
}

// Source describes a stored body.
type Source struct {
	Folder   Folder
	Index    Index
	Key      Key
	Segments []catalog.Segment
}

// Read returns length bytes of a body from offset. It fetches the first chunk before it returns, so
// that most errors come before the first byte. The caller must close the reader.
func (s *Stores) Read(ctx context.Context, from Source, offset, length int64) (io.ReadCloser, error) {
	r := &reader{stores: s, ctx: ctx, from: from, offset: offset, left: length}
	if length > 0 {
		if err := r.advance(); err != nil {
			return nil, err
		}
	}
	return r, nil
}

type reader struct {
	stores *Stores
	ctx    context.Context
	from   Source  // its Segments begin with the current one
	offset int64   // position in these segments of the byte after ready
	left   int64   // bytes to return after ready
	ready  []byte  // authenticated plaintext that was not returned yet
	stream *stream // nil between two stores or segments
}

// advance puts the next chunk into r.ready.
func (r *reader) advance() error {
	if r.stream != nil && r.stream.next() != nil {
		r.Close() // at the end of a segment, or after a failure: open goes on from here
	}
	if r.stream == nil {
		if err := r.open(); err != nil {
			return err
		}
	}
	r.ready = r.stream.plain[r.offset%chunkSize:]
	r.ready = r.ready[:min(int64(len(r.ready)), r.left)]
	r.offset, r.left = r.offset+int64(len(r.ready)), r.left-int64(len(r.ready))
	return nil
}

// open opens a stream whose first chunk has the byte at r.offset.
func (r *reader) open() error {
	segments := r.from.Segments
	for len(segments) > 0 && r.offset >= int64(segments[0].Size) {
		r.offset, segments = r.offset-int64(segments[0].Size), segments[1:]
	}
	if r.from.Segments = segments; len(segments) == 0 {
		return io.ErrUnexpectedEOF
	}
	key, err := r.from.Key.unwrap(segments[0])
	if err != nil {
		return err
	}
	blob, err := r.from.Index.Blob(r.ctx, segments[0].Blob)
	if err != nil {
		return err
	}
	size, index := int64(segments[0].Size), r.from.Index
	want := span{aead: newGCM(key), size: int(size), chunk: int(r.offset / chunkSize), end: chunks(int(min(size, r.offset+r.left)))}
	want.damaged = func(h holder) {
		r.stores.log.Warn("a copy is missing or altered", "store", h.Name, "name", h.name)
		if err := index.Suspect(r.ctx, blob); err != nil {
			r.stores.log.Error("a damaged copy was not noted for repair", "store", h.Name, "name", h.name, "error", err)
		}
	}
	r.stream, err = hedge(r.ctx, r.stores.holders(r.from.Folder, blob), want)
	return err
}

// Read implements io.Reader.
func (r *reader) Read(p []byte) (int, error) {
	if len(r.ready) == 0 {
		if r.left == 0 {
			return 0, io.EOF
		}
		if err := r.advance(); err != nil {
			return 0, err
		}
	}
	n := copy(p, r.ready)
	r.ready = r.ready[n:]
	return n, nil
}

// WriteTo implements io.WriterTo. It saves a copy, and writes whole chunks.
func (r *reader) WriteTo(w io.Writer) (total int64, err error) {
	for err == nil {
		var n int
		n, err = w.Write(r.ready)
		if r.ready, total = r.ready[n:], total+int64(n); err != nil || r.left == 0 {
			break
		}
		err = r.advance()
	}
	return total, err
}

// Close implements io.Closer.
func (r *reader) Close() error {
	if r.stream != nil {
		r.stream.close()
		r.stream = nil
	}
	return nil
}

// span is a range of chunks in one blob.
type span struct {
	aead       cipher.AEAD
	size       int          // plaintext bytes of the whole blob
	chunk, end int          // next chunk, and the one after the last
	damaged    func(holder) // called for a copy that is missing or altered
}

// stream reads a span from one store.
type stream struct {
	span
	holder holder
	cancel context.CancelFunc
	body   io.ReadCloser
	behind time.Duration // time by which the last chunks have exceeded chunkTime
	plain  []byte        // last chunk that was read
}

// hedge returns the stream of the first store that delivers a good chunk. It asks the next store when
// one has failed or is late.
func hedge(ctx context.Context, holders []holder, want span) (winner *stream, err error) {
	results := make(chan *stream, len(holders)) // nil for a failure
	for asked, waiting := 0, 0; asked < len(holders) || waiting > 0; {
		var late <-chan time.Time
		if asked < len(holders) {
			attempt, cancel := context.WithCancel(ctx)
			s := &stream{span: want, holder: holders[asked], cancel: cancel}
			defer func() {
				if s != winner {
					cancel() // also frees its connection
				}
			}()
			go func() { results <- s.open(attempt) }()
			asked, waiting, late = asked+1, waiting+1, time.After(min(3*s.holder.Delay()+hedgeMargin, nextPatience))
		}
		select {
		case winner = <-results:
			if waiting--; winner != nil {
				return winner, nil
			}
		case <-late:
		}
	}
	return nil, errors.Join(ErrNoCopy, ctx.Err())
}

// open asks the store, and reads the first chunk. It returns nil after a failure.
func (s *stream) open(ctx context.Context) *stream {
	defer s.watch(firstPatience).Stop()
	from, to := s.chunk*sealedSize, min(s.end*sealedSize, blobSize(s.size))
	body, err := s.holder.Get(ctx, s.holder.name, from, to-from)
	if errors.Is(err, backend.ErrDamaged) {
		s.damaged(s.holder)
	}
	if err != nil {
		return nil
	}
	s.body, s.plain = body, make([]byte, min(sealedSize, to-from))
	if s.readChunk() != nil {
		s.close()
		return nil
	}
	return s
}

// watch ends the stream after a time, unless the timer is stopped.
func (s *stream) watch(limit time.Duration) *time.Timer {
	return time.AfterFunc(limit, func() {
		s.holder.Report(backend.Slow)
		s.cancel()
	})
}

// next reads the next chunk into s.plain. It returns io.EOF after the last one.
func (s *stream) next() error {
	if s.chunk == s.end {
		return io.EOF
	}
	defer s.watch(nextPatience - s.behind).Stop()
	begin := time.Now()
	err := s.readChunk()
	s.behind = max(s.behind+time.Since(begin)-chunkTime, 0)
	return err
}

func (s *stream) readChunk() (err error) {
	sealed := s.plain[:min(chunkSize, s.size-s.chunk*chunkSize)+tagSize]
	if _, err := io.ReadFull(s.body, sealed); err != nil {
		return err
	}
	if s.plain, err = s.aead.Open(sealed[:0], nonce(s.chunk, s.size), sealed, nil); err != nil {
		s.holder.Report(backend.Lying)
		s.damaged(s.holder)
		return backend.ErrDamaged
	}
	s.chunk++
	return nil
}

func (s *stream) close() {
	s.body.Close()
	s.cancel()
}
