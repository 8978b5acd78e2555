package client

import (
	"cmp"
	"context"
	"os"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/secret"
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

	// CertFile and KeyFile are PEM files with an X.509-SVID and its key, instead of the agent's. KeyFile is CertFile
	// by default. Without CertFile, Socket and Token, the defaults are SPIKE_CERT and SPIKE_KEY.
	CertFile, KeyFile string
	// CAFile is a PEM file with the authorities of the peers, instead of the agent's bundle. The default is SPIKE_CA.
	// With neither CertFile nor Socket beside it, the client presents no certificate, and needs TrustDomains.
	CAFile string
	// Token is the token of a session, which then identifies the client: see Client.Login. Without a certificate
	// file and Socket, the default is SPIKE_TOKEN, and the client presents no certificate.
	Token string

	// These have the same meaning as in Config.
	AttemptTimeout, Timeout time.Duration
	IndexReads              bool
}

// Dial returns a Client with the identity of this process, which it gets from the SPIFFE Workload API or from files.
// It keeps that current: a new connection uses the newest valid content of each file. It waits up to 30 s for the
// Workload API; ctx bounds only this wait. The first request connects to a peer. The caller must call Close.
func Dial(ctx context.Context, o Options) (*Client, error) {
	addresses := listOrEnv(o.Addresses, "SPIKE_NEXUS_API_URLS", "SPIKE_NEXUS_API_URL")
	if _, err := parseAddresses(addresses); err != nil { // before the wait
		return nil, err
	}
	o = o.withCredentialsFromEnv()
	if o.Token != "" {
		if err := CheckToken(o.Token); err != nil {
			return nil, err
		}
	}
	source, err := identity.OpenClient(ctx, identity.ClientOptions{
		Options:     identity.Options{WorkloadAPISocket: o.Socket},
		CertFile:    o.CertFile,
		KeyFile:     o.KeyFile,
		CAFile:      o.CAFile,
		IsAnonymous: o.Socket == "" && (o.CAFile != "" || o.Token != ""),
	})
	if err != nil {
		return nil, err
	}
	domains := listOrEnv(o.TrustDomains, "SPIKE_TRUST_ROOT_NEXUS", "SPIKE_TRUST_ROOT")
	if len(domains) == 0 && source.ID().IsZero() {
		source.Close()
		return nil, secret.Invalid("trust domains", "a client without a certificate has none; set SPIKE_TRUST_ROOT")
	}
	if len(domains) == 0 {
		domains = []string{source.ID().TrustDomain().Name()}
	}
	c, err := New(Config{
		Addresses:      addresses,
		TLS:            source.ClientTLSConfig(identity.AuthorizeNexus(domains...)),
		Token:          o.Token,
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

// withCredentialsFromEnv fills in the defaults. An identity in the options beats every one in the environment.
func (o Options) withCredentialsFromEnv() Options {
	o.CAFile = cmp.Or(o.CAFile, os.Getenv("SPIKE_CA"))
	if o.CertFile != "" || o.Socket != "" || o.Token != "" {
		return o
	}
	o.CertFile, o.KeyFile = os.Getenv("SPIKE_CERT"), cmp.Or(o.KeyFile, os.Getenv("SPIKE_KEY"))
	if o.CertFile == "" {
		o.Token = os.Getenv("SPIKE_TOKEN")
	}
	return o
}

// listOrEnv returns list, or else the elements of the first variable that is not empty.
func listOrEnv(list []string, variable, fallback string) []string {
	if len(list) > 0 {
		return list
	}
	value := cmp.Or(os.Getenv(variable), os.Getenv(fallback))
	return strings.Fields(strings.ReplaceAll(value, ",", " "))
}
