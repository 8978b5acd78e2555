package nemesis

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
)

const (
	// probeInterval is the time between two requests of a prober. The next one does not wait for the
	// answer to the previous one, so the share of answers does not depend on how long they take.
	probeInterval = 500 * time.Millisecond
	// probeTimeout limits one request. It allows for a busy machine.
	probeTimeout = 5 * time.Second
)

// prober is a place at which an honest client asks during a flood, each time as a newcomer with a new
// connection.
type prober struct {
	peer int
	name string
	send func(context.Context) error

	mu              sync.Mutex // guards the fields below
	sent, succeeded int
	lastErr         error // the latest failure
}

func (d *prober) probe() {
	limit, cancel := context.WithTimeout(context.Background(), probeTimeout)
	defer cancel()
	err := d.send(limit)
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.sent++; err == nil {
		d.succeeded++
	} else {
		d.lastErr = err
	}
}

// newProbers returns the probers of all peers: an application reads a secret, an operator asks for the
// status, and a supervisor asks whether the peer lives. None of them tries again. The caller must
// call done at the end, even after an error.
func (t *Target) newProbers(ctx context.Context) (list []*prober, done func(), err error) {
	const path, application = "flood/honest", "/workload/honest"
	var sources []*identity.SVIDSource
	done = func() {
		for _, s := range sources {
			s.Close()
		}
	}
	exact := func(s string) secret.Pattern { return secret.Pattern{Kind: secret.Exact, Text: s} }
	grant := func(ctx context.Context, cl *client.Client, path string) (string, types.ChangeResponse, error) {
		answer, err := cl.PutPolicy(ctx, types.Policy{
			Name:        "flood",
			Permissions: []string{"read"},
			Path:        exact(path),
			SPIFFEID:    exact("spiffe://" + harness.TrustDomain + application),
		})
		return "grant", answer, err
	}
	if err := errors.Join(t.changeAndRecord(ctx, t.Operator, path, write),
		t.changeAndRecord(ctx, t.Operator, path, grant)); err != nil {
		return nil, done, err
	}
	add := func(what, id, route, body string, base func(peer int) string) error {
		transport := &http.Transport{DisableKeepAlives: true}
		if id != "" {
			source, err := t.Source(ctx, id)
			if err != nil {
				return err
			}
			sources = append(sources, source)
			transport.TLSClientConfig = source.ClientTLSConfig(func(spiffeid.ID) error { return nil })
		}
		for i := range t.Peers() {
			list = append(list, &prober{peer: i, name: what, send: func(ctx context.Context) error {
				return sendOnce(ctx, transport, base(i)+route, body)
			}})
		}
		return nil
	}
	api := func(peer int) string { return t.APIs(peer)[0] }
	metrics := func(peer int) string { return "http://" + t.MetricsAddress(peer) }
	err = errors.Join(
		add("reads of an application", application, types.RouteSecretGet, `{"path":"`+path+`"}`, api),
		add("questions for the status", harness.SuperuserPath, types.RouteStatus, "", api),
		add("probes", "", "/livez", "", metrics))
	return list, done, err
}

// sendOnce sends one request, which is a GET without a body, and returns nil if it succeeds.
func sendOnce(ctx context.Context, transport *http.Transport, url, body string) error {
	method := http.MethodGet
	if body != "" {
		method = http.MethodPost
	}
	request, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	response, err := transport.RoundTrip(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}
	return nil
}

// flood floods all ports of all processes, as callers without rights can. Honest newcomers must get
// answers meanwhile, and a peer that is started again must reach the Keepers and the other peers.
func flood(ctx context.Context, t *Target, leader int) (Fault, error) {
	probers, done, err := t.newProbers(ctx)
	if err != nil {
		done()
		return Fault{}, err
	}
	f, err := t.Flood(ctx)
	if err != nil {
		done()
		return Fault{}, err
	}
	begun, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	_ = harness.Poll(begun, f.CheckStarted) // VerifyEffect reports what is missing
	run, end := context.WithCancel(context.Background())
	var wait sync.WaitGroup
	wait.Go(func() {
		tick := time.NewTicker(probeInterval)
		defer tick.Stop()
		for run.Err() == nil {
			for _, d := range probers {
				wait.Go(d.probe)
			}
			select {
			case <-run.Done():
			case <-tick.C:
			}
		}
	})
	leave := func() { end(); wait.Wait() }
	victim := t.voters(leader)[0]
	return Fault{
		Description: "all ports are flooded",
		Running:     t.peers(),
		Excused:     []int{victim},
		Check: func(ctx context.Context) (failed error) {
			leave()
			for _, d := range probers {
				if 2*d.succeeded < d.sent {
					failed = errors.Join(failed,
						fmt.Errorf("of %d honest %s at %s only %d were answered: %w",
							d.sent, d.name, harness.PeerName(d.peer), d.succeeded, d.lastErr))
				}
			}
			if failed != nil {
				return failed
			}
			if err := errors.Join(killAll(t.Peer(victim)), startAll(t.Peer(victim))); err != nil {
				return err
			}
			limit, cancel := context.WithTimeout(ctx, 45*time.Second)
			defer cancel()
			for _, d := range probers {
				if d.peer != victim {
					continue
				}
				if err := harness.Poll(limit, func() error { return d.send(limit) }); err != nil {
					return fmt.Errorf("%s was started again, and answers no %s: %w",
						harness.PeerName(victim), d.name, err)
				}
			}
			return nil
		},
		Undo: func(context.Context) error {
			leave()
			f.Stop()
			done()
			return nil
		},
		VerifyEffect: func(context.Context) error { return f.CheckStarted() },
	}, nil
}

// floodNemeses are not for soaks, where other nemeses need the proxies between the peers. A proxy looks for
// the sender of a connection among all sockets of the machine. During a flood, that would take longer
// than a peer waits.
func floodNemeses() []Nemesis {
	return []Nemesis{{
		Name:        "flood",
		About:       "callers without rights flood all ports of all processes, and honest newcomers are answered",
		MinDuration: 10 * time.Second,
		Exclusive:   true,
		Prepare:     func(o *harness.Options) { o.LinkProxies = false },
		Inject:      withLeader(flood),
	}}
}
