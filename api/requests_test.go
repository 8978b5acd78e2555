package api_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
)

// The server handles the usual requests of the Go client, and of SPIKE's clients, without net/http. An
// operator's request takes the connection to net/http, which then answers the usual requests, too.
func TestUsualRequestsAvoidNetHTTP(t *testing.T) {
	t.Parallel()
	var own, others *atomic.Int64
	a := newAlone(t, func(s *api.Server) { own, others = s.CountRequests() })
	config, _ := issued(t, a.authority, "/spike/pilot/role/superuser", time.Hour)
	c, err := client.New(client.Config{Addresses: []string{a.address}, TLS: config, IndexReads: true})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	usual := map[string]func(){
		"get":      func() { c.Get(t.Context(), "a/b", 0) },
		"put":      func() { c.Put(t.Context(), "a/b", map[string]string{"k": "v"}, new(secret.Version)) },
		"delete":   func() { c.Delete(t.Context(), "a/b") },
		"list":     func() { c.List(t.Context(), types.ListRequest{}) },
		"policies": func() { c.ListPolicies(t.Context()) },
		"wire get": func() {
			c.CallSpike(t.Context(), types.SpikeRouteSecrets, "get", map[string]string{"path": "a/b"}, nil)
		},
		"wire put":  func() { c.CallSpike(t.Context(), types.SpikeRouteSecrets, "", map[string]string{"path": "a/b"}, nil) },
		"wire list": func() { c.CallSpike(t.Context(), types.SpikeRouteSecrets, "list", struct{}{}, nil) },
	}
	for name, request := range usual {
		before := own.Load()
		request()
		if own.Load() == before || others.Load() > 0 {
			t.Errorf("%s: %d requests without net/http, %d with it", name, own.Load()-before, others.Load())
		}
	}
	c.Keepers(t.Context())
	if others.Load() == 0 {
		t.Error("keepers: without net/http")
	}
	usual["get"]()
	if others.Load() < 2 {
		t.Error("get after keepers: not on the connection of net/http")
	}
}
