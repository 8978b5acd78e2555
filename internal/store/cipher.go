package store

import (
	"context"

	"github.com/spike-ha/spike-ha/secret"
)

// MaxCipherBytes is the largest plaintext of Encrypt (SPIKE's default).
const MaxCipherBytes = 65536

// Encrypt encrypts the caller's data under the cluster's cipher key, without storing it.
// The data may have at most MaxCipherBytes. The caller needs "execute" on SystemCipher.
func (s *Store) Encrypt(ctx context.Context, r Request, plaintext []byte) (nonce, ciphertext []byte, err error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	if _, err := s.authorizeRead(ctx, r, "cipher.encrypt", "", secret.SystemCipher, secret.Execute, nil); err != nil {
		return nil, nil, err
	}
	if len(plaintext) > MaxCipherBytes {
		return nil, nil, &secret.Error{
			Code:    secret.CodeTooLarge,
			Subject: "plaintext",
			Message: "at most 65536 bytes can be encrypted in one request",
		}
	}
	return s.cfg.Keys.EncryptMessage(plaintext)
}

// Decrypt reverses Encrypt, on any peer.
func (s *Store) Decrypt(ctx context.Context, r Request, nonce, ciphertext []byte) ([]byte, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	if _, err := s.authorizeRead(ctx, r, "cipher.decrypt", "", secret.SystemCipher, secret.Execute, nil); err != nil {
		return nil, err
	}
	return s.cfg.Keys.DecryptMessage(nonce, ciphertext)
}

// VerifyBootstrap decrypts a ciphertext for the bootstrap job. The job compares the hash of the
// plaintext, which proves that this cluster has its keys.
func (s *Store) VerifyBootstrap(ctx context.Context, r Request, nonce, ciphertext []byte) ([]byte, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	if err := s.AuthorizeAdminRead(r, AdminOp{
		Op:    "bootstrap.verify",
		Roles: []secret.Role{secret.RoleBootstrap},
	}); err != nil {
		return nil, err
	}
	if _, err := s.linearizableState(ctx); err != nil {
		return nil, err
	}
	return s.cfg.Keys.DecryptMessage(nonce, ciphertext)
}
