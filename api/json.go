package api

import (
	"errors"
	"io"
	"net/http"
	"strconv"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/strictjson"
	"github.com/spike-ha/spike-ha/secret"
)

// DefaultBodyLimit is the largest request body. The limit applies to the encoded size. So a
// secret of 1 MiB does not fit if JSON escapes each byte as six.
const DefaultBodyLimit = 1<<20 + 64<<10

var errBodyTooLarge = &secret.Error{Code: secret.CodeTooLarge, Subject: "request body", Message: "it is larger than this server reads"}

// readBody reads at most limit bytes. If the Content-Length is larger, it reads nothing and
// returns an error.
func readBody(w http.ResponseWriter, r *http.Request, limit int64) ([]byte, error) {
	if r.ContentLength > limit {
		return nil, errBodyTooLarge
	}
	if b, ok := r.Body.(*received); ok && b.err == io.EOF && int64(len(b.data)) <= limit {
		return b.data, nil
	}
	body, err := io.ReadAll(http.MaxBytesReader(inner(w), r.Body, limit))
	var tooLarge *http.MaxBytesError
	if errors.As(err, &tooLarge) {
		return nil, errBodyTooLarge
	}
	if err != nil {
		return nil, secret.Invalid("request body", "it could not be read to its end")
	}
	return body, nil
}

// decode reads the body of a request into v, by the rules of strictjson.Decode.
func decode(body []byte, v any, nullable ...string) error {
	if decodePlain(body, v) {
		return nil
	}
	return strictjson.Decode(body, v, nullable...)
}

// send writes v as JSON, with the headers of the SPIKE protocol.
func send(w http.ResponseWriter, status int, v any) {
	body, err := marshal(v)
	if err != nil {
		status, body = http.StatusInternalServerError, []byte(`{"err":"api_internal_error","code":"internal"}`)
	}
	w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	announce(w)
	answering(w, len(body))
	w.WriteHeader(status)
	w.Write(body)
	clear(body)
}

// announce sets the headers of every answer in JSON.
func announce(w http.ResponseWriter) {
	h := w.Header()
	h.Set("Content-Type", "application/json")
	h.Set("Cache-Control", "no-store, no-cache, must-revalidate, private")
	h.Set("Pragma", "no-cache")
	h.Set("Expires", "0")
}

// marshal encodes v without a trailing newline. It does not escape HTML, because no client
// displays the JSON as HTML.
func marshal(v any) ([]byte, error) {
	switch answer := v.(type) {
	case types.SecretResponse:
		if body, ok := encodePlain(answer); ok {
			return body, nil
		}
	case types.MetadataResponse:
		return encodeMetadata(answer)
	case *wireMetadata:
		return encodeWireMetadata(answer)
	}
	return secret.EncodeJSON(v)
}
