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
)

// retryEvery is the time between two attempts to reach an agent that is away. The defaults of the
// libraries grow to minutes, so that a process gets its next SVID long after the agent is back.
const retryEvery = time.Second

var (
	errClosed       = errors.New("identity: the source is closed")
	errUnregistered = errors.New("the agent knows no identity for this process: register a workload entry that selects it")
)

// agent follows what the Workload API says, and keeps this process's own SVID and the bundles.
//
// An agent sends an SVID for each registration entry that matches the process, in an order that
// may change at any time. So agent picks by id, and an SVID with another id never replaces the
// own one: that stays in use until it ends.
type agent struct {
	own    func(spiffeid.ID) bool // nil: any id
	log    *slog.Logger
	socket string
	client *workloadapi.Client
	cancel context.CancelFunc
	ended  chan struct{} // closed when run has returned

	mu      sync.Mutex // guards the fields below
	closed  bool
	svid    *x509svid.SVID // nil before the first
	bundles *x509bundle.Set
	refusal error         // why the agent's last answer had no SVID of this process; nil: it had one, or nothing is known
	problem string        // the last failure to reach the agent, or refusal; empty after an answer with the own SVID
	changed chan struct{} // closed at the next answer, refusal or failure
}

func follow(ctx context.Context, socket string, own func(spiffeid.ID) bool, log *slog.Logger) (*agent, error) {
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	client, err := workloadapi.New(ctx, workloadapi.WithAddr(socket), workloadapi.WithBackoffStrategy(steady{}),
		workloadapi.WithDialOptions(grpc.WithConnectParams(grpc.ConnectParams{MinConnectTimeout: 5 * time.Second,
			Backoff: backoff.Config{BaseDelay: retryEvery / 4, Multiplier: 2, Jitter: 0.2, MaxDelay: retryEvery}})))
	if err != nil {
		return nil, err
	}
	a := &agent{own: own, log: log, socket: socket, client: client, ended: make(chan struct{}), changed: make(chan struct{})}
	ctx, a.cancel = context.WithCancel(context.WithoutCancel(ctx))
	go a.run(ctx)
	return a, nil
}

// run watches until ctx ends. The library gives up a watch when an agent that shuts down calls it
// cancelled.
func (a *agent) run(ctx context.Context) {
	defer close(a.ended)
	for ctx.Err() == nil {
		_ = a.client.WatchX509Context(ctx, a)
		select {
		case <-time.After(retryEvery):
		case <-ctx.Done():
		}
	}
}

func (a *agent) close() error {
	a.mu.Lock()
	again := a.closed
	a.closed = true
	a.mu.Unlock()
	if again {
		return nil
	}
	a.cancel()
	<-a.ended
	return a.client.Close()
}

// OnX509ContextUpdate implements workloadapi.X509ContextWatcher.
func (a *agent) OnX509ContextUpdate(x *workloadapi.X509Context) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.bundles = x.Bundles
	if at := slices.IndexFunc(x.SVIDs, a.picks); at >= 0 {
		a.svid = x.SVIDs[at]
		a.note(nil, "")
		return
	}
	var ids []string
	for _, svid := range x.SVIDs {
		ids = append(ids, svid.ID.String())
	}
	refusal := fmt.Errorf("the agent gives this process only other identities (%s): correct its registration entry", strings.Join(ids, ", "))
	a.note(refusal, refusal.Error())
}

// picks reports whether svid is the one to use. After the first, only its id will do. The caller
// holds the lock.
func (a *agent) picks(svid *x509svid.SVID) bool {
	if a.svid != nil {
		return svid.ID == a.svid.ID
	}
	return a.own == nil || a.own(svid.ID)
}

// OnX509ContextWatchError implements workloadapi.X509ContextWatcher.
func (a *agent) OnX509ContextWatchError(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch status.Code(err) {
	case codes.PermissionDenied:
		a.note(errUnregistered, err.Error())
	case codes.Canceled: // this process, or an agent that shuts down
	default:
		a.note(a.refusal, err.Error())
	}
}

// note records the result of the last contact, logs what is new in it, and wakes those who wait
// for a change. The caller holds the lock.
func (a *agent) note(refusal error, problem string) {
	switch {
	case a.closed || problem == a.problem:
	case problem == "":
		a.log.Info("the SPIFFE agent gives this process its identity", "socket", a.socket, "spiffe_id", a.svid.ID.String())
	case a.svid != nil:
		a.log.Warn("no new SVID: the present one serves until it ends", "socket", a.socket, "problem", problem, "ends", a.svid.Certificates[0].NotAfter)
	default:
		a.log.Warn("no SVID yet", "socket", a.socket, "problem", problem)
	}
	a.refusal, a.problem = refusal, problem
	close(a.changed)
	a.changed = make(chan struct{})
}

// first waits for the first SVID of this process. It returns an error as soon as the agent gives the
// process other identities, and for an impatient caller also when the agent gives it none.
func (a *agent) first(ctx context.Context, impatient bool) error {
	for {
		a.mu.Lock()
		svid, refusal, changed := a.svid, a.refusal, a.changed
		a.mu.Unlock()
		if svid != nil {
			return nil
		}
		if refusal != nil && (impatient || !errors.Is(refusal, errUnregistered)) {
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
func (a *agent) GetX509SVID() (*x509svid.SVID, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.closed || a.svid == nil {
		return nil, errClosed
	}
	return a.svid, nil
}

// GetX509BundleForTrustDomain implements x509bundle.Source.
func (a *agent) GetX509BundleForTrustDomain(domain spiffeid.TrustDomain) (*x509bundle.Bundle, error) {
	a.mu.Lock()
	bundles, closed := a.bundles, a.closed
	a.mu.Unlock()
	if closed || bundles == nil {
		return nil, errClosed
	}
	return bundles.GetX509BundleForTrustDomain(domain)
}

// state returns the last problem, and why the agent refuses this process its identity.
func (a *agent) state() (problem string, refusal error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.problem, a.refusal
}

// next returns a channel that is closed at the next answer, refusal or failure.
func (a *agent) next() <-chan struct{} {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.changed
}

// steady waits the same time before each new attempt.
type steady struct{}

func (s steady) NewBackoff() workloadapi.Backoff { return s }
func (steady) Next() time.Duration               { return retryEvery }
func (steady) Reset()                            {}
