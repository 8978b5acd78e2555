package client_test

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
)

// A change may have been made, or may still be made, if an attempt was lost. That holds even if
// a retry is refused, unless the peer says that the refusal holds for every attempt.
func TestARefusalSaysNothingOfAnEarlierAttempt(t *testing.T) {
	t.Parallel()
	for _, again := range []secret.Code{
		secret.CodeDenied, secret.CodeInvalid, secret.CodeConflict, secret.CodeNotFound, secret.CodeStateFull,
	} {
		for _, test := range []struct{ lost, settled bool }{{false, false}, {true, false}, {true, true}} {
			var asked atomic.Int32
			server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set(types.HeaderIndex, "7")
				if r.URL.Path != types.RouteSecretPut {
					_, _ = w.Write([]byte(`{}`))
					return
				}
				first := asked.Add(1) == 1
				if marked := strings.HasSuffix(r.Header.Get(types.HeaderWriteID),
					types.WriteIDRetrySuffix); marked == first {
					t.Errorf("attempt %d: marked as a retry: %t", asked.Load(), marked)
				}
				if first && test.lost {
					panic(http.ErrAbortHandler)
				}
				w.WriteHeader(http.StatusForbidden)
				_ = json.NewEncoder(w).Encode(types.ErrorResponse{Code: again, NeverTakesEffect: test.settled})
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
			want := again
			if test.lost && !test.settled {
				want = secret.CodeOutcomeUnknown
			}
			if _, err := cl.Put(t.Context(), "a/b", map[string]string{"v": "x"}, nil); secret.CodeOf(err) != want {
				t.Errorf("%s, %+v: %v, want %s", again, test, err, want)
			}
		}
	}
}

// A peer that reports success in an unreadable answer may have made the change.
func TestAnswerThatIsNotUnderstood(t *testing.T) {
	t.Parallel()
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set(types.HeaderIndex, "7")
		_, _ = w.Write([]byte(`{"version":`))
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
	if _, err := cl.Put(t.Context(), "a/b", map[string]string{"v": "x"},
		nil); secret.CodeOf(err) != secret.CodeOutcomeUnknown {
		t.Error("a change:", err)
	}
	if _, err := cl.Metadata(t.Context(), "a/b"); secret.CodeOf(err) != secret.CodeInternal {
		t.Error("a read:", err)
	}
}

// The write id of a client that was idle for long can be too old. Then nothing was done, and
// the change continues at once with a new id. After an attempt without an answer, the outcome
// is unknown.
func TestExpiredWriteID(t *testing.T) {
	t.Parallel()
	for _, lost := range []bool{false, true} {
		var ids []string
		server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path != types.RouteSecretPut {
				w.Header().Set(types.HeaderIndex, "7")
				_, _ = w.Write([]byte(`{}`))
				return
			}
			w.Header().Set(types.HeaderIndex, "300000")
			id := r.Header.Get(types.HeaderWriteID)
			ids = append(ids, id)
			switch {
			case lost && len(ids) == 1:
				panic(http.ErrAbortHandler)
			case lost:
				w.WriteHeader(http.StatusGatewayTimeout)
				_ = json.NewEncoder(w).Encode(types.ErrorResponse{
					Code:   secret.CodeOutcomeUnknown,
					Reason: secret.ReasonWriteIDExpired,
				})
			case strings.HasSuffix(id, ".7"):
				w.WriteHeader(http.StatusGatewayTimeout)
				_ = json.NewEncoder(w).Encode(types.ErrorResponse{Code: secret.CodeWriteIDExpired})
			default:
				_, _ = w.Write([]byte(`{"version":1}`))
			}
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
		want := secret.Code("")
		if lost {
			want = secret.CodeOutcomeUnknown
		}
		_, err = cl.Put(t.Context(), "a/b", map[string]string{"v": "x"}, nil)
		if secret.CodeOf(err) != want || len(ids) != 2 || lost == strings.HasSuffix(ids[1], ".300000") {
			t.Errorf("an attempt lost before it %t: %v, write ids %q", lost, err, ids)
		}
	}
}

// A peer answers that it cannot serve, for example because it is cut off. A call without time
// for another attempt returns that error. The next call begins with another peer.
func TestCallsLeaveAPeerThatDoesNotServe(t *testing.T) {
	t.Parallel()
	var asked atomic.Int32
	deaf := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		asked.Add(1)
		w.WriteHeader(http.StatusServiceUnavailable)
		_, _ = w.Write([]byte(`{"err":"state_not_ready"}`))
	}))
	defer deaf.Close()
	lively := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write([]byte(`{"leader":"nexus-2"}`))
	}))
	defer lively.Close()
	config := deaf.Client().Transport.(*http.Transport).TLSClientConfig.Clone()
	config.RootCAs.AddCert(lively.Certificate())
	cl, err := client.New(client.Config{Addresses: []string{deaf.URL, lively.URL}, TLS: config})
	if err != nil {
		t.Fatal(err)
	}
	defer cl.Close()
	short, cancel := context.WithTimeout(t.Context(), 450*time.Millisecond) // too short for another attempt
	defer cancel()
	if _, err := cl.Status(short); err == nil {
		t.Fatal("the peer that does not serve answered")
	}
	before := asked.Load()
	if _, err := cl.Status(t.Context()); err != nil {
		t.Errorf("after a call that failed with it: %v", err)
	}
	if n := asked.Load(); n != before {
		t.Errorf("the next call asked it %d times more", n-before)
	}
}
