package s3

import (
	"context"
	"net/url"
	"time"
)

// OpenQuick is Open with short time limits.
func OpenQuick(ctx context.Context, u *url.URL, silence time.Duration) (*Bucket, error) {
	return open(ctx, u, retryPolicy{maxAttempts: 4, maxBackoff: 10 * time.Millisecond, idleTimeout: silence})
}
