package api_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// tokenProtocol is a third protocol. Its callers send a bearer token, and its routes have parameters.
type tokenProtocol struct {
	authentications atomic.Int32
	isRevoked       atomic.Bool
	entered         chan struct{} // receives when a request for the item "blocked" runs
	release         chan struct{} // lets such requests end
}

func (p *tokenProtocol) protocol() api.Protocol {
	get := []string{http.MethodGet}
	return api.Protocol{
		Routes: []api.Route{
			{Methods: get, Pattern: "/v2/items/{name}", Handler: p.echo, MetricLabel: "token", AllowWhile: api.Sealed},
			{Methods: []string{http.MethodPut}, Pattern: "/v2/items/{name}", Handler: p.echo, MetricLabel: "token"},
			{
				Methods:     get,
				Pattern:     "/v2/tree/{name...}",
				Handler:     p.echo,
				MetricLabel: "token",
				AllowWhile:  api.Sealed,
			},
		},
		Authenticate: p.authenticate,
		WriteError: func(x *api.Exchange, err error) {
			x.WriteBytes(http.StatusTeapot, "text/plain", []byte(x.PublicError(err).Code))
		},
	}
}

func (p *tokenProtocol) authenticate(r *http.Request) (api.Principal, error) {
	p.authentications.Add(1)
	token, ok := strings.CutPrefix(r.Header.Get("Authorization"), "Bearer ")
	if !ok {
		return api.Principal{}, secret.Errorf(secret.CodeDenied, "no token")
	}
	check := func() error {
		if token == "revocable" && p.isRevoked.Load() {
			return secret.Errorf(secret.CodeDenied, "revoked")
		}
		return nil
	}
	return api.Principal{Caller: secret.Caller{ID: "spiffe://tokens/" + token}, CheckCredential: check}, nil
}

func (p *tokenProtocol) echo(x *api.Exchange) error {
	name := x.HTTP.PathValue("name")
	if name == "blocked" {
		p.entered <- struct{}{}
		<-p.release
	}
	x.WriteBytes(http.StatusOK, "text/plain", []byte(x.Request.Caller.ID+" "+name))
	return nil
}

// mountTokenProtocol returns a function that sends a request. All requests come with one certificate, as from a proxy.
// Each caller may run one request, and have one waiting.
func mountTokenProtocol(t *testing.T) (*tokenProtocol, *api.Server, func(method, target, token string) string) {
	p := &tokenProtocol{entered: make(chan struct{}), release: make(chan struct{})}
	s := newTestServer(t, func(s *api.Server) {
		s.SetLimits(8, 1, 8, 1)
		s.Mount(p.protocol())
	})
	config, _ := issueSVID(t, s.authority, "/workload/proxy", time.Hour)
	transport := &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}
	return p, s.server, func(method, target, token string) string {
		ctx, cancel := context.WithTimeout(t.Context(), nodetest.Timeout)
		defer cancel()
		request, _ := http.NewRequestWithContext(ctx, method, "https://"+s.address+target, nil)
		if token != "" {
			request.Header.Set("Authorization", "Bearer "+token)
		}
		response, err := transport.RoundTrip(request)
		if err != nil {
			return err.Error()
		}
		defer response.Body.Close()
		body, _ := io.ReadAll(response.Body)
		return fmt.Sprint(response.StatusCode, " ", string(body))
	}
}

func TestThirdProtocolHasItsOwnRoutesCredentialsAndErrors(t *testing.T) {
	t.Parallel()
	p, _, send := mountTokenProtocol(t)
	const unmatched = `503 {"err":"state_not_ready"}` // by SPIKE's protocol, at a sealed peer
	var matched int32
	for _, c := range []struct{ method, target, token, want string }{
		{"GET", "/v2/items/db", "ann", "200 spiffe://tokens/ann db"},
		{"GET", "/v2/items/a%2Fb?list=true", "bob", "200 spiffe://tokens/bob a/b"},
		{"GET", "/v2/tree/a//../b", "ann", "200 spiffe://tokens/ann a//../b"},
		{"GET", "/v2/tree/", "ann", "200 spiffe://tokens/ann "},
		{"GET", "/v2/items/db", "", "418 denied"},
		{"PUT", "/v2/items/db", "ann", "418 sealed"},
		{"POST", "/v2/items/db", "ann", "418 invalid"},
		{"GET", "/v2/items/", "ann", unmatched},
		{"GET", "/v2/items/a/b", "ann", unmatched},
		{"GET", "/v2/%69tems/db", "ann", unmatched},
		{"GET", "/v2/tree", "ann", unmatched},
	} {
		if got := send(c.method, c.target, c.token); got != c.want {
			t.Errorf("%s %s: %s, want %s", c.method, c.target, got, c.want)
		}
		if c.want != unmatched {
			matched++
		}
	}
	if n := p.authentications.Load(); n != matched {
		t.Errorf("%d authentications for %d requests", n, matched)
	}
}

// One caller fills its slot and its queue. Another caller of the same protocol and certificate is served meanwhile.
// A token that is revoked while its request waits is not used any more.
func TestCallersOfAThirdProtocolHaveSeparateQueues(t *testing.T) {
	t.Parallel()
	p, server, send := mountTokenProtocol(t)
	want := func(target, token, want string) {
		if got := send("GET", target, token); got != want {
			t.Errorf("%s by %s: %s, want %s", target, token, got, want)
		}
	}
	var requests sync.WaitGroup
	defer requests.Wait()
	defer close(p.release)
	requests.Go(func() { want("/v2/items/blocked", "revocable", "200 spiffe://tokens/revocable blocked") })
	<-p.entered
	requests.Go(func() { want("/v2/items/queued", "revocable", "418 denied") })
	nodetest.Eventually(t, "the second request waits", func() error {
		if server.Waiting() != 1 {
			return errors.New("no request waits")
		}
		return nil
	})
	want("/v2/items/third", "revocable", "418 overloaded")
	want("/v2/items/db", "bob", "200 spiffe://tokens/bob db")
	p.isRevoked.Store(true)
}

func TestMountPanicsOnAmbiguousRoutes(t *testing.T) {
	t.Parallel()
	newTestServer(t, func(s *api.Server) {
		defer func() {
			if recover() == nil {
				t.Error("a second catch-all route was mounted")
			}
		}()
		s.Mount(api.Protocol{Routes: []api.Route{{Pattern: "*"}}})
	})
}
