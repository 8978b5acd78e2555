package keeper_test

import (
	"io"
	"net"
	"net/http/httptrace"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/seal/keeper"
)

// lossy fails one write each time that lose is set.
type lossy struct {
	io.Writer
	lose *atomic.Bool
}

func (w lossy) Write(p []byte) (int, error) {
	if w.lose.Swap(false) {
		return 0, net.ErrClosed
	}
	return w.Writer.Write(p)
}

// A connection can end just as a peer uses it again. That must not fail a whole rekey.
func TestRequestOutlivesItsConnection(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	r := serve(t, a, "k", keeper.ServerOptions{})
	proxy, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer proxy.Close()
	var request, answer atomic.Bool
	relay := func(to, from net.Conn, lose *atomic.Bool) {
		io.Copy(lossy{to, lose}, from)
		to.Close()
		from.Close()
	}
	go func() {
		for {
			near, err := proxy.Accept()
			if err != nil {
				return
			}
			far, err := net.Dial("tcp", strings.TrimPrefix(r.url, "https://"))
			if err != nil {
				near.Close()
				continue
			}
			go relay(far, near, &request)
			go relay(near, far, &answer)
		}
	}()
	c := client(t, &running{url: "https://" + proxy.Addr().String()}, "k", issued(t, a, "/spike/nexus/n", time.Hour))
	for what, lose := range map[string]*atomic.Bool{"request": &request, "answer": &answer} {
		// The client drops a connection whose writer is late, so wait until it has kept one.
		for kept := false; !kept; {
			idle := make(chan error, 1)
			traced := httptrace.WithClientTrace(t.Context(),
				&httptrace.ClientTrace{PutIdleConn: func(err error) { idle <- err }})
			if _, err := c.ListShares(traced); err != nil {
				t.Fatal(err)
			}
			kept = len(idle) > 0
		}
		lose.Store(true)
		if err := c.PlaceShare(t.Context(), slot(1, 1, 1, 1), share(1)); err != nil {
			t.Errorf("after a lost %s: %v", what, err)
		}
	}
}
