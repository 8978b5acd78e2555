package mux

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

// fakeDirectory is the MemberDirectory of a cluster whose members have fixed addresses.
type fakeDirectory map[string]string

var clusterID = [16]byte([]byte("0123456789abcdef"))

func (fakeDirectory) Identity() ([16]byte, uint64, bool) { return clusterID, 3, true }
func (fakeDirectory) IsRaftRunning() bool                { return true }
func (b fakeDirectory) IsMember(id string) bool          { return b[id] != "" }
func (b fakeDirectory) Addresses(id string) (list []string) {
	if b[id] != "" {
		list = append(list, b[id])
	}
	return list
}
func (fakeDirectory) RecordAddress(string, string) {}

// open starts the port of a peer, and records its address.
func (b fakeDirectory) open(t *testing.T, id string, s PeerTLSProvider) *Mux {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Must(t, err)
	b[id] = ln.Addr().String()
	p := New(context.Background(), Config{
		ID:             id,
		Listener:       ln,
		TLSProvider:    s,
		Logger:         slog.New(slog.DiscardHandler),
		DialTCP:        new(net.Dialer).DialContext,
		DialTimeout:    5 * time.Second,
		MaxConnAge:     time.Hour,
		TCPUserTimeout: 5 * time.Second,
	}, b)
	t.Cleanup(p.Close)
	return p
}

func (p *Mux) serving() *Mux {
	p.Serve(peerpb.UnimplementedPeerServer{},
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			return next(ctx, req)
		}, func(from string, _ readindex.Query) readindex.Response {
			return readindex.Response{ReadIndex: uint64(len(from))}
		})
	return p
}

func TestGoldenHello(t *testing.T) {
	testkit.CheckGolden(t, "hello", helloMessage{clusterID, 3, "n1", "n2"}.encode())
}

func FuzzHello(f *testing.F) {
	f.Add(helloMessage{[16]byte{1}, 2, "a", "b"}.encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		h, err := readHello(bytes.NewReader(b))
		if err == nil && !bytes.HasPrefix(b, h.encode()) {
			t.Errorf("%x was read as %x", b, h.encode())
		}
	})
}

// rawDial connects to a peer's port with the given identity.
func rawDial(t *testing.T, as *testkit.Identity, address, alpn string) (*tls.Conn, error) {
	t.Helper()
	conn, err := net.Dial("tcp", address)
	testkit.Must(t, err)
	cfg := &tls.Config{
		Certificates:       []tls.Certificate{as.Certificate},
		InsecureSkipVerify: true,
		NextProtos:         []string{alpn},
	}
	c := tls.Client(conn, cfg)
	_ = c.SetDeadline(time.Now().Add(5 * time.Second))
	if err := c.Handshake(); err != nil {
		_ = conn.Close()
		return nil, err
	}
	t.Cleanup(func() { _ = conn.Close() })
	return c, nil
}

// refused reports whether the other side ends the connection without an answer (want is helloOK),
// or with the answer want.
func refused(c *tls.Conn, want byte) bool {
	b, err := io.ReadAll(c)
	return errors.Is(err, os.ErrDeadlineExceeded) == false &&
		(len(b) == 0 && want == helloOK || len(b) == 1 && b[0] == want)
}

func TestWrongIdentityIsRefusedOnAccept(t *testing.T) {
	t.Parallel()
	ca, members := testkit.NewAuthority(t), fakeDirectory{"n2": "b:2", "n3": "c:3"}
	members.open(t, "n1", ca.Identity(t, "n1")).serving()
	address := members["n1"]
	good := helloMessage{clusterID, 3, "n2", "n1"}

	for name, who := range map[string]*testkit.Identity{
		"not a member": ca.Identity(t, "n9"),
		"another CA":   testkit.NewAuthority(t).Identity(t, "n2"),
	} {
		conn, err := rawDial(t, who, address, alpnRaft)
		if err == nil {
			_, _ = conn.Write(helloMessage{clusterID, 3, "n9", "n1"}.encode())
			if !refused(conn, helloOK) {
				t.Errorf("%s: was let in", name)
			}
		}
	}
	n2 := ca.Identity(t, "n2")
	if conn, err := rawDial(t, n2, address, "http/1.1"); err == nil && !refused(conn, helloOK) {
		t.Error("an unknown protocol was let in")
	}
	for name, tc := range map[string]struct {
		hello []byte
		code  byte
	}{
		"says it is another": {helloMessage{clusterID, 3, "n3", "n1"}.encode(), helloWrongSender},
		"wants another":      {helloMessage{clusterID, 3, "n2", "n3"}.encode(), helloWrongRecipient},
		"another cluster":    {helloMessage{[16]byte{1}, 3, "n2", "n1"}.encode(), helloForeignCluster},
		"another life":       {helloMessage{clusterID, 4, "n2", "n1"}.encode(), helloForeignCluster},
		"nonsense":           {bytes.Repeat([]byte("x"), 40), helloMalformed},
	} {
		conn, err := rawDial(t, n2, address, alpnRaft)
		testkit.Must(t, err)
		_, err = conn.Write(tc.hello)
		testkit.Must(t, err)
		if !refused(conn, tc.code) {
			t.Errorf("%s: not refused as it should be", name)
		}
	}
	conn, err := rawDial(t, n2, address, alpnRaft)
	testkit.Must(t, err)
	_, err = conn.Write(good.encode())
	testkit.Must(t, err)
	var code [1]byte
	if _, err := io.ReadFull(conn, code[:]); err != nil || code[0] != helloOK {
		t.Errorf("the right one: %d, %v", code[0], err)
	}
	if conn.ConnectionState().Version != tls.VersionTLS13 {
		t.Error("not TLS 1.3")
	}
}

// trustAllSecurity is a TLSProvider that does not check the peer that it dials. The port must check it.
type trustAllSecurity struct{ *testkit.Identity }

func (s trustAllSecurity) ClientTLS(string) *tls.Config {
	return &tls.Config{Certificates: []tls.Certificate{s.Certificate}, InsecureSkipVerify: true}
}

func TestWrongIdentityIsRefusedOnDial(t *testing.T) {
	t.Parallel()
	ca, members := testkit.NewAuthority(t), fakeDirectory{}
	n1 := members.open(t, "n1", trustAllSecurity{ca.Identity(t, "n1")}).serving()
	n3 := members.open(t, "n3", ca.Identity(t, "n3")).serving()
	// This peer answers with the identity of n3.
	members.open(t, "n2", ca.Identity(t, "n3")).serving()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	for _, alpn := range []string{alpnRaft, alpnRPC} {
		if _, err := n1.dial(ctx, "n2", alpn); !errors.Is(err, ErrWrongPeer) {
			t.Errorf("%s: n2 showed n3's certificate: %v", alpn, err)
		}
		if _, err := n1.dial(ctx, "n9", alpn); !errors.Is(err, ErrUnknownPeer) {
			t.Errorf("%s: stranger: %v", alpn, err)
		}
	}
	if _, err := n3.dial(ctx, "n2", alpnRPC); err == nil || !strings.Contains(err.Error(), "n3") {
		t.Errorf("n3's own check: %v", err)
	}
}

// Clients that connect and stay silent cannot keep out a peer.
func TestIdleConnectionsDoNotBlockPeers(t *testing.T) {
	t.Parallel()
	ca, members := testkit.NewAuthority(t), fakeDirectory{"n2": "b:2"}
	members.open(t, "n1", ca.Identity(t, "n1")).serving()
	for range 1200 { // more than the port admits
		conn, err := net.Dial("tcp", members["n1"])
		testkit.Must(t, err)
		t.Cleanup(func() { _ = conn.Close() })
	}
	conn, err := rawDial(t, ca.Identity(t, "n2"), members["n1"], alpnRaft)
	testkit.Must(t, err)
	_, err = conn.Write(helloMessage{clusterID, 3, "n2", "n1"}.encode())
	testkit.Must(t, err)
	var code [1]byte
	if _, err := io.ReadFull(conn, code[:]); err != nil || code[0] != helloOK {
		t.Errorf("a peer was not let in: %d, %v", code[0], err)
	}
}

// revocableSecurity is the identity of a peer that can stop trusting the authority of the others.
type revocableSecurity struct {
	*testkit.Identity
	distrusts atomic.Bool
	changed   atomic.Pointer[chan struct{}]
}

func (d *revocableSecurity) ServerTLS() *tls.Config {
	c := d.Identity.ServerTLS()
	c.VerifyConnection = func(tls.ConnectionState) error {
		if d.distrusts.Load() {
			return errors.New("its authority is not trusted any more")
		}
		return nil
	}
	return c
}

func (d *revocableSecurity) Changed() <-chan struct{} { return *d.changed.Load() }

func (d *revocableSecurity) change() {
	next := make(chan struct{})
	if last := d.changed.Swap(&next); last != nil {
		close(*last)
	}
}

// A connection that this peer has dialed ends when the authority of the other side is no longer trusted.
func TestDialedConnectionClosesWhenTrustIsRevoked(t *testing.T) {
	t.Parallel()
	ca, members := testkit.NewAuthority(t), fakeDirectory{}
	members.open(t, "n2", ca.Identity(t, "n2")).serving()
	d := &revocableSecurity{Identity: ca.Identity(t, "n1")}
	d.change()
	p := members.open(t, "n1", d)
	c, err := p.dial(t.Context(), "n2", alpnRPC)
	testkit.Must(t, err)
	testkit.Must(t, c.SetReadDeadline(time.Now().Add(time.Minute)))
	d.distrusts.Store(true)
	d.change()
	if _, err := io.Copy(io.Discard, c); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("the connection is still open")
	}
}
