package identity

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/spike-ha/spike-ha/internal/wait"
)

// agentRetryInterval is the time between two attempts to reach an agent that is away. The defaults of the
// libraries grow to minutes, so that a process gets its next SVID long after the agent is back.
const agentRetryInterval = time.Second

var (
	errClosed                = errors.New("identity: the SVID source is closed")
	errWorkloadNotRegistered = errors.New(
		"the SPIFFE agent has no identity for this process: register a workload entry that selects it")
)

// agentWatcher follows what the Workload API says, and keeps this process's own SVID and the bundles.
//
// An agent sends an SVID for each registration entry that matches the process, in an order that
// may change at any time. So agent picks by id, and an SVID with another id never replaces the
// own one: that stays in use until it ends.
type agentWatcher struct {
	isOwnID func(spiffeid.ID) bool // nil: any id
	log     *slog.Logger
	socket  string
	client  *workloadapi.Client
	cancel  context.CancelFunc
	done    chan struct{} // closed when run has returned

	mu      sync.Mutex // guards the fields below
	closed  bool
	svid    *x509svid.SVID // nil before the first
	bundles *x509bundle.Set
	// why the agent's last answer had no SVID of this process; nil: it had one, or nothing is known
	missingSVIDErr error
	// the last failure to reach the agent, or refusal; empty after an answer with the own SVID
	lastFailureMessage string
	changed            chan struct{} // closed at the next answer, refusal or failure
}

func watchAgent(
	ctx context.Context, socket string, isOwnID func(spiffeid.ID) bool, log *slog.Logger,
) (*agentWatcher, error) {
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	client, err := workloadapi.New(ctx, workloadapi.WithAddr(socket),
		workloadapi.WithBackoffStrategy(constantBackoff{}),
		workloadapi.WithDialOptions(grpc.WithConnectParams(grpc.ConnectParams{
			MinConnectTimeout: 5 * time.Second,
			Backoff: backoff.Config{
				BaseDelay:  agentRetryInterval / 4,
				Multiplier: 2,
				Jitter:     0.2,
				MaxDelay:   agentRetryInterval,
			},
		})))
	if err != nil {
		return nil, err
	}
	a := &agentWatcher{
		isOwnID: isOwnID,
		log:     log,
		socket:  socket,
		client:  client,
		done:    make(chan struct{}),
		changed: make(chan struct{}),
	}
	ctx, a.cancel = context.WithCancel(context.WithoutCancel(ctx))
	go a.run(ctx)
	return a, nil
}

// run watches until ctx ends. The library gives up a watch when an agent that shuts down calls it
// canceled.
func (a *agentWatcher) run(ctx context.Context) {
	defer close(a.done)
	for ctx.Err() == nil {
		_ = a.client.WatchX509Context(ctx, a)
		wait.Sleep(ctx, agentRetryInterval)
	}
}

func (a *agentWatcher) close() error {
	a.mu.Lock()
	again := a.closed
	a.closed = true
	a.mu.Unlock()
	if again {
		return nil
	}
	a.cancel()
	<-a.done
	return a.client.Close()
}

// OnX509ContextUpdate implements workloadapi.X509ContextWatcher.
func (a *agentWatcher) OnX509ContextUpdate(x *workloadapi.X509Context) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.bundles = x.Bundles
	if at := slices.IndexFunc(x.SVIDs, a.isOwnSVID); at >= 0 {
		a.svid = x.SVIDs[at]
		a.recordContactResult(nil, "")
		return
	}
	var ids []string
	for _, svid := range x.SVIDs {
		ids = append(ids, svid.ID.String())
	}
	refusal := fmt.Errorf(
		"the SPIFFE agent gives this process only other identities (%s): correct its registration entry",
		strings.Join(ids, ", "))
	a.recordContactResult(refusal, refusal.Error())
}

// isOwnSVID reports whether svid is the one to use. After the first, only its id will do. The caller
// holds the lock.
func (a *agentWatcher) isOwnSVID(svid *x509svid.SVID) bool {
	if a.svid != nil {
		return svid.ID == a.svid.ID
	}
	return a.isOwnID == nil || a.isOwnID(svid.ID)
}

// OnX509ContextWatchError implements workloadapi.X509ContextWatcher.
func (a *agentWatcher) OnX509ContextWatchError(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch status.Code(err) {
	case codes.PermissionDenied:
		a.recordContactResult(errWorkloadNotRegistered, err.Error())
	case codes.Canceled: // this process, or an agent that shuts down
	default:
		a.recordContactResult(a.missingSVIDErr, err.Error())
	}
}

// recordContactResult records the result of the last contact, logs what is new in it, and wakes those who wait
// for a change. The caller holds the lock.
func (a *agentWatcher) recordContactResult(refusal error, problem string) {
	switch {
	case a.closed || problem == a.lastFailureMessage:
	case problem == "":
		a.log.Info("received an SVID from the SPIFFE agent", "socket", a.socket, "spiffe_id", a.svid.ID.String())
	case a.svid != nil:
		a.log.Warn("failed to renew the SVID; using the current one until it expires",
			"socket", a.socket, "problem", problem, "ends", a.svid.Certificates[0].NotAfter)
	default:
		a.log.Warn("no SVID yet", "socket", a.socket, "problem", problem)
	}
	a.missingSVIDErr, a.lastFailureMessage = refusal, problem
	close(a.changed)
	a.changed = make(chan struct{})
}

// waitForFirstSVID waits for the first SVID of this process. It returns an error as soon as the agent gives the
// process other identities, and for a caller with failFast also when the agent gives it none.
func (a *agentWatcher) waitForFirstSVID(ctx context.Context, failFast bool) error {
	for {
		a.mu.Lock()
		svid, refusal, changed := a.svid, a.missingSVIDErr, a.changed
		a.mu.Unlock()
		if svid != nil {
			return nil
		}
		if refusal != nil && (failFast || !errors.Is(refusal, errWorkloadNotRegistered)) {
			return refusal
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// GetX509SVID implements x509svid.Source.
func (a *agentWatcher) GetX509SVID() (*x509svid.SVID, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.closed || a.svid == nil {
		return nil, errClosed
	}
	return a.svid, nil
}

// GetX509BundleForTrustDomain implements x509bundle.Source.
func (a *agentWatcher) GetX509BundleForTrustDomain(domain spiffeid.TrustDomain) (*x509bundle.Bundle, error) {
	a.mu.Lock()
	bundles, closed := a.bundles, a.closed
	a.mu.Unlock()
	if closed || bundles == nil {
		return nil, errClosed
	}
	return bundles.GetX509BundleForTrustDomain(domain)
}

// lastErrors returns the last problem, and why the agent refuses this process its identity.
func (a *agentWatcher) lastErrors() (problem string, refusal error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.lastFailureMessage, a.missingSVIDErr
}

// changedChan returns a channel that is closed at the next answer, refusal or failure.
func (a *agentWatcher) changedChan() <-chan struct{} {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.changed
}

// constantBackoff waits the same time before each new attempt.
type constantBackoff struct{}

func (s constantBackoff) NewBackoff() workloadapi.Backoff { return s }
func (constantBackoff) Next() time.Duration               { return agentRetryInterval }
func (constantBackoff) Reset()                            {}
