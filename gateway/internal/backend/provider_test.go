package backend_test

import (
	"encoding/pem"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

func TestTroublesAreToldApart(t *testing.T) {
	server := testkit.StartStore(t, "de-1")
	for fault, want := range map[s3server.Fault]backend.Health{
		s3server.ResetBefore: backend.Down, s3server.Internal: backend.Down, s3server.SlowDown: backend.Slow,
		s3server.Flipped: backend.Lying, s3server.Short: backend.Lying,
		s3server.Denied: backend.Forbidden, s3server.Full: backend.Full, s3server.Skewed: backend.Skewed,
	} {
		store := backend.Open(server.Config)
		server.Do(s3server.Rule{Fault: fault})
		if _, err := store.Probe(t.Context()); err == nil || store.Health() != want {
			t.Errorf("%s: %s instead of %s, %v", fault, store.Health(), want, err)
		}
		server.Do()
		if _, err := store.Probe(t.Context()); err != nil || (store.Health() == backend.Good) == (want == backend.Lying) {
			t.Errorf("after %s: %s, %v", fault, store.Health(), err)
		}
	}
}

func TestNoRedirectionIsFollowed(t *testing.T) {
	abroad := httptest.NewTLSServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("a request went abroad") }))
	defer abroad.Close()
	home := httptest.NewTLSServer(http.RedirectHandler(abroad.URL, http.StatusTemporaryRedirect))
	defer home.Close()
	store := backend.Open(backend.Config{Endpoint: home.URL, Bucket: "blobs", Access: "a", Secret: "s", Create: true,
		Authorities: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: home.Certificate().Raw}))})
	if _, err := store.Probe(t.Context()); err == nil || store.Check(t.Context()) == nil {
		t.Error("the store has passed")
	}
}
