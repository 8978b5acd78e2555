package client

import (
	"cmp"
	"context"
	"os"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/internal/identity"
)

// Options configure Dial. The zero value takes everything from the environment.
type Options struct {
	// Addresses are the peers' API addresses: https://host:port, or host:port. The default is SPIKE_NEXUS_API_URLS,
	// separated by commas, and then SPIKE_NEXUS_API_URL.
	Addresses []string
	// Socket is the address of the SPIFFE Workload API: unix:///path, or an absolute path. The default is
	// SPIFFE_ENDPOINT_SOCKET, and then the usual socket of a SPIRE agent.
	Socket string
	// TrustDomains are the trust domains whose Nexus peers are accepted. The default is SPIKE_TRUST_ROOT_NEXUS,
	// separated by commas, then SPIKE_TRUST_ROOT, and then the trust domain of this process.
	TrustDomains []string

	// These have the same meaning as in Config.
	AttemptTimeout, Timeout time.Duration
	IndexReads              bool
}

// Dial returns a Client with the identity of this process, which it gets from the SPIFFE Workload API and keeps
// current. It waits up to 30 s for that identity; ctx bounds only this wait. The first request connects to a peer.
// The caller must call Close.
func Dial(ctx context.Context, o Options) (*Client, error) {
	addresses := listOrEnv(o.Addresses, "SPIKE_NEXUS_API_URLS", "SPIKE_NEXUS_API_URL")
	if _, err := parseAddresses(addresses); err != nil { // before the wait
		return nil, err
	}
	source, err := identity.Open(ctx, identity.Options{WorkloadAPISocket: o.Socket})
	if err != nil {
		return nil, err
	}
	domains := listOrEnv(o.TrustDomains, "SPIKE_TRUST_ROOT_NEXUS", "SPIKE_TRUST_ROOT")
	if len(domains) == 0 {
		domains = []string{source.ID().TrustDomain().Name()}
	}
	c, err := New(Config{
		Addresses:      addresses,
		TLS:            source.ClientTLSConfig(identity.AuthorizeNexus(domains...)),
		AttemptTimeout: o.AttemptTimeout,
		Timeout:        o.Timeout,
		IndexReads:     o.IndexReads,
	})
	if err != nil {
		source.Close()
		return nil, err
	}
	c.identity = source
	return c, nil
}

// listOrEnv returns list, or else the elements of the first variable that is not empty.
func listOrEnv(list []string, variable, fallback string) []string {
	if len(list) > 0 {
		return list
	}
	value := cmp.Or(os.Getenv(variable), os.Getenv(fallback))
	return strings.Fields(strings.ReplaceAll(value, ",", " "))
}
