package catalog

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"golang.org/x/crypto/chacha20poly1305"

	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
	"github.com/spike-ha/spike-ha/secret"
)

// Each catalog has a random key, which seals its rows and so the keys of its buckets. The Nexus cluster wraps that
// key anew each day, which makes a rotation in the cluster take effect. Earlier wrappings stay for a month, because
// a cluster that is restored from an archive lacks the newest keys. For the same reason a restored
// catalog inherits the wrappings of the one before it: the cluster cannot wrap a new key under an old one.
const (
	masterKeyRewrapInterval = 24 * time.Hour
	keptWrappedMasterKeys   = 30
)

// KeyWrapper encrypts the catalog's key under a key that no ordinary command can destroy.
type KeyWrapper interface {
	WrapKey(ctx context.Context, key []byte) ([]byte, error)
	// UnwrapKey fails with secret.CodeDecryptFailed if it does not have the key that wrapped.
	UnwrapKey(ctx context.Context, wrapped []byte) ([]byte, error)
}

// KeyWrapping is the key of this catalog or of an earlier one, as the cluster has wrapped it.
type KeyWrapping struct {
	CreatedUnixMilli int64  `json:"created"`
	Wrapped          []byte `json:"wrapped"`
	sealedSuccessor  []byte // this catalog's key, sealed with the wrapped one; empty if they are the same
}

// KeyWrappings returns the wrappings that open this catalog, the newest first.
func (c *Catalog) KeyWrappings(ctx context.Context) (wrappings []KeyWrapping, err error) {
	read := sqldb.NewStatement("SELECT created, wrapped, successor FROM catalog_key ORDER BY created DESC LIMIT $1",
		keptWrappedMasterKeys)
	read.OnRow = func(scan sqldb.RowScanner) error {
		var w KeyWrapping
		err := scan(&w.CreatedUnixMilli, &w.Wrapped, &w.sealedSuccessor)
		wrappings = append(wrappings, w)
		return err
	}
	err = c.db.Query(ctx, read)
	return wrappings, err
}

// InheritKeyWrappings lets the wrappings of earlier catalogs open this one, too. It skips those that the cluster cannot
// unwrap.
func (c *Catalog) InheritKeyWrappings(ctx context.Context, earlier []KeyWrapping) error {
	own, err := c.KeyWrappings(ctx)
	if err != nil {
		return err
	}
	for _, w := range earlier {
		if slices.ContainsFunc(own, func(o KeyWrapping) bool { return bytes.Equal(o.Wrapped, w.Wrapped) }) {
			continue
		}
		key, err := c.keyWrapper.UnwrapKey(ctx, w.Wrapped)
		if code := secret.CodeOf(err); code == secret.CodeDecryptFailed || code == secret.CodeInvalid {
			continue
		} else if err != nil {
			return fmt.Errorf("unwrapping the key of an earlier catalog: %w", err)
		}
		aead, err := newSuccessorCipher(key)
		if err != nil {
			return err
		}
		if err := c.write(ctx, c.dialect.ExclusiveLockStatement(hash64("catalog key")),
			sqldb.NewStatement(`INSERT INTO catalog_key SELECT CAST($1 AS bigint), $2, $3
				WHERE NOT EXISTS (SELECT 1 FROM catalog_key WHERE wrapped = $4)`,
				w.CreatedUnixMilli, w.Wrapped, aead.Seal(nil, nil, c.masterKey, nil), w.Wrapped)); err != nil {
			return err
		}
	}
	return nil
}

// newSuccessorCipher returns the cipher with which the key of a catalog seals that of a later one.
func newSuccessorCipher(earlierKey []byte) (cipher.AEAD, error) {
	key, err := hkdf.Expand(sha256.New, earlierKey, "spike-gateway catalog successor", 32)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}

func (c *Catalog) unwrapMasterKey(ctx context.Context, w KeyWrapping) ([]byte, error) {
	key, err := c.keyWrapper.UnwrapKey(ctx, w.Wrapped)
	if err != nil || len(w.sealedSuccessor) == 0 {
		return key, err
	}
	aead, err := newSuccessorCipher(key)
	if err != nil {
		return nil, err
	}
	return aead.Open(nil, nil, w.sealedSuccessor, nil)
}

// loadMasterKey unwraps the catalog's key. It creates one for a new catalog.
func (c *Catalog) loadMasterKey(ctx context.Context) error {
	wrappings, err := c.KeyWrappings(ctx)
	if err != nil {
		return err
	}
	if len(wrappings) == 0 {
		c.masterKey = make([]byte, chacha20poly1305.KeySize)
		rand.Read(c.masterKey)
		// Another gateway may be faster, and then its key counts.
		if err := c.saveWrappedMasterKey(ctx, 0, time.Now()); err != nil {
			return err
		}
		if wrappings, err = c.KeyWrappings(ctx); err != nil {
			return err
		}
	}
	err = ErrCorruptRow
	for _, w := range wrappings {
		if c.masterKey, err = c.unwrapMasterKey(ctx, w); secret.CodeOf(err) != secret.CodeDecryptFailed {
			break
		}
	}
	if err != nil {
		return fmt.Errorf("unwrapping the catalog's key, which needs the same Nexus cluster and --prefix as before: %w",
			err)
	}
	c.copyTagOrigin = binary.BigEndian.Uint32(c.deriveSubkey("origin"))
	c.rowCipher, err = chacha20poly1305.NewX(c.deriveSubkey("rows"))
	return err
}

// RewrapMasterKey wraps the catalog's key under the cluster's current key, unless that was done less than a day before
// now.
func (c *Catalog) RewrapMasterKey(ctx context.Context, now time.Time) error {
	return c.saveWrappedMasterKey(ctx, now.Add(-masterKeyRewrapInterval).UnixMilli(), now)
}

// saveWrappedMasterKey stores the wrapped key, unless there is a wrapping from after a time in Unix milliseconds.
func (c *Catalog) saveWrappedMasterKey(ctx context.Context, unlessAfter int64, now time.Time) error {
	wrapped, err := c.keyWrapper.WrapKey(ctx, c.masterKey)
	if err != nil {
		return fmt.Errorf("wrapping the catalog's key: %w", err)
	}
	return c.write(ctx, c.dialect.ExclusiveLockStatement(hash64("catalog key")),
		sqldb.NewStatement(`INSERT INTO catalog_key (created, wrapped) SELECT CAST($1 AS bigint), $2
			WHERE NOT EXISTS (SELECT 1 FROM catalog_key WHERE created > $3)`, now.UnixMilli(), wrapped, unlessAfter),
		sqldb.NewStatement(`DELETE FROM catalog_key
			WHERE created NOT IN (SELECT created FROM catalog_key ORDER BY created DESC LIMIT $1)`,
			keptWrappedMasterKeys))
}

// RememberNameKey keeps the key for hashed names, unless the catalog has one. It stays out of the backup, which cannot
// be found without it.
func (c *Catalog) RememberNameKey(ctx context.Context, key []byte) error {
	return c.write(ctx, sqldb.NewStatement("INSERT INTO name_key VALUES (1, $1) ON CONFLICT (id) DO NOTHING",
		c.encrypt("name_key", key)))
}

// RememberedNameKey returns what RememberNameKey has kept, or nil.
func (c *Catalog) RememberedNameKey(ctx context.Context) ([]byte, error) {
	var sealed []byte
	if err := c.db.Query(ctx, sqldb.NewStatement("SELECT sealed FROM name_key").ScanInto(&sealed)); err != nil ||
		sealed == nil {
		return nil, err
	}
	return c.decrypt("name_key", sealed)
}

func (c *Catalog) deriveSubkey(purpose string) []byte {
	// fails only for long keys
	key, _ := hkdf.Expand(sha256.New, c.masterKey, "spike-gateway catalog "+purpose, len(c.masterKey))
	return key
}

// encrypt encrypts with XChaCha20-Poly1305, whose nonces are long enough to be random for any number of rows.
func (c *Catalog) encrypt(purpose string, plaintext []byte) []byte {
	nonce := make([]byte, chacha20poly1305.NonceSizeX,
		chacha20poly1305.NonceSizeX+len(plaintext)+c.rowCipher.Overhead())
	rand.Read(nonce)
	return c.rowCipher.Seal(nonce, nonce, plaintext, []byte(purpose))
}

// decrypt reverses seal. Error: ErrCorruptRow.
func (c *Catalog) decrypt(purpose string, sealed []byte) ([]byte, error) {
	if len(sealed) < chacha20poly1305.NonceSizeX {
		return nil, c.requireIntactRow(false)
	}
	nonce, ciphertext := sealed[:chacha20poly1305.NonceSizeX], sealed[chacha20poly1305.NonceSizeX:]
	plaintext, err := c.rowCipher.Open(ciphertext[:0], nonce, ciphertext, []byte(purpose))
	return plaintext, c.requireIntactRow(err == nil)
}

// requireIntactRow returns ErrCorruptRow and raises an alarm, unless a row is intact.
func (c *Catalog) requireIntactRow(isIntact bool) error {
	if isIntact {
		return nil
	}
	c.sawCorruptRow.Store(true)
	return ErrCorruptRow
}
