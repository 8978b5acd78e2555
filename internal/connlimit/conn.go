package connlimit

import (
	"container/list"
	"errors"
	"net"
	"os"
	"sync/atomic"
	"time"
)

// conn is the TCP connection below an accepted connection.
type conn struct {
	net.Conn
	gate *Gate
	from source
	line chan struct{} // see queue.line; nil if the address is preferred
	who  string        // set before the connection has a place

	// These fields belong to the goroutine of the handshake.
	shaking  bool
	slot     chan struct{} // place in computing that the handshake has; nil: none
	received int

	touched atomic.Int64 // time at which data was last received, or a request ended
	busy    atomic.Bool  // whether a request is in progress
	closed  atomic.Bool
	ours    atomic.Bool // whether the handshake waits for this process, and not for the client

	// The mutex of the gate guards these fields.
	gone   bool
	number uint64        // order of acceptance
	turn   *list.Element // place among the unfinished handshakes
	places *places
	stop   func() // ends the watch over its certificate
}

func (c *conn) touch() { c.touched.Store(time.Now().UnixNano()) }

// Read lets other handshakes use the processor while this one waits for its client.
func (c *conn) Read(b []byte) (int, error) {
	if !c.shaking {
		n, err := c.Conn.Read(b)
		c.touch()
		return n, err
	}
	c.rest()
	c.ours.Store(false)
	n, err := c.Conn.Read(b)
	c.ours.Store(true)
	if c.received += n; c.received > handshakeBytes {
		return 0, errors.New("the handshake is too long")
	}
	if err == nil {
		err = c.compute()
	}
	return n, err
}

func (c *conn) Write(b []byte) (int, error) {
	if !c.shaking {
		return c.Conn.Write(b)
	}
	c.rest()
	n, err := c.Conn.Write(b)
	if err == nil {
		err = c.compute()
	}
	return n, err
}

// compute waits until the handshake may use the processor.
func (c *conn) compute() error {
	slot := c.gate.computing[1]
	if c.line != nil {
		c.line <- struct{}{}
		slot = c.gate.computing[0]
	}
	slot <- struct{}{}
	c.slot = slot
	if c.closed.Load() { // dropped meanwhile
		return net.ErrClosed
	}
	return nil
}

func (c *conn) rest() {
	if c.slot == nil {
		return
	}
	<-c.slot
	c.slot = nil
	if c.line != nil {
		<-c.line
	}
}

// failure returns the reason to count for a handshake that ended with err.
func (c *conn) failure(err error) reason {
	if c.received == 0 && !errors.Is(err, os.ErrDeadlineExceeded) {
		return left
	}
	return unproven
}

// follow records how to end the watch over the certificate.
func (c *conn) follow(stop func()) {
	c.gate.mu.Lock()
	gone := c.gone
	c.stop = stop
	c.gate.mu.Unlock()
	if gone {
		stop()
	}
}

// Close returns an error if the connection was already closed.
func (c *conn) Close() error {
	if c.closed.Swap(true) {
		return net.ErrClosed
	}
	g := c.gate
	g.mu.Lock()
	c.gone = true
	g.unfinished.remove(c)
	if c.places != nil {
		c.places.leave(c)
	}
	stop := c.stop
	g.mu.Unlock()
	if stop != nil {
		stop()
	}
	return c.Conn.Close()
}
