package keeper

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

var (
	canary     = []byte("CANARY-CANARY-CANARY-CANARY-CANA")
	ourDomains = []spiffeid.TrustDomain{spiffeid.RequireTrustDomainFromString("spike.ist")}
)

// handshake returns the state of a connection to the identity with this path.
func handshake(path string) *tls.ConnectionState {
	return &tls.ConnectionState{HandshakeComplete: true, PeerCertificates: []*x509.Certificate{{
		URIs: []*url.URL{{Scheme: "spiffe", Host: "spike.ist", Path: path}}, NotAfter: time.Unix(1<<33, 0),
	}}}
}

// keylessSource returns a development identity that cannot make a handshake.
func keylessSource() *identity.SVIDSource {
	chain := handshake("/spike/keeper/k").PeerCertificates
	chain[0].Issuer.Organization = []string{identity.DevelopmentCAOrganization}
	return identity.NewSVIDSource(&x509svid.SVID{
		ID:           spiffeid.RequireFromURI(chain[0].URIs[0]),
		Certificates: chain,
	}, x509bundle.NewSet())
}

// offline is a Keeper without a network. Its clock stands still.
type offline struct {
	*Server
	logged bytes.Buffer
}

func newOffline(t *testing.T) *offline {
	k := new(offline)
	k.Server = NewServer(ServerOptions{
		Trust:  TrustPolicy{ourDomains, ourDomains},
		Logger: slog.New(slog.NewTextHandler(&k.logged, nil)),
	})
	k.callerLimiters = newCallerLimiters((&fakeClock{time.Unix(1000, 0)}).now)
	t.Cleanup(k.shareStore.wipe)
	return k
}

func (k *offline) send(from *tls.ConnectionState, method, route string, body []byte) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), httptest.NewRequest(method, route, bytes.NewReader(body))
	r.TLS = from
	k.ServeHTTP(w, r)
	return w
}

func (k *offline) post(peer, route string, body []byte) *httptest.ResponseRecorder {
	return k.send(handshake("/spike/nexus/"+peer), http.MethodPost, route, body)
}

// Each step has its status and at most one line in the log. It wipes the shares that it replaces or
// refuses.
func TestRequestsAreAnsweredLoggedAndWiped(t *testing.T) {
	k, bare := newOffline(t), appendSpikeShareResponse(nil, canary)
	watch := locked.NewWipeCounter(canary[:31], bare)
	defer watch.Stop()
	fetch, empty := mustJSON(shareRefToJSON(someSlot)), []byte("{}")
	place := encodePlaceRequest(someSlot, canary, PeerAllowlist{IDs: []string{"a", "b"}, Incarnation: 1, LogIndex: 1})
	edit := func(b []byte, old, with string) []byte { return bytes.Replace(b, []byte(old), []byte(with), 1) }
	settle := edit(fetch, `"index":5`, `"as_of":1,"members":{}`)
	for i, c := range []struct {
		peer, route string
		body        []byte
		status      int
		wiped       int64
		logged      string
	}{
		{
			"a", routeFetchShare, fetch, 404, 0,
			`WARN msg="the Keeper refused a share operation that a peer requested" op=fetch`,
		},
		{"a", routePlaceShare, encodePlaceRequest(someSlot, canary, PeerAllowlist{LogIndex: 1}), 400, 1, ""},
		{
			"a", routePlaceShare, place, 200, 1,
			`INFO msg="share operation" op=place peer=spiffe://spike.ist/spike/nexus/a`,
		},
		{"a", routePlaceShare, place, 200, 1, "op=place"},
		{
			"a", routePlaceShare, encodePlaceRequest(someSlot, bytes.Repeat([]byte{7}, 32), PeerAllowlist{}), 200, 1,
			"op=place",
		},
		{"a", routePlaceShare, place, 200, 1, "op=place"},
		{"c", routePlaceShare, edit(place, `"index":5`, `"index":6`), 403, 1, "index=6 members=a,b reason="},
		{"a", routeActivateShare, edit(settle, `"as_of":1`, `"as_of":0`), 400, 0, ""},
		{"a", routeActivateShare, edit(settle, `{}`, `null`), 400, 0, ""},
		{"a", routeActivateShare, settle, 200, 0, "op=settle"},
		{
			"b", routeFetchShare, fetch, 200, 0,
			fmt.Sprintf("cluster=%s set=%x index=5\n", someSlot.Cluster, someSlot.Set),
		},
		{"b", routeFetchShare, edit(fetch, `:5`, `:6`), 409, 0, "another share set"},
		{"b", routeFetchShare, edit(fetch, `:3`, `:2`), 409, 0, "an outdated request"},
		{"b", routeFetchShare, edit(fetch, `"AQ`, `"BQ`), 409, 0, "another cluster"},
		{"a", routeFetchShare, empty, 400, 0, ""},
		{"a", routeProveShare, empty, 400, 0, ""},
		{"a", routeStatus, fetch, 400, 0, ""},
		{"a", routeSpikeStoreShare, edit(bare, "65]", "-1]"), 400, 1, ""},
		{"a", routeSpikeStoreShare, edit(bare, "65]", "0]"), 200, 1, "contribute route"},
		{"a", routeSpikeStoreShare, bare, 200, 3, "contribute route"},
		{"a", routeSpikeFetchShare, fetch, 200, 1, ""},
		{"a", routeSpikeFetchShare, nil, 400, 0, ""},
		{"c", routeSpikeFetchShare, empty, 400, 0, ""},
	} {
		k.logged.Reset()
		status, wiped, log := k.post(c.peer, c.route, c.body).Code, watch.WipedCopies(), k.logged.String()
		if status != c.status || wiped != c.wiped || !strings.Contains(log, c.logged) ||
			strings.Count(log, "\n") != min(1, len(c.logged)) {
			t.Errorf("step %d: status %d, %d copies wiped, log %q", i, status, wiped, log)
		}
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	l.Close()
	if err, wiped := k.Serve(t.Context(), l, keylessSource()), watch.WipedCopies(); !errors.Is(err, net.ErrClosed) ||
		wiped != 2 {
		t.Errorf("after the listener failed: %v; %d of 2 shares were wiped", err, wiped)
	}
}

func TestRequestsNeedAnIdentityAndPost(t *testing.T) {
	t.Parallel()
	k := newOffline(t)
	for i, c := range []struct {
		from       *tls.ConnectionState
		method     string
		status     int
		connection string
	}{
		{nil, http.MethodPost, 401, ""},
		{new(tls.ConnectionState), http.MethodPost, 401, "close"},
		{handshake("/spike/nexus"), http.MethodGet, 400, ""},
	} {
		if w := k.send(c.from, c.method, routeListShares, []byte("{}")); w.Code != c.status ||
			w.Header().Get("Connection") != c.connection {
			t.Errorf("%d: %d, %v", i, w.Code, w.Header())
		}
	}
}

// A federated trust domain passes the check of certificates, but has only its configured role.
func TestRolesHaveTheirOwnTrustDomains(t *testing.T) {
	t.Parallel()
	s := NewServer(ServerOptions{
		Trust: TrustPolicy{ourDomains, []spiffeid.TrustDomain{spiffeid.RequireTrustDomainFromString("other.ist")}},
	})
	for id, want := range map[string]bool{
		"spike.ist/spike/nexus": true, "spike.ist/spike/bootstrap": false,
		"other.ist/spike/nexus": false, "other.ist/spike/bootstrap": true,
	} {
		if err := s.opts.Trust.authorize(spiffeid.RequireFromString("spiffe://" + id)); (err == nil) != want {
			t.Errorf("%s: %v", id, err)
		}
	}
	for path, want := range map[string]bool{"/spike/nexus": true, "/spike/bootstrap": false} {
		if _, reserved, err := s.identifyCaller(*handshake(path)); reserved != want || err != nil {
			t.Errorf("%s: reserved %t, %v", path, reserved, err)
		}
	}
	if _, _, err := s.identifyCaller(tls.ConnectionState{}); err == nil {
		t.Error("an anonymous connection has a place")
	}
}

func TestThrottlingIsLoggedOnce(t *testing.T) {
	t.Parallel()
	k := newOffline(t)
	k.post("a", routePlaceShare, encodePlaceRequest(someSlot, canary, PeerAllowlist{}))
	k.shareStore.storeSpikeShare(canary)
	for route, c := range map[string]struct {
		body  []byte
		limit rateLimit
	}{
		routeFetchShare:      {mustJSON(shareRefToJSON(someSlot)), shareFetchRateLimit},
		routeSpikeFetchShare: {[]byte("{}"), shareFetchRateLimit},
		routeListShares:      {[]byte("{}"), requestRateLimit},
	} {
		for range c.limit.burst {
			k.post("a", route, c.body)
		}
		k.logged.Reset()
		for range 3 {
			w := k.post("a", route, c.body)
			if w.Code != 429 || !strings.Contains(w.Body.String(), `"keeper_too_many_requests"`) ||
				c.limit == requestRateLimit && w.Header().Get("Retry-After") != "1" {
				t.Errorf("%s: %d %s, %v", route, w.Code, w.Body, w.Header())
			}
		}
		if log := k.logged.String(); strings.Count(log, "\n") != 1 || !strings.Contains(log, "rate limit exceeded") {
			t.Errorf("%s: log %q", route, log)
		}
	}
}

func TestMetricsShowSharesAndAlarms(t *testing.T) {
	t.Parallel()
	k := newOffline(t)
	for n, production := range []bool{false, true} {
		registry := prometheus.NewRegistry()
		registry.MustRegister(prometheus.CollectorFunc(func(out chan<- prometheus.Metric) {
			metricsCollector{k.Server, keylessSource(), production}.collect(out)
		}))
		families, err := registry.Gather()
		if err != nil {
			t.Fatal(err)
		}
		got := map[string]float64{} // by name, and by value of a label
		for _, f := range families {
			for _, m := range f.GetMetric() {
				got[f.GetName()] = m.GetGauge().GetValue()
				for _, l := range m.GetLabel() {
					got[l.GetValue()] = m.GetGauge().GetValue()
				}
			}
		}
		for name, want := range map[string]float64{
			"spike_core_info": 1, "spike_keeper_shares": float64(n), "spike_svid_expiry_timestamp_seconds": 1 << 33,
			"spike_connections_open": 0, "identity-lost": 0, "development-authority": float64(n),
		} {
			if value, ok := got[name]; !ok || value != want {
				t.Errorf("%s: %v (present %t), want %v", name, value, ok, want)
			}
		}
		if _, ok := got["memory-not-locked"]; !ok {
			t.Error("no alarm for memory")
		}
		k.post("a", routePlaceShare, encodePlaceRequest(someSlot, canary, PeerAllowlist{}))
	}
}

func TestSettingsReachTheServer(t *testing.T) {
	t.Parallel()
	for bootstrap, want := range map[string]string{"": "{[a b] [a b]}", "c": "{[a b] [c]}"} {
		o, err := Config{
			DefaultTrustDomains:   []string{"ignored"},
			NexusTrustDomains:     []string{"a", "b"},
			BootstrapTrustDomains: strings.Fields(bootstrap),
			AllowedClusterID:      "07000000-0000-0000-0000-000000000000",
			MaxConnections:        1,
		}.serverOptions()
		if o = NewServer(o).opts; err != nil || fmt.Sprint(o.Trust) != want || o.AllowedClusterID != [16]byte{7} ||
			o.MaxConnections != 1 {
			t.Errorf("%+v, %v", o, err)
		}
	}
	if o := NewServer(ServerOptions{}).opts; o.MaxConnections == 0 || o.Logger == nil {
		t.Errorf("no defaults: %+v", o)
	}
	for want, c := range map[string]Config{
		`"No Domain"`:            {DefaultTrustDomains: []string{"No Domain"}},
		"--trust-root-bootstrap": {DefaultTrustDomains: []string{"a"}, BootstrapTrustDomains: []string{"No Domain"}},
		"--cluster-id":           {DefaultTrustDomains: []string{"a"}, AllowedClusterID: "abcd"},
	} {
		if _, err := c.serverOptions(); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}
