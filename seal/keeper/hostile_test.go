package keeper_test

import (
	"crypto/tls"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

// A Keeper with a valid identity may still lie. The client accepts no impossible answer, and
// follows no redirect.
func TestClientOfALyingKeeper(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	valid := `{"share":"` + strings.Repeat("A", 43) + `="}`
	for name, answer := range map[string]struct {
		status int
		body   string
	}{
		"no JSON":    {200, "CANARY"},
		"impossible": {200, `{"share":"AAAA","proof":"AAAA","slots":[{}]}`},
		"too long":   {200, valid + strings.Repeat(" ", 1<<20)},
		"failure":    {500, valid},
		"refusal":    {403, `{"err":"access_unauthorized"}`},
		"redirect":   {307, valid},
	} {
		l, err := tls.Listen("tcp",
			"127.0.0.1:0",
			issued(t, a, "/spike/keeper/k", time.Hour).ServerTLSConfig(func(spiffeid.ID) error { return nil }))
		if err != nil {
			t.Fatal(err)
		}
		server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/elsewhere" {
				t.Error("the client followed a redirect")
			}
			w.Header().Set("Location", "/elsewhere")
			w.WriteHeader(answer.status)
			_, _ = io.WriteString(w, answer.body)
		})}
		go server.Serve(l)
		t.Cleanup(func() { server.Close() })
		c := client(t, &running{url: "https://" + l.Addr().String()}, "k", issued(t, a, "/spike/nexus/n", time.Hour))
		if _, err := c.ServerTime(t.Context()); err != nil {
			t.Fatalf("%s: the Keeper is not reached: %v", name, err)
		}
		errs := map[string]error{}
		_, errs["Fetch"] = c.FetchShare(t.Context(), slot(1, 1, 1, 1))
		_, errs["Prove"] = c.ProveShare(t.Context(), slot(1, 1, 1, 1), [32]byte{1})
		_, errs["Holds"] = c.ListShares(t.Context())
		for call, err := range errs {
			if err == nil || strings.Contains(err.Error(), "CANARY") {
				t.Errorf("%s, %s: %v", name, call, err)
			}
		}
	}
}

func TestClockOfAnotherKeeper(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	c := client(t, serve(t, a, "other", keeper.ServerOptions{}), "k", issued(t, a, "/spike/nexus/n", time.Hour))
	if at, err := c.ServerTime(t.Context()); err == nil {
		t.Errorf("it shows %s", at)
	}
}

// A Keeper limits the size and the rate of a peer's requests.
func TestLimitsOfRequests(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	r, peer := serve(t, a, "k", keeper.ServerOptions{}), issued(t, a, "/spike/nexus/n", time.Hour)
	for size, want := range map[int]int{32 << 10: http.StatusOK, 32<<10 + 1: http.StatusBadRequest} {
		if status, _, _, err := raw(t, r, peer, "/v1/keeper/holds", "{}"+strings.Repeat(" ", size-2)); status != want {
			t.Errorf("%d bytes: %d, %v", size, status, err)
		}
	}
	c := keeper.Unlimited(client(t, r, "k", peer))
	var err error
	for n := 0; n < 10_000 && err == nil; n++ {
		_, err = c.ListShares(t.Context())
	}
	if !errors.Is(err, seal.ErrThrottled) {
		t.Errorf("requests without a pause: %v", err)
	}
}
