package store

import (
	"context"

	"github.com/spike-ha/spike-ha/secret"
)

// MaxCipherBytes is the largest plaintext of EncryptWire (SPIKE's default).
const MaxCipherBytes = 65536

// EncryptWire encrypts the caller's data under the cluster's cipher key, without storing it.
// The data may have at most MaxCipherBytes. The caller needs "execute" on SystemCipher.
func (s *Store) EncryptWire(ctx context.Context, r Request, plaintext []byte) (nonce, ciphertext []byte, err error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	if _, err := s.read(ctx, r, "cipher.encrypt", "", secret.SystemCipher, secret.Execute, nil); err != nil {
		return nil, nil, err
	}
	if len(plaintext) > MaxCipherBytes {
		return nil, nil, &secret.Error{Code: secret.CodeTooLarge, Subject: "plaintext", Message: "more than 65536 bytes are not encrypted in one piece"}
	}
	return s.cfg.Keys.EncryptWire(plaintext)
}

// DecryptWire reverses EncryptWire, on any peer.
func (s *Store) DecryptWire(ctx context.Context, r Request, nonce, ciphertext []byte) ([]byte, error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	if _, err := s.read(ctx, r, "cipher.decrypt", "", secret.SystemCipher, secret.Execute, nil); err != nil {
		return nil, err
	}
	return s.cfg.Keys.DecryptWire(nonce, ciphertext)
}

// Verify decrypts a ciphertext for the bootstrap job. The job compares the hash of the
// plaintext, which proves that this cluster has its keys.
func (s *Store) Verify(ctx context.Context, r Request, nonce, ciphertext []byte) ([]byte, error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	if err := s.Ask(r, Act{Op: "bootstrap.verify", Roles: []secret.Role{secret.RoleBootstrap}}); err != nil {
		return nil, err
	}
	if _, err := s.fresh(ctx); err != nil {
		return nil, err
	}
	return s.cfg.Keys.DecryptWire(nonce, ciphertext)
}
