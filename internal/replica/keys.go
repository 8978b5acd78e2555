package replica

import (
	"errors"
	"io"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

// RecordKind is the type of a record, for its ciphertexts and tokens.
type RecordKind string

// Kinds of records.
const (
	KindSecretValue    RecordKind = "value"  // value of a secret's version; also the kind of secrets' tokens
	KindSecretPath     RecordKind = "name"   // name of a secret
	KindCustomMetadata RecordKind = "custom" // custom metadata of a secret
	KindPolicy         RecordKind = "policy" // body, name and token of a policy
	KindQuota          RecordKind = "quota"  // prefix of a quota
	// KindWrappedKey is a key of an application. The cluster does not store it.
	KindWrappedKey RecordKind = "wrapped-key"
	// KindTransitMessage is data under a named key. The cluster does not store it.
	KindTransitMessage RecordKind = "transit"
	// KindSessionToken is the content of a token. The cluster does not store it.
	KindSessionToken RecordKind = "session"
)

// Crypter offers the operations of the seal, with errors that have the codes of package secret.
type Crypter struct{ *seal.Seal }

func recordAAD(kind RecordKind, token fsm.LookupToken, version uint64) seal.AAD {
	return seal.AAD{RecordKind: string(kind), LookupToken: token[:], Version: version}
}

// keyPurposeFor returns the purpose of the key that encrypts a kind of record.
func keyPurposeFor(kind RecordKind) seal.KeyPurpose {
	switch kind {
	case KindSecretPath, KindQuota:
		return seal.PurposePath
	case KindWrappedKey:
		return seal.PurposeCipherAPI // these keys are never pruned
	}
	return seal.PurposeData
}

func (k Crypter) Encrypt(kind RecordKind, token fsm.LookupToken, version uint64, plaintext []byte) ([]byte, error) {
	if kind == KindTransitMessage {
		sealed, err := k.EncryptWithDerivedKey(recordAAD(kind, token, version), plaintext)
		return sealed, TranslateSealError(err)
	}
	sealed, err := k.Seal.Encrypt(keyPurposeFor(kind), recordAAD(kind, token, version), plaintext)
	return sealed, TranslateSealError(err)
}

func (k Crypter) Decrypt(kind RecordKind, token fsm.LookupToken, version uint64, sealed []byte) ([]byte, error) {
	if kind == KindTransitMessage {
		plain, err := k.DecryptWithDerivedKey(recordAAD(kind, token, version), sealed)
		return plain, translateStreamError(err)
	}
	plain, err := k.Seal.Decrypt(keyPurposeFor(kind), recordAAD(kind, token, version), sealed)
	if kind == KindWrappedKey && errors.Is(err, seal.ErrDecrypt) { // the caller's fault, not the cluster's
		return nil, errDecryptFailed
	}
	return plain, TranslateSealError(err)
}

func (k Crypter) LookupTokenFor(kind RecordKind, name string) (fsm.LookupToken, []byte, error) {
	token, id, err := k.Seal.LookupToken(string(kind), name)
	return token, id, TranslateSealError(err)
}

func (k Crypter) CurrentDataKeyID() ([]byte, error) {
	epoch, err := k.Seal.CurrentEpochID(seal.PurposeData)
	return epoch, TranslateSealError(err)
}

func (k Crypter) HashPath(path string) (string, error) {
	hashed, err := k.Seal.HashPath(path)
	return hashed, TranslateSealError(err)
}

// HashPaths returns every text that stands for a path in audit records.
func (k Crypter) HashPaths(path string) ([]string, error) {
	hashes, err := k.Seal.HashPaths(path)
	return hashes, TranslateSealError(err)
}

func (k Crypter) Fingerprint(parts ...[]byte) ([]byte, error) {
	print, err := k.Seal.Fingerprint(parts...)
	return print[:], TranslateSealError(err)
}

func (k Crypter) EncryptMessage(plaintext []byte) ([]byte, []byte, error) {
	nonce, ciphertext, err := k.Seal.EncryptDetachedNonce(plaintext)
	return nonce[:], ciphertext, TranslateSealError(err)
}

func (k Crypter) DecryptMessage(nonce, ciphertext []byte) ([]byte, error) {
	plain, err := k.Seal.DecryptDetachedNonce(nonce, ciphertext)
	if errors.Is(err, seal.ErrDecrypt) || errors.Is(err, seal.ErrTooLarge) {
		return nil, errDecryptFailed
	}
	return plain, TranslateSealError(err)
}

var errDecryptFailed = &secret.Error{
	Code:    secret.CodeDecryptFailed,
	Message: "the ciphertext cannot be decrypted with this cluster's keys",
}

// TranslateSealError returns the error that callers get for an error of the seal.
func TranslateSealError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, seal.ErrSealed), errors.Is(err, seal.ErrOperatorSealed):
		return &secret.Error{Code: secret.CodeSealed, Message: "this peer is sealed: it has no keys", Cause: err}
	case errors.Is(err, seal.ErrTooLarge):
		return &secret.Error{
			Code:    secret.CodeTooLarge,
			Message: "the data is too large to encrypt in one piece",
			Cause:   err,
		}
	}
	return &secret.Error{
		Code:  secret.CodeInternal,
		Cause: err,
		Message: "a record could not be decrypted; the peer's log has the cause. " +
			"'spikectl status' counts damaged names and policies, but not values",
	}
}

func (k Crypter) EncryptStream(dst io.Writer) (io.WriteCloser, error) {
	w, err := k.Seal.EncryptStream(dst)
	return encryptingWriter{w}, translateStreamError(err)
}

func (k Crypter) DecryptStream(src io.Reader) (io.Reader, error) {
	r, err := k.Seal.DecryptStream(src)
	return decryptingReader{r}, translateStreamError(err)
}

type encryptingWriter struct{ io.WriteCloser }

func (w encryptingWriter) Write(p []byte) (int, error) {
	n, err := w.WriteCloser.Write(p)
	return n, translateStreamError(err)
}

func (w encryptingWriter) Close() error { return translateStreamError(w.WriteCloser.Close()) }

type decryptingReader struct{ io.Reader }

func (r decryptingReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	return n, translateStreamError(err)
}

// translateStreamError translates errors of the seal. It returns errors of the other side of a stream
// unchanged.
func translateStreamError(err error) error {
	switch {
	case errors.Is(err, seal.ErrDecrypt):
		return errDecryptFailed
	case errors.Is(err, seal.ErrSealed), errors.Is(err, seal.ErrTooLarge):
		return TranslateSealError(err)
	}
	return err
}

// TranslateKeyringError returns the error that callers get for a failed change of the keyring, such as a
// rotation or a rekey.
func TranslateKeyringError(err error) error {
	conflict := func(reason, message string) error {
		return &secret.Error{
			Code:    secret.CodeConflict,
			Subject: "keyring",
			Message: message,
			Reason:  reason,
			Cause:   err,
		}
	}
	switch {
	case err == nil:
		return nil
	case errors.Is(err, seal.ErrNoKeyForPurpose):
		return secret.Invalid("purposes",
			"only these keys can be rotated: archive, audit-path, cipher, data; "+
				"the path and token-mac keys are permanent")
	case errors.Is(err, seal.ErrShareSetPending):
		return conflict("share_set_pending",
			"a share set is pending; let the initialization or rekey finish, run it again, or cancel it: "+
				"'spikectl key rekey --cancel'")
	case errors.Is(err, seal.ErrKeyChangeSuperseded):
		return conflict("keyring_moved", "the keyring was changed concurrently, so this change was not applied; retry")
	case errors.Is(err, seal.ErrStaleSealState):
		return &secret.Error{
			Code:    secret.CodeUnavailable,
			Message: "this peer is switching to the new root key; retry, or use another peer",
			Cause:   err,
		}
	case errors.Is(err, seal.ErrNotInitialized):
		return secret.Errorf(secret.CodeUnavailable, "the cluster was never initialized; it has no keys to rotate")
	case errors.Is(err, seal.ErrSealed), errors.Is(err, seal.ErrOperatorSealed), errors.Is(err, seal.ErrTooLarge):
		return TranslateSealError(err)
	}
	return WrapUnavailable(err)
}

// KeyIDOf returns the id of the key that a result of Crypter.Encrypt names, or nil for other bytes.
func KeyIDOf(sealed []byte) []byte { return seal.CiphertextEpochID(sealed) }

// DataKeyID returns the id of the key that encrypts new values in this view, or nil.
func DataKeyID(view *fsm.View) []byte {
	for _, epoch := range view.Seal().Epochs {
		if epoch.Purpose == string(seal.PurposeData) {
			return epoch.Id
		}
	}
	return nil
}
