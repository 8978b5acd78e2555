package authz

import (
	"crypto/aes"
	"crypto/cipher"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/denials"
)

// Auditor writes decisions to the audit log. It is safe for concurrent use.
type Auditor struct {
	log         denials.Log
	denials     *denials.Recorder
	nameHMACKey []byte
	nameCipher  cipher.AEAD
}

// NewAuditor returns a recorder that hashes and encrypts names with key.
func NewAuditor(log denials.Log, key []byte) (*Auditor, error) {
	block, err := aes.NewCipher(MAC(key, "\x00audit names")) // no hash of a name, because it has no slash
	if err != nil {
		return nil, err
	}
	nameCipher, err := cipher.NewGCM(block)
	return &Auditor{log, denials.New(log, time.Now), key, nameCipher}, err
}

// Record records a decision. Its path, BUCKET/KEY, is replaced by a keyed hash and by a ciphertext. Repeated refusals
// of one caller are counted. After an error the request must not be served.
func (r *Auditor) Record(d audit.Record, allowed, durable bool) error {
	if d.Path != "" {
		hash := MAC(r.nameHMACKey, d.BucketTenant+"/"+d.Path)
		// The hash is the nonce, as in SIV. Random nonces would limit the key to 2^32 records.
		size := r.nameCipher.NonceSize()
		sealed := r.nameCipher.Seal(hash[:size:size], hash[:size], []byte(d.Path), nil)
		d.Path, d.EncryptedPath = "hmac:"+hex.EncodeToString(hash), base64.RawURLEncoding.EncodeToString(sealed)
	}
	d.Phase = audit.PhaseDecision
	if !allowed {
		d.Decision = audit.DecisionDeny
		return r.denials.Record(d)
	}
	d.Decision = audit.DecisionAllow
	return r.log.Append(d, durable)
}

// DecryptPath returns BUCKET/KEY from the EncryptedPath of a record.
func (r *Auditor) DecryptPath(encrypted string) (string, error) {
	sealed, err := base64.RawURLEncoding.DecodeString(encrypted)
	size := r.nameCipher.NonceSize()
	if err != nil || len(sealed) < size {
		return "", errors.New("the name in an audit record is not valid")
	}
	path, err := r.nameCipher.Open(nil, sealed[:size], sealed[size:], nil)
	return string(path), err
}

// Close records the counts of refusals. It does not close the log.
func (r *Auditor) Close() error { return r.denials.Close() }
