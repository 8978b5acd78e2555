package connlimit

import (
	"container/list"
	"net"
	"net/netip"
)

const (
	// maxKnownOrigins is the number of known addresses that a listener remembers.
	maxKnownOrigins = 1024
	// exemptHandshakesPerKnownOrigin is the number of pending handshakes that a known address may have before they
	// count. It is small, because an attacker may be at the same address.
	exemptHandshakesPerKnownOrigin = 16
)

// clientOrigin is what the limits of an address apply to: an IPv4 address, or the network of an IPv6
// address. Addresses that many clients share have one source for each connection.
type clientOrigin struct {
	network netip.Prefix
	port    uint16 // of the client, if the address is shared; otherwise 0
}

func (s clientOrigin) String() string {
	if s.network.IsSingleIP() {
		return s.network.Addr().String()
	}
	return s.network.String()
}

func (g *Listener) originOf(c net.Conn) clientOrigin {
	at, err := netip.ParseAddrPort(c.RemoteAddr().String())
	if err != nil {
		return clientOrigin{} // not TCP
	}
	address := at.Addr().Unmap()
	for _, shared := range g.cfg.MultiClientNetworks {
		if shared.Contains(address) {
			return clientOrigin{netip.PrefixFrom(address, address.BitLen()), at.Port()}
		}
	}
	bits := address.BitLen()
	if address.Is6() {
		bits = 64 // one host can use all addresses of its network
	}
	network, _ := address.Prefix(bits)
	return clientOrigin{network: network}
}

// pendingHandshakes holds the connections whose handshake is not complete. The mutex of the listener guards
// it.
type pendingHandshakes struct {
	maxPending      int
	pendingCount    int
	lastAcceptOrder uint64 // number of handshakes so far
	queueByOrigin   map[clientOrigin]*handshakeQueue
	knownOrigins    map[clientOrigin]bool // sources at which an identity with reserved slots was
}

// handshakeQueue holds the handshakes of one source, the oldest first.
type handshakeQueue struct {
	list.List
	// Slots for the handshakes that may use the processor or wait for it. All others of the source
	// wait for such a slot first, so the sources share the processor fairly.
	cpuSemaphore chan struct{}
}

// add adds c. It returns the connection that must be closed, if there are too many.
func (u *pendingHandshakes) add(c *trackedConn) (dropped *trackedConn) {
	q := u.queueByOrigin[c.origin]
	if q == nil {
		q = &handshakeQueue{cpuSemaphore: make(chan struct{}, cap(c.listener.handshakeCPUSemaphores[0]))}
		u.queueByOrigin[c.origin] = q
	}
	u.lastAcceptOrder++
	c.acceptOrder = u.lastAcceptOrder
	if !u.knownOrigins[c.origin] || q.Len() >= exemptHandshakesPerKnownOrigin {
		c.originCPUSemaphore = q.cpuSemaphore
	}
	c.queueElement = q.PushBack(c)
	u.pendingCount++
	if u.pendingCount > u.maxPending {
		dropped = u.longestQueue().evictionCandidate()
		u.remove(dropped)
	}
	return dropped
}

func (q *handshakeQueue) oldest() *trackedConn { return q.Front().Value.(*trackedConn) }

// evictionCandidate returns the oldest connection that waits for its client. If all wait for the processor of
// this machine, the clients are not at fault, and evictionCandidate returns the newest one.
func (q *handshakeQueue) evictionCandidate() *trackedConn {
	for e := q.Front(); e != nil; e = e.Next() {
		if c := e.Value.(*trackedConn); !c.isWaitingForServer.Load() {
			return c
		}
	}
	return q.Back().Value.(*trackedConn)
}

// longestQueue returns the queue of the source with the most handshakes, and of several the one with the
// oldest handshake.
func (u *pendingHandshakes) longestQueue() (longest *handshakeQueue) {
	most := 0
	for from, q := range u.queueByOrigin {
		n := q.Len()
		if u.knownOrigins[from] {
			n -= exemptHandshakesPerKnownOrigin
		}
		if longest == nil || n > most || n == most && q.oldest().acceptOrder < longest.oldest().acceptOrder {
			longest, most = q, n
		}
	}
	return longest
}

func (u *pendingHandshakes) remove(c *trackedConn) {
	if c.queueElement == nil {
		return
	}
	q := u.queueByOrigin[c.origin]
	q.Remove(c.queueElement)
	c.queueElement = nil
	u.pendingCount--
	if q.Len() == 0 {
		delete(u.queueByOrigin, c.origin)
	}
}

// markOriginKnown remembers a source that is preferred from now on.
func (u *pendingHandshakes) markOriginKnown(s clientOrigin) {
	if s.port != 0 || u.knownOrigins[s] {
		return
	}
	for other := range u.knownOrigins {
		if len(u.knownOrigins) < maxKnownOrigins {
			break
		}
		delete(u.knownOrigins, other)
	}
	u.knownOrigins[s] = true
}

func (u *pendingHandshakes) all() (list []*trackedConn) {
	for _, q := range u.queueByOrigin {
		for e := q.Front(); e != nil; e = e.Next() {
			list = append(list, e.Value.(*trackedConn))
		}
	}
	return list
}
