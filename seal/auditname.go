package seal

import (
	"encoding/base64"
	"strings"

	"github.com/spike-ha/spike-ha/seal/internal/erase"
)

// auditPathAAD separates the names in audit records from all other ciphertexts.
var auditPathAAD = AAD{RecordKind: "audit-name"}

// EncryptAuditPath returns a path as an audit record keeps it: encrypted under the audit-path key, in
// base64url. Equal paths may have equal results. Errors: ErrSealed, ErrTooLarge.
func (s *Seal) EncryptAuditPath(path string) (string, error) {
	k, err := s.acquireKeys()
	if err != nil {
		return "", err
	}
	defer k.release()
	if text, ok := k.encryptedPathCache.get(path); ok {
		return text, nil
	}
	var name string
	var sealed []byte
	erase.Do(func() { // the copies of the path must not outlive the keys
		name = strings.Clone(path)
		sealed, err = s.Encrypt(PurposeAuditPath, auditPathAAD, []byte(path))
	})
	if err != nil {
		return "", err
	}
	text := base64.RawURLEncoding.EncodeToString(sealed)
	if len(name) <= maxCachedPathLen {
		k.encryptedPathCache.put(name, text)
	}
	return text, nil
}

// DecryptAuditPath returns the path of a result of EncryptAuditPath. Errors: ErrSealed, ErrDecrypt.
func (s *Seal) DecryptAuditPath(text string) (string, error) {
	sealed, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil {
		return "", ErrDecrypt
	}
	path, err := s.Decrypt(PurposeAuditPath, auditPathAAD, sealed)
	return string(path), err
}
