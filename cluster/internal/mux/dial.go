package mux

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"time"
)

// dialFallbackDelay is the time that an address has before the next one is tried as well.
const dialFallbackDelay = 100 * time.Millisecond

// dial connects to the peer id at the first address that answers. The error has the result of each
// address.
func (p *Mux) dial(ctx context.Context, id, alpn string) (*Conn, error) {
	list := p.directory.Addresses(id)
	if len(list) == 0 {
		return nil, fmt.Errorf("%w: %s", ErrUnknownPeer, id)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type result struct {
		conn    *Conn
		address string
		err     error
	}
	results := make(chan result)
	failed := make([]error, 0, len(list))
	started, inFlight := 0, 0
	start := func() {
		address := list[started]
		started++
		inFlight++
		go func() {
			c, err := p.dialAndSendHello(ctx, id, address, alpn)
			results <- result{c, address, err}
		}()
	}
	start()
	for {
		var next <-chan time.Time
		if started < len(list) {
			next = time.After(dialFallbackDelay)
		}
		select {
		case <-next:
			start()
			continue
		case r := <-results:
			inFlight--
			if r.err == nil {
				if alpn == alpnRaft { // the peer has confirmed that it belongs to this cluster
					p.directory.RecordAddress(id, r.address)
				}
				go func() { // waits for the other attempts, which ctx ends
					for range inFlight {
						if late := <-results; late.err == nil {
							_ = late.conn.Close()
						}
					}
				}()
				return r.conn, nil
			}
			failed = append(failed, r.err)
			switch {
			case started < len(list):
				start()
			case inFlight == 0:
				return nil, errors.Join(failed...)
			}
		}
	}
}

// dialAndSendHello connects to the peer id at the address. On a connection for Raft, it also sends the hello.
func (p *Mux) dialAndSendHello(ctx context.Context, id, address, alpn string) (*Conn, error) {
	c, err := p.dialAt(ctx, id, address, alpn)
	if err != nil || alpn != alpnRaft {
		return c, err
	}
	stop := context.AfterFunc(ctx, func() { _ = c.Close() })
	err = p.sendHello(c)
	if !stop() && err == nil {
		err = ctx.Err()
	}
	if err != nil {
		_ = c.Close()
		return nil, fmt.Errorf("failed to connect to peer %s at %s: %w", id, address, err)
	}
	return c, nil
}

// ProbeAddress returns nil when the peer id answers at the address, and belongs to this cluster.
func (p *Mux) ProbeAddress(ctx context.Context, id, address string) error {
	ctx, cancel := context.WithTimeout(ctx, p.DialTimeout)
	defer cancel()
	c, err := p.dialAt(ctx, id, address, alpnRaft)
	if err == nil {
		err = p.sendHello(c)
		_ = c.Close()
	}
	return err
}

// dialAt connects to the peer id at the address. It refuses any other peer.
func (p *Mux) dialAt(ctx context.Context, id, address, alpn string) (*Conn, error) {
	conn, err := p.DialTCP(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	setTCPUserTimeout(conn, p.TCPUserTimeout)
	if alpn == alpnRaft {
		conn = &idleTimeoutConn{Conn: conn}
	}
	t := tls.Client(conn, hardenTLS(p.TLSProvider.ClientTLS(id), alpn))
	fail := func(err error) (*Conn, error) {
		_ = conn.Close()
		return nil, fmt.Errorf("failed to connect to peer %s at %s: %w", id, address, err)
	}
	if err := t.HandshakeContext(ctx); err != nil {
		// This id is not verified, so it may only select the error.
		if got, whoErr := p.TLSProvider.PeerID(t.ConnectionState()); whoErr == nil && got != id {
			err = fmt.Errorf("%w: %w", ErrWrongPeer, err)
		}
		return fail(err)
	}
	state := t.ConnectionState()
	got, err := p.TLSProvider.PeerID(state)
	if err != nil {
		return fail(fmt.Errorf("%w: %w", ErrWrongPeer, err))
	}
	if got != id {
		return fail(fmt.Errorf("%w: the server's certificate is for %q, not for the peer that was dialed",
			ErrWrongPeer, got))
	}
	if state.NegotiatedProtocol != alpn {
		return fail(fmt.Errorf("the peer does not support protocol %s", alpn))
	}
	return p.trackConn(t, id, false)
}
