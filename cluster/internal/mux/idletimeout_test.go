package mux

import (
	"errors"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

// Bytes in the socket count as progress too. The wait for an answer continues while the other side
// reads, and ends when it stops.
func TestDeadlineExtendsWhileSocketDrains(t *testing.T) {
	t.Parallel()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Must(t, err)
	defer func() { _ = ln.Close() }()
	raw, err := net.Dial("tcp", ln.Addr().String())
	testkit.Must(t, err)
	defer func() { _ = raw.Close() }()
	testkit.Must(t, raw.(*net.TCPConn).SetWriteBuffer(1<<20))
	other, err := ln.Accept()
	testkit.Must(t, err)
	defer func() { _ = other.Close() }()
	testkit.Must(t, other.(*net.TCPConn).SetReadBuffer(64<<10))

	const timeout, size = time.Second, 1 << 20
	go func() {
		for left := int64(size); left > 0; left -= size / 16 {
			time.Sleep(timeout / 4) // the narrow link: bytes move four times within the timeout
			_, _ = io.CopyN(io.Discard, other, size/16)
		}
		_, _ = other.Write([]byte("taken"))
	}()
	c := &idleTimeoutConn{Conn: raw}
	testkit.Must(t, c.SetDeadline(time.Now().Add(timeout)))
	_, err = c.Write(make([]byte, size))
	testkit.Must(t, err)
	answer := make([]byte, 5)
	if _, err := io.ReadFull(c, answer); err != nil {
		t.Errorf("the answer was not awaited: %v", err)
	}
	if _, err := c.Read(answer); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("nothing moves, and the wait ends with %v", err)
	}
}
