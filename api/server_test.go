package api_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/native"
	"github.com/spike-ha/spike-ha/api/spike"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/admin"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/freeze"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/identity/devca"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// testServer is an API server without a cluster. It is always sealed, which is enough for tests of
// connections.
type testServer struct {
	address          string
	authority        *devca.Authority
	server           *api.Server
	blockingAuditLog *blockingAuditLog
}

// blockingAuditLog keeps no records, and can hold a request that writes one.
type blockingAuditLog struct {
	mu   sync.Mutex    // guards next
	next chan struct{} // the next record waits until it is closed
	held chan struct{} // receives when a record waits
}

func (r *blockingAuditLog) Append(audit.Record, bool) error {
	r.mu.Lock()
	next := r.next
	r.next = nil
	r.mu.Unlock()
	if next != nil {
		r.held <- struct{}{}
		<-next
	}
	return nil
}

// hold makes a request that keeps its slot until release is called.
func (a *testServer) hold(t *testing.T, config *tls.Config, route string) (release func()) {
	t.Helper()
	wait := make(chan struct{})
	a.blockingAuditLog.mu.Lock()
	a.blockingAuditLog.next = wait
	a.blockingAuditLog.mu.Unlock()
	conn, err := tls.Dial("tcp", a.address, config)
	if err != nil {
		t.Fatal(err)
	}
	fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}", route)
	select {
	case <-a.blockingAuditLog.held:
	case <-time.After(nodetest.Timeout):
		t.Fatal("the request writes no record")
	}
	release = sync.OnceFunc(func() { close(wait) })
	t.Cleanup(func() { release(); conn.Close() })
	return release
}

type sealedKeys struct{ store.Crypter }

func (sealedKeys) IsSealed() bool                          { return true }
func (sealedKeys) EncryptAuditPath(string) (string, error) { return "", nil }

func (sealedKeys) HashPath(string) (string, error) {
	return "", secret.Errorf(secret.CodeSealed, "no keys")
}

func newAuthority(t *testing.T, domain string) *devca.Authority {
	t.Helper()
	dir, err := os.MkdirTemp("", "spike") // short, because the paths of sockets are limited
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	a, err := devca.Serve(context.Background(), devca.Options{
		SocketDir:   filepath.Join(dir, "id"),
		TrustDomain: domain,
		Logger:      slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(a.Close)
	return a
}

func source(t *testing.T, a *devca.Authority, path string) *identity.SVIDSource {
	t.Helper()
	socket, err := a.AddIdentity(path)
	if err != nil {
		t.Fatal(err)
	}
	s, err := identity.Open(context.Background(), identity.Options{
		WorkloadAPISocket: socket,
		FirstSVIDTimeout:  nodetest.Timeout,
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	return s
}

func newTestServer(t *testing.T, prepare func(*api.Server)) *testServer {
	t.Helper()
	return newTestServerWithPauses(t, nil, prepare)
}

// newTestServerWithPauses is newTestServer with a given counter of freezes.
func newTestServerWithPauses(
	t *testing.T, pauses *freeze.ProcessFreezeDetector, prepare func(*api.Server),
) *testServer {
	t.Helper()
	authority := newAuthority(t, nodetest.TrustDomain)
	domain := []string{nodetest.TrustDomain}
	records := &blockingAuditLog{held: make(chan struct{})}
	st := store.New(store.Config{
		Machine:  fsm.New(fsm.Options{}),
		Crypter:  sealedKeys{},
		AuditLog: records,
		Logger:   slog.New(slog.DiscardHandler),
	})
	operators := admin.New(admin.Config{
		Store:             st,
		KeyManager:        struct{ admin.KeyManager }{},
		Backup:            struct{ admin.Backup }{},
		MembershipChanger: struct{ admin.MembershipChanger }{},
		AuditSearcher:     struct{ admin.AuditSearcher }{},
	})
	domains := secret.TrustDomains{Nexus: domain, Pilot: domain}
	server := api.New(api.Config{
		Store:          st,
		TrustDomains:   domains,
		Logger:         slog.New(slog.DiscardHandler),
		FreezeDetector: pauses,
	})
	health := func() types.Health {
		return types.Health{
			Peer:        "alone",
			Formed:      true,
			Synced:      true,
			Initialized: true,
			Leader:      true,
			LeaderKnown: true,
		}
	}
	server.Mount(native.New(native.Config{Store: st, Admin: operators, TrustDomains: domains, Health: health}))
	server.Mount(spike.New(spike.Config{Store: st, Admin: operators, TrustDomains: domains}))
	if prepare != nil {
		prepare(server)
	}
	l := nodetest.Listen(t, "127.0.0.1:0")
	done := make(chan error, 1)
	config := source(t, authority, "/spike/nexus/alone").ServerTLSConfig(nodetest.AllowAnyID, "h2", "http/1.1")
	go func() { done <- server.Serve(l, config) }()
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), nodetest.Timeout)
		defer cancel()
		if err := errors.Join(server.Shutdown(ctx), <-done); err != nil {
			t.Error(err)
		}
	})
	return &testServer{l.Addr().String(), authority, server, records}
}

// issueSVID returns a client configuration with a new SVID.
func issueSVID(t *testing.T, a *devca.Authority, path string, life time.Duration) (*tls.Config, *x509svid.SVID) {
	t.Helper()
	svid, err := a.IssueSVID(path, life)
	if err != nil {
		t.Fatal(err)
	}
	certificate := tls.Certificate{PrivateKey: svid.PrivateKey}
	for _, c := range svid.Certificates {
		certificate.Certificate = append(certificate.Certificate, c.Raw)
	}
	return &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{certificate}}, svid
}

// wantNoResponse checks that a connection with config gets no answer to a request.
func wantNoResponse(t *testing.T, address, what string, config *tls.Config) {
	t.Helper()
	conn, err := tls.Dial("tcp", address, config)
	if err != nil {
		return
	}
	defer conn.Close()
	// In TLS 1.3, the client completes its handshake before the server has checked its certificate.
	// It learns of a refusal at its first read.
	conn.SetDeadline(time.Now().Add(nodetest.Timeout))
	fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: x\r\n\r\n", types.RouteHealth)
	if response, err := http.ReadResponse(bufio.NewReader(conn), nil); err == nil {
		t.Errorf("%s: answered with %s", what, response.Status)
	}
}

// Invariant 9: a client without a valid SVID of a trusted domain does not even get an answer.
func TestUntrustedClientsGetNoResponse(t *testing.T) {
	t.Parallel()
	a := newTestServer(t, nil)
	const path = "/spike/pilot/role/superuser"
	good, _ := issueSVID(t, a.authority, path, time.Hour)
	conn, err := tls.Dial("tcp", a.address, good)
	if err != nil {
		t.Fatalf("a valid identity: %v", err)
	}
	conn.Close()

	wantNoResponse(t, a.address, "no certificate", &tls.Config{InsecureSkipVerify: true})
	expired, _ := issueSVID(t, a.authority, path, -time.Minute)
	wantNoResponse(t, a.address, "an expired SVID", expired)
	foreign, _ := issueSVID(t, newAuthority(t, "other.org"), path, time.Hour)
	wantNoResponse(t, a.address, "another trust domain", foreign)
	namesake, _ := issueSVID(t, newAuthority(t, nodetest.TrustDomain), path, time.Hour)
	wantNoResponse(t, a.address, "another authority that calls itself the same", namesake)
	for version, name := range map[uint16]string{tls.VersionTLS10: "TLS 1.0", tls.VersionTLS11: "TLS 1.1"} {
		old := good.Clone()
		old.MinVersion, old.MaxVersion = version, version
		wantNoResponse(t, a.address, name, old)
	}
	// SPIKE's SDK may use TLS 1.2.
	twelve := good.Clone()
	twelve.MaxVersion = tls.VersionTLS12
	if conn, err = tls.Dial("tcp", a.address, twelve); err != nil {
		t.Fatalf("TLS 1.2: %v", err)
	}
	conn.Close()
	// No session is resumed, so each connection presents its certificate anew.
	cached := good.Clone()
	cached.ClientSessionCache = tls.NewLRUClientSessionCache(4)
	for range 2 {
		conn, err := tls.Dial("tcp", a.address, cached)
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: x\r\n\r\n", types.RouteHealth)
		if _, err := http.ReadResponse(bufio.NewReader(conn), nil); err != nil {
			t.Fatal(err)
		}
		if conn.ConnectionState().DidResume {
			t.Error("a TLS session was resumed")
		}
		conn.Close()
	}
	// Plain HTTP gets no answer either.
	plain, err := net.Dial("tcp", a.address)
	if err != nil {
		t.Fatal(err)
	}
	defer plain.Close()
	fmt.Fprintf(plain, "GET %s HTTP/1.1\r\nHost: x\r\n\r\n", types.RouteHealth)
	if response, err := http.ReadResponse(bufio.NewReader(plain), nil); err == nil &&
		response.StatusCode != http.StatusBadRequest {
		t.Errorf("plain HTTP: answered with %s", response.Status)
	}
}

// A connection that outlives its SVID serves no more requests. Each request checks the
// certificate again, and the answer ends the connection.
func TestConnectionEndsWithItsSVID(t *testing.T) {
	t.Parallel()
	for _, http2 := range []bool{false, true} {
		t.Run(fmt.Sprintf("http2=%v", http2), func(t *testing.T) {
			t.Parallel()
			a := newTestServer(t, nil)
			config, svid := issueSVID(t, a.authority, "/workload/web", 4*time.Second)
			var dials int
			transport := &http.Transport{
				ForceAttemptHTTP2: http2,
				DialTLSContext: func(ctx context.Context, network, address string) (net.Conn, error) {
					dials++
					config := config.Clone()
					if http2 {
						config.NextProtos = []string{"h2"}
					}
					return (&tls.Dialer{Config: config}).DialContext(ctx, network, address)
				},
			}
			defer transport.CloseIdleConnections()
			get := func() (*http.Response, error) {
				response, err := (&http.Client{Transport: transport}).Get("https://" + a.address + types.RouteHealth)
				if err == nil {
					io.Copy(io.Discard, response.Body)
					response.Body.Close()
				}
				return response, err
			}
			response, err := get()
			if err != nil || response.StatusCode != http.StatusOK {
				t.Fatal(response, err)
			}
			nodetest.Eventually(t, "the SVID ends", func() error {
				if time.Now().Before(svid.Certificates[0].NotAfter.Add(time.Second)) {
					return errors.New("not yet")
				}
				return nil
			})
			if response, err = get(); err != nil {
				t.Fatalf("the connection ended without an answer: %v", err)
			}
			if response.StatusCode != http.StatusForbidden || dials != 1 {
				t.Fatalf("%s over %d connections", response.Status, dials)
			}
			if !http2 && !response.Close {
				t.Error("the answer does not end the connection")
			}
			// The connection is closed, and a new one is refused.
			if response, err := get(); err == nil {
				t.Fatalf("answered with %s after the SVID had ended", response.Status)
			}
			if dials < 2 {
				t.Error("the connection was used on")
			}
		})
	}
}

// The end of an SVID fails no call of a Client that has a new one, also if its connection was idle
// until then.
func TestClientOutlivesItsSVID(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	ctx := t.Context()
	calls := map[string]func(*client.Client) error{
		"read": func(c *client.Client) error { _, err := c.List(ctx, types.ListRequest{}); return err },
		"change": func(c *client.Client) error {
			_, err := c.Put(ctx, "a", map[string]string{"k": "v"}, nil)
			return err
		},
		"health": func(c *client.Client) error { _, err := c.Health(ctx, 0); return err },
		"status": func(c *client.Client) error { _, err := c.StatusOf(ctx, 0); return err },
		"watch":  func(c *client.Client) error { _, err := c.Watch(ctx, client.WatchOptions{Path: "a"}); return err },
		"stream": func(c *client.Client) error {
			_, err := readAndClose(c.EncryptStream(ctx, strings.NewReader("a")))
			return err
		},
	}
	var wait sync.WaitGroup
	for name, call := range calls {
		var end atomic.Pointer[time.Time]
		config := &tls.Config{
			InsecureSkipVerify: true,
			GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
				fresh, svid := issueSVID(t, c.Authority, nodetest.RolePath("superuser"), 4*time.Second)
				end.Store(&svid.Certificates[0].NotAfter)
				return &fresh.Certificates[0], nil
			},
		}
		app, err := client.New(client.Config{Addresses: c.Addresses(), TLS: config, Timeout: nodetest.Timeout})
		if err != nil {
			t.Fatal(err)
		}
		defer app.Close()
		wait.Go(func() {
			if err := calls["change"](app); err != nil {
				t.Error(err)
				return
			}
			<-time.After(time.Until(*end.Load()) + time.Millisecond) // time has to pass
			if err := call(app); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		})
	}
	wait.Wait()
}

// A client that sends slowly, or nothing, holds a connection no longer than the server's
// timeouts. Other clients are not affected.
func TestStalledClientsAreDisconnected(t *testing.T) {
	t.Parallel()
	const timeout = 2 * time.Second // also for a handshake, on a busy machine
	a := newTestServer(t, func(s *api.Server) { s.SetTimeouts(timeout, 2*timeout, 2*timeout, timeout) })
	config, _ := issueSVID(t, a.authority, "/workload/web", time.Hour)
	for name, sent := range map[string]string{
		"nothing":          "",
		"half a line":      "POST /v1/secrets/get HT",
		"half a header":    "POST /v1/secrets/get HTTP/1.1\r\nHost: x\r\nContent-Le",
		"half a body":      "POST /v1/secrets/get HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{\"path\":",
		"half a chunk":     "POST /v1/store/secrets HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nff\r\n{",
		"a whole request":  "GET " + types.RouteHealth + " HTTP/1.1\r\nHost: x\r\n\r\n",
		"no TLS handshake": "",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var conn net.Conn
			var err error
			if name == "no TLS handshake" {
				conn, err = net.Dial("tcp", a.address)
			} else {
				conn, err = tls.Dial("tcp", a.address, config)
			}
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			io.WriteString(conn, sent)
			conn.SetReadDeadline(time.Now().Add(nodetest.Timeout))
			if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
				t.Fatal("the connection is pauses open")
			}
		})
	}
}

// A request beyond the limits is refused at once. One identity cannot take all slots, and
// operators have separate slots.
func TestOverloadIsRejectedPerCaller(t *testing.T) {
	t.Parallel()
	a := newTestServer(t, func(s *api.Server) { s.SetLimits(3, 2, 0, 0) })
	greedy, _ := issueSVID(t, a.authority, "/workload/greedy", time.Hour)
	modest, _ := issueSVID(t, a.authority, "/workload/modest", time.Hour)
	post := func(config *tls.Config, route string) *http.Response {
		t.Helper()
		c := &http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
		response, err := c.Post("https://"+a.address+route, "application/json", strings.NewReader("{}"))
		if err != nil {
			t.Fatal(err)
		}
		response.Body.Close()
		return response
	}
	hold := func(config *tls.Config) func() { return a.hold(t, config, types.RouteSecretGet) }
	becomes := func(config *tls.Config, route string, status int) {
		t.Helper()
		nodetest.Eventually(t, fmt.Sprint(route, " is answered with ", status), func() error {
			r := post(config, route)
			if r.StatusCode != status {
				return errors.New(r.Status)
			}
			if r.Header.Get("Retry-After") != "1" {
				t.Fatal("no Retry-After")
			}
			return nil
		})
	}
	first := hold(greedy)
	hold(greedy)
	becomes(greedy, types.RouteSecretGet, http.StatusTooManyRequests)
	becomes(modest, types.RouteSecretGet, http.StatusServiceUnavailable) // it gets an answer: this peer is sealed
	hold(modest)
	becomes(modest, types.RouteSecretGet, http.StatusTooManyRequests) // all slots are taken
	operator, _ := issueSVID(t, a.authority, "/spike/pilot/role/superuser", time.Hour)
	if r := post(operator, types.RouteHealth); r.StatusCode != http.StatusMethodNotAllowed {
		t.Fatalf("an operator: %s", r.Status)
	}
	if r := post(greedy, types.RouteHealth); r.StatusCode != http.StatusTooManyRequests {
		t.Fatalf("a route of operators without their role: %s", r.Status)
	}
	first()
	becomes(greedy, types.RouteSecretGet, http.StatusServiceUnavailable)
}

// Requests whose clients send slowly hold no slots. When their memory is used up, the oldest of the
// identity with the most is ended.
func TestStalledBodiesHoldNoSlot(t *testing.T) {
	t.Parallel()
	a := newTestServer(t, func(s *api.Server) {
		s.SetLimits(1, 1, 0, 0)
		s.SetBudget(4*api.ReservationOverhead, 2*api.ReservationOverhead+100)
	})
	slow, _ := issueSVID(t, a.authority, "/workload/slow", time.Hour)
	honest, _ := issueSVID(t, a.authority, "/workload/honest", time.Hour)
	var held []*tls.Conn
	for i := range 3 {
		conn, err := tls.Dial("tcp", a.address, slow)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\n{", types.RouteSecretGet)
		held = append(held, conn)
		nodetest.Eventually(t, "the request is being received", func() error {
			if bytes, evictions := a.server.BudgetLoad(); bytes < api.ReservationOverhead || i == 2 && evictions == 0 {
				return fmt.Errorf("%d bytes, %d evictions", bytes, evictions)
			}
			return nil
		})
		c := &http.Client{Transport: &http.Transport{TLSClientConfig: honest, DisableKeepAlives: true}}
		response, err := c.Post("https://"+a.address+types.RouteSecretGet, "application/json", strings.NewReader("{}"))
		if err != nil {
			t.Fatal(err)
		}
		response.Body.Close()
		if response.StatusCode != http.StatusServiceUnavailable { // it gets an answer: this peer is sealed
			t.Fatalf("beside %d slow requests: %s", len(held), response.Status)
		}
	}
	held[0].SetReadDeadline(time.Now().Add(nodetest.Timeout))
	response, err := http.ReadResponse(bufio.NewReader(held[0]), nil)
	if err != nil || response.StatusCode != http.StatusTooManyRequests || !response.Close {
		t.Errorf("the oldest slow request: %v, %v", response, err)
	}
}

// Silent clients cannot keep others from connecting. An identity loses its longest idle connection
// when it opens too many, and operators have separate slots.
func TestIdleConnectionsMakeRoom(t *testing.T) {
	t.Parallel()
	a := newTestServer(t, func(s *api.Server) { s.SetConnections(2, 2) })
	web, _ := issueSVID(t, a.authority, "/workload/web", time.Hour)
	db, _ := issueSVID(t, a.authority, "/workload/db", time.Hour)
	operator, _ := issueSVID(t, a.authority, "/spike/pilot/role/superuser", time.Hour)
	dial := func(config *tls.Config) *tls.Conn {
		t.Helper()
		conn, err := tls.Dial("tcp", a.address, config)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: x\r\n\r\n", types.RouteHealth)
		response, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil || response.StatusCode != http.StatusOK {
			t.Fatal(response, err)
		}
		return conn
	}
	for range 300 {
		conn, err := net.Dial("tcp", a.address)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
	}
	first := dial(web)
	dial(web)
	dial(operator)
	dial(db)
	first.SetReadDeadline(time.Now().Add(nodetest.Timeout))
	if _, err := first.Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("the longest idle connection is pauses open")
	}
}

// Limits on a single request.
func TestRequestLimits(t *testing.T) {
	t.Parallel()
	a := newTestServer(t, nil)
	config, _ := issueSVID(t, a.authority, "/workload/web", time.Hour)
	ask := func(request string, rest io.Reader) (*http.Response, string) {
		t.Helper()
		conn, err := tls.Dial("tcp", a.address, config)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		conn.SetDeadline(time.Now().Add(nodetest.Timeout))
		go func() {
			io.WriteString(conn, request)
			if rest != nil {
				io.Copy(conn, rest)
			}
		}()
		response, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil {
			t.Fatalf("%.60q: %v", request, err)
		}
		body, err := io.ReadAll(response.Body)
		if err != nil {
			t.Fatal(err)
		}
		return response, string(body)
	}
	if r, _ := ask("GET / HTTP/1.1\r\nHost: x\r\nX: "+strings.Repeat("x", 32<<10)+"\r\n\r\n",
		nil); r.StatusCode != http.StatusRequestHeaderFieldsTooLarge {
		t.Errorf("a header of 32 KiB: %s", r.Status)
	}
	if r, _ := ask("GET /\x00 HTTP/1.1\r\nHost: x\r\n\r\n", nil); r.StatusCode != http.StatusBadRequest {
		t.Errorf("NUL in the target: %s", r.Status)
	}
	// A Content-Length above the limit is refused before the body arrives.
	r, body := ask(fmt.Sprintf("POST %s HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n",
		types.RouteSecretPut, api.DefaultBodyLimit+1), nil)
	if r.StatusCode != http.StatusRequestEntityTooLarge || !strings.Contains(body, `"too_large"`) {
		t.Errorf("a body that is too long: %s %s", r.Status, body)
	}
	// Without a Content-Length, the body is read only up to the limit, even if it never ends.
	r, body = ask(fmt.Sprintf("POST %s HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n",
		types.RouteSecretPut), endlessChunks{})
	if r.StatusCode != http.StatusRequestEntityTooLarge || !r.Close {
		t.Errorf("a body without end: %s %s", r.Status, body)
	}
	// This package answers "OPTIONS *", not net/http.
	if r, body = ask("OPTIONS * HTTP/1.1\r\nHost: x\r\n\r\n", nil); r.StatusCode != http.StatusServiceUnavailable ||
		body != `{"err":"state_not_ready"}` {
		t.Errorf("OPTIONS *: %s %s", r.Status, body)
	}
	// A URL in absolute form selects the same route. A request with two lengths, as used for
	// smuggling, is refused.
	if r, _ = ask("GET https://x"+types.RouteHealth+" HTTP/1.1\r\nHost: y\r\n\r\n",
		nil); r.StatusCode != http.StatusOK {
		t.Errorf("absolute form: %s", r.Status)
	}
	if r, _ = ask("POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nx",
		nil); r.StatusCode != http.StatusBadRequest {
		t.Errorf("two lengths: %s", r.Status)
	}
}

// A body that breaks off counts neither as complete nor as empty, even if its first part is valid.
func TestIncompleteBodyIsRejected(t *testing.T) {
	t.Parallel()
	a := newTestServer(t, nil)
	config, _ := issueSVID(t, a.authority, "/workload/web", time.Hour)
	conn, err := tls.Dial("tcp", a.address, config)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\n{}", types.RouteSecretList)
	conn.CloseWrite()
	response, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil || response.StatusCode != http.StatusBadRequest {
		t.Errorf("%v, %v", response, err)
	}
}

// endlessChunks sends chunks forever.
type endlessChunks struct{}

func (endlessChunks) Read(p []byte) (int, error) {
	return copy(p, "10\r\n"+strings.Repeat(" ", 16)+"\r\n"), nil
}

// Without keys, native routes say so, but health and status pauses answer.
func TestSealedPeerRejectsNativeRoutes(t *testing.T) {
	t.Parallel()
	a := newTestServer(t, nil)
	config, _ := issueSVID(t, a.authority, "/spike/pilot/role/superuser", time.Hour)
	c := &http.Client{Transport: &http.Transport{TLSClientConfig: config}}
	defer c.CloseIdleConnections()
	for route, body := range map[string]string{
		types.RouteSecretPut: `{"path":"a","values":{}}`, types.RouteSecretGet: `{"path":"a"}`,
		types.RouteSecretList:   `{}`,
		types.RouteSecretDelete: `{"path":"a"}`, types.RouteSecretUndelete: `{"path":"a"}`,
		types.RouteSecretDestroy: `{"path":"a"}`,
		types.RouteSecretPurge:   `{"path":"a"}`, types.RouteSecretMetadata: `{"path":"a"}`,
		types.RoutePolicyPut: `{"name":"a"}`,
		types.RoutePolicyGet: `{"name":"a"}`, types.RoutePolicyDelete: `{"name":"a"}`, types.RoutePolicyList: `{}`,
		types.RoutePolicyCheck: `{"path":"a"}`,
		types.RouteQuotaPut:    `{"path":"a","maxSecrets":1}`, types.RouteQuotaDelete: `{"path":"a"}`,
		types.RouteQuotaList: `{}`,
	} {
		response, err := c.Post("https://"+a.address+route, "application/json", strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		var failure types.ErrorResponse
		err = json.NewDecoder(response.Body).Decode(&failure)
		response.Body.Close()
		if err != nil || response.StatusCode != http.StatusServiceUnavailable || failure.Code != secret.CodeSealed ||
			response.Header.Get("Retry-After") != "1" ||
			failure.RequestID != response.Header.Get(types.HeaderRequestID) {
			t.Errorf("%s: %s %+v %v", route, response.Status, failure, err)
		}
	}
	for given, want := range map[string]int{
		"1":           http.StatusServiceUnavailable,
		"0":           http.StatusBadRequest,
		"-1":          http.StatusBadRequest,
		"1s":          http.StatusBadRequest,
		"99999999999": http.StatusBadRequest,
	} {
		r, err := http.NewRequest(http.MethodPost, "https://"+a.address+types.RouteSecretGet,
			strings.NewReader(`{"path":"a"}`))
		if err != nil {
			t.Fatal(err)
		}
		r.Header.Set(types.HeaderTimeout, given)
		response, err := c.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		response.Body.Close()
		if response.StatusCode != want {
			t.Errorf("%s: %s: %s", types.HeaderTimeout, given, response.Status)
		}
	}
}
