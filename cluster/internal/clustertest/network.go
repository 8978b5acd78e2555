package clustertest

import (
	"context"
	"errors"
	"net"
	"sync"
	"time"
)

// Network lets tests cut peers off. A blocked pair of peers cannot dial, and loses its open
// connections.
type Network struct {
	mu      sync.Mutex
	blocked map[[2]string]bool // pairs of a peer and an address that it cannot reach
	conns   map[*cutConn]struct{}
	owner   map[string]string // address → peer
	rate    map[string]int    // bytes per second that a connection to a peer carries
}

func newNetwork() *Network {
	return &Network{
		blocked: map[[2]string]bool{},
		conns:   map[*cutConn]struct{}{},
		owner:   map[string]string{},
		rate:    map[string]int{},
	}
}

// cutConn is a connection that the network can throttle and close.
type cutConn struct {
	net.Conn
	nw       *Network
	from, to string
}

func (w *Network) isCut(from, to string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.blocked[[2]string{from, to}]
}

func (c *cutConn) Write(b []byte) (int, error) {
	c.nw.mu.Lock()
	rate := c.nw.rate[c.to]
	c.nw.mu.Unlock()
	if rate > 0 {
		time.Sleep(time.Duration(len(b)) * time.Second / time.Duration(rate))
	}
	return c.Conn.Write(b)
}

func (c *cutConn) Close() error {
	c.nw.mu.Lock()
	delete(c.nw.conns, c)
	c.nw.mu.Unlock()
	return c.Conn.Close()
}

func (w *Network) dialer(from string) func(context.Context, string, string) (net.Conn, error) {
	return func(ctx context.Context, nw, address string) (net.Conn, error) {
		w.mu.Lock()
		to := w.owner[address]
		w.mu.Unlock()
		if w.isCut(from, to) {
			select {
			case <-ctx.Done():
				return nil, ctx.Err()
			case <-time.After(50 * time.Millisecond):
				return nil, errors.New("cut off")
			}
		}
		c, err := new(net.Dialer).DialContext(ctx, nw, address)
		if err != nil {
			return nil, err
		}
		cc := &cutConn{c, w, from, to}
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.blocked[[2]string{from, to}] { // blocked during the dial
			_ = c.Close()
			return nil, errors.New("cut off")
		}
		w.conns[cc] = struct{}{}
		return cc, nil
	}
}

// Cut separates two peers in both directions, and breaks their connections.
func (w *Network) Cut(a, b string) {
	w.mu.Lock()
	w.blocked[[2]string{a, b}], w.blocked[[2]string{b, a}] = true, true
	var broken []*cutConn
	for c := range w.conns {
		if c.from == a && c.to == b || c.from == b && c.to == a {
			broken = append(broken, c)
		}
	}
	w.mu.Unlock()
	for _, c := range broken {
		_ = c.Close()
	}
}

// Throttle limits each connection to a peer to rate bytes per second. 0 means no limit.
func (w *Network) Throttle(to string, rate int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.rate[to] = rate
}

// Heal ends all cuts.
func (w *Network) Heal() {
	w.mu.Lock()
	defer w.mu.Unlock()
	clear(w.blocked)
}

// Block keeps the peer from from dialing the peer to. Open connections stay.
func (w *Network) Block(from, to string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.blocked[[2]string{from, to}] = true
}

// Conns returns the open connections.
func (w *Network) Conns() (list []net.Conn) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for c := range w.conns {
		list = append(list, c)
	}
	return list
}
