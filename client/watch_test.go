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

// newFakePeers returns a client of servers that answer watches.
func newFakePeers(t *testing.T, response ...func(http.ResponseWriter, types.WatchRequest)) *client.Client {
	t.Helper()
	var addresses []string
	var config client.Config
	for _, a := range response {
		server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			var request types.WatchRequest
			if err := json.NewDecoder(r.Body).Decode(&request); err != nil || r.URL.Path != types.RouteSecretWatch ||
				r.URL.RawQuery != "" {
				t.Errorf("asked %s: %v", r.URL, err)
			}
			a(w, request)
		}))
		t.Cleanup(server.Close)
		addresses = append(addresses, server.URL)
		config.TLS = server.Client().Transport.(*http.Transport).TLSClientConfig
	}
	config.Addresses = addresses
	cl, err := client.New(config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(cl.Close)
	return cl
}

func batch(w http.ResponseWriter, index uint64, paths ...string) {
	response := types.WatchResponse{Index: index, Incarnation: 7}
	for _, p := range paths {
		response.Events = append(response.Events, types.WatchEvent{Index: index, Kind: "put", Path: p})
	}
	json.NewEncoder(w).Encode(response)
}

// A watch continues at another peer if one is gone or no longer has the changes. A lost answer
// is requested again from the same index.
func TestWatchResumes(t *testing.T) {
	t.Parallel()
	var cut atomic.Bool
	cl := newFakePeers(t,
		func(w http.ResponseWriter, request types.WatchRequest) {
			if request.After == 0 {
				batch(w, 10)
				return
			}
			writeError(w, http.StatusGone, secret.CodeWatchIndexCompacted)
		},
		func(w http.ResponseWriter, request types.WatchRequest) {
			switch {
			case request.After != 10 && request.After != 11 || request.Incarnation != 7 || request.WaitSeconds == 0:
				t.Errorf("asked for %+v", request)
			case !cut.Swap(true):
				panic(http.ErrAbortHandler)
			case request.After == 10:
				batch(w, 11)
			default:
				batch(w, 12, "a", "b")
			}
		},
		func(w http.ResponseWriter, _ types.WatchRequest) {
			writeError(w, http.StatusServiceUnavailable, secret.CodeSealed)
		})
	w, err := cl.Watch(context.Background(), client.WatchOptions{Prefix: "x/"})
	if err != nil || w.Index() != 10 {
		t.Fatal(w, err)
	}
	events, err := w.Next(context.Background())
	if err != nil || len(events) != 2 || events[1].Path != "b" || w.Index() != 12 {
		t.Fatal(events, err, w.Index())
	}
}

// If no peer has the changes, the error is CodeWatchIndexCompacted. A denial is returned at once. If the
// context ends, so does the wait.
func TestWatchGivesUp(t *testing.T) {
	t.Parallel()
	var asked atomic.Int32
	forgotten := func(w http.ResponseWriter, _ types.WatchRequest) {
		asked.Add(1)
		writeError(w, http.StatusGone, secret.CodeWatchIndexCompacted)
	}
	next := func(ctx context.Context, cl *client.Client) error {
		_, err := cl.Watch(ctx, client.WatchOptions{Path: "x", After: 3}) // as Next would
		return err
	}
	if err := next(context.Background(),
		newFakePeers(t, forgotten, forgotten, forgotten)); secret.CodeOf(err) != secret.CodeWatchIndexCompacted ||
		asked.Load() != 3 {
		t.Errorf("%v after %d", err, asked.Load())
	}
	denied := func(w http.ResponseWriter, _ types.WatchRequest) {
		writeError(w, http.StatusForbidden, secret.CodeDenied)
	}
	if err := next(context.Background(), newFakePeers(t, forgotten, denied)); secret.CodeOf(err) != secret.CodeDenied {
		t.Error(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	if err := next(ctx, newFakePeers(t, func(w http.ResponseWriter, _ types.WatchRequest) {
		cancel()
		writeError(w, http.StatusServiceUnavailable, secret.CodeUnavailable)
	})); err != context.Canceled {
		t.Error(err)
	}
}
