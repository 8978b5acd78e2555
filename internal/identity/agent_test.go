package identity

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

var svidExpiry = time.Unix(1e9, 0)

// newUnconnectedWatcher returns an agent for the path /own that hears only what the test says, and its log.
func newUnconnectedWatcher() (*agentWatcher, *strings.Builder) {
	log := new(strings.Builder)
	return &agentWatcher{
		isOwnID: func(id spiffeid.ID) bool { return id.Path() == "/own" },
		log:     slog.New(slog.NewTextHandler(log, nil)),
		changed: make(chan struct{}),
	}, log
}

// sendSVIDs is an answer of the Workload API with an SVID for each path.
func sendSVIDs(paths ...string) func(*agentWatcher) {
	x := new(workloadapi.X509Context)
	for _, path := range paths {
		x.SVIDs = append(x.SVIDs, &x509svid.SVID{
			ID:           spiffeid.RequireFromString("spiffe://a" + path),
			Certificates: []*x509.Certificate{{NotAfter: svidExpiry}},
		})
	}
	return func(a *agentWatcher) { a.OnX509ContextUpdate(x) }
}

// sendError is a failure of the Workload API.
func sendError(code codes.Code) func(*agentWatcher) {
	return func(a *agentWatcher) { a.OnX509ContextWatchError(status.Error(code, "")) }
}

// An outage neither causes nor lifts a refusal. Each problem is logged once, and so is its end.
func TestProblemsOfTheAgentAreReported(t *testing.T) {
	t.Parallel()
	a, log := newUnconnectedWatcher()
	s := &SVIDSource{svids: a, bundles: a, agentWatcher: a}
	for i, step := range []struct {
		event       func(*agentWatcher)
		isValid     bool
		logs, atEnd string
	}{
		{sendError(codes.Unavailable), false, "no SVID yet", "Unavailable"},
		{sendSVIDs("/other", "/own"), true, "spiffe_id=spiffe://a/own", "sent no new one"},
		{sendSVIDs("/own"), true, "", "sent no new one"},
		{sendError(codes.Canceled), true, "", "sent no new one"},
		{sendError(codes.Unavailable), true, "failed to renew the SVID", "Unavailable"},
		{sendError(codes.Unavailable), true, "", "Unavailable"},
		{sendError(codes.PermissionDenied), false, "failed to renew the SVID", "PermissionDenied"},
		{sendError(codes.Unavailable), false, "failed to renew the SVID", "Unavailable"},
		{func(a *agentWatcher) { a.closed = true; sendError(codes.Internal)(a) }, false, "", "Internal"},
	} {
		log.Reset()
		step.event(a)
		if got := log.String(); (got == "") != (step.logs == "") || !strings.Contains(got, step.logs) {
			t.Errorf("step %d logs %q, want %q", i, got, step.logs)
		}
		before, after := s.CheckSVIDValid(svidExpiry.Add(-1)), s.CheckSVIDValid(svidExpiry)
		if (before == nil) != step.isValid || !strings.Contains(fmt.Sprint(after), step.atEnd) {
			t.Errorf("step %d: %v, and at the end of the SVID: %v", i, before, after)
		}
	}
}

func TestWhichAnswersEndTheFirstWait(t *testing.T) {
	t.Parallel()
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for name, c := range map[string]struct {
		event           func(*agentWatcher)
		failFast, waits bool
	}{
		"another identity":    {sendSVIDs("/other"), false, false},
		"no entry":            {sendError(codes.PermissionDenied), false, true},
		"no entry, fail fast": {sendError(codes.PermissionDenied), true, false},
		"away, fail fast":     {sendError(codes.Unavailable), true, true},
	} {
		a, _ := newUnconnectedWatcher()
		c.event(a)
		if err := a.waitForFirstSVID(ended, c.failFast); err == nil || errors.Is(err, context.Canceled) != c.waits {
			t.Errorf("%s: %v", name, err)
		}
		if _, err := a.GetX509BundleForTrustDomain(spiffeid.TrustDomain{}); !errors.Is(err, errClosed) {
			t.Errorf("%s, without bundles: %v", name, err)
		}
	}
}

// The test also fails if Open leaves a goroutine behind.
func TestOpenWaitsForItsTimeout(t *testing.T) {
	t.Parallel()
	for timeout, want := range map[time.Duration]time.Duration{0: 30 * time.Second, 1: 1} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			_, err := Open(t.Context(), Options{
				WorkloadAPISocket: filepath.Join(t.TempDir(), "s"),
				FirstSVIDTimeout:  timeout,
			})
			if took := time.Since(began); !errors.Is(err, ErrUnavailable) || took != want {
				t.Errorf("after %s, want %s: %v", took, want, err)
			}
		})
	}
}
