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
	// knockEvery is the time between two requests at a door. The next one does not wait for the
	// answer to the previous one, so the share of answers does not depend on how long they take.
	knockEvery = 500 * time.Millisecond
	// knockPatience limits one request. It allows for a busy machine.
	knockPatience = 5 * time.Second
)

// door is a place at which an honest client asks during a flood, each time as a newcomer with a new
// connection.
type door struct {
	peer int
	what string
	ask  func(context.Context) error

	mu              sync.Mutex // guards the fields below
	asked, answered int
	last            error // the latest failure
}

func (d *door) knock() {
	limit, cancel := context.WithTimeout(context.Background(), knockPatience)
	defer cancel()
	err := d.ask(limit)
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.asked++; err == nil {
		d.answered++
	} else {
		d.last = err
	}
}

// doors returns the doors of all peers: an application reads a secret, an operator asks for the
// status, and a supervisor asks whether the peer lives. None of them tries again. The caller must
// call done at the end, even after an error.
func (t *Target) doors(ctx context.Context) (list []*door, done func(), err error) {
	const path, application = "flood/honest", "/workload/honest"
	var sources []*identity.Source
	done = func() {
		for _, s := range sources {
			s.Close()
		}
	}
	exact := func(s string) secret.Pattern { return secret.Pattern{Kind: secret.Exact, Text: s} }
	grant := func(ctx context.Context, cl *client.Client, path string) (string, types.ChangeAnswer, error) {
		answer, err := cl.PutPolicy(ctx, types.Policy{Name: "flood", Permissions: []string{"read"}, Path: exact(path), SPIFFEID: exact("spiffe://" + harness.TrustDomain + application)})
		return "grant", answer, err
	}
	if err := errors.Join(t.changed(ctx, t.Operator, path, write), t.changed(ctx, t.Operator, path, grant)); err != nil {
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
			transport.TLSClientConfig = source.Client(func(spiffeid.ID) error { return nil })
		}
		for i := range t.Peers() {
			list = append(list, &door{peer: i, what: what, ask: func(ctx context.Context) error {
				return askOnce(ctx, transport, base(i)+route, body)
			}})
		}
		return nil
	}
	api := func(peer int) string { return t.APIs(peer)[0] }
	metrics := func(peer int) string { return "http://" + t.Metrics(peer) }
	err = errors.Join(
		add("reads of an application", application, types.RouteSecretGet, `{"path":"`+path+`"}`, api),
		add("questions for the status", harness.Superuser, types.RouteStatus, "", api),
		add("probes", "", "/livez", "", metrics))
	return list, done, err
}

// askOnce sends one request, which is a GET without a body, and returns nil if it succeeds.
func askOnce(ctx context.Context, transport *http.Transport, url, body string) error {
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
func flood(ctx context.Context, t *Target, leader int) (Harm, error) {
	doors, done, err := t.doors(ctx)
	if err != nil {
		done()
		return Harm{}, err
	}
	f, err := t.Flood(ctx)
	if err != nil {
		done()
		return Harm{}, err
	}
	begun, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	_ = harness.Poll(begun, f.Begun) // Bit reports what is missing
	run, end := context.WithCancel(context.Background())
	var wait sync.WaitGroup
	wait.Go(func() {
		tick := time.NewTicker(knockEvery)
		defer tick.Stop()
		for run.Err() == nil {
			for _, d := range doors {
				wait.Go(d.knock)
			}
			select {
			case <-run.Done():
			case <-tick.C:
			}
		}
	})
	leave := func() { end(); wait.Wait() }
	victim := t.voters(leader)[0]
	return Harm{What: "all ports are flooded", Running: t.peers(), Excused: []int{victim}, Check: func(ctx context.Context) (failed error) {
		leave()
		for _, d := range doors {
			if 2*d.answered < d.asked {
				failed = errors.Join(failed, fmt.Errorf("of %d honest %s at %s only %d were answered: %w", d.asked, d.what, harness.PeerName(d.peer), d.answered, d.last))
			}
		}
		if failed != nil {
			return failed
		}
		if err := errors.Join(down(t.Peer(victim)), up(t.Peer(victim))); err != nil {
			return err
		}
		limit, cancel := context.WithTimeout(ctx, 45*time.Second)
		defer cancel()
		for _, d := range doors {
			if d.peer != victim {
				continue
			}
			if err := harness.Poll(limit, func() error { return d.ask(limit) }); err != nil {
				return fmt.Errorf("%s was started again, and answers no %s: %w", harness.PeerName(victim), d.what, err)
			}
		}
		return nil
	}, Undo: func(context.Context) error {
		leave()
		f.Stop()
		done()
		return nil
	}, Bit: func(context.Context) error { return f.Begun() }}, nil
}

// floods are not for soaks, where other nemeses need the proxies between the peers. A proxy looks for
// the sender of a connection among all sockets of the machine. During a flood, that would take longer
// than a peer waits.
func floods() []Nemesis {
	return []Nemesis{{Name: "flood", About: "callers without rights flood all ports of all processes, and honest newcomers are answered", Hold: 10 * time.Second,
		Alone: true, Prepare: func(o *harness.Options) { o.Links = false }, Do: led(flood)}}
}
