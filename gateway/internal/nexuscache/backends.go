package nexuscache

import (
	"context"
	"encoding/base32"
	"fmt"
	"maps"
	"regexp"
	"strings"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

func (s *Cache) parseBackend(name string, f map[string]string) (backend.Config, error) {
	c := backend.Config{
		BackendLocation: placement.BackendLocation{
			Name:     name,
			Provider: f["provider"],
			Region:   f["region"],
			Country:  strings.ToUpper(f["country"]),
		},
		Endpoint: f["endpoint"], Bucket: f["bucket"], SigningRegion: f["signing-region"],
		AccessKeyID: f["access"], SecretAccessKey: f["secret"], CACertsPEM: f["authorities"],
	}
	if c.Bucket == "" {
		c.Bucket, c.CreateBucket = hashedBucketName(s.nameHMACKey, c.BackendLocation), true
	}
	if err := rejectUnknownFields(f,
		"endpoint", "bucket", "access", "secret", "provider", "region", "country", "signing-region",
		"authorities"); err != nil {
		return c, err
	}
	return c, c.Validate()
}

var nonAlphanumericRegexp = regexp.MustCompile(`[^a-z0-9]`)

// hashedBucketName returns a name for the bucket at a provider, which cannot be guessed without the key.
func hashedBucketName(namespace []byte, store placement.BackendLocation) string {
	// The first byte keeps this hash apart from those of names in the audit log.
	hash := base32.StdEncoding.EncodeToString(authz.MAC(namespace, "\x00store "+store.Name))
	company := nonAlphanumericRegexp.ReplaceAllString(strings.ToLower(store.Provider), "")
	return strings.TrimSuffix(fmt.Sprintf("s3gw-%.32s-%.25s", strings.ToLower(hash), company), "-")
}

func backendSecretFields(r objects.AddRequest) map[string]string {
	fields := map[string]string{
		"endpoint":       r.Endpoint,
		"bucket":         r.Bucket,
		"access":         r.AccessKey,
		"secret":         r.SecretKey,
		"provider":       r.Provider,
		"region":         r.Region,
		"country":        r.Country,
		"signing-region": r.SigningRegion,
		"authorities":    r.CACertificates,
	}
	maps.DeleteFunc(fields, func(_, value string) bool { return value == "" })
	return fields
}

// BackendConfigFor returns the store that PutBackend would add.
func (s *Cache) BackendConfigFor(r objects.AddRequest) (backend.Config, error) {
	return s.parseBackend(r.Name, backendSecretFields(r))
}

// PutBackend writes the secret of a store. Stores returns it soon afterwards.
func (s *Cache) PutBackend(ctx context.Context, r objects.AddRequest) error {
	return s.putSecret(ctx, "stores/"+r.Name, backendSecretFields(r), nil)
}

// DeleteBackend deletes the secret of a store. An operator can bring it back.
func (s *Cache) DeleteBackend(ctx context.Context, name string) error {
	return s.deleteSecret(ctx, "stores/"+name)
}

// Backends returns the stores that have a valid secret, by name.
func (s *Cache) Backends() map[string]backend.Config {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return maps.Clone(s.secrets.backendsByName)
}

// BackendsChanged signals changes of what Backends returns, to one receiver.
func (s *Cache) BackendsChanged() <-chan struct{} { return s.backendsChanged }
