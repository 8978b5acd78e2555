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

func TestFailuresMapToHealth(t *testing.T) {
	server := testkit.StartBackend(t, "de-1")
	for fault, want := range map[s3server.Fault]backend.Health{
		s3server.ResetBefore: backend.HealthDown,
		s3server.Internal:    backend.HealthDown,
		s3server.SlowDown:    backend.HealthSlow,
		s3server.FlippedBit:  backend.HealthCorrupting,
		s3server.ShortBody:   backend.HealthCorrupting,
		s3server.Denied:      backend.HealthForbidden,
		s3server.Full:        backend.HealthFull,
		s3server.ClockSkewed: backend.HealthClockSkewed,
	} {
		store := backend.NewClient(server.Config)
		server.SetRules(s3server.Rule{Fault: fault})
		if _, err := store.ProbeCapabilities(t.Context()); err == nil || store.Health() != want {
			t.Errorf("%s: %s instead of %s, %v", fault, store.Health(), want, err)
		}
		server.SetRules()
		if _, err := store.ProbeCapabilities(t.Context()); err != nil ||
			(store.Health() == backend.HealthGood) == (want == backend.HealthCorrupting) {
			t.Errorf("after %s: %s, %v", fault, store.Health(), err)
		}
	}
}

func TestRedirectsAreNotFollowed(t *testing.T) {
	abroad := httptest.NewTLSServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		t.Error("a request went abroad")
	}))
	defer abroad.Close()
	home := httptest.NewTLSServer(http.RedirectHandler(abroad.URL, http.StatusTemporaryRedirect))
	defer home.Close()
	store := backend.NewClient(backend.Config{
		Endpoint:        home.URL,
		Bucket:          "blobs",
		AccessKeyID:     "a",
		SecretAccessKey: "s",
		CreateBucket:    true,
		CACertsPEM:      string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: home.Certificate().Raw})),
	})
	if _, err := store.ProbeCapabilities(t.Context()); err == nil || store.CheckHealth(t.Context()) == nil {
		t.Error("the store has passed")
	}
}
