package keeper_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/identity/devca"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

var (
	quiet = slog.New(slog.NewTextHandler(io.Discard, nil))
	td    = spiffeid.RequireTrustDomainFromString("spike.ist")
	trust = keeper.TrustPolicy{NexusDomains: []spiffeid.TrustDomain{td}, BootstrapDomains: []spiffeid.TrustDomain{td}}
)

func authority(t testing.TB, domain string) *devca.Authority {
	t.Helper()
	dir, err := os.MkdirTemp("", "kp")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	a, err := devca.Serve(context.Background(), devca.Options{SocketDir: dir, TrustDomain: domain, Logger: quiet})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(a.Close)
	return a
}

// issued returns an identity without a socket. Its SVID is from the authority and lives for ttl.
func issued(t testing.TB, a *devca.Authority, path string, ttl time.Duration) *identity.SVIDSource {
	t.Helper()
	svid, err := a.IssueSVID(path, ttl)
	if err != nil {
		t.Fatal(err)
	}
	return identity.NewSVIDSource(svid, x509bundle.NewSet(a.Bundle()))
}

type running struct {
	url  string
	stop func()
}

// serve starts a Keeper with this name on a free port.
func serve(t testing.TB, a *devca.Authority, name string, o keeper.ServerOptions) *running {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	return serveOn(t, l, issued(t, a, "/spike/keeper/"+name, time.Hour), o)
}

func serveOn(t testing.TB, l net.Listener, source *identity.SVIDSource, o keeper.ServerOptions) *running {
	t.Helper()
	o.Logger = quiet
	if o.Trust.NexusDomains == nil {
		o.Trust = trust
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- keeper.NewServer(o).Serve(ctx, l, source) }()
	stopped := false
	r := &running{url: "https://" + l.Addr().String()}
	r.stop = func() {
		if stopped {
			return
		}
		stopped = true
		cancel()
		if err := <-done; err != nil {
			t.Errorf("serve: %v", err)
		}
	}
	t.Cleanup(r.stop)
	return r
}

func client(t testing.TB, r *running, name string, source *identity.SVIDSource) *keeper.Client {
	t.Helper()
	c, err := keeper.NewClient(keeper.ClientOptions{
		KeeperName:    name,
		URL:           r.url,
		TrustDomains:  trust.NexusDomains,
		Identity:      source,
		PeerAllowlist: func() keeper.PeerAllowlist { return allPeers },
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Close)
	return c
}

// raw sends a POST request as SPIKE's programs do.
func raw(t testing.TB, r *running, source *identity.SVIDSource, path, body string) (int, string, http.Header, error) {
	t.Helper()
	tr := &http.Transport{TLSClientConfig: source.ClientTLSConfig(func(spiffeid.ID) error { return nil })}
	defer tr.CloseIdleConnections()
	resp, err := (&http.Client{Transport: tr, Timeout: 10 * time.Second}).Post(r.url+path,
		"application/json", strings.NewReader(body))
	if err != nil {
		return 0, "", nil, err
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	return resp.StatusCode, string(b), resp.Header, err
}

func slot(cluster byte, incarnation uint64, set byte, index int) seal.ShareRef {
	return seal.ShareRef{
		Cluster:    seal.ClusterRef{ID: [16]byte{cluster}, Incarnation: incarnation},
		Set:        [16]byte{set},
		ShareIndex: index,
	}
}

func share(b byte) []byte { return bytes.Repeat([]byte{b}, 32) }

func TestPlaceFetchActivate(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	r := serve(t, a, "keeper-1", keeper.ServerOptions{})
	c := client(t, r, "keeper-1", issued(t, a, "/spike/nexus/nexus-1", time.Hour))
	// A second identity, because one alone would fetch too often.
	other := client(t, r, "keeper-1", issued(t, a, "/spike/nexus/nexus-2", time.Hour))
	ctx := t.Context()
	is := func(what string, err, want error) {
		t.Helper()
		if !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", what, err, want)
		}
	}
	holds := func(what string, s seal.ShareRef, want byte) {
		t.Helper()
		got, err := other.FetchShare(ctx, s)
		if err != nil || !bytes.Equal(got, share(want)) {
			t.Errorf("%s: %x, %v", what, got, err)
		}
	}
	fetch := func(s seal.ShareRef) error { _, err := c.FetchShare(ctx, s); return err }

	is("empty", fetch(slot(1, 1, 1, 1)), seal.ErrNoShare)
	is("settle nothing", c.ActivateShare(ctx, slot(1, 1, 1, 0).Cluster, [16]byte{1}, 1), seal.ErrNoShare)
	is("place", c.PlaceShare(ctx, slot(1, 1, 1, 1), share(1)), nil)
	holds("pending share", slot(1, 1, 1, 1), 1)
	is("other index", fetch(slot(1, 1, 1, 2)), seal.ErrOtherShareSet)
	is("other set", fetch(slot(1, 1, 9, 1)), seal.ErrOtherShareSet)
	is("foreign fetch", fetch(slot(2, 1, 1, 1)), seal.ErrOtherCluster)
	is("foreign place", c.PlaceShare(ctx, slot(2, 1, 1, 1), share(9)), seal.ErrOtherCluster)
	is("settle", c.ActivateShare(ctx, slot(1, 1, 1, 1).Cluster, [16]byte{1}, 1), nil)
	is("settle again", c.ActivateShare(ctx, slot(1, 1, 1, 1).Cluster, [16]byte{1}, 1), nil)
	is("replace", c.PlaceShare(ctx, slot(1, 1, 1, 1), share(2)), nil)
	holds("replaced share", slot(1, 1, 1, 1), 2)

	is("settle by a newer state", c.ActivateShare(ctx, slot(1, 1, 1, 1).Cluster, [16]byte{1}, 20), nil)
	is("place the next set", c.PlaceShare(ctx, slot(1, 1, 2, 1), share(3)), nil)
	holds("current beside pending", slot(1, 1, 1, 1), 2)
	holds("pending beside current", slot(1, 1, 2, 1), 3)
	is("settle by an older state",
		c.ActivateShare(ctx, slot(1, 1, 2, 1).Cluster, [16]byte{2}, 19), seal.ErrStaleRequest)
	holds("current as it was", slot(1, 1, 1, 1), 2)
	is("settle the next set", c.ActivateShare(ctx, slot(1, 1, 2, 1).Cluster, [16]byte{2}, 21), nil)
	is("the old set is gone", fetch(slot(1, 1, 1, 1)), seal.ErrStaleRequest)
	is("the old set stays gone", c.PlaceShare(ctx, slot(1, 1, 1, 1), share(2)), seal.ErrStaleRequest)

	is("higher incarnation", c.PlaceShare(ctx, slot(1, 2, 3, 1), share(4)), nil)
	holds("lower one until it is settled", slot(1, 1, 2, 1), 3)
	is("settle the higher", c.ActivateShare(ctx, slot(1, 2, 3, 1).Cluster, [16]byte{3}, 2), nil)
	is("lower fetch", fetch(slot(1, 1, 2, 1)), seal.ErrStaleRequest)
	is("lower place", c.PlaceShare(ctx, slot(1, 1, 7, 1), share(9)), seal.ErrStaleRequest)
	slots, err := c.ListShares(ctx)
	if err != nil || len(slots) != 1 || slots[0] != slot(1, 2, 3, 1) {
		t.Errorf("holds %v, %v", slots, err)
	}
}

// However many initializations race, the Keeper holds the latest pending sets, and always the
// current one.
func TestPendingSetsAreBounded(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	c := keeper.Unlimited(client(t, serve(t, a, "k", keeper.ServerOptions{}),
		"k", issued(t, a, "/spike/nexus", time.Hour)))
	if err := errors.Join(c.PlaceShare(t.Context(), slot(1, 1, 200, 1), share(1)),
		c.ActivateShare(t.Context(), slot(1, 1, 0, 0).Cluster, [16]byte{200}, 1)); err != nil {
		t.Fatal(err)
	}
	for i := range 50 {
		if err := c.PlaceShare(t.Context(), slot(1, 1, byte(i+1), 1), share(2)); err != nil {
			t.Fatal(err)
		}
	}
	slots, err := c.ListShares(t.Context())
	if err != nil || len(slots) != 9 {
		t.Fatalf("%d slots, %v", len(slots), err)
	}
	for _, s := range []seal.ShareRef{slot(1, 1, 200, 1), slot(1, 1, 43, 1), slot(1, 1, 50, 1)} {
		if _, err := c.FetchShare(t.Context(), s); err != nil {
			t.Errorf("%v: %v", s.Set[0], err)
		}
	}
}

func TestPinnedToAConfiguredCluster(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	c := client(t, serve(t, a, "k", keeper.ServerOptions{AllowedClusterID: [16]byte{5}}),
		"k", issued(t, a, "/spike/nexus/n", time.Hour))
	if err := c.PlaceShare(t.Context(), slot(1, 1, 1, 1), share(1)); !errors.Is(err, seal.ErrOtherCluster) {
		t.Errorf("foreign: %v", err)
	}
	if err := c.PlaceShare(t.Context(), slot(5, 1, 1, 1), share(1)); err != nil {
		t.Errorf("own: %v", err)
	}
}

func TestSpikeRoutesAreCompatible(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	r := serve(t, a, "k", keeper.ServerOptions{})
	nexus, boot := issued(t, a, "/spike/nexus", time.Hour), issued(t, a, "/spike/bootstrap/job", time.Hour)
	numbers := "1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,25,26,27,28,29,30,31,255"
	zeros := strings.Repeat("0,", 31) + "0"
	steps := []struct {
		name   string
		who    *identity.SVIDSource
		path   string
		body   string
		status int
		want   string
	}{
		{"no share yet", nexus, "/v1/store/shard", `{}`, 400, `{"shard":null,"Err":"api_bad_request"}`},
		{"bootstrap may not read", boot, "/v1/store/shard", `{}`, 401, `{"shard":null,"Err":"access_unauthorized"}`},
		{"no shard", boot, "/v1/store/contribute", `{}`, 400, `{"err":"api_bad_request"}`},
		{"null shard", boot, "/v1/store/contribute", `{"shard":null}`, 400, `{"err":"api_bad_request"}`},
		{"zero shard", boot, "/v1/store/contribute", `{"shard":[` + zeros + `]}`, 400, `{"err":"api_bad_request"}`},
		{
			"31 numbers", boot, "/v1/store/contribute", `{"shard":[` + strings.TrimPrefix(numbers, "1,") + `]}`, 400,
			`{"err":"api_bad_request"}`,
		},
		{
			"256 in it", boot, "/v1/store/contribute", `{"shard":[` + strings.TrimSuffix(numbers, "255") + `256]}`, 400,
			`{"err":"api_bad_request"}`,
		},
		{
			"twice", boot, "/v1/store/contribute", `{"shard":[` + numbers + `],"Shard":[` + numbers + `]}`, 400,
			`{"err":"api_bad_request"}`,
		},
		{
			"twice, with a long s", boot,
			"/v1/store/contribute", `{"shard":[` + numbers + `],"\u017fhard":[` + numbers + `]}`, 400,
			`{"err":"api_bad_request"}`,
		},
		{"bad JSON", boot, "/v1/store/contribute", `{"shard":`, 400, `{"err":"api_bad_request"}`},
		{
			"too long", boot, "/v1/store/contribute", `{"pad":"` + strings.Repeat("x", 5000) + `"}`, 400,
			`{"err":"api_bad_request"}`,
		},
		{
			"contribution, with a field it does not know",
			boot, "/v1/store/contribute", `{"x":{"y":[1]},"shard":[` + numbers + `]}`, 200, `{}`,
		},
		{"and back", nexus, "/v1/store/shard", `{}`, 200, `{"shard":[` + numbers + `],"Err":""}`},
		{"unknown path", nexus, "/v1/store/keep", `{}`, 400, `{"err":"api_bad_request"}`},
		{"unknown action", nexus, "/v1/store/shard?action=get", `{}`, 400, `{"err":"api_bad_request"}`},
		{"bootstrap on our routes", boot, "/v1/keeper/holds", `{}`, 403, `{"err":"access_unauthorized"}`},
		{"the contribution is no share of ours", nexus, "/v1/keeper/holds", `{}`, 200, `{"slots":[]}`},
		{"our routes are strict", nexus, "/v1/keeper/holds", `{"x":1}`, 400, `{"err":"api_bad_request"}`},
	}
	for _, s := range steps { // in order, because later steps depend on earlier ones
		status, body, head, err := raw(t, r, s.who, s.path, s.body)
		if err != nil || status != s.status || body != s.want {
			t.Errorf("%s: %d %s, %v", s.name, status, body, err)
		}
		for name, want := range map[string]string{
			"Content-Type": "application/json", "Pragma": "no-cache", "Expires": "0",
			"Cache-Control": "no-store, no-cache, must-revalidate, private",
		} {
			if got := head.Get(name); got != want {
				t.Errorf("%s: %s: %q", s.name, name, got)
			}
		}
	}
	c := client(t, r, "k", nexus)
	if _, err := c.FetchShare(t.Context(), slot(1, 1, 1, 1)); !errors.Is(err, seal.ErrNoShare) {
		t.Errorf("a bare contribution was served as a share: %v", err)
	}
}

func TestOnlyNexusAndBootstrapAreAuthorized(t *testing.T) {
	t.Parallel()
	a, other, twin := authority(t, "spike.ist"), authority(t, "other.ist"), authority(t, "spike.ist")
	r := serve(t, a, "k", keeper.ServerOptions{})
	for _, path := range []string{"/spike/nexus", "/spike/nexus/nexus-1", "/spike/bootstrap", "/spike/bootstrap/a/b"} {
		if _, _, _, err := raw(t, r, issued(t, a, path, time.Hour), "/v1/store/shard", "{}"); err != nil {
			t.Errorf("%s: %v", path, err)
		}
	}
	for name, source := range map[string]*identity.SVIDSource{
		"longer segment":       issued(t, a, "/spike/nexus-evil", time.Hour),
		"deeper":               issued(t, a, "/spike/nexus/a/b", time.Hour),
		"prefixed":             issued(t, a, "/x/spike/nexus", time.Hour),
		"another case":         issued(t, a, "/spike/Nexus", time.Hour),
		"keeper":               issued(t, a, "/spike/keeper/k", time.Hour),
		"superuser":            issued(t, a, "/spike/pilot/role/superuser", time.Hour),
		"workload":             issued(t, a, "/workload/web", time.Hour),
		"bootstrapper":         issued(t, a, "/spike/bootstrapper", time.Hour),
		"other trust domain":   issued(t, other, "/spike/nexus/n", time.Hour),
		"same name, other key": issued(t, twin, "/spike/nexus/n", time.Hour),
		"expired":              issued(t, a, "/spike/nexus/n", -time.Second),
	} {
		if status, body, _, err := raw(t, r, source, "/v1/store/shard", "{}"); err == nil {
			t.Errorf("%s: admitted: %d %s", name, status, body)
		}
	}
	bare := &http.Client{
		Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}},
		Timeout:   10 * time.Second,
	}
	if resp, err := bare.Post(r.url+"/v1/store/shard", "application/json", strings.NewReader("{}")); err == nil {
		t.Errorf("without a certificate: %d", resp.StatusCode)
	}
}

func TestClientRejectsWrongKeeper(t *testing.T) {
	t.Parallel()
	a, twin := authority(t, "spike.ist"), authority(t, "spike.ist")
	nexus := issued(t, a, "/spike/nexus/n", time.Hour)
	for name, r := range map[string]*running{
		"another Keeper":       serve(t, a, "keeper-2", keeper.ServerOptions{}),
		"another authority":    serve(t, twin, "keeper-1", keeper.ServerOptions{}),
		"not a Keeper":         serveAs(t, issued(t, a, "/spike/nexus/keeper-1", time.Hour)),
		"deeper than a Keeper": serveAs(t, issued(t, a, "/spike/keeper/keeper-1/x", time.Hour)),
		"expired":              serveAs(t, issued(t, a, "/spike/keeper/keeper-1", -time.Second)),
	} {
		c := client(t, r, "keeper-1", nexus)
		if err := c.PlaceShare(t.Context(), slot(1, 1, 1, 1), share(1)); err == nil {
			t.Errorf("%s: got a share", name)
		}
	}
	for name, o := range map[string]keeper.ClientOptions{
		"http": {KeeperName: "k", URL: "http://127.0.0.1:1", Identity: nexus, TrustDomains: trust.NexusDomains},
		"path": {KeeperName: "k", URL: "https://127.0.0.1:1/x", Identity: nexus, TrustDomains: trust.NexusDomains},
		"bad name": {
			KeeperName:   "k/../x",
			URL:          "https://127.0.0.1:1",
			Identity:     nexus,
			TrustDomains: trust.NexusDomains,
		},
		"no name":   {URL: "https://127.0.0.1:1", Identity: nexus, TrustDomains: trust.NexusDomains},
		"no source": {KeeperName: "k", URL: "https://127.0.0.1:1", TrustDomains: trust.NexusDomains},
		"no domain": {KeeperName: "k", URL: "https://127.0.0.1:1", Identity: nexus},
	} {
		if _, err := keeper.NewClient(o); err == nil {
			t.Errorf("%s: accepted", name)
		}
	}
}

func serveAs(t testing.TB, source *identity.SVIDSource) *running {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	return serveOn(t, l, source, keeper.ServerOptions{})
}

// A connection gets no answers after the SVID that opened it has expired.
func TestOpenConnectionEndsWithItsSVID(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	r := serve(t, a, "k", keeper.ServerOptions{})
	short := issued(t, a, "/spike/nexus/n", 4*time.Second)
	tr := &http.Transport{
		TLSClientConfig: short.ClientTLSConfig(func(spiffeid.ID) error { return nil }),
		MaxConnsPerHost: 1,
	}
	defer tr.CloseIdleConnections()
	c := &http.Client{Transport: tr, Timeout: 10 * time.Second}
	deadline := time.Now().Add(20 * time.Second)
	for served := 0; ; served++ {
		resp, err := c.Post(r.url+"/v1/keeper/holds", "application/json", strings.NewReader("{}"))
		if err != nil {
			t.Fatalf("after %d answers the connection was not the same any more: %v", served, err)
		}
		io.Copy(io.Discard, resp.Body)
		resp.Body.Close()
		if resp.StatusCode == http.StatusUnauthorized && served > 0 {
			return
		}
		if resp.StatusCode != http.StatusOK || time.Now().After(deadline) {
			t.Fatalf("answer %d: %d", served, resp.StatusCode)
		}
		<-time.After(60 * time.Millisecond) // time has to pass, and a Keeper answers only 20 requests a second
	}
}

// The end of an SVID fails no call, if its owner has a new one.
func TestClientOutlivesSVIDs(t *testing.T) {
	t.Parallel()
	for _, path := range []string{"/spike/nexus/n", "/spike/keeper/k"} {
		t.Run(path, func(t *testing.T) {
			t.Parallel()
			a := authority(t, "spike.ist")
			renewing := &renewing{authority: a, path: path}
			sources := map[string]*identity.SVIDSource{
				"/spike/nexus/n":  issued(t, a, "/spike/nexus/n", time.Hour),
				"/spike/keeper/k": issued(t, a, "/spike/keeper/k", time.Hour),
			}
			sources[path] = identity.NewSVIDSource(renewing, x509bundle.NewSet(a.Bundle()))
			c := client(t, serveAs(t, sources["/spike/keeper/k"]), "k", sources["/spike/nexus/n"])
			if _, err := c.ListShares(t.Context()); err != nil {
				t.Fatal(err)
			}
			<-time.After(time.Until(*renewing.end.Load()) + time.Millisecond) // time has to pass
			if _, err := c.ListShares(t.Context()); err != nil {
				t.Fatal(err)
			}
		})
	}
}

// renewing gives each handshake a new SVID with a short life.
type renewing struct {
	authority *devca.Authority
	path      string
	end       atomic.Pointer[time.Time] // of the newest SVID
}

func (r *renewing) GetX509SVID() (*x509svid.SVID, error) {
	svid, err := r.authority.IssueSVID(r.path, 4*time.Second)
	if err == nil {
		r.end.Store(&svid.Certificates[0].NotAfter)
	}
	return svid, err
}

func TestRequestsSurviveSVIDRotation(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	open := func(path string) *identity.SVIDSource {
		socket, err := a.AddIdentity(path)
		if err != nil {
			t.Fatal(err)
		}
		s, err := identity.Open(t.Context(), identity.Options{
			WorkloadAPISocket: socket,
			FirstSVIDTimeout:  10 * time.Second,
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { s.Close() })
		return s
	}
	nexus, keep := open("/spike/nexus/n"), open("/spike/keeper/k")
	r := serveAs(t, keep)
	c := client(t, r, "k", nexus)
	if err := c.PlaceShare(t.Context(), slot(1, 1, 1, 1), share(1)); err != nil {
		t.Fatal(err)
	}
	for _, s := range []*identity.SVIDSource{nexus, keep} {
		before := s.Expiry()
		for deadline := time.Now().Add(10 * time.Second); s.Expiry().Equal(before); {
			changed := s.Changed()
			if err := a.RotateSVID(s.ID().Path()); err != nil || time.Now().After(deadline) {
				t.Fatal("no rotation", err)
			}
			select {
			case <-changed:
			case <-time.After(100 * time.Millisecond):
			}
		}
	}
	c.Close() // so that the next request makes a handshake
	if got, err := c.FetchShare(t.Context(), slot(1, 1, 1, 1)); err != nil || !bytes.Equal(got, share(1)) {
		t.Fatal(got, err)
	}
}

// A peer that needs its share gets a connection, although idle and silent ones take all places.
func TestConnectionsAreBounded(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	r := serve(t, a, "k", keeper.ServerOptions{MaxConnections: 1})
	nexus := issued(t, a, "/spike/nexus/n", time.Hour)
	hog, err := tls.Dial("tcp", strings.TrimPrefix(r.url, "https://"),
		nexus.ClientTLSConfig(func(spiffeid.ID) error { return nil }))
	if err != nil {
		t.Fatal(err)
	}
	defer hog.Close()
	for range 300 {
		silent, err := net.Dial("tcp", strings.TrimPrefix(r.url, "https://"))
		if err != nil {
			t.Fatal(err)
		}
		defer silent.Close()
	}
	if _, err := client(t, r, "k", nexus).ListShares(t.Context()); err != nil {
		t.Fatal(err)
	}
	hog.SetReadDeadline(time.Now().Add(time.Minute))
	if _, err := hog.Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("more connections are open than the Keeper may have")
	}
}

// Test everything together: three Keepers, an initialization, a second peer, and a Keeper that
// restarts.
func TestClusterOverRealKeepers(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	nexus := issued(t, a, "/spike/nexus/nexus-1", time.Hour)
	names := []string{"keeper-1", "keeper-2", "keeper-3"}
	var servers []*running
	var keepers []seal.Keeper
	for _, name := range names {
		r := serve(t, a, name, keeper.ServerOptions{})
		servers = append(servers, r)
		keepers = append(keepers, client(t, r, name, nexus))
	}
	l := &ledger{state: seal.State{Cluster: seal.ClusterRef{ID: [16]byte{1}, Incarnation: 1}}}
	first := seal.New(seal.Config{Logger: quiet})
	defer first.DropKeys()
	if err := first.Initialize(t.Context(), l,
		seal.SplitOptions{Keepers: keepers, ShareCount: 3, Threshold: 2}); err != nil {
		t.Fatal(err)
	}
	blob, err := first.Encrypt(seal.PurposeData, seal.AAD{RecordKind: "x"}, []byte("hello"))
	if err != nil {
		t.Fatal(err)
	}

	addr := strings.TrimPrefix(servers[1].url, "https://")
	servers[1].stop() // the Keeper loses its share
	second := seal.New(seal.Config{Logger: quiet})
	defer second.DropKeys()
	reports, err := second.Unseal(t.Context(), l.state, keepers)
	if err != nil {
		t.Fatal(err, reports)
	}
	if got, err := second.Decrypt(seal.PurposeData, seal.AAD{RecordKind: "x"}, blob); err != nil ||
		string(got) != "hello" {
		t.Fatal(got, err)
	}
	reports, err = second.InspectKeepers(t.Context(), l.state, keepers)
	if err != nil || reports[1].Health != seal.HealthUnreachable || reports[0].Health != seal.HealthGood {
		t.Fatal(reports, err)
	}
	again, err := net.Listen("tcp", addr)
	for deadline := time.Now().Add(30 * time.Second); err != nil; again, err = net.Listen("tcp", addr) {
		// A short connection of another process may use the port for a moment.
		if time.Now().After(deadline) {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Millisecond)
	}
	serveOn(t, again, issued(t, a, "/spike/keeper/keeper-2", time.Hour), keeper.ServerOptions{})
	if reports, _ = second.InspectKeepers(t.Context(), l.state, keepers); reports[1].Health != seal.HealthNoShare {
		t.Fatal(reports)
	}
	if reports, err = second.RefillKeepers(t.Context(), l.state, keepers); err != nil || !reports[1].ShareRefilled {
		t.Fatal(reports, err)
	}
	third := seal.New(seal.Config{Logger: quiet})
	defer third.DropKeys()
	if _, err := third.Unseal(t.Context(), l.state, keepers[1:]); err != nil {
		t.Fatal(err)
	}
}

// Two initializations race at real Keepers. One wins, and the Keepers still have its shares.
func TestTwoInitializationsAtOnce(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	for range 5 {
		var keepers []seal.Keeper
		for _, name := range []string{"k1", "k2", "k3"} {
			keepers = append(keepers,
				client(t, serve(t, a, name, keeper.ServerOptions{}), name, issued(t, a, "/spike/nexus/n", time.Hour)))
		}
		l := &ledger{state: seal.State{Cluster: seal.ClusterRef{ID: [16]byte{1}, Incarnation: 1}}}
		var wg sync.WaitGroup
		errs := make([]error, 2)
		for i := range errs {
			wg.Go(func() {
				s := seal.New(seal.Config{Logger: quiet})
				errs[i] = s.Initialize(context.Background(), l,
					seal.SplitOptions{Keepers: keepers, ShareCount: 3, Threshold: 3})
				s.DropKeys()
			})
		}
		wg.Wait()
		if (errs[0] == nil) == (errs[1] == nil) {
			t.Fatal(errs)
		}
		s := seal.New(seal.Config{Logger: quiet})
		st, _ := l.State(t.Context())
		if reports, err := s.Unseal(t.Context(), st, keepers); err != nil {
			t.Fatal(err, reports)
		}
		s.DropKeys()
	}
}

// ledger has the part of the replicated state that these tests need.
type ledger struct {
	seal.StateLog // nil; these tests do not call its other methods

	mu    sync.Mutex
	state seal.State
}

func (l *ledger) State(context.Context) (seal.State, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state, nil
}

func (l *ledger) BeginShareSet(_ context.Context, set seal.ShareSet, supersedes [16]byte, _ uint64) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.state.CommittedShareSet != nil && l.state.CommittedShareSet.ID != supersedes ||
		l.state.CommittedShareSet == nil && supersedes != [16]byte{} {
		return seal.ErrKeyChangeSuperseded
	}
	l.state.PendingShareSet = &set
	l.state.LogIndex++
	return nil
}

func (l *ledger) CommitShareSet(_ context.Context, c seal.ShareSetCommit, _ uint64) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.state.PendingShareSet == nil || l.state.PendingShareSet.ID != c.Set {
		return seal.ErrKeyChangeSuperseded
	}
	l.state.CommittedShareSet, l.state.PendingShareSet = l.state.PendingShareSet, nil
	l.state.EncryptedKeyring, l.state.CurrentEpochs = c.EncryptedKeyring, c.CurrentEpochs
	l.state.Cluster.Incarnation = max(l.state.Cluster.Incarnation, c.Incarnation)
	l.state.LogIndex++
	return nil
}

// allPeers is the roster of tests that are not about members.
var allPeers = keeper.PeerAllowlist{
	IDs:         []string{"", "n", "first", "nexus-1", "nexus-2", "greedy", "decent"},
	Incarnation: 1,
	LogIndex:    1,
}
