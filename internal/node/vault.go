package node

import (
	"crypto/tls"
	"fmt"
	"net"

	"github.com/spike-ha/spike-ha/api/vault"
	"github.com/spike-ha/spike-ha/internal/identity"
)

// VaultConfig holds the settings of the port with Vault's API.
type VaultConfig struct {
	// ListenAddress is the address of the port. If it is empty, there is none.
	ListenAddress string
	// Listener, if not nil, replaces ListenAddress. It is for programs that run several peers in one process.
	Listener net.Listener
	// CertFile and KeyFile hold the port's certificate, which needs the host names that clients use. The default is
	// this peer's SVID.
	CertFile, KeyFile string
	// Mounts are the KV engines, as vault.ParseMounts reads them. Set the same value on all peers.
	Mounts string
}

func (c *Config) validateVault() error {
	if (c.Vault.CertFile == "") != (c.Vault.KeyFile == "") {
		return c.invalidf("vault-cert", "set it together with --vault-key")
	}
	if _, err := vault.ParseMounts(c.Vault.Mounts); err != nil {
		return c.invalidf("vault-mounts", "%w", err)
	}
	return nil
}

// serveVaultAPI opens the port with Vault's API, if one is configured. It takes the API's TLS configuration.
func (n *Node) serveVaultAPI(config *tls.Config) (err error) {
	settings := n.cfg.Vault
	if settings.Listener == nil && settings.ListenAddress == "" {
		return nil
	}
	if settings.CertFile != "" {
		files, err := identity.LoadKeyPairFiles(settings.CertFile, settings.KeyFile)
		if err != nil {
			return n.cfg.invalidf("vault-cert", "%w", err)
		}
		config.GetCertificate = func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return files.Certificate(), nil }
	} else if !n.identitySource.HasHostNames() {
		n.log.Warn("Vault's clients will refuse this peer's SVID, because it has no host name; " +
			"add -dns to its SPIRE entry, or set --vault-cert and --vault-key")
	}
	listener := settings.Listener
	if listener == nil {
		if listener, err = net.Listen("tcp", listenAddress(settings.ListenAddress)); err != nil {
			return fmt.Errorf("failed to listen for Vault's clients: %w", err)
		}
	}
	n.vaultAddress = listener.Addr().String()
	mounts, _ := vault.ParseMounts(settings.Mounts) // Validate has checked them
	public, authenticated := vault.New(vault.Config{
		Store:        n.store,
		TrustDomains: n.trustDomains,
		Mounts:       mounts,
		Health:       n.Health,
		ClusterID: func() (id [16]byte) {
			known, _ := n.stateMachine.View().ClusterIdentity()
			copy(id[:], known)
			return id
		},
	})
	port := n.apiServer.AddPort("vault")
	port.MatchDecodedPaths()
	port.Mount(authenticated)
	port.Mount(public)
	n.backgroundLoops.Go(func() {
		if err := port.Serve(listener,
			identity.AcceptAnonymousClients(config, func() bool { return true })); err != nil {
			n.log.Error("the port with Vault's API stopped", "error", err)
		}
	})
	return nil
}

// VaultAddress returns the address of Vault's API, or "" if this peer does not serve it.
func (n *Node) VaultAddress() string { return n.vaultAddress }
