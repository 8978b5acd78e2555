package s3api

import (
	"errors"
	"io"
	"math"

	"github.com/versity/versitygw/s3err"
)

// maxFramingBytesPerRead is the number of bytes that one read of a body may take besides its content. The library
// would keep a trailer of any length in memory.
const maxFramingBytesPerRead = 256 << 10

// uploadBody returns the body of an upload, and its size.
func (c *authorizedRequest) uploadBody(body io.Reader, size int64) (io.Reader, int64, error) {
	body = revocableReader{io.NopCloser(requestBody{body, limitedConnOf(c.httpCtx)}), c}
	if c.httpCtx.IsPost() {
		return c.readFormFile(body)
	}
	return body, size, nil
}

// requestBody is a body that is read from a connection. It limits the framing, and returns errors of S3.
type requestBody struct {
	io.Reader
	conn *limitedConn
}

func (b requestBody) Read(p []byte) (int, error) {
	b.conn.remainingReadBytes = int64(2*len(p) + maxFramingBytesPerRead)
	n, err := b.Reader.Read(p)
	b.conn.remainingReadBytes = math.MaxInt64
	if _, known := errors.AsType[s3err.S3Error](err); err != nil && err != io.EOF && !known {
		err = s3err.GetAPIError(s3err.ErrIncompleteBody)
	}
	return n, err
}
