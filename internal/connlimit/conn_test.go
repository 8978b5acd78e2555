package connlimit

import (
	"net/netip"
	"testing"
	"testing/synctest"
)

// A hundred handshakes of one address wait for the processor. A later one of another address is next.
// The test uses no sockets, because a client cannot tell that its handshake waits.
func TestAddressesTakeTurns(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := &Gate{unfinished: unfinished{limit: 1024, sources: map[source]*queue{}}}
		g.computing[0] = make(chan struct{}, 1)
		computes := make(chan *conn)
		arrive := func(network string) *conn {
			c := &conn{gate: g, from: source{network: netip.MustParsePrefix(network)}}
			g.unfinished.add(c)
			go func() {
				if err := c.compute(); err != nil {
					t.Error(err)
				}
				computes <- c
				c.rest()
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
