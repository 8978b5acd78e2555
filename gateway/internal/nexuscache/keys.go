package nexuscache

import (
	"context"
	"crypto/hmac"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/secret"
)

var errSecretDeleted = errors.New("was deleted")

// Names below the prefix.
const (
	backupManifestSecretName   = "catalog"
	replacedManifestSecretName = "catalog-replaced"
	keyWrappingsSecretName     = "catalog-wrappings"
	nameKeySecretName          = "namespace"
	gatewaysFolder             = "gateways/"
	catalogKeyWrappingPath     = "catalog-key" // no secret: only the path for which the cluster wraps that key
)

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

func (s *Cache) createKeySecret(ctx context.Context, name string, key []byte) error {
	return s.putSecret(ctx, name, map[string]string{"key": hex.EncodeToString(key)}, new(secret.Version(0)))
}

// ensureKeySecret returns a key, and creates it with the value initial if it does not exist. It returns nil if initial
// is nil, too.
func (s *Cache) ensureKeySecret(ctx context.Context, name string, initial []byte) ([]byte, error) {
	fields, _, err := s.getIrreplaceableSecret(ctx, name)
	if err == nil && fields == nil {
		if initial == nil {
			return nil, nil
		}
		// After a conflict, another gateway was faster.
		if err = s.createKeySecret(ctx, name, initial); err == nil ||
			secret.CodeOf(err) == secret.CodeConflict {
			fields, _, err = s.getIrreplaceableSecret(ctx, name)
		}
	}
	if err != nil {
		return nil, err
	}
	key, err := parseKeySecret(fields)
	if err != nil {
		return nil, fmt.Errorf("%s%s: %w", s.secretPrefix, name, err)
	}
	return key, nil
}

func newRandomKey() []byte {
	key := blob.NewKeyEncryptionKey()
	return key[:]
}

// loadNameKey returns the key for hashed names. It writes the remembered one again after a purge, and makes a new one
// only for a new installation.
func (s *Cache) loadNameKey(ctx context.Context, remembered []byte, isRestoring bool) ([]byte, error) {
	initial := remembered
	if remembered == nil && !isRestoring {
		_, manifestVersion, err := s.BackupManifest(ctx)
		if err != nil {
			return nil, err
		}
		if manifestVersion == 0 {
			initial = newRandomKey()
		}
	}
	key, err := s.ensureKeySecret(ctx, nameKeySecretName, initial)
	switch {
	case err != nil:
		return nil, err
	case key == nil:
		return nil, fmt.Errorf(
			"the secret %s%s is missing, and the backup cannot be found without it; nothing was changed; "+
				"check --address and --prefix, or start a gateway with the intact catalog, which writes it again, "+
				"or take it from an archive of the cluster", s.secretPrefix, nameKeySecretName)
	case remembered != nil && !hmac.Equal(key, remembered):
		return nil, fmt.Errorf("the secret %s%s is not valid: %w",
			s.secretPrefix, nameKeySecretName, s.changedNameKeyError())
	}
	return key, nil
}

func (s *Cache) changedNameKeyError() error {
	return fmt.Errorf("it was changed or deleted, and a restore needs the first value; "+
		"a gateway with the intact catalog writes that again at its start, after: spikectl secret purge %s%s",
		s.secretPrefix, nameKeySecretName)
}

// KeyWrappings returns what SetKeyWrappings has stored. A secret that is missing or not valid has none.
func (s *Cache) KeyWrappings(ctx context.Context) (wrappings []catalog.KeyWrapping, err error) {
	fields, err := s.getSecret(ctx, keyWrappingsSecretName)
	if json.Unmarshal([]byte(fields["wrappings"]), &wrappings) != nil {
		wrappings = nil
	}
	return wrappings, err
}

// SetKeyWrappings keeps the wrappings of the catalog's key where they outlive the catalog.
func (s *Cache) SetKeyWrappings(ctx context.Context, wrappings []catalog.KeyWrapping) error {
	text, err := json.Marshal(wrappings)
	if err != nil {
		return err
	}
	return s.putSecret(ctx, keyWrappingsSecretName, map[string]string{"wrappings": string(text)}, nil)
}

func parseKeySecret(fields map[string]string) ([]byte, error) {
	key, err := hex.DecodeString(strings.TrimSpace(fields["key"]))
	if err != nil || len(key) != len(blob.KeyEncryptionKey{}) {
		return nil, errors.New("the field key must be 64 hexadecimal digits (a 256-bit key)")
	}
	return key, nil
}

// NameHMACKey returns the key for hashed names.
func (s *Cache) NameHMACKey() []byte { return s.nameHMACKey }

// DatabaseURL returns the URL of PostgreSQL, or "" if the catalog is in a file.
func (s *Cache) DatabaseURL(ctx context.Context) (string, error) {
	fields, err := s.getSecret(ctx, "database")
	if fields != nil && fields["url"] == "" {
		err = fmt.Errorf("the secret %sdatabase needs the field url, the address of the catalog's database",
			s.secretPrefix)
	}
	return strings.TrimSpace(fields["url"]), err
}

// WrapKey implements catalog.KeyWrapper.
func (s *Cache) WrapKey(ctx context.Context, key []byte) ([]byte, error) {
	return s.client.WrapKey(ctx, s.secretPrefix+catalogKeyWrappingPath, key)
}

// UnwrapKey implements catalog.KeyWrapper.
func (s *Cache) UnwrapKey(ctx context.Context, wrapped []byte) ([]byte, error) {
	return s.client.UnwrapKey(ctx, s.secretPrefix+catalogKeyWrappingPath, wrapped)
}

// BackupManifest implements catalogbackup.ManifestStore.
func (s *Cache) BackupManifest(ctx context.Context) (text string, version secret.Version, err error) {
	fields, version, err := s.getIrreplaceableSecret(ctx, backupManifestSecretName)
	return fields["manifest"], version, err
}

// SetBackupManifest implements catalogbackup.ManifestStore.
func (s *Cache) SetBackupManifest(ctx context.Context, text string, version secret.Version) error {
	return s.putSecret(ctx, backupManifestSecretName, map[string]string{"manifest": text}, &version)
}

// KeepReplacedManifest implements catalogbackup.ManifestStore.
func (s *Cache) KeepReplacedManifest(ctx context.Context, text string) error {
	return s.putSecret(ctx, replacedManifestSecretName, map[string]string{"manifest": text}, nil)
}

// BackupManifestChanged implements catalogbackup.ManifestStore.
func (s *Cache) BackupManifestChanged() <-chan struct{} { return s.manifestChanged }
