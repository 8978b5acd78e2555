package snapshot

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"regexp"
	"time"
)

// Errors of a Bucket, to be tested with errors.Is.
var (
	// ErrExists means that there is a complete object with that name. Nothing was changed.
	ErrExists = errors.New("snapshot: an object with this name already exists")
	// ErrNotFound means that there is no object with that name.
	ErrNotFound = errors.New("snapshot: object not found")
	// ErrRetentionLocked means that a retention rule or a lock of the backend protects the object.
	ErrRetentionLocked = errors.New("snapshot: the object is protected by the backend's retention policy")
	// ErrUnavailable means that the backend did not answer, or cannot serve the request now. It may
	// have carried out the request.
	ErrUnavailable = errors.New("snapshot: the storage backend is unavailable")
	// ErrForbidden means that the credentials do not allow the request.
	ErrForbidden = errors.New(
		"snapshot: the storage backend denied the request; check the credentials and their policy")
	// ErrInvalidObjectName means that no object can have that name.
	ErrInvalidObjectName = errors.New("snapshot: invalid object name")
)

// maxObjectNameLen is the limit of S3.
const maxObjectNameLen = 1024

var objectNamePattern = regexp.MustCompile(`^[A-Za-z0-9_-][A-Za-z0-9._-]*(/[A-Za-z0-9_-][A-Za-z0-9._-]*)*$`)

// ValidateObjectName returns an ErrInvalidObjectName if no object in any bucket can have this name.
func ValidateObjectName(name string) error {
	if len(name) > maxObjectNameLen || !objectNamePattern.MatchString(name) {
		return fmt.Errorf("%w: %.100q", ErrInvalidObjectName, name)
	}
	return nil
}

// Object describes an object in a bucket.
type Object struct {
	Name     string
	Size     int64
	Modified time.Time // by the backend's clock
}

// Bucket stores immutable objects. A name consists of segments of letters, digits and .-_, joined
// by slashes. No segment begins with a dot. Other names give ErrInvalidObjectName.
//
// Implementations are safe for concurrent use and respect the context. They retry requests when the
// store asks for it. They never leave a partial object under its name. Errors other than the named
// ones wrap ErrUnavailable or ErrForbidden.
type Bucket interface {
	// Create stores size bytes of body under a new name. ErrExists means that the name is taken. An
	// earlier attempt of the same call may have taken it, if its answer was lost. A caller that
	// must know this reads the object.
	Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error
	// Open reads an object. The caller closes it. The reader returns an error if bytes were lost in
	// transit. It may not notice bytes that the backend has changed; an Archive notices them. Error:
	// ErrNotFound.
	Open(ctx context.Context, name string) (io.ReadCloser, Object, error)
	// List returns all objects whose names begin with prefix, in the order of their names. It skips
	// names up to and including after.
	List(ctx context.Context, prefix, after string) iter.Seq2[Object, error]
	// Delete removes an object. A missing object is not an error. A backend with versions only hides
	// the object. Error: ErrRetentionLocked.
	Delete(ctx context.Context, name string) error
	// String returns the bucket's URL without credentials, for people.
	String() string
}
