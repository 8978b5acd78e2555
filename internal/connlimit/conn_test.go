package connlimit

import (
	"net/netip"
	"testing"
	"testing/synctest"
)

// A hundred handshakes of one address wait for the processor. A later one of another address is next.
// The test uses no sockets, because a client cannot tell that its handshake waits.
func TestHandshakesShareCPUFairlyByAddress(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := &Listener{
			pendingHandshakes: pendingHandshakes{maxPending: 1024, queueByOrigin: map[clientOrigin]*handshakeQueue{}},
		}
		g.handshakeCPUSemaphores[0] = make(chan struct{}, 1)
		computes := make(chan *trackedConn)
		arrive := func(network string) *trackedConn {
			c := &trackedConn{listener: g, origin: clientOrigin{network: netip.MustParsePrefix(network)}}
			g.pendingHandshakes.add(c)
			go func() {
				if err := c.acquireHandshakeCPU(); err != nil {
					t.Error(err)
				}
				computes <- c
				c.releaseHandshakeCPU()
			}()
			synctest.Wait()
			return c
		}
		const flood = 100
		for range flood {
			arrive("192.0.2.1/32")
		}
		honest := arrive("192.0.2.2/32")
		for before := range flood + 1 {
			if <-computes == honest && before > 1 {
				t.Errorf("it waited for %d handshakes of the other address", before)
			}
		}
	})
}
