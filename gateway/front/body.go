package front

import (
	"bytes"
	"errors"
	"io"
	"math"
	"mime"
	"net"
	"time"

	"github.com/versity/versitygw/s3err"

	"github.com/spike-ha/spike-ha/internal/gate"
)

// maxFraming is the number of bytes that one read of a body may take besides its content. The library
// would keep a trailer of any length in memory.
const maxFraming = 256 << 10

// content returns the body of an upload, and its size.
func (c *call) content(body io.Reader, size int64) (io.Reader, int64, error) {
	body = arriving{body, gate.Accepted(c.request.Conn()).(*connection)}
	if !c.request.IsPost() {
		return body, size, nil
	}
	// The library takes the fields after a form's file for a part of that file. admit has limited the size.
	_, params, _ := mime.ParseMediaType(string(c.request.Request.Header.ContentType())) // the library has checked it
	rest, err := io.ReadAll(body)
	file, _, _ := bytes.Cut(rest, []byte("\r\n--"+params["boundary"]+"\r\n"))
	return bytes.NewReader(file), int64(len(file)), err
}

// arriving is a streamed body. It may take any time, as long as bytes arrive.
type arriving struct {
	io.Reader
	conn *connection
}

func (a arriving) Read(p []byte) (int, error) {
	_ = a.conn.SetReadDeadline(time.Now().Add(clientPatience)) // if it fails, so does the read
	a.conn.allowance = int64(2*len(p) + maxFraming)
	n, err := a.Reader.Read(p)
	a.conn.allowance = math.MaxInt64
	if _, known := errors.AsType[s3err.S3Error](err); err != nil && err != io.EOF && !known {
		err = s3err.GetAPIError(s3err.ErrIncompleteBody)
	}
	return n, err
}

// listener accepts connections with limits.
type listener struct{ net.Listener }

func (l listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &connection{c, math.MaxInt64}, nil
}

// connection fails when the client sends more than its allowance, or takes no bytes for a while.
type connection struct {
	net.Conn
	allowance int64 // bytes that may still be read; owned by the goroutine that serves the connection
}

func (c *connection) Read(p []byte) (int, error) {
	if c.allowance <= 0 {
		return 0, errors.New("the body has too many bytes that are not content")
	}
	n, err := c.Conn.Read(p)
	c.allowance -= int64(n)
	return n, err
}

func (c *connection) Write(p []byte) (int, error) {
	_ = c.SetWriteDeadline(time.Now().Add(4 * clientPatience)) // if it fails, so does the write
	return c.Conn.Write(p)
}
