package client_test

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
)

// If the answer to a removal is lost, the next attempt finds no such member. That is a success.
// The removal of a peer that was never a member is an error.
func TestRemovalIsRepeated(t *testing.T) {
	t.Parallel()
	checkRetryAfterLostResponse(t, types.RouteMemberRemove, http.StatusNotFound,
		secret.CodeNotFound, func(cl *client.Client) error {
			return cl.RemoveMember(context.Background(), "n1")
		})
}

// If the answer to an initialization is lost, the next attempt finds that the cluster has its root
// key. That is a success. The initialization of a cluster that had one is an error.
func TestInitializationIsRepeated(t *testing.T) {
	t.Parallel()
	checkRetryAfterLostResponse(t, types.RouteInit, http.StatusConflict,
		secret.CodeConflict, func(cl *client.Client) error {
			return cl.Init(context.Background(), types.InitRequest{})
		})
}

// checkRetryAfterLostResponse does a call whose first attempt fails in several ways, and whose second attempt is
// refused with the status and the code. The call must succeed if the first attempt may have.
func checkRetryAfterLostResponse(
	t *testing.T, route string, status int, code secret.Code, call func(*client.Client) error,
) {
	for name, first := range map[string]func(http.ResponseWriter){
		"none":    nil,
		"cut off": func(http.ResponseWriter) { panic(http.ErrAbortHandler) },
		"unknown": func(w http.ResponseWriter) {
			writeError(w, http.StatusGatewayTimeout, secret.CodeOutcomeUnknown)
		},
		"not ready": func(w http.ResponseWriter) {
			writeError(w, http.StatusServiceUnavailable, secret.CodeUnavailable)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var asked atomic.Int32
			server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path != route {
					t.Errorf("asked for %s", r.URL.Path)
				}
				if asked.Add(1) == 1 && first != nil {
					first(w)
					return
				}
				writeError(w, status, code)
			}))
			defer server.Close()
			cl, err := client.New(client.Config{
				Addresses: []string{server.URL},
				TLS:       server.Client().Transport.(*http.Transport).TLSClientConfig,
			})
			if err != nil {
				t.Fatal(err)
			}
			defer cl.Close()
			want := code
			if name == "cut off" || name == "unknown" {
				want = ""
			}
			if err := call(cl); secret.CodeOf(err) != want {
				t.Errorf("%v, want %q", err, want)
			}
		})
	}
}

func writeError(w http.ResponseWriter, status int, code secret.Code) {
	w.WriteHeader(status)
	json.NewEncoder(w).Encode(types.ErrorResponse{Code: code, Message: "as it is"})
}
