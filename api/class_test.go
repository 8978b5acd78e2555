package api_test

import (
	"crypto/tls"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// Watches have separate slots. One identity cannot take all of them, and they take no slots
// from other requests.
func TestWatchesAreBounded(t *testing.T) {
	t.Parallel()
	a := newTestServer(t, func(s *api.Server) {
		s.SetLimits(1, 1, 0, 0)
		s.SetWatchLimits(3, 2)
	})
	greedy, _ := issueSVID(t, a.authority, "/workload/greedy", time.Hour)
	modest, _ := issueSVID(t, a.authority, "/workload/modest", time.Hour)
	ask := func(config *tls.Config, method, route string) (*http.Response, string) {
		t.Helper()
		c := &http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
		request, err := http.NewRequest(method, "https://"+a.address+route, strings.NewReader("{}"))
		if err != nil {
			t.Fatal(err)
		}
		response, err := c.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		body, _ := io.ReadAll(response.Body)
		return response, string(body)
	}
	hold := func(config *tls.Config, want int) (release func()) {
		release = a.hold(t, config, types.RouteSecretWatch)
		if n := a.server.WatchCount(); n != want {
			t.Errorf("%d watches, not %d", n, want)
		}
		return release
	}
	refused := func(config *tls.Config) {
		t.Helper()
		r, body := ask(config, http.MethodPost, types.RouteSecretWatch)
		if r.StatusCode != http.StatusTooManyRequests || r.Header.Get("Retry-After") != "1" ||
			!strings.Contains(body, `"overloaded"`) {
			t.Errorf("%s %s", r.Status, body)
		}
	}
	first := hold(greedy, 1)
	hold(greedy, 2)
	refused(greedy)
	if r, body := ask(modest, http.MethodPost, types.RouteSecretWatch); r.StatusCode != http.StatusServiceUnavailable ||
		!strings.Contains(body, `"sealed"`) {
		t.Errorf("another identity: %s %s", r.Status, body)
	}
	hold(modest, 3)
	refused(modest)
	if r, _ := ask(greedy, http.MethodGet, types.RouteHealth); r.StatusCode != http.StatusOK {
		t.Errorf("another request: %s", r.Status)
	}
	first()
	nodetest.Eventually(t, "a slot is free", func() error {
		if r, body := ask(greedy, http.MethodPost,
			types.RouteSecretWatch); r.StatusCode != http.StatusServiceUnavailable {
			return errors.New(body)
		}
		return nil
	})
}
