package devcluster

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/internal/durable"
)

const (
	vaultFilesDir = "vault"
	// vaultCertLifetime is long, because Vault's clients have no Workload API. The authority's key is in the same
	// directory, so a shorter one would protect nothing.
	vaultCertLifetime = 365 * 24 * time.Hour
)

// VaultURL returns the address of Vault's API at peer i. Peers are numbered from 1.
func (s Layout) VaultURL(i int) string { return "https://" + s.address(i, vaultPortOffset) }

// VaultFiles are the PEM files with which Vault's clients act as one identity.
type VaultFiles struct {
	CACert     string
	CertAndKey string // one file, so that the two always match
}

func vaultFilesOf(dir, spiffePath string) VaultFiles {
	name := strings.ReplaceAll(strings.TrimPrefix(spiffePath, "/"), "/", "-") + ".pem"
	return VaultFiles{filepath.Join(dir, vaultFilesDir, "authority.pem"), filepath.Join(dir, vaultFilesDir, name)}
}

// WriteVaultFiles has the supervisor write new files for the identity at spiffePath, and returns their names.
func (r *ControlClient) WriteVaultFiles(spiffePath string) (VaultFiles, error) {
	_, err := r.call("vault-files", spiffePath)
	return vaultFilesOf(r.dir, spiffePath), err
}

func (s *Supervisor) writeVaultFiles(spiffePath string) error {
	svid, err := s.localCluster.Authority.IssueSVID(spiffePath, vaultCertLifetime)
	if err != nil {
		return err
	}
	cert, key, svidErr := svid.Marshal()
	bundle, bundleErr := s.localCluster.Authority.Bundle().Marshal()
	if err := errors.Join(svidErr, bundleErr, os.MkdirAll(s.dir.path(vaultFilesDir), 0o700)); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	files := vaultFilesOf(s.dir.dir, spiffePath)
	return errors.Join(durable.Replace(files.CACert, bundle), durable.Replace(files.CertAndKey, append(cert, key...)))
}
