package connlimit

import (
	"container/list"
	"errors"
	"net"
	"os"
	"sync/atomic"
	"time"
)

// trackedConn is the TCP connection below an accepted connection.
type trackedConn struct {
	net.Conn
	listener           *Listener
	origin             clientOrigin
	originCPUSemaphore chan struct{} // see handshakeQueue.cpuSemaphore; nil if the address is preferred
	identity           string        // set before the connection has a slot

	// These fields belong to the goroutine of the handshake.
	isHandshaking          bool
	heldCPUSemaphore       chan struct{} // element of cpuSlots that the handshake has; nil: none
	handshakeBytesReceived int

	lastActiveNanos    atomic.Int64 // time at which data was last received, or a request ended
	isServingRequest   atomic.Bool  // whether a request is in progress
	closed             atomic.Bool
	isWaitingForServer atomic.Bool // whether the handshake waits for this process, and not for the client

	// The mutex of the listener guards these fields.
	isRemovedFromListener bool
	acceptOrder           uint64        // order of acceptance
	queueElement          *list.Element // entry among the pending handshakes
	slotPool              *connSlots
	stopCertWatch         func() // ends the watch over its certificate
}

func (c *trackedConn) markActive() { c.lastActiveNanos.Store(time.Now().UnixNano()) }

// Read lets other handshakes use the processor while this one waits for its client.
func (c *trackedConn) Read(b []byte) (int, error) {
	if !c.isHandshaking {
		n, err := c.Conn.Read(b)
		c.markActive()
		return n, err
	}
	c.releaseHandshakeCPU()
	c.isWaitingForServer.Store(false)
	n, err := c.Conn.Read(b)
	c.isWaitingForServer.Store(true)
	if c.handshakeBytesReceived += n; c.handshakeBytesReceived > maxHandshakeBytes {
		return 0, errors.New("the TLS handshake exceeds the size limit")
	}
	if err == nil {
		err = c.acquireHandshakeCPU()
	}
	return n, err
}

func (c *trackedConn) Write(b []byte) (int, error) {
	if !c.isHandshaking {
		return c.Conn.Write(b)
	}
	c.releaseHandshakeCPU()
	n, err := c.Conn.Write(b)
	if err == nil {
		err = c.acquireHandshakeCPU()
	}
	return n, err
}

// acquireHandshakeCPU waits until the handshake may use the processor.
func (c *trackedConn) acquireHandshakeCPU() error {
	slot := c.listener.handshakeCPUSemaphores[1]
	if c.originCPUSemaphore != nil {
		c.originCPUSemaphore <- struct{}{}
		slot = c.listener.handshakeCPUSemaphores[0]
	}
	slot <- struct{}{}
	c.heldCPUSemaphore = slot
	if c.closed.Load() { // dropped meanwhile
		return net.ErrClosed
	}
	return nil
}

func (c *trackedConn) releaseHandshakeCPU() {
	if c.heldCPUSemaphore == nil {
		return
	}
	<-c.heldCPUSemaphore
	c.heldCPUSemaphore = nil
	if c.originCPUSemaphore != nil {
		<-c.originCPUSemaphore
	}
}

// handshakeFailureReason returns the reason to count for a handshake that ended with err.
func (c *trackedConn) handshakeFailureReason(err error) rejectReason {
	if c.handshakeBytesReceived == 0 && !errors.Is(err, os.ErrDeadlineExceeded) {
		return reasonClientClosed
	}
	return reasonHandshakeFailed
}

// setCertWatch records how to end the watch over the certificate.
func (c *trackedConn) setCertWatch(stop func()) {
	c.listener.mu.Lock()
	gone := c.isRemovedFromListener
	c.stopCertWatch = stop
	c.listener.mu.Unlock()
	if gone {
		stop()
	}
}

// Close returns an error if the connection was already closed.
func (c *trackedConn) Close() error {
	if c.closed.Swap(true) {
		return net.ErrClosed
	}
	g := c.listener
	g.mu.Lock()
	c.isRemovedFromListener = true
	g.pendingHandshakes.remove(c)
	if c.slotPool != nil {
		c.slotPool.release(c)
	}
	stop := c.stopCertWatch
	g.mu.Unlock()
	if stop != nil {
		stop()
	}
	return c.Conn.Close()
}
