package replica

import (
	"errors"
	"io"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

// Kind is the type of a record, for its ciphertexts and tokens.
type Kind string

// Kinds of records.
const (
	KindValue  Kind = "value"  // value of a secret's version; also the kind of secrets' tokens
	KindName   Kind = "name"   // name of a secret
	KindCustom Kind = "custom" // custom metadata of a secret
	KindPolicy Kind = "policy" // body, name and token of a policy
	KindQuota  Kind = "quota"  // prefix of a quota
)

// Keys offers the operations of the seal, with errors that have the codes of package secret.
type Keys struct{ *seal.Seal }

func aad(kind Kind, token fsm.Token, version uint64) seal.AAD {
	return seal.AAD{Kind: string(kind), Token: token[:], Version: version}
}

// purpose returns the purpose of the key that encrypts a kind of record.
func purpose(kind Kind) seal.Purpose {
	if kind == KindName || kind == KindQuota {
		return seal.Path
	}
	return seal.Data
}

func (k Keys) Encrypt(kind Kind, token fsm.Token, version uint64, plaintext []byte) ([]byte, error) {
	sealed, err := k.Seal.Encrypt(purpose(kind), aad(kind, token, version), plaintext)
	return sealed, KeyError(err)
}

func (k Keys) Decrypt(kind Kind, token fsm.Token, version uint64, sealed []byte) ([]byte, error) {
	plain, err := k.Seal.Decrypt(purpose(kind), aad(kind, token, version), sealed)
	return plain, KeyError(err)
}

func (k Keys) Token(kind Kind, name string) (fsm.Token, []byte, error) {
	token, id, err := k.Seal.Token(string(kind), name)
	return token, id, KeyError(err)
}

func (k Keys) DataEpoch() ([]byte, error) {
	epoch, err := k.Seal.Epoch(seal.Data)
	return epoch, KeyError(err)
}

func (k Keys) HashPath(path string) (string, error) {
	hashed, err := k.Seal.HashPath(path)
	return hashed, KeyError(err)
}

// HashPaths returns every text that stands for a path in audit records.
func (k Keys) HashPaths(path string) ([]string, error) {
	hashes, err := k.Seal.HashPaths(path)
	return hashes, KeyError(err)
}

func (k Keys) Fingerprint(parts ...[]byte) ([]byte, error) {
	print, err := k.Seal.Fingerprint(parts...)
	return print[:], KeyError(err)
}

func (k Keys) EncryptWire(plaintext []byte) ([]byte, []byte, error) {
	nonce, ciphertext, err := k.Seal.EncryptWire(plaintext)
	return nonce[:], ciphertext, KeyError(err)
}

func (k Keys) DecryptWire(nonce, ciphertext []byte) ([]byte, error) {
	plain, err := k.Seal.DecryptWire(nonce, ciphertext)
	if errors.Is(err, seal.ErrOpen) || errors.Is(err, seal.ErrTooLarge) {
		return nil, errUnopened
	}
	return plain, KeyError(err)
}

var errUnopened = &secret.Error{Code: secret.CodeUndecrypted, Message: "the ciphertext does not open here"}

// KeyError returns the error that callers get for an error of the seal.
func KeyError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, seal.ErrSealed), errors.Is(err, seal.ErrOperatorSealed):
		return &secret.Error{Code: secret.CodeSealed, Message: "this peer is sealed: it has no keys", Cause: err}
	case errors.Is(err, seal.ErrTooLarge):
		return &secret.Error{Code: secret.CodeTooLarge, Message: "it is larger than what is encrypted in one piece", Cause: err}
	}
	return &secret.Error{Code: secret.CodeInternal, Cause: err,
		Message: "a record could not be decrypted; the peer's log has the cause. 'spikectl status' counts damaged names and policies, but not values"}
}

func (k Keys) EncryptStream(dst io.Writer) (io.WriteCloser, error) {
	w, err := k.Seal.EncryptStream(dst)
	return sealedWriter{w}, streamError(err)
}

func (k Keys) DecryptStream(src io.Reader) (io.Reader, error) {
	r, err := k.Seal.DecryptStream(src)
	return openedReader{r}, streamError(err)
}

type sealedWriter struct{ io.WriteCloser }

func (w sealedWriter) Write(p []byte) (int, error) {
	n, err := w.WriteCloser.Write(p)
	return n, streamError(err)
}

func (w sealedWriter) Close() error { return streamError(w.WriteCloser.Close()) }

type openedReader struct{ io.Reader }

func (r openedReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	return n, streamError(err)
}

// streamError translates errors of the seal. It returns errors of the other side of a stream
// unchanged.
func streamError(err error) error {
	switch {
	case errors.Is(err, seal.ErrOpen):
		return errUnopened
	case errors.Is(err, seal.ErrSealed), errors.Is(err, seal.ErrTooLarge):
		return KeyError(err)
	}
	return err
}

// KeyringError returns the error that callers get for a failed change of the keyring, such as a
// rotation or a rekey.
func KeyringError(err error) error {
	conflict := func(reason, message string) error {
		return &secret.Error{Code: secret.CodeConflict, Subject: "keyring", Message: message, Reason: reason, Cause: err}
	}
	switch {
	case err == nil:
		return nil
	case errors.Is(err, seal.ErrPurpose):
		return secret.Invalid("purposes", "can be rotated: archive, audit-path, cipher, data; path and token-mac live as long as the cluster")
	case errors.Is(err, seal.ErrPending):
		return conflict("share_set_pending", "a share set is pending; let the initialisation or rekey come to its end, run it again, or cancel it: 'spikectl key rekey --cancel'")
	case errors.Is(err, seal.ErrSuperseded):
		return conflict("keyring_moved", "other changes of the keyring came first, and this one was not made; ask again")
	case errors.Is(err, seal.ErrStaleState):
		return &secret.Error{Code: secret.CodeUnavailable, Message: "this peer is changing to the new root key; ask again, or another peer", Cause: err}
	case errors.Is(err, seal.ErrNotInitialised):
		return secret.Errorf(secret.CodeUnavailable, "the cluster was never initialised; it has no keys to rotate")
	case errors.Is(err, seal.ErrSealed), errors.Is(err, seal.ErrOperatorSealed), errors.Is(err, seal.ErrTooLarge):
		return KeyError(err)
	}
	return Unavailable(err)
}
