package nexuscache

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/secret"
)

// ErrBucketKeyRevoked means that the key of a bucket was deleted or replaced.
var ErrBucketKeyRevoked = errors.New("the encryption key of the bucket is revoked")

var errSecretDeleted = errors.New("was deleted")

// backupManifestSecret is the secret with the manifest of the catalog's backup.
const backupManifestSecret = "catalogue"

func (s *Cache) deletedSecretError(name string) error {
	return fmt.Errorf("%s%s %w, and the gateway needs it; bring it back: spikectl secret undelete %[1]s%[2]s",
		s.secretPrefix, name, errSecretDeleted)
}

// putSecret writes a secret if its current version is the given one.
func (s *Cache) putSecret(ctx context.Context, name string, fields map[string]string, version *secret.Version) error {
	if _, err := s.client.Put(ctx, s.secretPrefix+name, fields, version); err != nil {
		return fmt.Errorf("writing %s%s: %w", s.secretPrefix, name, err)
	}
	return nil
}

// deleteSecret deletes a secret. An operator can bring it back.
func (s *Cache) deleteSecret(ctx context.Context, name string) error {
	if _, err := s.client.Delete(ctx, s.secretPrefix+name); err != nil && secret.CodeOf(err) != secret.CodeNotFound {
		return fmt.Errorf("deleting %s%s: %w", s.secretPrefix, name, err)
	}
	return nil
}

// getIrreplaceableSecret returns a secret that nothing can replace. fields is nil if it never existed.
func (s *Cache) getIrreplaceableSecret(
	ctx context.Context, name string,
) (fields map[string]string, version secret.Version, err error) {
	fields, response, err := s.client.Get(ctx, s.secretPrefix+name, 0)
	refusal, _ := errors.AsType[*secret.Error](err)
	switch {
	case err == nil:
		return fields, response.Version, nil
	case secret.CodeOf(err) != secret.CodeNotFound:
		return nil, 0, fmt.Errorf("reading %s%s: %w", s.secretPrefix, name, err)
	case refusal.Reason == secret.ReasonDeleted:
		return nil, 0, s.deletedSecretError(name)
	}
	return nil, 0, nil
}

func (s *Cache) createKey(ctx context.Context, name string, key blob.Key) error {
	return s.putSecret(ctx, name, map[string]string{"key": hex.EncodeToString(key[:])}, new(secret.Version(0)))
}

// ensureKey returns a key, and creates it if it never existed.
func (s *Cache) ensureKey(ctx context.Context, name string) ([]byte, error) {
	fields, _, err := s.getIrreplaceableSecret(ctx, name)
	if err == nil && fields == nil {
		// After a conflict, another gateway was faster.
		if err = s.createKey(ctx, name, blob.NewKey()); err == nil || secret.CodeOf(err) == secret.CodeConflict {
			fields, _, err = s.getIrreplaceableSecret(ctx, name)
		}
	}
	if err != nil {
		return nil, err
	}
	key, err := parseKey(fields)
	if err != nil {
		return nil, fmt.Errorf("%s%s: %w", s.secretPrefix, name, err)
	}
	return key, nil
}

func parseKey(fields map[string]string) ([]byte, error) {
	key, err := hex.DecodeString(strings.TrimSpace(fields["key"]))
	if err != nil || len(key) != len(blob.Key{}) {
		return nil, errors.New("the field key must be 64 hexadecimal digits (a 256-bit key)")
	}
	return key, nil
}

func parseBucketKey(fields map[string]string) (k blob.Key, err error) {
	key, err := parseKey(fields)
	copy(k[:], key)
	return k, err
}

// NameHashKey returns the key for hashed names.
func (s *Cache) NameHashKey() []byte { return s.nameHashKey }

// DatabaseURL returns the URL of PostgreSQL, or "" if the catalog is in a file.
func (s *Cache) DatabaseURL(ctx context.Context) (string, error) {
	fields, err := s.getSecret(ctx, "database")
	if fields != nil && fields["url"] == "" {
		err = fmt.Errorf("the secret %sdatabase needs the field url, the address of the catalog's database",
			s.secretPrefix)
	}
	return strings.TrimSpace(fields["url"]), err
}

func bucketKeyName(bucket string, id int64) string { return fmt.Sprintf("%s/%016x", bucket, id) }

// CreateBucketKey makes the key for a new bucket. It returns the key's id, which the bucket takes as
// its own. So no other key can ever pass for it.
func (s *Cache) CreateBucketKey(ctx context.Context, bucket string) (id int64, err error) {
	key := blob.NewKey()
	return key.ID(), s.createKey(ctx, "buckets/"+bucketKeyName(bucket, key.ID()), key)
}

// DeleteBucketKey deletes the key of a bucket that does not exist. An operator can bring it back.
func (s *Cache) DeleteBucketKey(ctx context.Context, bucket string, id int64) error {
	return s.deleteSecret(ctx, "buckets/"+bucketKeyName(bucket, id))
}

// BucketKey returns the key of a bucket. Error: ErrBucketKeyRevoked.
func (s *Cache) BucketKey(ctx context.Context, bucket string, id int64) (blob.Key, error) {
	name := bucketKeyName(bucket, id)
	s.mu.RLock()
	key, ok := s.secrets.bucketKeys[name]
	s.mu.RUnlock()
	if !ok { // the watch may not have brought a new key yet
		fields, err := s.getSecret(ctx, "buckets/"+name)
		if err != nil {
			return key, err
		}
		key, _ = parseBucketKey(fields) // the id decides
	}
	if key.ID() != id {
		return blob.Key{}, ErrBucketKeyRevoked
	}
	return key, nil
}

// BackupManifest implements catalogbackup.ManifestStore.
func (s *Cache) BackupManifest(ctx context.Context) (text string, version secret.Version, err error) {
	fields, version, err := s.getIrreplaceableSecret(ctx, backupManifestSecret)
	return fields["head"], version, err
}

// SetBackupManifest implements catalogbackup.ManifestStore.
func (s *Cache) SetBackupManifest(ctx context.Context, text string, version secret.Version) error {
	return s.putSecret(ctx, backupManifestSecret, map[string]string{"head": text}, &version)
}

// BackupManifestChanged implements catalogbackup.ManifestStore.
func (s *Cache) BackupManifestChanged() <-chan struct{} { return s.manifestChanged }
