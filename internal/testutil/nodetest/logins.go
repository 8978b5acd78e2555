package nodetest

import (
	"crypto/tls"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/node"
)

// LoginDomain is the trust domain of the ids that login rules make.
const LoginDomain = "login." + TrustDomain

// WithVaultAPI is an Options.Configure that gives each peer a port with Vault's API. Node.VaultAddress returns it.
func WithVaultAPI(_ int, c *node.Config) { c.Vault.ListenAddress = "127.0.0.1:0" }

// AnonymousTLSConfig returns a configuration that verifies the peers, and presents no certificate.
func (c *Cluster) AnonymousTLSConfig() *tls.Config {
	config := c.IdentitySource("/workload/anonymous").ClientTLSConfig(AllowAnyID)
	config.GetClientCertificate = nil
	return config
}

// TokenClient is Client for a caller without a certificate. An empty token gives a client that can only log in.
func (c *Cluster) TokenClient(token string, peers ...int) *client.Client {
	c.T.Helper()
	return c.newClient(client.Config{TLS: c.AnonymousTLSConfig(), Token: token}, peers)
}
