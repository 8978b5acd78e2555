package native_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/transcript"
)

// Whatever a caller sends as values comes back token for token, or is refused with a code.
func TestValuesComeBack(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	h := transcript.HTTPClient(t, c, nodetest.RolePath("superuser"), false)
	ask := func(route, body string) (status int, answer []byte) {
		t.Helper()
		nodetest.Eventually(t, "an answer", func() error { // with 503, nothing was changed
			response, err := h.Post(c.Addresses()[0]+route, "application/json", strings.NewReader(body))
			if err != nil {
				t.Fatal(err)
			}
			defer response.Body.Close()
			status = response.StatusCode
			if answer, err = io.ReadAll(response.Body); err == nil && status == http.StatusServiceUnavailable {
				err = fmt.Errorf("%s", answer)
			}
			return err
		})
		return status, answer
	}
	nested := func(depth int) string {
		return `{"k":` + strings.Repeat(`{"k":[`, depth/2) + strings.Repeat(`]}`, depth/2) + `}`
	}
	many := func(keys int) string {
		var b strings.Builder
		for i := range keys {
			fmt.Fprintf(&b, `,"%04d":%d`, i, i)
		}
		return "{" + b.String()[1:] + "}"
	}
	for name, x := range map[string]struct {
		values string // keys sorted, as they come back
		status int
	}{
		"keys that normalization makes one": {`{"` + "e\u0301" + `":1,"` + "\u00e9" + `":2}`, http.StatusOK},
		"a file's name":                     {`{".dockerconfigjson":"{}","tls.crt":"-----"}`, http.StatusOK},
		"numbers beyond 2^53": {
			`{"big":9007199254740993,"exact":0.10,"huge":1e400,"negative":-0}`, http.StatusOK,
		},
		"members of objects stay in order":   {`{"k":{"b":null,"a":"\u003c<","A":[],"":{}}}`, http.StatusOK},
		"a control character in a value":     {`{"k":"\u0000\u001b[2J"}`, http.StatusOK},
		"a control character in a key":       {`{"k\u0007":1}`, http.StatusBadRequest},
		"a key that changes direction":       {`{"` + "\u202e" + `k":1}`, http.StatusBadRequest},
		"an empty key":                       {`{"":1}`, http.StatusBadRequest},
		"a key twice after decoding":         {`{"k":1,"\u006b":2}`, http.StatusBadRequest},
		"a key twice inside a value":         {`{"k":[{"k":1,"\u006b":2}]}`, http.StatusBadRequest},
		"half a character":                   {`{"k":["\ud83d"]}`, http.StatusBadRequest},
		"invalid UTF-8":                      {"{\"k\":\"\xff\"}", http.StatusBadRequest},
		"the deepest value":                  {nested(32), http.StatusOK},
		"a value that is too deep":           {nested(34), http.StatusBadRequest},
		"the longest key":                    {`{"` + strings.Repeat("é", 256) + `":1}`, http.StatusOK},
		"a key that is too long":             {`{"` + strings.Repeat("é", 256) + `k":1}`, http.StatusBadRequest},
		"as many keys as a secret can have":  {many(1024), http.StatusOK},
		"more keys than a secret can have":   {many(1025), http.StatusBadRequest},
		"as many bytes as a secret can have": {`{"k":"` + strings.Repeat("x", 1<<20) + `"}`, http.StatusOK},
		"more bytes than a secret can have": {
			`{"k":"` + strings.Repeat("x", 1<<20+512) + `"}`, http.StatusRequestEntityTooLarge,
		},
	} {
		path := `{"path":"` + name + `"`
		status, answer := ask(types.RouteSecretPut, path+`,"values":`+x.values+`}`)
		if status != x.status {
			t.Errorf("%s: %d %s", name, status, answer)
			continue
		}
		if status != http.StatusOK {
			var failure types.ErrorResponse
			if err := json.Unmarshal(answer, &failure); err != nil || failure.Code == "" {
				t.Errorf("%s: no code: %s", name, answer)
			}
			continue
		}
		if _, answer = ask(types.RouteSecretGet, path+`}`); !bytes.HasPrefix(answer,
			[]byte(`{"values":`+x.values+`,"version":1,`)) {
			t.Errorf("%s: %.200s came back as %.200s", name, x.values, answer)
		}
	}
}
