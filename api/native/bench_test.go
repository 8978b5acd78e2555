package native_test

import (
	"bytes"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/transcript"
)

// BenchmarkRequest reads and writes a secret of 256 bytes at a single peer. The figures include
// those of the client, which is in the same process.
func BenchmarkRequest(b *testing.B) {
	c := nodetest.NewBootstrapped(b, nodetest.Options{Peers: 1})
	h := transcript.HTTPClient(b, c, nodetest.RolePath("superuser"), false)
	ask := func(b *testing.B, route string, body []byte) {
		response, err := h.Post(c.Address(0)+route, "application/json", bytes.NewReader(body))
		if err != nil {
			b.Fatal(err)
		}
		defer response.Body.Close()
		if answer, err := io.ReadAll(response.Body); err != nil || response.StatusCode != http.StatusOK {
			b.Fatalf("%d %s: %v", response.StatusCode, answer, err)
		}
	}
	put := []byte(`{"path":"tenants/acme/db/creds","values":{"password":"` + strings.Repeat("x", 256) + `"}}`)
	ask(b, types.RouteSecretPut, put)
	for name, x := range map[string]struct {
		route string
		body  []byte
	}{
		"get": {types.RouteSecretGet, []byte(`{"path":"tenants/acme/db/creds"}`)},
		"put": {types.RouteSecretPut, put},
	} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				ask(b, x.route, x.body)
			}
		})
	}
}
