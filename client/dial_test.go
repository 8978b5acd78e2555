package client_test

import (
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

func TestDialNeedsOnlyTheEnvironment(t *testing.T) {
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1})
	socket, err := c.Authority.AddIdentity(nodetest.RolePath("superuser") + "/dial")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{
		"SPIKE_NEXUS_API_URLS", "SPIKE_NEXUS_API_URL", "SPIKE_TRUST_ROOT_NEXUS", "SPIKE_TRUST_ROOT",
	} {
		t.Setenv(name, "")
	}
	t.Setenv("SPIFFE_ENDPOINT_SOCKET", socket)
	if _, err := client.Dial(t.Context(), client.Options{}); secret.CodeOf(err) != secret.CodeInvalid {
		t.Errorf("without an address: %v", err)
	}

	t.Setenv("SPIKE_NEXUS_API_URLS", "127.0.0.1:1, "+c.Address(0))
	secrets, err := client.Dial(t.Context(), client.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer secrets.Close()
	if _, err := secrets.Put(t.Context(), "a", map[string]string{"k": "v"}, nil); err != nil {
		t.Fatal(err)
	}

	wary, err := client.Dial(t.Context(), client.Options{
		TrustDomains:   []string{"other.org"},
		AttemptTimeout: time.Minute,
	})
	if err != nil {
		t.Fatal(err)
	}
	defer wary.Close()
	if _, err := wary.Health(t.Context(), 1); err == nil || !strings.Contains(errorChain(err), "Nexus") {
		t.Errorf("a peer of another trust domain: %v", err)
	}
}

func errorChain(err error) string { return err.Error() + ": " + err.(*secret.Error).Cause.Error() }
