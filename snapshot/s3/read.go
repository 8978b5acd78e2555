package s3

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/cenkalti/backoff/v5"

	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/snapshot"
)

// Open implements snapshot.Bucket. If the connection breaks, the reader continues from the same
// position, as long as the object is unchanged in the backend.
func (b *Bucket) Open(ctx context.Context, name string) (io.ReadCloser, snapshot.Object, error) {
	if err := snapshot.ValidateObjectName(name); err != nil {
		return nil, snapshot.Object{}, err
	}
	out, err := b.client.GetObject(ctx, &s3.GetObjectInput{Bucket: &b.bucketName, Key: &name})
	if err != nil {
		return nil, snapshot.Object{}, b.translateError(ctx, err)
	}
	size := aws.ToInt64(out.ContentLength)
	r := &resumingReader{bucket: b, ctx: ctx, name: name, etag: aws.ToString(out.ETag), body: out.Body, size: size}
	// Each delay is random between zero and twice the interval, like those of the SDK.
	r.backoff = backoff.ExponentialBackOff{
		InitialInterval:     min(time.Second, b.retryPolicy.maxBackoff) / 2,
		MaxInterval:         b.retryPolicy.maxBackoff / 2,
		Multiplier:          2,
		RandomizationFactor: 1,
	}
	return r, snapshot.Object{Name: name, Size: size, Modified: aws.ToTime(out.LastModified)}, nil
}

// resumingReader reads one object, with as many requests as necessary.
type resumingReader struct {
	bucket              *Bucket
	ctx                 context.Context // context of Open, whose caller reads
	name                string
	etag                string
	body                io.ReadCloser
	offset, size        int64
	consecutiveFailures int // consecutive requests that returned no data
	backoff             backoff.ExponentialBackOff
}

func (r *resumingReader) Read(p []byte) (int, error) {
	for {
		n, err := r.body.Read(p)
		r.offset += int64(n)
		switch {
		case n > 0:
			r.consecutiveFailures = 0
			r.backoff.Reset()
			if r.offset > r.size {
				return 0, fmt.Errorf("%w: the response is longer than its Content-Length", snapshot.ErrUnavailable)
			}
			return n, nil // the next Read returns the error again
		case err == nil:
			return 0, nil
		case r.offset == r.size && errors.Is(err, io.EOF):
			return 0, io.EOF
		}
		if err := r.resume(err); err != nil {
			return 0, err
		}
	}
}

// resume requests the rest of the object.
func (r *resumingReader) resume(cause error) error {
	cause = fmt.Errorf("%w: the response ended after %d of %d bytes",
		r.bucket.translateError(r.ctx, cause), r.offset, r.size)
	r.consecutiveFailures++
	if r.ctx.Err() != nil || r.etag == "" || r.consecutiveFailures >= r.bucket.retryPolicy.maxAttempts {
		return cause
	}
	if !wait.Sleep(r.ctx, r.backoff.NextBackOff()) {
		return cause
	}
	out, err := r.bucket.client.GetObject(r.ctx, &s3.GetObjectInput{
		Bucket:  &r.bucket.bucketName,
		Key:     &r.name,
		IfMatch: &r.etag,
		Range:   aws.String(fmt.Sprintf("bytes=%d-", r.offset)),
	})
	if err != nil {
		// The precondition If-Match failed.
		if err = r.bucket.translateError(r.ctx, err); errors.Is(err, snapshot.ErrExists) {
			err = snapshot.ErrNotFound
		}
		return fmt.Errorf("%w; failed to resume the download: %w", cause, err)
	}
	if want := fmt.Sprintf("bytes %d-%d/%d", r.offset, r.size-1, r.size); aws.ToString(out.ContentRange) != want {
		out.Body.Close()
		return cause
	}
	r.body.Close()
	r.body = out.Body
	return nil
}

func (r *resumingReader) Close() error { return r.body.Close() }
