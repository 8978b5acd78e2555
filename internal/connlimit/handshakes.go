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

// clientSource is what the limits of an address apply to: an IPv4 address, or the network of an IPv6
// address. Addresses that many clients share have one source for each connection.
type clientSource struct {
	network netip.Prefix
	port    uint16 // of the client, if the address is shared; otherwise 0
}

func (s clientSource) String() string {
	if s.network.IsSingleIP() {
		return s.network.Addr().String()
	}
	return s.network.String()
}

func (g *Listener) sourceOf(c net.Conn) clientSource {
	at, err := netip.ParseAddrPort(c.RemoteAddr().String())
	if err != nil {
		return clientSource{} // not TCP
	}
	address := at.Addr().Unmap()
	for _, shared := range g.cfg.SharedNetworks {
		if shared.Contains(address) {
			return clientSource{netip.PrefixFrom(address, address.BitLen()), at.Port()}
		}
	}
	bits := address.BitLen()
	if address.Is6() {
		bits = 64 // one host can use all addresses of its network
	}
	network, _ := address.Prefix(bits)
	return clientSource{network: network}
}

// pendingHandshakes holds the connections whose handshake is not complete. The mutex of the listener guards
// it.
type pendingHandshakes struct {
	maxPending    int
	pendingCount  int
	lastSeq       uint64 // number of handshakes so far
	queueBySource map[clientSource]*handshakeQueue
	knownSources  map[clientSource]bool // sources at which an identity with reserved slots was
}

// handshakeQueue holds the handshakes of one source, the oldest first.
type handshakeQueue struct {
	list.List
	// Slots for the handshakes that may use the processor or wait for it. All others of the source
	// wait for such a slot first, so the sources share the processor fairly.
	cpuSlots chan struct{}
}

// add adds c. It returns the connection that must be closed, if there are too many.
func (u *pendingHandshakes) add(c *trackedConn) (dropped *trackedConn) {
	q := u.queueBySource[c.source]
	if q == nil {
		q = &handshakeQueue{cpuSlots: make(chan struct{}, cap(c.listener.cpuSlots[0]))}
		u.queueBySource[c.source] = q
	}
	u.lastSeq++
	c.acceptOrder = u.lastSeq
	if !u.knownSources[c.source] || q.Len() >= knownSourceAllowance {
		c.sourceCPUSlots = q.cpuSlots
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
	for from, q := range u.queueBySource {
		n := q.Len()
		if u.knownSources[from] {
			n -= knownSourceAllowance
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
	q := u.queueBySource[c.source]
	q.Remove(c.queueElement)
	c.queueElement = nil
	u.pendingCount--
	if q.Len() == 0 {
		delete(u.queueBySource, c.source)
	}
}

// markSourceKnown remembers a source that is preferred from now on.
func (u *pendingHandshakes) markSourceKnown(s clientSource) {
	if s.port != 0 || u.knownSources[s] {
		return
	}
	for other := range u.knownSources {
		if len(u.knownSources) < maxKnownSources {
			break
		}
		delete(u.knownSources, other)
	}
	u.knownSources[s] = true
}

func (u *pendingHandshakes) all() (list []*trackedConn) {
	for _, q := range u.queueBySource {
		for e := q.Front(); e != nil; e = e.Next() {
			list = append(list, e.Value.(*trackedConn))
		}
	}
	return list
}
