package mux

import (
	"errors"
	"net"
	"os"
	"time"
)

// idleTimeoutConn extends its deadline while bytes move. When a deadline is set, the time until then
// becomes the longest time in which no byte may move.
//
// A fixed deadline would fail for a follower on a narrow link. A message that takes longer than the
// deadline would be sent again and again. Only one goroutine at a time uses a idleTimeoutConn, for a
// request and its answer.
type idleTimeoutConn struct {
	net.Conn
	idleTimeout      time.Duration // longest time without progress; 0: no limit
	lastUnackedBytes int           // bytes in flight at the last check; -1: no check since a long write
}

// deadlineExtendingWriteBytes is larger than a heartbeat, so that the wait for the answer to a heartbeat is not
// extended.
const deadlineExtendingWriteBytes = 4 << 10

func (c *idleTimeoutConn) SetDeadline(t time.Time) error {
	c.idleTimeout = 0
	if !t.IsZero() {
		c.idleTimeout = max(time.Until(t), 1)
	}
	return c.Conn.SetDeadline(t)
}

// extendDeadline moves the deadline to the full idle timeout from now.
func (c *idleTimeoutConn) extendDeadline() {
	if c.idleTimeout > 0 {
		_ = c.Conn.SetDeadline(time.Now().Add(c.idleTimeout))
	}
}

func (c *idleTimeoutConn) Write(b []byte) (int, error) {
	if len(b) > deadlineExtendingWriteBytes {
		c.lastUnackedBytes = -1
	}
	written := 0
	for {
		n, err := c.Conn.Write(b[written:])
		written += n
		if err != nil && (!errors.Is(err, os.ErrDeadlineExceeded) || n == 0 && !c.hasAckProgress()) {
			return written, err
		}
		c.extendDeadline()
		if err == nil {
			return written, nil
		}
	}
}

func (c *idleTimeoutConn) Read(b []byte) (int, error) {
	for {
		n, err := c.Conn.Read(b)
		if n == 0 && errors.Is(err, os.ErrDeadlineExceeded) && c.hasAckProgress() {
			c.extendDeadline()
			continue
		}
		if n > 0 {
			c.extendDeadline()
		}
		return n, err
	}
}

// hasAckProgress reports whether the other side has acknowledged bytes since the last check. A successful
// write does not show that, because a socket accepts megabytes at once and sends them as fast as
// the link allows.
func (c *idleTimeoutConn) hasAckProgress() bool {
	before := c.lastUnackedBytes
	c.lastUnackedBytes = unackedBytes(c.Conn)
	return c.lastUnackedBytes >= 0 && (before < 0 || c.lastUnackedBytes < before)
}
