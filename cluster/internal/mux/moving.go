package mux

import (
	"errors"
	"net"
	"os"
	"time"
)

// movingConn extends its deadline while bytes move. When a deadline is set, the time until then
// becomes the longest time in which no byte may move.
//
// A fixed deadline would fail for a follower on a narrow link. A message that takes longer than the
// deadline would be sent again and again. Only one goroutine at a time uses a movingConn, for a
// request and its answer.
type movingConn struct {
	net.Conn
	patience time.Duration // longest time without progress; 0: no limit
	unacked  int           // bytes in flight at the last look; -1: no look since a long write
}

// longWrite is larger than a heartbeat, so that the wait for the answer to a heartbeat is not
// extended.
const longWrite = 4 << 10

func (c *movingConn) SetDeadline(t time.Time) error {
	c.patience = 0
	if !t.IsZero() {
		c.patience = max(time.Until(t), 1)
	}
	return c.Conn.SetDeadline(t)
}

// extend moves the deadline to the full patience from now.
func (c *movingConn) extend() {
	if c.patience > 0 {
		_ = c.Conn.SetDeadline(time.Now().Add(c.patience))
	}
}

func (c *movingConn) Write(b []byte) (int, error) {
	if len(b) > longWrite {
		c.unacked = -1
	}
	written := 0
	for {
		n, err := c.Conn.Write(b[written:])
		written += n
		if err != nil && (!errors.Is(err, os.ErrDeadlineExceeded) || n == 0 && !c.moved()) {
			return written, err
		}
		c.extend()
		if err == nil {
			return written, nil
		}
	}
}

func (c *movingConn) Read(b []byte) (int, error) {
	for {
		n, err := c.Conn.Read(b)
		if n == 0 && errors.Is(err, os.ErrDeadlineExceeded) && c.moved() {
			c.extend()
			continue
		}
		if n > 0 {
			c.extend()
		}
		return n, err
	}
}

// moved reports whether the other side has acknowledged bytes since the last look. A successful
// write does not show that, because a socket accepts megabytes at once and sends them as fast as
// the link allows.
func (c *movingConn) moved() bool {
	before := c.unacked
	c.unacked = unacked(c.Conn)
	return c.unacked >= 0 && (before < 0 || c.unacked < before)
}
