package mux

import (
	"crypto/tls"
	"errors"
	"math/rand/v2"
	"net"
	"sync"
	"time"
)

// Conn is an authenticated connection.
type Conn struct {
	*tls.Conn
	peerID            string
	mux               *Mux
	isRaft            bool // carries Raft's messages
	isRequestResponse bool // dialed, and not for gRPC: each request waits for the answer to the previous one
	maxAgeTimer       *time.Timer
	stopCertWatch     func() // stops watching the other side's certificate; nil: the listener watches it

	once sync.Once
	err  error

	mu                sync.Mutex // guards the fields below, which only a connection with isRequestResponse uses
	isExpired         bool       // the next request must close the connection
	isBetweenRequests bool       // the last operation was a read
}

// asNetConn converts the result of a dial. A nil *Conn in a net.Conn would not be nil.
func asNetConn(c *Conn, err error) (net.Conn, error) {
	if err != nil {
		return nil, err
	}
	return c, nil
}

var errConnExpired = errors.New("the connection reached its maximum age; reconnecting")

// Close closes the connection without a TLS alert, because a peer that does not read could delay
// the alert.
func (c *Conn) Close() error {
	c.once.Do(func() {
		c.mux.untrackConn(c) // waits until trackConn has set the fields
		c.maxAgeTimer.Stop()
		if c.stopCertWatch != nil {
			c.stopCertWatch()
		}
		c.err = c.NetConn().Close()
	})
	return c.err
}

// closeIfNotMember closes a connection for Raft when the other side is not a member. The library itself
// believes every sender.
func (c *Conn) closeIfNotMember() error {
	if !c.isRaft || c.mux.directory.IsMember(c.peerID) {
		return nil
	}
	_ = c.Close()
	return notMemberError(c.peerID)
}

// Read drops what arrives for Raft after the sender was removed.
func (c *Conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if refused := c.closeIfNotMember(); refused != nil {
		return 0, refused
	}
	if c.isRequestResponse {
		c.mu.Lock()
		c.isBetweenRequests = true
		c.mu.Unlock()
	}
	return n, err
}

// Write refuses to begin another request on a connection that is due for replacement. No part of
// the request was sent, and the library dials again after the error.
func (c *Conn) Write(b []byte) (int, error) {
	if err := c.closeIfNotMember(); err != nil {
		return 0, err
	}
	if c.isRequestResponse {
		c.mu.Lock()
		due := c.isExpired && c.isBetweenRequests
		c.isBetweenRequests = false
		c.mu.Unlock()
		if due {
			_ = c.Close()
			return 0, errConnExpired
		}
	}
	return c.Conn.Write(b)
}

func (p *Mux) trackConn(t *tls.Conn, id string, isInbound bool) (*Conn, error) {
	protocol := t.ConnectionState().NegotiatedProtocol
	c := &Conn{
		Conn:              t,
		peerID:            id,
		mux:               p,
		isRaft:            protocol == alpnRaft,
		isRequestResponse: !isInbound && protocol != alpnRPC,
	}
	age := p.MaxConnAge*4/5 + time.Duration(rand.Int64N(int64(p.MaxConnAge*2/5)+1)) // ± 20 %
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		_ = t.NetConn().Close()
		return nil, net.ErrClosed
	}
	if !c.isRequestResponse {
		// The other side or gRPC normally replaces the connection earlier.
		c.maxAgeTimer = time.AfterFunc(2*age, func() { _ = c.Close() })
	} else {
		c.maxAgeTimer = time.AfterFunc(age, func() {
			c.mu.Lock()
			c.isExpired = true
			c.mu.Unlock()
		})
	}
	if !isInbound {
		c.stopCertWatch = p.connLimiter.WatchCert(t.ConnectionState(), func() { _ = c.Close() })
	}
	p.conns[c] = struct{}{}
	return c, nil
}

func (p *Mux) untrackConn(c *Conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.conns, c)
}
