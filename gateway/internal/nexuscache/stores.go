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

func (s *Source) parseStore(name string, f map[string]string) (backend.Config, error) {
	c := backend.Config{
		Store:    placement.Store{Name: name, Provider: f["provider"], Region: f["region"], Country: strings.ToUpper(f["country"])},
		Endpoint: f["endpoint"], Bucket: f["bucket"], SigningRegion: f["signing-region"],
		Access: f["access"], Secret: f["secret"], Authorities: f["authorities"],
	}
	if c.Bucket == "" {
		c.Bucket, c.Create = hashedBucket(s.namespace, c.Store), true
	}
	if err := only(f, "endpoint", "bucket", "access", "secret", "provider", "region", "country", "signing-region", "authorities"); err != nil {
		return c, err
	}
	return c, c.Check()
}

var notInBucketNames = regexp.MustCompile(`[^a-z0-9]`)

// hashedBucket returns a name for the bucket at a provider, which cannot be guessed without the key.
func hashedBucket(namespace []byte, store placement.Store) string {
	// The first byte keeps this hash apart from those of names in the audit log.
	hash := base32.StdEncoding.EncodeToString(authz.MAC(namespace, "\x00store "+store.Name))
	company := notInBucketNames.ReplaceAllString(strings.ToLower(store.Provider), "")
	return strings.TrimSuffix(fmt.Sprintf("s3gw-%.32s-%.25s", strings.ToLower(hash), company), "-")
}

func fieldsOf(r objects.AddRequest) map[string]string {
	fields := map[string]string{"endpoint": r.Endpoint, "bucket": r.Bucket, "access": r.Access, "secret": r.Secret,
		"provider": r.Provider, "region": r.Region, "country": r.Country, "signing-region": r.SigningRegion, "authorities": r.Authorities}
	maps.DeleteFunc(fields, func(_, value string) bool { return value == "" })
	return fields
}

// Describe returns the store that PutStore would add.
func (s *Source) Describe(r objects.AddRequest) (backend.Config, error) {
	return s.parseStore(r.Name, fieldsOf(r))
}

// PutStore writes the secret of a store. Stores returns it soon afterwards.
func (s *Source) PutStore(ctx context.Context, r objects.AddRequest) error {
	return s.put(ctx, "stores/"+r.Name, fieldsOf(r), nil)
}

// DeleteStore deletes the secret of a store. An operator can bring it back.
func (s *Source) DeleteStore(ctx context.Context, name string) error {
	return s.remove(ctx, "stores/"+name)
}

// Stores returns the stores that have a valid secret, by name.
func (s *Source) Stores() map[string]backend.Config {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return maps.Clone(s.known.stores)
}

// StoresChanged signals changes of what Stores returns, to one receiver.
func (s *Source) StoresChanged() <-chan struct{} { return s.storesChanged }
