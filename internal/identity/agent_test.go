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

var svidEnd = time.Unix(1e9, 0)

// unconnected returns an agent for the path /own that hears only what the test says, and its log.
func unconnected() (*agent, *strings.Builder) {
	log := new(strings.Builder)
	return &agent{own: func(id spiffeid.ID) bool { return id.Path() == "/own" },
		log: slog.New(slog.NewTextHandler(log, nil)), changed: make(chan struct{})}, log
}

// gives is an answer of the Workload API with an SVID for each path.
func gives(paths ...string) func(*agent) {
	x := new(workloadapi.X509Context)
	for _, path := range paths {
		x.SVIDs = append(x.SVIDs, &x509svid.SVID{ID: spiffeid.RequireFromString("spiffe://a" + path),
			Certificates: []*x509.Certificate{{NotAfter: svidEnd}}})
	}
	return func(a *agent) { a.OnX509ContextUpdate(x) }
}

// fails is a failure of the Workload API.
func fails(code codes.Code) func(*agent) {
	return func(a *agent) { a.OnX509ContextWatchError(status.Error(code, "")) }
}

// An outage neither causes nor lifts a refusal. Each problem is logged once, and so is its end.
func TestProblemsOfTheAgentAreReported(t *testing.T) {
	t.Parallel()
	a, log := unconnected()
	s := &Source{svids: a, bundles: a, agent: a}
	for i, step := range []struct {
		event       func(*agent)
		isValid     bool
		logs, atEnd string
	}{
		{fails(codes.Unavailable), false, "no SVID yet", "Unavailable"},
		{gives("/other", "/own"), true, "spiffe_id=spiffe://a/own", "sent no new one"},
		{gives("/own"), true, "", "sent no new one"},
		{fails(codes.Canceled), true, "", "sent no new one"},
		{fails(codes.Unavailable), true, "no new SVID", "Unavailable"},
		{fails(codes.Unavailable), true, "", "Unavailable"},
		{fails(codes.PermissionDenied), false, "no new SVID", "PermissionDenied"},
		{fails(codes.Unavailable), false, "no new SVID", "Unavailable"},
		{func(a *agent) { a.closed = true; fails(codes.Internal)(a) }, false, "", "Internal"},
	} {
		log.Reset()
		step.event(a)
		if got := log.String(); (got == "") != (step.logs == "") || !strings.Contains(got, step.logs) {
			t.Errorf("step %d logs %q, want %q", i, got, step.logs)
		}
		before, after := s.Check(svidEnd.Add(-1)), s.Check(svidEnd)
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
		event            func(*agent)
		impatient, waits bool
	}{
		"another identity":    {gives("/other"), false, false},
		"no entry":            {fails(codes.PermissionDenied), false, true},
		"no entry, impatient": {fails(codes.PermissionDenied), true, false},
		"away, impatient":     {fails(codes.Unavailable), true, true},
	} {
		a, _ := unconnected()
		c.event(a)
		if err := a.first(ended, c.impatient); err == nil || errors.Is(err, context.Canceled) != c.waits {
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
			_, err := Open(t.Context(), Options{Socket: filepath.Join(t.TempDir(), "s"), Timeout: timeout})
			if took := time.Since(began); !errors.Is(err, ErrUnavailable) || took != want {
				t.Errorf("after %s, want %s: %v", took, want, err)
			}
		})
	}
}
