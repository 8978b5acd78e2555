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
	// hedgedReadMargin is added to three times the usual delay of a store. After that time without a first
	// chunk, the next store is asked, too.
	hedgedReadMargin = 50 * time.Millisecond
	// firstChunkTimeout and nextChunkTimeout are the longest waits for the first chunk, and for each later one.
	firstChunkTimeout = 20 * time.Second
	nextChunkTimeout  = 2 * time.Second
	// averageChunkTimeBudget is the time that a chunk may take on average. A stream that falls behind by
	// nextChunkTimeout is left for another one.
	averageChunkTimeBudget = 100 * time.Millisecond
)

// MetadataLookup describes blobs, and takes note of damaged ones.
type MetadataLookup interface {
	Blob(context.Context, catalog.BlobID) (catalog.Blob, error)
	MarkForRepair(context.Context, catalog.Blob) error
}

// StoredBody describes a stored body.
type StoredBody struct {
	Folder       Folder
	BlobMetadata MetadataLookup
	WrappingKey  KeyEncryptionKey
	Segments     []catalog.Segment
}

// Read returns length bytes of a body from offset. It fetches the first chunk before it returns, so
// that most errors come before the first byte. The caller must close the reader.
func (s *Store) Read(ctx context.Context, from StoredBody, offset, length int64) (io.ReadCloser, error) {
	r := &objectReader{store: s, ctx: ctx, storedBody: from, offset: offset, remainingBytes: length}
	if length > 0 {
		if err := r.readNextChunk(); err != nil {
			return nil, err
		}
	}
	return r, nil
}

type objectReader struct {
	store             *Store
	ctx               context.Context
	storedBody        StoredBody          // its Segments begin with the current one
	offset            int64               // position in these segments of the byte after buffered
	remainingBytes    int64               // bytes to return after buffered
	bufferedPlaintext []byte              // authenticated plaintext that was not returned yet
	chunkReader       *replicaChunkReader // nil between two stores or segments
}

// readNextChunk puts the next chunk into r.ready.
func (r *objectReader) readNextChunk() error {
	if r.chunkReader != nil && r.chunkReader.readChunkWithTimeout() != nil {
		r.Close() // at the end of a segment, or after a failure: open goes on from here
	}
	if r.chunkReader == nil {
		if err := r.openChunkReader(); err != nil {
			return err
		}
	}
	r.bufferedPlaintext = r.chunkReader.plaintext[r.offset%chunkSize:]
	r.bufferedPlaintext = r.bufferedPlaintext[:min(int64(len(r.bufferedPlaintext)), r.remainingBytes)]
	r.offset, r.remainingBytes = r.offset+
		int64(len(r.bufferedPlaintext)), r.remainingBytes-int64(len(r.bufferedPlaintext))
	return nil
}

// openChunkReader opens a stream whose first chunk has the byte at r.offset.
func (r *objectReader) openChunkReader() error {
	segments := r.storedBody.Segments
	for len(segments) > 0 && r.offset >= int64(segments[0].Size) {
		r.offset, segments = r.offset-int64(segments[0].Size), segments[1:]
	}
	if r.storedBody.Segments = segments; len(segments) == 0 {
		return io.ErrUnexpectedEOF
	}
	key, err := r.storedBody.WrappingKey.unwrap(segments[0])
	if err != nil {
		return err
	}
	blob, err := r.storedBody.BlobMetadata.Blob(r.ctx, segments[0].Blob)
	if err != nil {
		return err
	}
	size, index := int64(segments[0].Size), r.storedBody.BlobMetadata
	want := chunkRange{
		aead:          newGCM(key),
		plaintextSize: int(size),
		nextChunk:     int(r.offset / chunkSize),
		endChunk:      chunkCount(int(min(size, r.offset+r.remainingBytes))),
	}
	want.onDamaged = func(h replica) {
		r.store.log.Warn("a blob copy is missing or corrupt in an S3 backend store",
			"store", h.Name, "name", h.objectName)
		if err := index.MarkForRepair(r.ctx, blob); err != nil {
			r.store.log.Error("failed to schedule the repair of a corrupt blob copy",
				"store", h.Name, "name", h.objectName, "error", err)
		}
	}
	replicas := r.store.replicasOf(r.storedBody.Folder, blob)
	r.chunkReader, err = openFastestReplica(r.ctx, replicas, want)
	// A store without a secret may still have a good copy.
	if err != nil && blob.State == catalog.BlobLost && len(replicas) == len(blob.Copies) {
		return errors.Join(ErrLost, err)
	}
	return err
}

// Read implements io.Reader.
func (r *objectReader) Read(p []byte) (int, error) {
	if len(r.bufferedPlaintext) == 0 {
		if r.remainingBytes == 0 {
			return 0, io.EOF
		}
		if err := r.readNextChunk(); err != nil {
			return 0, err
		}
	}
	n := copy(p, r.bufferedPlaintext)
	r.bufferedPlaintext = r.bufferedPlaintext[n:]
	return n, nil
}

// WriteTo implements io.WriterTo. It saves a copy, and writes whole chunks.
func (r *objectReader) WriteTo(w io.Writer) (total int64, err error) {
	for err == nil {
		var n int
		n, err = w.Write(r.bufferedPlaintext)
		if r.bufferedPlaintext, total = r.bufferedPlaintext[n:], total+int64(n); err != nil || r.remainingBytes == 0 {
			break
		}
		err = r.readNextChunk()
	}
	return total, err
}

// Close implements io.Closer.
func (r *objectReader) Close() error {
	if r.chunkReader != nil {
		r.chunkReader.close()
		r.chunkReader = nil
	}
	return nil
}

// chunkRange is a range of chunks in one blob.
type chunkRange struct {
	aead                cipher.AEAD
	plaintextSize       int           // plaintext bytes of the whole blob
	nextChunk, endChunk int           // next chunk, and the one after the last
	onDamaged           func(replica) // called for a copy that is missing or altered
}

// replicaChunkReader reads a span from one store.
type replicaChunkReader struct {
	chunkRange
	replica        replica
	cancel         context.CancelFunc
	body           io.ReadCloser
	timeOverBudget time.Duration // time by which the last chunks have exceeded averageChunkTimeBudget
	plaintext      []byte        // last chunk that was read
}

// openFastestReplica returns the stream of the first store that delivers a good chunk. It asks the next store when
// one has failed or is late.
func openFastestReplica(
	ctx context.Context, holders []replica, want chunkRange,
) (winner *replicaChunkReader, err error) {
	results := make(chan *replicaChunkReader, len(holders)) // nil for a failure
	for asked, waiting := 0, 0; asked < len(holders) || waiting > 0; {
		var late <-chan time.Time
		if asked < len(holders) {
			attempt, cancel := context.WithCancel(ctx)
			s := &replicaChunkReader{chunkRange: want, replica: holders[asked], cancel: cancel}
			defer func() {
				if s != winner {
					cancel() // also frees its connection
				}
			}()
			go func() { results <- s.open(attempt) }()
			asked, waiting, late = asked+1, waiting+
				1, time.After(min(3*s.replica.FirstByteLatency()+hedgedReadMargin, nextChunkTimeout))
		}
		select {
		case winner = <-results:
			if waiting--; winner != nil {
				return winner, nil
			}
		case <-late:
		}
	}
	return nil, errors.Join(ErrNoGoodCopy, ctx.Err())
}

// open asks the store, and reads the first chunk. It returns nil after a failure.
func (s *replicaChunkReader) open(ctx context.Context) *replicaChunkReader {
	defer s.startTimeout(firstChunkTimeout).Stop()
	from, to := s.nextChunk*encryptedChunkSize, min(s.endChunk*encryptedChunkSize, encryptedSize(s.plaintextSize))
	body, err := s.replica.GetRange(ctx, s.replica.objectName, from, to-from)
	if errors.Is(err, backend.ErrCorruptCopy) {
		s.onDamaged(s.replica)
	}
	if err != nil {
		return nil
	}
	s.body, s.plaintext = body, make([]byte, min(encryptedChunkSize, to-from))
	if s.readChunk() != nil {
		s.close()
		return nil
	}
	return s
}

// startTimeout ends the stream after a time, unless the timer is stopped.
func (s *replicaChunkReader) startTimeout(limit time.Duration) *time.Timer {
	return time.AfterFunc(limit, func() {
		s.replica.ReportHealth(backend.HealthSlow)
		s.cancel()
	})
}

// readChunkWithTimeout reads the next chunk into s.plain. It returns io.EOF after the last one.
func (s *replicaChunkReader) readChunkWithTimeout() error {
	if s.nextChunk == s.endChunk {
		return io.EOF
	}
	defer s.startTimeout(nextChunkTimeout - s.timeOverBudget).Stop()
	begin := time.Now()
	err := s.readChunk()
	s.timeOverBudget = max(s.timeOverBudget+time.Since(begin)-averageChunkTimeBudget, 0)
	return err
}

func (s *replicaChunkReader) readChunk() (err error) {
	sealed := s.plaintext[:min(chunkSize, s.plaintextSize-s.nextChunk*chunkSize)+gcmTagSize]
	if _, err := io.ReadFull(s.body, sealed); err != nil {
		return err
	}
	if s.plaintext, err = s.aead.Open(sealed[:0], chunkNonce(s.nextChunk, s.plaintextSize), sealed, nil); err != nil {
		s.replica.ReportHealth(backend.HealthCorrupting)
		s.onDamaged(s.replica)
		return backend.ErrCorruptCopy
	}
	s.nextChunk++
	return nil
}

func (s *replicaChunkReader) close() {
	s.body.Close()
	s.cancel()
}
