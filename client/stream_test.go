package client_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
)

// The caller's time ends during a retry. The error is what the peer said before, not its silence.
func TestStreamKeepsTheLastRefusal(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var asked atomic.Int32
	peer := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if asked.Add(1) > 1 {
			cancel()
			<-r.Context().Done()
			return
		}
		w.WriteHeader(http.StatusServiceUnavailable)
		_, _ = w.Write([]byte(`{"code":"sealed","message":"no keys"}`))
	}))
	defer peer.Close()
	config := peer.Client().Transport.(*http.Transport).TLSClientConfig
	cl, err := client.New(client.Config{Addresses: []string{peer.URL}, TLS: config})
	if err != nil {
		t.Fatal(err)
	}
	defer cl.Close()
	if _, _, err := cl.ExportSnapshot(ctx); secret.CodeOf(err) != secret.CodeSealed {
		t.Error(err)
	}
}
