package harness

import (
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"
)

// proxy implements wires on loopback. Each peer port has a proxy before it, which finds out which
// peer a connection comes from.
//
// During a cut, the proxy holds data back, and delivers it in order afterwards. For TCP, this is
// like a network that loses packets. Connections stay open, and new ones are accepted but not
// connected. A loss is a pause as long as TCP's retransmission.
//
// All connections on one machine come from the same address. So the proxy asks the kernel which
// process owns the other end: proc(5), net/tcp. This needs no privileges for processes of the same
// user.
type proxy struct {
	links     *Links
	pids      func() map[int]int
	listeners []net.Listener
	wg        sync.WaitGroup

	mu       sync.Mutex // guards the next fields
	backends []string
	changed  chan struct{} // closed when the cuts change
	cut      [][]bool      // cuts by sender and receiver
	refused  [][]bool
	held     [][]int
	conns    map[net.Conn]bool
	joined   map[net.Conn][2]int // sender and receiver of the identified connections
	closed   bool
}

func newProxy(links *Links, backends []string, pids func() map[int]int) (*proxy, error) {
	if _, err := os.Stat("/proc/net/tcp"); err != nil {
		return nil, errors.New("links need a Linux kernel, which tells whose a connection is")
	}
	p := &proxy{
		links:    links,
		pids:     pids,
		backends: backends,
		changed:  make(chan struct{}),
		conns:    map[net.Conn]bool{},
		joined:   map[net.Conn][2]int{},
	}
	for i := range backends {
		p.cut = append(p.cut, make([]bool, len(backends)))
		p.refused = append(p.refused, make([]bool, len(backends)))
		p.held = append(p.held, make([]int, len(backends)))
		if err := p.listen(i); err != nil {
			p.close()
			return nil, err
		}
	}
	return p, nil
}

// listen opens a new address for peer i. It replaces the previous one.
func (p *proxy) listen(i int) error {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	if i < len(p.listeners) {
		p.listeners[i].Close()
		p.listeners[i] = listener
	} else {
		p.listeners = append(p.listeners, listener)
	}
	p.wg.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			p.wg.Go(func() { p.forwardConn(conn, i) })
		}
	})
	return nil
}

// address returns the address of peer i for the other peers.
func (p *proxy) address(i int) string { return p.listeners[i].Addr().String() }

// readdress gives peer i a new address. The peer itself listens at backend now.
func (p *proxy) readdress(i int, backend string) (string, error) {
	p.mu.Lock()
	p.backends[i] = backend
	p.mu.Unlock()
	err := p.listen(i)
	return p.listeners[i].Addr().String(), err
}

func (p *proxy) apply(rules [][]linkRule) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	for f := range rules {
		for t := range rules[f] {
			p.cut[f][t], p.refused[f][t] = rules[f][t].cut, rules[f][t].refused
		}
	}
	for conn, link := range p.joined {
		if p.refused[link[0]][link[1]] {
			conn.Close()
		}
	}
	close(p.changed)
	p.changed = make(chan struct{})
	return nil
}

func (p *proxy) stopped(from, to int) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.held[from][to], nil
}

// awaitDelivery waits until due, and then until the link is not cut. It returns false after the proxy was
// closed.
func (p *proxy) awaitDelivery(from, to int, due time.Time) bool {
	counted := false
	for {
		p.mu.Lock()
		cut, closed, changed := p.cut[from][to], p.closed, p.changed
		if cut && !counted {
			counted = true
			p.held[from][to]++
		}
		p.mu.Unlock()
		wait := time.Until(due)
		if closed || !cut && wait <= 0 {
			return !closed
		}
		var arrival <-chan time.Time
		if wait > 0 {
			arrival = time.After(wait)
		}
		select {
		case <-changed:
		case <-arrival:
		}
	}
}

// forwardConn connects a connection for peer to with that peer.
func (p *proxy) forwardConn(conn net.Conn, to int) {
	if !p.trackConn(conn) {
		return
	}
	defer p.closeConn(conn)
	from, ok := p.peerOfConn(conn)
	if !ok || !p.registerLink(conn, from, to) || !p.awaitDelivery(from, to, time.Time{}) {
		return
	}
	p.mu.Lock()
	backend := p.backends[to]
	p.mu.Unlock()
	back, err := net.DialTimeout("tcp", backend, 5*time.Second)
	if err != nil || !p.trackConn(back) {
		return
	}
	defer p.closeConn(back)
	done := make(chan struct{})
	go func() {
		defer close(done)
		p.copy(back, conn, from, to)
	}()
	p.copy(conn, back, to, from)
	<-done
}

// chunk is the data of one read from a stream.
type chunk struct {
	bytes []byte
	due   time.Time
}

// copy copies data in one direction. When it ends, the connection ends too.
func (p *proxy) copy(dst, src net.Conn, from, to int) {
	under := make(chan chunk, 4) // about the capacity of a socket
	go func() {
		defer close(under)
		buf := make([]byte, 64<<10)
		for {
			n, err := src.Read(buf)
			if n > 0 {
				under <- chunk{append([]byte(nil), buf[:n]...), p.arrivalTime(from, to, n)}
			}
			if err != nil {
				return
			}
		}
	}()
	defer func() {
		dst.Close()
		src.Close()
		for range under { // discard the data in flight
		}
	}()
	for b := range under {
		if !p.awaitDelivery(from, to, b.due) {
			return
		}
		if _, err := dst.Write(b.bytes); err != nil {
			return
		}
	}
	p.awaitDelivery(from, to, time.Time{}) // the end of a connection must not overtake its data
}

// arrivalTime returns the time at which n bytes arrive if they are sent now. Lost bytes are sent again,
// after a pause that doubles.
func (p *proxy) arrivalTime(from, to, n int) time.Time {
	var pause time.Duration
	for again := 200 * time.Millisecond; ; again = min(2*again, 2*time.Second) {
		due, lost := p.links.scheduleDelivery(from, to, n)
		if !lost {
			return due.Add(pause)
		}
		pause += again
	}
}

// registerLink records the two ends of a connection. It returns false if such connections are refused.
func (p *proxy) registerLink(conn net.Conn, from, to int) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.joined[conn] = [2]int{from, to}
	return !p.refused[from][to]
}

func (p *proxy) trackConn(conn net.Conn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		conn.Close()
		return false
	}
	p.conns[conn] = true
	return true
}

func (p *proxy) closeConn(conn net.Conn) {
	conn.Close()
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.conns, conn)
	delete(p.joined, conn)
}

func (p *proxy) close() {
	p.mu.Lock()
	p.closed = true
	close(p.changed)
	p.changed = make(chan struct{})
	for conn := range p.conns {
		conn.Close()
	}
	p.mu.Unlock()
	for _, listener := range p.listeners {
		listener.Close()
	}
	p.wg.Wait()
}

// peerOfConn returns the peer at the other end of conn, or false if that end is closed.
func (p *proxy) peerOfConn(conn net.Conn) (peer int, ok bool) {
	local, remote := conn.LocalAddr().(*net.TCPAddr), conn.RemoteAddr().(*net.TCPAddr)
	inode := socketInode(remote, local)
	if inode == "" {
		return 0, false
	}
	for pid, peer := range p.pids() {
		names, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
		for _, name := range names {
			if target, err := os.Readlink(name); err == nil && target == "socket:["+inode+"]" {
				return peer, true
			}
		}
	}
	return 0, false
}

// socketInode returns the inode of the connected socket from local to remote.
func socketInode(local, remote *net.TCPAddr) string {
	raw, err := os.ReadFile("/proc/net/tcp")
	if err != nil {
		return ""
	}
	for line := range strings.Lines(string(raw)) {
		// Fields: sl, local_address, rem_address, st, queues, timers, retransmits, uid, timeout,
		// inode.
		f := strings.Fields(line)
		if len(f) >= 10 && parseHexPort(f[1]) == local.Port && parseHexPort(f[2]) == remote.Port {
			return f[9]
		}
	}
	return ""
}

// parseHexPort parses the port of an address in the hexadecimal form of the kernel.
func parseHexPort(address string) int {
	_, p, _ := strings.Cut(address, ":")
	n, _ := strconv.ParseUint(p, 16, 16)
	return int(n)
}
