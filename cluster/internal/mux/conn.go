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
	id       string
	port     *Port
	raft     bool // carries Raft's messages
	oneByOne bool // dialled, and not for gRPC: each request waits for the answer to the previous one
	old      *time.Timer
	watched  func() // stops watching the other side's certificate; nil: the gate watches it

	once sync.Once
	err  error

	mu       sync.Mutex // guards the fields below, which only a connection with oneByOne uses
	retire   bool       // the next request must close the connection
	answered bool       // the last operation was a read
}

// asConn converts the result of a dial. A nil *Conn in a net.Conn would not be nil.
func asConn(c *Conn, err error) (net.Conn, error) {
	if err != nil {
		return nil, err
	}
	return c, nil
}

var errRetired = errors.New("connection was due for replacement")

// Close closes the connection without a TLS alert, because a peer that does not read could delay
// the alert.
func (c *Conn) Close() error {
	c.once.Do(func() {
		c.port.forget(c) // waits until adopt has set the fields
		c.old.Stop()
		if c.watched != nil {
			c.watched()
		}
		c.err = c.NetConn().Close()
	})
	return c.err
}

// check closes a connection for Raft when the other side is not a member. The library itself
// believes every sender.
func (c *Conn) check() error {
	if !c.raft || c.port.directory.IsMember(c.id) {
		return nil
	}
	_ = c.Close()
	return notMember(c.id)
}

// Read drops what arrives for Raft after the sender was removed.
func (c *Conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if refused := c.check(); refused != nil {
		return 0, refused
	}
	if c.oneByOne {
		c.mu.Lock()
		c.answered = true
		c.mu.Unlock()
	}
	return n, err
}

// Write refuses to begin another request on a connection that is due for replacement. No part of
// the request was sent, and the library dials again after the error.
func (c *Conn) Write(b []byte) (int, error) {
	if err := c.check(); err != nil {
		return 0, err
	}
	if c.oneByOne {
		c.mu.Lock()
		due := c.retire && c.answered
		c.answered = false
		c.mu.Unlock()
		if due {
			_ = c.Close()
			return 0, errRetired
		}
	}
	return c.Conn.Write(b)
}

func (p *Port) adopt(t *tls.Conn, id string, accepted bool) (*Conn, error) {
	protocol := t.ConnectionState().NegotiatedProtocol
	c := &Conn{Conn: t, id: id, port: p, raft: protocol == alpnRaft, oneByOne: !accepted && protocol != alpnRPC}
	age := p.ConnAge*4/5 + time.Duration(rand.Int64N(int64(p.ConnAge*2/5)+1)) // ± 20 %
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		_ = t.NetConn().Close()
		return nil, net.ErrClosed
	}
	if !c.oneByOne {
		// The other side or gRPC normally replaces the connection earlier.
		c.old = time.AfterFunc(2*age, func() { _ = c.Close() })
	} else {
		c.old = time.AfterFunc(age, func() {
			c.mu.Lock()
			c.retire = true
			c.mu.Unlock()
		})
	}
	if !accepted {
		c.watched = p.gate.Watch(t.ConnectionState(), func() { _ = c.Close() })
	}
	p.conns[c] = struct{}{}
	return c, nil
}

func (p *Port) forget(c *Conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.conns, c)
}
