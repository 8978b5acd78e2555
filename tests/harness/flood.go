package harness

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/wait"
)

// Flood holds connections at all ports of a cluster, like clients that have no rights. When a port
// ends a connection, the flood opens another one.
type Flood struct {
	cancel context.CancelFunc
	wg     sync.WaitGroup
	groups []*floodGroup
}

// Numbers of connections that a flood holds. A port admits 1,024 unfinished handshakes, and an API
// runs 256 requests.
const (
	floodPendingHandshakes = 1200 // at each API and each Keeper
	floodConnsPerOtherPort = 100  // at each other port
	floodIdle              = 64   // of one identity, at each API
	floodDenied            = 64   // of one identity, each with a request per second, at each API
	floodSlow              = 64   // with unfinished requests, of each of floodIdentities, at each API
	floodIdentities        = 4
)

// floodRampUp is the time in which a flood opens its first connections.
const floodRampUp = 5 * time.Second

// floodConnKind is a kind of connection that a flood holds.
type floodConnKind struct {
	name           string
	count          int
	config         *tls.Config // nil: no handshake
	initialBytes   string      // sent at once
	bytesPerSecond string      // sent each second
}

// floodGroup has the connections of one kind at one port.
type floodGroup struct {
	floodConnKind
	address string
	opened  atomic.Int64
}

// Flood begins a flood. It lasts until Stop.
func (c *Cluster) Flood(ctx context.Context) (*Flood, error) {
	silent := floodConnKind{name: "silent connections", count: floodPendingHandshakes / 2}
	half := floodConnKind{
		name:           "unfinished handshakes",
		count:          floodPendingHandshakes / 2,
		initialBytes:   "\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
		bytesPerSecond: "x",
	}
	garbage := floodConnKind{
		name:           "garbage",
		count:          floodConnsPerOtherPort / 2,
		initialBytes:   "GET / HTTP/1.1\r\n\r\n",
		bytesPerSecond: "x",
	}
	bodies := floodConnKind{
		name:           "unfinished requests",
		count:          floodConnsPerOtherPort,
		initialBytes:   "GET /livez HTTP/1.1\r\nHost: nexus\r\nContent-Length: 1000\r\n\r\n",
		bytesPerSecond: "x",
	}
	few := func(h floodConnKind) floodConnKind { h.count = floodConnsPerOtherPort / 2; return h }
	ask := "POST " + types.RouteSecretGet +
		" HTTP/1.1\r\nHost: nexus\r\nContent-Type: application/json\r\nContent-Length: "
	denied := ask + "16\r\n\r\n" + `{"path":"flood"}`
	identified := []floodConnKind{
		{name: "idle connections", count: floodIdle},
		{name: "denied requests", count: floodDenied, initialBytes: denied, bytesPerSecond: denied},
	}
	for range floodIdentities {
		identified = append(identified, floodConnKind{
			name:           "slow bodies",
			count:          floodSlow,
			initialBytes:   ask + "1000\r\n\r\n{",
			bytesPerSecond: " ",
		})
	}
	for i := range identified {
		source, err := c.Source(ctx, fmt.Sprintf("/workload/flood-%d", i))
		if err != nil {
			return nil, err
		}
		identified[i].config, err = withStaticCertificate(
			source.ClientTLSConfig(func(spiffeid.ID) error { return nil }))
		if err := errors.Join(err, source.Close()); err != nil {
			return nil, err
		}
	}
	run, end := context.WithCancel(context.Background())
	f := &Flood{cancel: end}
	for i, p := range c.peers {
		f.hold(run, p.Address, identified...)
		f.hold(run, p.Address, silent, half)
		f.hold(run, c.PeerListen(i), few(silent), few(half), garbage)
		f.hold(run, c.metrics[i], few(silent), few(half), bodies)
	}
	for _, k := range c.keepers {
		f.hold(run, k.Address, silent, half)
	}
	return f, nil
}

// withStaticCertificate returns a configuration with the current certificate, which needs no source any more.
func withStaticCertificate(c *tls.Config) (*tls.Config, error) {
	certificate, err := c.GetClientCertificate(&tls.CertificateRequestInfo{})
	if err != nil {
		return nil, err
	}
	return &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{*certificate}}, nil
}

func (f *Flood) hold(ctx context.Context, address string, kinds ...floodConnKind) {
	for _, h := range kinds {
		s := &floodGroup{floodConnKind: h, address: strings.TrimPrefix(address, "https://")}
		f.groups = append(f.groups, s)
		for range s.count {
			f.wg.Go(func() {
				// The attack is not about processor time, so the flood rises slowly. Connections that begin at
				// different times do not end together either.
				for within := floodRampUp; ctx.Err() == nil; within = time.Second {
					if wait.Sleep(ctx, rand.N(within)) {
						_ = s.holdOneConn(ctx)
					}
				}
			})
		}
	}
}

// holdOneConn holds one connection until the other side ends it.
func (s *floodGroup) holdOneConn(ctx context.Context) error {
	c, err := (&net.Dialer{}).DialContext(ctx, "tcp", s.address)
	if err != nil {
		return err
	}
	defer c.Close()
	defer context.AfterFunc(ctx, func() { c.Close() })()
	if s.config != nil {
		t := tls.Client(c, s.config)
		if err := t.HandshakeContext(ctx); err != nil {
			return err
		}
		c = t
	}
	if _, err := io.WriteString(c, s.initialBytes); err != nil {
		return err
	}
	s.opened.Add(1)
	answer := make([]byte, 512)
	for {
		if s.bytesPerSecond != "" {
			_ = c.SetReadDeadline(time.Now().Add(time.Second))
		}
		for err = nil; err == nil; {
			_, err = c.Read(answer)
		}
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			return err
		}
		if _, err := io.WriteString(c, s.bytesPerSecond); err != nil {
			return err
		}
	}
}

// CheckStarted returns nil once the flood has opened as many connections of each kind as it holds, at each
// port.
func (f *Flood) CheckStarted() (missing error) {
	for _, s := range f.groups {
		if n := s.opened.Load(); n < int64(s.count) {
			missing = errors.Join(missing, fmt.Errorf("%s at %s: %d of %d", s.name, s.address, n, s.count))
		}
	}
	return missing
}

// Stop ends the flood.
func (f *Flood) Stop() {
	f.cancel()
	f.wg.Wait()
}
