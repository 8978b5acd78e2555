package snapshot

import (
	"context"
	"io"
)

// WithWriteGuard returns a Bucket that calls mayWrite before each request that could change b. If mayWrite
// returns an error, the request fails with it and does not reach b. Reading is not affected.
func WithWriteGuard(b Bucket, mayWrite func() error) Bucket { return guardedBucket{b, mayWrite} }

type guardedBucket struct {
	Bucket
	mayWrite func() error
}

func (g guardedBucket) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	if err := g.mayWrite(); err != nil {
		return err
	}
	return g.Bucket.Create(ctx, name, size, body)
}

func (g guardedBucket) Delete(ctx context.Context, name string) error {
	if err := g.mayWrite(); err != nil {
		return err
	}
	return g.Bucket.Delete(ctx, name)
}

// CheckExclusiveCreate implements the interface CheckExclusiveCreate. It counts as a write, because it may store
// probes.
func (g guardedBucket) CheckExclusiveCreate(ctx context.Context, prefix string) error {
	if err := g.mayWrite(); err != nil {
		return err
	}
	b, ok := g.Bucket.(ExclusiveCreator)
	if !ok {
		return ErrNoConditionalPut
	}
	return b.CheckExclusiveCreate(ctx, prefix)
}
