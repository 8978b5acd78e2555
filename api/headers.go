package api

import (
	"crypto/sha256"
	"encoding/hex"
	"net/http"
	"strconv"
	"strings"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// singleValueHeaders may occur at most once in a request.
var singleValueHeaders = []string{
	types.HeaderTimeout, types.HeaderWriteID, types.HeaderIdempotencyKey,
	types.HeaderIndex, types.HeaderConsistency, types.HeaderIndexToken,
}

// parseHeaders reads the headers for retries and consistency into r. They work in every protocol.
func parseHeaders(h http.Header, r *store.Request) (err error) {
	for _, name := range singleValueHeaders {
		if len(h[name]) > 1 {
			return secret.Invalid(name, "must not be sent twice")
		}
	}
	if r.WriteID, err = writeIDFromHeaders(h); err == nil {
		r.Consistency, r.IndexToken, err = parseConsistency(h)
	}
	return err
}

// parseConsistency returns how recent the state must be for a read.
func parseConsistency(h http.Header) (store.Consistency, string, error) {
	token := h.Get(types.HeaderIndexToken)
	switch h.Get(types.HeaderConsistency) {
	case "", types.ConsistencyLinearizable:
		return store.Linearizable, "", nil
	case types.ConsistencyIndex:
		if token == "" {
			return 0, "", secret.Invalid(types.HeaderIndexToken,
				"is required for reads of level index; use the token of an earlier response")
		}
		return store.AtLeastIndexToken, token, nil
	}
	return 0, "", secret.Invalid(types.HeaderConsistency, "must be linearizable or index")
}

// writeIDFromHeaders returns the id that makes retries of a request harmless. It comes from the header of
// SPIKE HA's clients, or from an idempotency key and an index.
func writeIDFromHeaders(h http.Header) (store.WriteID, error) {
	keys := h.Values(types.HeaderIdempotencyKey)
	switch own := h.Get(types.HeaderWriteID); {
	case len(keys) == 0:
		return parseWriteID(own)
	case own != "":
		return store.WriteID{}, secret.Invalid(types.HeaderIdempotencyKey,
			"must not be sent together with "+types.HeaderWriteID)
	}
	return parseIdempotencyKey(keys[0], h.Values(types.HeaderIndex))
}

const maxIdempotencyKeyBytes = 128

func parseIdempotencyKey(key string, index []string) (store.WriteID, error) {
	if key == "" || len(key) > maxIdempotencyKeyBytes ||
		strings.ContainsFunc(key, func(r rune) bool { return r < ' ' || r > '~' }) {
		return store.WriteID{}, secret.Invalid(types.HeaderIdempotencyKey,
			"must be 1 to 128 printable ASCII characters")
	}
	sum := sha256.Sum256([]byte("spike idempotency key\x00" + key)) // the store binds it to the caller
	w := store.WriteID{ID: [16]byte(sum[:16]), IsIdempotencyKey: true}
	if len(index) == 0 {
		return w, nil
	}
	var err error
	if w.IndexBeforeFirstAttempt, err = strconv.ParseUint(index[0], 10, 64); err != nil || len(index) > 1 {
		return store.WriteID{}, secret.Invalid(types.HeaderIndex, "must be an index from an earlier response")
	}
	return w, nil
}

func parseWriteID(header string) (store.WriteID, error) {
	if header == "" {
		return store.WriteID{}, nil
	}
	id, index, _ := strings.Cut(header, ".")
	var w store.WriteID
	index, w.IsRetry = strings.CutSuffix(index, types.WriteIDRetrySuffix)
	n, err := hex.Decode(w.ID[:], []byte(id[:min(len(id), 2*len(w.ID))]))
	if err != nil || n != len(w.ID) || len(id) != 2*len(w.ID) || w.ID == ([16]byte{}) {
		return store.WriteID{}, secret.Invalid(types.HeaderWriteID, "must be 32 hexadecimal digits, a dot and an index")
	}
	if w.IndexBeforeFirstAttempt, err = strconv.ParseUint(index, 10, 64); err != nil {
		return store.WriteID{}, secret.Invalid(types.HeaderWriteID, "must be 32 hexadecimal digits, a dot and an index")
	}
	// This peer's own index would admit a retry whose result is already forgotten.
	if w.IsRetry && w.IndexBeforeFirstAttempt == 0 {
		return store.WriteID{}, secret.Invalid(types.HeaderWriteID,
			"a retry needs an index from a response before the first attempt of the write")
	}
	return w, nil
}
