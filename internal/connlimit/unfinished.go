package connlimit

import (
	"container/list"
	"net"
	"net/netip"
)

const (
	// knownSources is the number of known addresses that a gate remembers.
	knownSources = 1024
	// head is the number of unfinished handshakes that a known address may have before they count.
	// It is small, because an attacker may be at the same address.
	head = 16
)

// source is what the limits of an address apply to: an IPv4 address, or the network of an IPv6
// address. Addresses that many clients share have one source for each connection.
type source struct {
	network netip.Prefix
	port    uint16 // of the client, if the address is shared; otherwise 0
}

func (s source) String() string {
	if s.network.IsSingleIP() {
		return s.network.Addr().String()
	}
	return s.network.String()
}

func (g *Gate) source(c net.Conn) source {
	at, err := netip.ParseAddrPort(c.RemoteAddr().String())
	if err != nil {
		return source{} // not TCP
	}
	address := at.Addr().Unmap()
	for _, shared := range g.cfg.Shared {
		if shared.Contains(address) {
			return source{netip.PrefixFrom(address, address.BitLen()), at.Port()}
		}
	}
	bits := address.BitLen()
	if address.Is6() {
		bits = 64 // one host can use all addresses of its network
	}
	network, _ := address.Prefix(bits)
	return source{network: network}
}

// unfinished holds the connections whose handshake is not complete. The mutex of the gate guards
// it.
type unfinished struct {
	limit   int
	total   int
	begun   uint64 // number of handshakes so far
	sources map[source]*queue
	known   map[source]bool // sources at which an identity with reserved places was
}

// queue holds the handshakes of one source, the oldest first.
type queue struct {
	list.List
	// Places for the handshakes that may use the processor or wait for it. All others of the source
	// wait for such a place first, so the sources take turns.
	line chan struct{}
}

// add adds c. It returns the connection that must be closed, if there are too many.
func (u *unfinished) add(c *conn) (dropped *conn) {
	q := u.sources[c.from]
	if q == nil {
		q = &queue{line: make(chan struct{}, cap(c.gate.computing[0]))}
		u.sources[c.from] = q
	}
	u.begun++
	c.number = u.begun
	if !u.known[c.from] || q.Len() >= head {
		c.line = q.line
	}
	c.turn = q.PushBack(c)
	u.total++
	if u.total > u.limit {
		dropped = u.longest().silent()
		u.remove(dropped)
	}
	return dropped
}

func (q *queue) oldest() *conn { return q.Front().Value.(*conn) }

// silent returns the oldest connection that waits for its client. If all wait for the processor of
// this machine, the clients are not at fault, and silent returns the newest one.
func (q *queue) silent() *conn {
	for e := q.Front(); e != nil; e = e.Next() {
		if c := e.Value.(*conn); !c.ours.Load() {
			return c
		}
	}
	return q.Back().Value.(*conn)
}

// longest returns the queue of the source with the most handshakes, and of several the one with the
// oldest handshake.
func (u *unfinished) longest() (longest *queue) {
	most := 0
	for from, q := range u.sources {
		n := q.Len()
		if u.known[from] {
			n -= head
		}
		if longest == nil || n > most || n == most && q.oldest().number < longest.oldest().number {
			longest, most = q, n
		}
	}
	return longest
}

func (u *unfinished) remove(c *conn) {
	if c.turn == nil {
		return
	}
	q := u.sources[c.from]
	q.Remove(c.turn)
	c.turn = nil
	u.total--
	if q.Len() == 0 {
		delete(u.sources, c.from)
	}
}

// know remembers a source that is preferred from now on.
func (u *unfinished) know(s source) {
	if s.port != 0 || u.known[s] {
		return
	}
	for other := range u.known {
		if len(u.known) < knownSources {
			break
		}
		delete(u.known, other)
	}
	u.known[s] = true
}

func (u *unfinished) all() (list []*conn) {
	for _, q := range u.sources {
		for e := q.Front(); e != nil; e = e.Next() {
			list = append(list, e.Value.(*conn))
		}
	}
	return list
}
