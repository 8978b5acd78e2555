package snapshot

import (
	"context"
	"errors"
	"io"
)

// ReplicatedBucket is a Bucket that keeps each object in several backends. Only an Archive can tell whether a
// copy has the right bytes. So an Archive reads from the backends one after the other, until one copy
// is authentic.
type ReplicatedBucket interface {
	Bucket
	// Replicas returns the backends, in the order in which to read from them.
	Replicas() []BackendReplica
}

// BackendReplica is one of several backends.
type BackendReplica interface {
	Bucket
	// MarkCorrupt reports that an object in this backend is not authentic, and a copy elsewhere is. The
	// backend's List leaves it out from now on, until Create has stored it again.
	MarkCorrupt(name string, err error)
}

// replicas returns the backends of the archive.
func (a *Archive) replicas() (list []Bucket) {
	several, ok := a.bucket.(ReplicatedBucket)
	if !ok {
		return []Bucket{a.bucket}
	}
	for _, c := range several.Replicas() {
		list = append(list, c)
	}
	return list
}

// isCorrupt reports whether err means that an object has other bytes than it should.
func isCorrupt(err error) bool {
	return errors.Is(err, ErrCorrupt) || errors.Is(err, ErrFormat) || errors.Is(err, ErrHeaderMismatch)
}

// tryEachReplica calls read with the backends that may have a copy of an item, until it succeeds. read
// also reports whether another copy could help. The error is that of the copy that says most: a
// store that did not answer may have a good one.
func (a *Archive) tryEachReplica(
	ctx context.Context, item ObjectInfo, read func(from Bucket) (again bool, err error),
) error {
	var failed error
	altered := map[BackendReplica]error{}
	for _, from := range a.replicas() {
		again, err := read(from)
		if err == nil {
			for c, err := range altered {
				c.MarkCorrupt(a.prefix+item.Name, err)
			}
		}
		if err == nil || !again || ctx.Err() != nil {
			return err
		}
		if c, ok := from.(BackendReplica); ok && isCorrupt(err) {
			altered[c] = err
		}
		if failed == nil || errors.Is(failed, ErrNotFound) || errors.Is(err, ErrUnavailable) {
			failed = err
		}
	}
	return failed
}

// fixedContentBucket is a Bucket whose objects can be opened, and all have the same content.
type fixedContentBucket struct {
	Bucket
	data io.ReaderAt
	size int64
}

func (c fixedContentBucket) Open(_ context.Context, name string) (io.ReadCloser, Object, error) {
	return io.NopCloser(io.NewSectionReader(c.data, 0, c.size)), Object{Name: name, Size: c.size}, nil
}
