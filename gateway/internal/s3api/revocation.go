package s3api

import (
	"io"
	"time"
)

// A transfer can take hours. It checks its key and its grant at each step, because these are in memory. It reads its
// bucket's policy again when that is older than one of these times.
const (
	maxPolicyAgeInTransfer = 10 * time.Second
	maxPolicyAgeAtCommit   = time.Second
)

// checkNotRevoked returns an error if the request has lost its right. If the caller's grant or the bucket's policy has
// changed, it decides and records again.
func (c *authorizedRequest) checkNotRevoked(maxPolicyAge time.Duration) error {
	caller, err := c.currentCaller(c.httpCtx)
	if err != nil {
		return err
	}
	hasChanged := caller != c.caller
	if time.Since(c.policyReadAt) > maxPolicyAge {
		c.httpCtx.RemoveUserValue(cachedBucketContextKey{})
		// If the bucket or the catalog is gone, a commit fails by itself.
		if b, err := c.lookupBucket(c.httpCtx, c.requestedBucketName); err == nil && b.ID == c.bucket.ID {
			hasChanged, c.bucket = hasChanged || b.Policy != c.bucket.Policy ||
				b.PublicAccessBlock != c.bucket.PublicAccessBlock, b
		}
		c.policyReadAt = time.Now()
	}
	if c.caller = caller; hasChanged {
		c.revocationErr = c.authorize(c.action)
	}
	return c.revocationErr
}

// revocableReader is the content of an upload or a download. It fails once its request has lost its right.
type revocableReader struct {
	io.ReadCloser
	request *authorizedRequest
}

func (r revocableReader) Read(p []byte) (int, error) {
	if err := r.request.checkNotRevoked(maxPolicyAgeInTransfer); err != nil {
		return 0, err
	}
	return r.ReadCloser.Read(p)
}

// WriteTo implements io.WriterTo, so that a download still writes whole chunks.
func (r revocableReader) WriteTo(w io.Writer) (int64, error) {
	return io.Copy(revocableWriter{w, r.request}, r.ReadCloser)
}

type revocableWriter struct {
	io.Writer
	request *authorizedRequest
}

func (w revocableWriter) Write(p []byte) (int, error) {
	if err := w.request.checkNotRevoked(maxPolicyAgeInTransfer); err != nil {
		return 0, err
	}
	return w.Writer.Write(p)
}
