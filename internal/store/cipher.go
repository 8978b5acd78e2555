package store

import (
	"context"
	"crypto/sha256"

	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/secret"
)

// MaxCipherPlaintextBytes is the largest plaintext of Encrypt (SPIKE's default).
const MaxCipherPlaintextBytes = 65536

// Encrypt encrypts the caller's data under the cluster's cipher key, without storing it.
// The data may have at most MaxCipherPlaintextBytes. The caller needs "execute" on SystemCipherPath.
func (s *Store) Encrypt(ctx context.Context, r Request, plaintext []byte) (nonce, ciphertext []byte, err error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	if _, err := s.authorizeRead(ctx, r, "cipher.encrypt", "", secret.SystemCipherPath, secret.Execute,
		nil); err != nil {
		return nil, nil, err
	}
	if len(plaintext) > MaxCipherPlaintextBytes {
		return nil, nil, &secret.Error{
			Code:    secret.CodeTooLarge,
			Subject: "plaintext",
			Message: "at most 65536 bytes can be encrypted in one request",
		}
	}
	return s.cfg.Crypter.EncryptMessage(plaintext)
}

// Decrypt reverses Encrypt, on any peer.
func (s *Store) Decrypt(ctx context.Context, r Request, nonce, ciphertext []byte) ([]byte, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	if _, err := s.authorizeRead(ctx, r, "cipher.decrypt", "", secret.SystemCipherPath, secret.Execute,
		nil); err != nil {
		return nil, err
	}
	return s.cfg.Crypter.DecryptMessage(nonce, ciphertext)
}

// maxWrappedKeyBytes is the size of the largest key that WrapKey takes.
const maxWrappedKeyBytes = 4096

// WrapKey encrypts an application's key for one path, without storing it. The caller needs "write" on that path.
// No operation on secrets affects the result, and only UnwrapKey with the same path decrypts it.
func (s *Store) WrapKey(ctx context.Context, r Request, path string, key []byte) ([]byte, error) {
	if err := s.authorizeKeyWrapping(ctx, r, "cipher.wrap", path, secret.Write); err != nil {
		return nil, err
	}
	if len(key) == 0 || len(key) > maxWrappedKeyBytes {
		return nil, secret.Invalid("key", "must have 1 to 4096 bytes")
	}
	return s.cfg.Crypter.Encrypt(replica.KindWrappedKey, sha256.Sum256([]byte(path)), 0, key)
}

// UnwrapKey reverses WrapKey. The caller needs "read" on the path. Error: CodeDecryptFailed.
func (s *Store) UnwrapKey(ctx context.Context, r Request, path string, wrapped []byte) ([]byte, error) {
	if err := s.authorizeKeyWrapping(ctx, r, "cipher.unwrap", path, secret.Read); err != nil {
		return nil, err
	}
	return s.cfg.Crypter.Decrypt(replica.KindWrappedKey, sha256.Sum256([]byte(path)), 0, wrapped)
}

func (s *Store) authorizeKeyWrapping(ctx context.Context, r Request, op, path string, need secret.Permission) error {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	if _, err := s.authorizeRead(ctx, r, op, path, pathForAuthorization(path), need, nil); err != nil {
		return err
	}
	_, err := secret.ParsePath(path)
	return err
}

// DecryptForBootstrap decrypts a ciphertext for the bootstrap job. The job compares the hash of the
// plaintext, which proves that this cluster has its keys.
func (s *Store) DecryptForBootstrap(ctx context.Context, r Request, nonce, ciphertext []byte) ([]byte, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	if err := s.AuthorizeAdminRead(r, AdminOp{
		AuditOp:      "bootstrap.verify",
		AllowedRoles: []secret.Role{secret.RoleBootstrap},
	}); err != nil {
		return nil, err
	}
	if _, err := s.linearizableState(ctx); err != nil {
		return nil, err
	}
	return s.cfg.Crypter.DecryptMessage(nonce, ciphertext)
}
