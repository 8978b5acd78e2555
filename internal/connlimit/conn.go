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
	listener       *Listener
	origin         clientOrigin
	originCPUSlots chan struct{} // see handshakeQueue.cpuSlots; nil if the address is preferred
	identity       string        // set before the connection has a slot

	// These fields belong to the goroutine of the handshake.
	isHandshaking bool
	cpuSlot       chan struct{} // element of cpuSlots that the handshake has; nil: none
	receivedBytes int

	lastActive         atomic.Int64 // time at which data was last received, or a request ended
	isBusy             atomic.Bool  // whether a request is in progress
	closed             atomic.Bool
	isWaitingForServer atomic.Bool // whether the handshake waits for this process, and not for the client

	// The mutex of the listener guards these fields.
	isRemoved     bool
	acceptOrder   uint64        // order of acceptance
	queueElement  *list.Element // entry among the pending handshakes
	slots         *connSlots
	stopCertWatch func() // ends the watch over its certificate
}

func (c *trackedConn) markActive() { c.lastActive.Store(time.Now().UnixNano()) }

// Read lets other handshakes use the processor while this one waits for its client.
func (c *trackedConn) Read(b []byte) (int, error) {
	if !c.isHandshaking {
		n, err := c.Conn.Read(b)
		c.markActive()
		return n, err
	}
	c.releaseCPU()
	c.isWaitingForServer.Store(false)
	n, err := c.Conn.Read(b)
	c.isWaitingForServer.Store(true)
	if c.receivedBytes += n; c.receivedBytes > maxHandshakeBytes {
		return 0, errors.New("the TLS handshake exceeds the size limit")
	}
	if err == nil {
		err = c.acquireCPU()
	}
	return n, err
}

func (c *trackedConn) Write(b []byte) (int, error) {
	if !c.isHandshaking {
		return c.Conn.Write(b)
	}
	c.releaseCPU()
	n, err := c.Conn.Write(b)
	if err == nil {
		err = c.acquireCPU()
	}
	return n, err
}

// acquireCPU waits until the handshake may use the processor.
func (c *trackedConn) acquireCPU() error {
	slot := c.listener.cpuSlots[1]
	if c.originCPUSlots != nil {
		c.originCPUSlots <- struct{}{}
		slot = c.listener.cpuSlots[0]
	}
	slot <- struct{}{}
	c.cpuSlot = slot
	if c.closed.Load() { // dropped meanwhile
		return net.ErrClosed
	}
	return nil
}

func (c *trackedConn) releaseCPU() {
	if c.cpuSlot == nil {
		return
	}
	<-c.cpuSlot
	c.cpuSlot = nil
	if c.originCPUSlots != nil {
		<-c.originCPUSlots
	}
}

// handshakeFailureReason returns the reason to count for a handshake that ended with err.
func (c *trackedConn) handshakeFailureReason(err error) rejectReason {
	if c.receivedBytes == 0 && !errors.Is(err, os.ErrDeadlineExceeded) {
		return reasonClientClosed
	}
	return reasonHandshakeFailed
}

// setCertWatch records how to end the watch over the certificate.
func (c *trackedConn) setCertWatch(stop func()) {
	c.listener.mu.Lock()
	gone := c.isRemoved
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
	c.isRemoved = true
	g.pendingHandshakes.remove(c)
	if c.slots != nil {
		c.slots.release(c)
	}
	stop := c.stopCertWatch
	g.mu.Unlock()
	if stop != nil {
		stop()
	}
	return c.Conn.Close()
}
