package spike

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// The cipher of the SPIKE protocol, version 1: AES-256-GCM with a nonce of 12 bytes. These ciphertexts are longer than
// SPIKE's, because they contain a key id and a process id. Callers store them without looking inside.
const (
	cipherVersion       = 1
	nonceBytes          = 12
	cipherOverheadBytes = 8 + 16 + 16 // key id, process id, tag
	maxCiphertextBytes  = store.MaxCipherPlaintextBytes + cipherOverheadBytes
)

type (
	encryptRequest struct {
		Plaintext []byte          `json:"plaintext"`
		Algorithm cipherAlgorithm `json:"algorithm"`
	}
	encryptResponse struct {
		Version    byte   `json:"version"`
		Nonce      []byte `json:"nonce"`
		Ciphertext []byte `json:"ciphertext"`
		errorBody
	}
	decryptRequest struct {
		Version    int             `json:"version"`
		Nonce      []byte          `json:"nonce"`
		Ciphertext []byte          `json:"ciphertext"`
		Algorithm  cipherAlgorithm `json:"algorithm"`
	}
	decryptResponse struct {
		Plaintext []byte `json:"plaintext"`
		errorBody
	}
)

// cipherAlgorithm is the name of the cipher in a request. There is only one, so other names are rejected.
type cipherAlgorithm struct{}

func (*cipherAlgorithm) UnmarshalText(name []byte) error {
	switch strings.NewReplacer("-", "", "_", "").Replace(strings.ToUpper(string(name))) {
	case "", "AESGCM", "AES256GCM", "AESGCM256":
		return nil
	}
	return secret.Invalid("algorithm", "must be AES-256-GCM")
}

// dispatchByContentType calls forBytes if the content type is exactly that of bytes, and forJSON otherwise.
func dispatchByContentType(forJSON, forBytes api.Handler) api.Handler {
	return func(x *api.Exchange) error {
		if x.HTTP.Header.Get("Content-Type") == api.MediaTypeBytes {
			return forBytes(x)
		}
		return forJSON(x)
	}
}

func (h *handlers) encryptJSON(ctx context.Context, r store.Request, q encryptRequest) (encryptResponse, error) {
	defer clear(q.Plaintext)
	nonce, ciphertext, err := h.Store.Encrypt(ctx, r, q.Plaintext)
	return encryptResponse{Version: cipherVersion, Nonce: nonce, Ciphertext: ciphertext}, err
}

func (h *handlers) decryptJSON(ctx context.Context, r store.Request, q decryptRequest) (decryptResponse, error) {
	nonce := q.Nonce
	if q.Version != cipherVersion {
		nonce = nil // an invalid nonce: the store rejects it, after it has authorized the caller
	}
	plaintext, err := h.Store.Decrypt(ctx, r, nonce, q.Ciphertext)
	if plaintext == nil {
		plaintext = []byte{} // encoded as "", not null
	}
	return decryptResponse{Plaintext: plaintext}, err
}

// If the body or the data of a request in bytes is bad, SPIKE responds with status 400 and one of these texts. Other
// errors, such as a denial, are JSON.
const (
	errorTextMissingVersion     = "crypto_failed_to_read_version"
	errorTextUnsupportedVersion = "crypto_unsupported_version"
	errorTextMissingNonce       = "crypto_failed_to_read_nonce"
	errorTextUnreadableBody     = "data_read_failure"
	errorTextDecryptionFailed   = "decryption failed"
)

func (h *handlers) encryptBytes(x *api.Exchange) error {
	body, err := x.Body()
	if err != nil || len(body) > store.MaxCipherPlaintextBytes {
		http.Error(x, errorTextUnreadableBody, http.StatusBadRequest)
		return nil
	}
	nonce, ciphertext, err := h.Store.Encrypt(x.Context(), x.Request, body)
	if err != nil {
		return err
	}
	x.WriteBytes(http.StatusOK, api.MediaTypeBytes, slices.Concat([]byte{cipherVersion}, nonce, ciphertext))
	return nil
}

func (h *handlers) decryptBytes(x *api.Exchange) error {
	body, err := x.Body()
	if err != nil || len(body) > 1+nonceBytes+maxCiphertextBytes {
		http.Error(x, errorTextUnreadableBody, http.StatusBadRequest)
		return nil
	}
	// Ask the store even about a malformed body, so that a caller without the right to decrypt learns only that.
	nonce, ciphertext, problem := splitCiphertext(body)
	plaintext, err := h.Store.Decrypt(x.Context(), x.Request, nonce, ciphertext)
	switch code := secret.CodeOf(err); {
	case err == nil:
		x.WriteBytes(http.StatusOK, api.MediaTypeBytes, plaintext)
	case code == secret.CodeDecryptFailed, code == secret.CodeInvalid:
		http.Error(x, cmp.Or(problem, errorTextDecryptionFailed), http.StatusBadRequest)
	default:
		return err
	}
	return nil
}

// splitCiphertext returns the parts of a body, or the text for what is wrong with it.
func splitCiphertext(body []byte) (nonce, ciphertext []byte, problem string) {
	switch {
	case len(body) == 0:
		return nil, nil, errorTextMissingVersion
	case body[0] != cipherVersion:
		return nil, nil, errorTextUnsupportedVersion
	case len(body) < 1+nonceBytes:
		return nil, nil, errorTextMissingNonce
	}
	return body[1 : 1+nonceBytes], body[1+nonceBytes:], ""
}
