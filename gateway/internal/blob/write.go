package blob

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"io"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// ErrTooLong means that a body has more bytes than were announced.
var ErrTooLong = errors.New("the body is longer than announced")

// Target says where and how a body is stored.
type Target struct {
	Folder Folder
	Rule   placement.Rule
	Key    Key
	Tenant string // owner of the share of buffers that the write uses
}

// Content is a body that was stored. It has one blob for each segment.
type Content struct {
	Blobs    []catalog.Blob
	Segments []catalog.Segment
}

// Write stores a body of size bytes. After an error it deletes what it has stored. An error of the
// body is returned as it is.
func (s *Stores) Write(ctx context.Context, to Target, body io.Reader, size int64) (c Content, err error) {
	body = &sticky{r: body}
	for left := size; left > 0 && err == nil; left -= SegmentSize {
		err = s.writeSegment(ctx, to, body, int(min(left, SegmentSize)), &c)
	}
	if err == nil {
		err = readEnd(body)
	}
	if err != nil {
		s.Discard(to.Folder, c.Blobs)
		return Content{}, err
	}
	return c, nil
}

// writeSegment stores the next size bytes of body, and adds them to c.
func (s *Stores) writeSegment(ctx context.Context, to Target, body io.Reader, size int, c *Content) error {
	if !s.CanMeet(to.Rule) {
		return catalog.ErrNoPlace
	}
	data, release, err := s.pool.acquire(ctx, to.Tenant, blobSize(size))
	if err != nil {
		return err
	}
	defer release()
	key := NewKey()
	if err := encrypt(data, key[:], body, size); err != nil {
		return err
	}
	blob := catalog.Blob{Size: len(data), Sum: sha256.Sum256(data), Rule: to.Rule}
	rand.Read(blob.ID[:])
	if blob.Copies, err = s.spread(ctx, to.Folder, blob, to.Rule.Quorum(), data); err != nil {
		return err
	}
	segment := catalog.Segment{Blob: blob.ID, Size: uint32(size)}
	to.Key.wrap(&segment, key[:])
	c.Blobs, c.Segments = append(c.Blobs, blob), append(c.Segments, segment)
	return nil
}

// CanMeet reports whether the active stores are enough for a rule, if all of them answer.
func (s *Stores) CanMeet(rule placement.Rule) bool {
	var places []placement.Store
	for _, store := range s.forWriting() {
		places = append(places, store.Store)
	}
	_, ok := rule.Choose(places)
	return ok
}

// sticky repeats the first error of a reader. An error may come together with the last bytes, and
// io.ReadFull drops it then.
type sticky struct {
	r   io.Reader
	err error
}

func (s *sticky) Read(p []byte) (n int, err error) {
	if s.err == nil {
		n, s.err = s.r.Read(p)
	}
	return n, s.err
}

// readEnd reads the end of a body. Signatures and checksums are checked there, and a wrong one is an
// error of this last read.
func readEnd(body io.Reader) error {
	n, err := io.ReadAtLeast(body, make([]byte, 512), 1)
	switch {
	case n > 0:
		return ErrTooLong
	case errors.Is(err, io.EOF):
		return nil
	}
	return err
}
