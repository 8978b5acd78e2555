package identity_test

import (
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/internal/identity"
)

func TestGateway(t *testing.T) {
	for id, want := range map[string]bool{
		"spiffe://a/spike/gateway":     true,
		"spiffe://b/spike/gateway/one": true,
		"spiffe://c/spike/gateway":     false,
		"spiffe://a/spike/gateways":    false,
		"spiffe://a/spike/nexus":       false,
	} {
		if err := identity.AuthorizeGateway("a", "b")(spiffeid.RequireFromString(id)); (err == nil) != want {
			t.Errorf("%s: %v", id, err)
		}
	}
}
