package snapshot

import (
	"context"
	"io"
)

// Guard returns a Bucket that calls mayWrite before each request that could change b. If mayWrite
// returns an error, the request fails with it and does not reach b. Reading is not affected.
func Guard(b Bucket, mayWrite func() error) Bucket { return guarded{b, mayWrite} }

type guarded struct {
	Bucket
	mayWrite func() error
}

func (g guarded) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	if err := g.mayWrite(); err != nil {
		return err
	}
	return g.Bucket.Create(ctx, name, size, body)
}

func (g guarded) Delete(ctx context.Context, name string) error {
	if err := g.mayWrite(); err != nil {
		return err
	}
	return g.Bucket.Delete(ctx, name)
}

// Exclusive implements the interface Exclusive. It counts as a write, because it may store probes.
func (g guarded) Exclusive(ctx context.Context, prefix string) error {
	if err := g.mayWrite(); err != nil {
		return err
	}
	b, ok := g.Bucket.(Exclusive)
	if !ok {
		return ErrNotExclusive
	}
	return b.Exclusive(ctx, prefix)
}
