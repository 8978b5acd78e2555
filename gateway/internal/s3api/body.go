package s3api

import (
	"bytes"
	"errors"
	"io"
	"math"
	"mime"
	"time"

	"github.com/versity/versitygw/s3err"

	"github.com/spike-ha/spike-ha/internal/connlimit"
)

// maxFramingBytes is the number of bytes that one read of a body may take besides its content. The library
// would keep a trailer of any length in memory.
const maxFramingBytes = 256 << 10

// uploadBody returns the body of an upload, and its size.
func (c *authorizedRequest) uploadBody(body io.Reader, size int64) (io.Reader, int64, error) {
	body = idleTimeoutBody{body, connlimit.UnderlyingConn(c.httpCtx.Conn()).(*limitedConn)}
	if !c.httpCtx.IsPost() {
		return body, size, nil
	}
	// The library takes the fields after a form's file for a part of that file. admitRequest has limited the size.
	_, params, _ := mime.ParseMediaType(string(c.httpCtx.Request.Header.ContentType())) // the library has checked it
	rest, err := io.ReadAll(body)
	file, _, _ := bytes.Cut(rest, []byte("\r\n--"+params["boundary"]+"\r\n"))
	return bytes.NewReader(file), int64(len(file)), err
}

// idleTimeoutBody is a streamed body. It may take any time, as long as bytes arrive.
type idleTimeoutBody struct {
	io.Reader
	conn *limitedConn
}

func (a idleTimeoutBody) Read(p []byte) (int, error) {
	_ = a.conn.SetReadDeadline(time.Now().Add(clientIdleTimeout)) // if it fails, so does the read
	a.conn.readBudget = int64(2*len(p) + maxFramingBytes)
	n, err := a.Reader.Read(p)
	a.conn.readBudget = math.MaxInt64
	if _, known := errors.AsType[s3err.S3Error](err); err != nil && err != io.EOF && !known {
		err = s3err.GetAPIError(s3err.ErrIncompleteBody)
	}
	return n, err
}
