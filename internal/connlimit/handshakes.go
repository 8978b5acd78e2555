package connlimit

import (
	"container/list"
	"net"
	"net/netip"
)

const (
	// maxKnownSources is the number of known addresses that a listener remembers.
	maxKnownSources = 1024
	// knownSourceAllowance is the number of pending handshakes that a known address may have before they count.
	// It is small, because an attacker may be at the same address.
	knownSourceAllowance = 16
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

func (g *Listener) sourceOf(c net.Conn) source {
	at, err := netip.ParseAddrPort(c.RemoteAddr().String())
	if err != nil {
		return source{} // not TCP
	}
	address := at.Addr().Unmap()
	for _, shared := range g.cfg.SharedNetworks {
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

// pendingHandshakes holds the connections whose handshake is not complete. The mutex of the listener guards
// it.
type pendingHandshakes struct {
	limit   int
	total   int
	seq     uint64 // number of handshakes so far
	sources map[source]*handshakeQueue
	known   map[source]bool // sources at which an identity with reserved slots was
}

// handshakeQueue holds the handshakes of one source, the oldest first.
type handshakeQueue struct {
	list.List
	// Slots for the handshakes that may use the processor or wait for it. All others of the source
	// wait for such a slot first, so the sources share the processor fairly.
	slots chan struct{}
}

// add adds c. It returns the connection that must be closed, if there are too many.
func (u *pendingHandshakes) add(c *conn) (dropped *conn) {
	q := u.sources[c.source]
	if q == nil {
		q = &handshakeQueue{slots: make(chan struct{}, cap(c.listener.cpuSlots[0]))}
		u.sources[c.source] = q
	}
	u.seq++
	c.seq = u.seq
	if !u.known[c.source] || q.Len() >= knownSourceAllowance {
		c.sourceSlots = q.slots
	}
	c.queueElement = q.PushBack(c)
	u.total++
	if u.total > u.limit {
		dropped = u.longestQueue().evictionCandidate()
		u.remove(dropped)
	}
	return dropped
}

func (q *handshakeQueue) oldest() *conn { return q.Front().Value.(*conn) }

// evictionCandidate returns the oldest connection that waits for its client. If all wait for the processor of
// this machine, the clients are not at fault, and evictionCandidate returns the newest one.
func (q *handshakeQueue) evictionCandidate() *conn {
	for e := q.Front(); e != nil; e = e.Next() {
		if c := e.Value.(*conn); !c.isServerTurn.Load() {
			return c
		}
	}
	return q.Back().Value.(*conn)
}

// longestQueue returns the queue of the source with the most handshakes, and of several the one with the
// oldest handshake.
func (u *pendingHandshakes) longestQueue() (longest *handshakeQueue) {
	most := 0
	for from, q := range u.sources {
		n := q.Len()
		if u.known[from] {
			n -= knownSourceAllowance
		}
		if longest == nil || n > most || n == most && q.oldest().seq < longest.oldest().seq {
			longest, most = q, n
		}
	}
	return longest
}

func (u *pendingHandshakes) remove(c *conn) {
	if c.queueElement == nil {
		return
	}
	q := u.sources[c.source]
	q.Remove(c.queueElement)
	c.queueElement = nil
	u.total--
	if q.Len() == 0 {
		delete(u.sources, c.source)
	}
}

// markKnown remembers a source that is preferred from now on.
func (u *pendingHandshakes) markKnown(s source) {
	if s.port != 0 || u.known[s] {
		return
	}
	for other := range u.known {
		if len(u.known) < maxKnownSources {
			break
		}
		delete(u.known, other)
	}
	u.known[s] = true
}

func (u *pendingHandshakes) all() (list []*conn) {
	for _, q := range u.sources {
		for e := q.Front(); e != nil; e = e.Next() {
			list = append(list, e.Value.(*conn))
		}
	}
	return list
}
