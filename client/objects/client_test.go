package objects_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/secret"
)

func TestClientTriesTheNextGatewayOnlyWhenThatIsSafe(t *testing.T) {
	serve := func(status int, body string) *httptest.Server {
		s := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			if status == 0 {
				panic(http.ErrAbortHandler)
			}
			w.WriteHeader(status)
			io.WriteString(w, body)
		}))
		t.Cleanup(s.Close)
		return s
	}
	good := serve(200, `{"due":7}`)
	config := good.Client().Transport.(*http.Transport).TLSClientConfig
	for name, c := range map[string]struct {
		first        string
		read, change secret.Code
	}{
		"dead":        {"127.0.0.1:1", "", ""},
		"unavailable": {serve(503, `{"code":"unavailable"}`).URL, "", ""},
		"refusing":    {serve(403, `{"code":"denied"}`).URL, secret.CodeDenied, secret.CodeDenied},
		"answer lost": {serve(0, "").URL, "", secret.CodeOutcomeUnknown},
		"answer cut":  {serve(200, `{"due":`).URL, "", secret.CodeOutcomeUnknown},
		"no reason":   {serve(502, "").URL, "", secret.CodeOutcomeUnknown},
		"no TLS":      {"http://127.0.0.1:1", secret.CodeInvalid, secret.CodeInvalid},
	} {
		cl := objects.NewClient([]string{c.first, good.URL}, config)
		status, err := cl.Status(t.Context())
		if secret.CodeOf(err) != c.read || err == nil && status.PendingRepairs != 7 {
			t.Errorf("%s: read: %+v, %v", name, status, err)
		}
		if _, err := cl.Remove(t.Context(), objects.RemoveRequest{}); secret.CodeOf(err) != c.change {
			t.Errorf("%s: change: %v", name, err)
		}
		cl.Close()
	}
}
