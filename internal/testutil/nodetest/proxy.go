package nodetest

import (
	"io"
	"net"
	"strings"
	"sync"
	"testing"

	"github.com/spike-ha/spike-ha/internal/node"
)

// KeeperProxy is a proxy in front of a Keeper that can be cut.
type KeeperProxy struct {
	net.Listener
	to string

	mu    sync.Mutex // guards the fields below
	cut   bool
	held  chan struct{} // if not nil, connections wait until it is closed
	conns []net.Conn
}

func newKeeperProxy(t *testing.T, to string) *KeeperProxy {
	g := &KeeperProxy{Listener: Listen(t, "127.0.0.1:0"), to: to}
	t.Cleanup(func() { g.SetCut(true); g.Close() })
	go func() {
		for {
			in, err := g.Accept()
			if err != nil {
				return
			}
			g.mu.Lock()
			cut, held := g.cut, g.held
			g.conns = append(g.conns, in)
			g.mu.Unlock()
			go func() {
				defer in.Close()
				if held != nil {
					<-held
				}
				out, err := net.Dial("tcp", g.to)
				if cut || err != nil {
					return
				}
				go func() { io.Copy(out, in); out.Close() }()
				io.Copy(in, out)
			}()
		}
	}()
	return g
}

// Hold makes every connection wait until it is released.
func (g *KeeperProxy) Hold() (release func()) {
	g.SetCut(true)
	g.mu.Lock()
	defer g.mu.Unlock()
	held := make(chan struct{})
	g.cut, g.held = false, held
	return sync.OnceFunc(func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.held = nil
		close(held)
	})
}

// SetCut closes all connections and refuses new ones, or accepts connections again.
func (g *KeeperProxy) SetCut(cut bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.cut = cut; cut {
		for _, c := range g.conns {
			c.Close()
		}
		g.conns = nil
	}
}

// WithKeeperProxies makes one peer reach its Keepers through proxies.
func WithKeeperProxies(t *testing.T, peer int, proxies *[]*KeeperProxy) func(int, *node.Config) {
	return func(i int, cfg *node.Config) {
		if i != peer {
			return
		}
		var list []string
		for _, k := range strings.Split(cfg.KeyManager.KeeperURLs, ",") {
			name, url, _ := strings.Cut(k, "=")
			g := newKeeperProxy(t, strings.TrimPrefix(url, "https://"))
			*proxies = append(*proxies, g)
			list = append(list, name+"=https://"+g.Addr().String())
		}
		cfg.KeyManager.KeeperURLs = strings.Join(list, ",")
	}
}
