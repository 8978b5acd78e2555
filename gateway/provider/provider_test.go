package provider_test

import (
	"encoding/pem"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/provider"
	"github.com/spike-ha/spike-ha/internal/s3server"
)

func TestTroublesAreToldApart(t *testing.T) {
	server := testkit.StartStore(t, "de-1")
	for fault, want := range map[s3server.Fault]provider.Health{
		s3server.ResetBefore: provider.Down, s3server.Internal: provider.Down, s3server.SlowDown: provider.Slow,
		s3server.Flipped: provider.Lying, s3server.Short: provider.Lying,
		s3server.Denied: provider.Forbidden, s3server.Full: provider.Full, s3server.Skewed: provider.Skewed,
	} {
		store := provider.Open(server.Config)
		server.Do(s3server.Rule{Fault: fault})
		if _, err := store.Probe(t.Context()); err == nil || store.Health() != want {
			t.Errorf("%s: %s instead of %s, %v", fault, store.Health(), want, err)
		}
		server.Do()
		if _, err := store.Probe(t.Context()); err != nil || (store.Health() == provider.Good) == (want == provider.Lying) {
			t.Errorf("after %s: %s, %v", fault, store.Health(), err)
		}
	}
}

func TestNoRedirectionIsFollowed(t *testing.T) {
	abroad := httptest.NewTLSServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("a request went abroad") }))
	defer abroad.Close()
	home := httptest.NewTLSServer(http.RedirectHandler(abroad.URL, http.StatusTemporaryRedirect))
	defer home.Close()
	store := provider.Open(provider.Config{Endpoint: home.URL, Bucket: "blobs", Access: "a", Secret: "s", Create: true,
		Authorities: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: home.Certificate().Raw}))})
	if _, err := store.Probe(t.Context()); err == nil || store.Check(t.Context()) == nil {
		t.Error("the store has passed")
	}
}
