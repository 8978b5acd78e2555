package blob

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"io"
	mathrand "math/rand/v2"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// ErrBodyTooLong means that a body has more bytes than were announced.
var ErrBodyTooLong = errors.New("the request body is longer than its declared length")

// WriteTarget says where and how a body is stored.
type WriteTarget struct {
	Folder        Folder
	PlacementRule placement.Rule
	WrappingKey   KeyEncryptionKey
	Tenant        string // owner of the share of buffers that the write uses
	// PlacementSeed decides which stores are preferred. All parts of an object must have the same one. Zero is random.
	PlacementSeed uint64
}

// WriteResult is a body that was stored. It has one blob for each segment.
type WriteResult struct {
	Blobs    []catalog.Blob
	Segments []catalog.Segment
}

// Write stores a body of size bytes. After an error it deletes what it has stored. An error of the
// body is returned as it is. It returns spool.ErrFull if the tenant has no room for a segment.
func (s *Store) Write(ctx context.Context, to WriteTarget, body io.Reader, size int64) (c WriteResult, err error) {
	body, to.PlacementSeed = &stickyErrorReader{r: body}, cmp.Or(to.PlacementSeed, mathrand.Uint64())
	for left := size; left > 0 && err == nil; left -= SegmentSize {
		err = s.writeSegment(ctx, to, body, int(min(left, SegmentSize)), &c)
	}
	if err == nil {
		err = expectEOF(body)
	}
	if err != nil {
		s.DeleteAsync(to.Folder, c.Blobs)
		return WriteResult{}, err
	}
	return c, nil
}

// writeSegment stores the next size bytes of body, and adds them to c.
func (s *Store) writeSegment(ctx context.Context, to WriteTarget, body io.Reader, size int, c *WriteResult) error {
	active := s.ActiveLocations()
	rule := to.PlacementRule.WithProvidersRelaxedFor(active)
	if !rule.IsPossibleAmong(active) {
		return catalog.ErrTooFewBackends
	}
	buffer, key, hash := s.buffers.forWrite(to), NewKeyEncryptionKey(), sha256.New()
	defer buffer.Close()
	err := encryptBlob(io.MultiWriter(buffer, hash), key[:], body, size)
	if err != nil {
		return err
	}
	done, err := s.buffers.acquireSendSlot(ctx, buffer)
	if err != nil {
		return err
	}
	defer done()
	data := buffer.Reader()
	blob := catalog.Blob{
		Size:          encryptedSize(size),
		SHA256:        [sha256.Size]byte(hash.Sum(nil)),
		PlacementRule: to.PlacementRule,
	}
	rand.Read(blob.ID[:])
	var preferred []string
	if blob.PlacementSeed = to.PlacementSeed; len(c.Blobs) > 0 {
		preferred = c.Blobs[len(c.Blobs)-1].BackendNames()
	}
	if blob.Copies, err = s.replicate(ctx, to.Folder, blob, rule.WriteQuorumRule(), preferred, data); err != nil {
		return err
	}
	segment := catalog.Segment{Blob: blob.ID, Size: uint32(size)}
	to.WrappingKey.wrap(&segment, key[:])
	c.Blobs, c.Segments = append(c.Blobs, blob), append(c.Segments, segment)
	return nil
}

// CanSatisfy reports whether the active stores are enough for a rule, if all of them answer.
func (s *Store) CanSatisfy(rule placement.Rule) bool {
	active := s.ActiveLocations()
	return rule.WithProvidersRelaxedFor(active).IsPossibleAmong(active)
}

// stickyErrorReader repeats the first error of a reader. An error may come together with the last bytes, and
// io.ReadFull drops it then.
type stickyErrorReader struct {
	r   io.Reader
	err error
}

func (s *stickyErrorReader) Read(p []byte) (n int, err error) {
	if s.err == nil {
		n, s.err = s.r.Read(p)
	}
	return n, s.err
}

// expectEOF reads the end of a body. Signatures and checksums are checked there, and a wrong one is an
// error of this last read.
func expectEOF(body io.Reader) error {
	n, err := io.ReadAtLeast(body, make([]byte, 512), 1)
	switch {
	case n > 0:
		return ErrBodyTooLong
	case errors.Is(err, io.EOF):
		return nil
	}
	return err
}
