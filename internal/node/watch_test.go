package node_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"sync/atomic"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// Invariant 7 for watches: after a revocation is acknowledged, no peer reports events any more.
// This holds for waiting watches and for new ones.
func TestRevocationEndsWatches(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	const app = "/workload/web"
	policy := types.Policy{
		Name:        "web",
		SPIFFEID:    nodetest.ExactPattern("spiffe://" + nodetest.TrustDomain + app),
		Path:        nodetest.PrefixPattern("web"),
		Permissions: []string{"read", "list"},
	}
	var su, watchers [3]*client.Client
	for i := range watchers {
		su[i], watchers[i] = c.Client(nodetest.RolePath("superuser"), i), c.Client(app, i)
	}
	for round := range 10 {
		if _, err := su[round%3].PutPolicy(ctx, policy); err != nil {
			t.Fatal(err)
		}
		from := nodetest.Put(t, su[0], "web/db", "before").Index
		type result struct {
			peer   int
			events []types.WatchEvent
			err    error
		}
		results := make(chan result)
		options := []client.WatchOptions{{Path: "web/db"}, {Prefix: "web/"}}
		for i, cl := range watchers {
			for _, o := range options {
				w, err := cl.Watch(ctx, o)
				if err != nil {
					t.Fatal(err)
				}
				go func() {
					events, err := w.Next(ctx)
					results <- result{i, events, err}
				}()
			}
		}
		if _, err := su[(round+1)%3].DeletePolicy(ctx, "web"); err != nil {
			t.Fatal(err)
		}
		for i, cl := range watchers { // events from before the revocation, requested after it
			w, err := cl.Watch(ctx, client.WatchOptions{Path: "web/db", After: from - 1})
			if err == nil {
				_, err = w.Next(ctx)
			}
			if secret.CodeOf(err) != secret.CodeDenied {
				t.Fatalf("round %d: revoked, but peer %d says %v", round, i+1, err)
			}
		}
		nodetest.Put(t, su[(round+2)%3], "web/db", "after")
		for range len(watchers) * len(options) {
			if r := <-results; secret.CodeOf(r.err) != secret.CodeDenied || len(r.events) > 0 {
				t.Fatalf("round %d: revoked, but peer %d tells %v, %v", round, r.peer+1, r.events, r.err)
			}
		}
	}
}

// Every peer reports the same events. A client that knows all peers receives each change once
// and in order, while the peers stop and start.
func TestSlowWatchOverRestarts(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	su := c.Client(nodetest.RolePath("superuser"))
	w, err := c.Client(nodetest.RolePath("superuser")).Watch(ctx, client.WatchOptions{Prefix: "feed/"})
	if err != nil {
		t.Fatal(err)
	}
	from := w.Index()
	var written atomic.Int32
	stop, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		for {
			select {
			case <-stop:
				return
			default:
			}
			n := written.Load()
			if _, err := su.Put(ctx, fmt.Sprintf("feed/%d", n), map[string]string{"k": "canary"}, nil); err != nil {
				t.Error(err)
				return
			}
			written.Add(1)
		}
	}()
	heard := 0
	hear := func(until int) {
		t.Helper()
		for heard < until {
			events, err := w.Next(ctx)
			if err != nil {
				t.Fatal(err)
			}
			for _, e := range events {
				if want := fmt.Sprintf("feed/%d", heard); e.Path != want || e.Kind != "put" ||
					!reflect.DeepEqual(e.Versions, []secret.Version{1}) {
					t.Fatalf("heard of %+v, want %s", e, want)
				}
				heard++
			}
		}
	}
	for i := range 3 {
		hear(heard + 10)
		c.Stop(i)
		hear(heard + 10)
		c.Start(i)
		c.WaitReady()
	}
	hear(heard + 10)
	close(stop)
	<-done
	hear(int(written.Load()))
	// All peers that still have these changes report the same.
	var told [][]types.WatchEvent
	at := w.Index() - 20
	for i := range 3 {
		w, err := c.Client(nodetest.RolePath("superuser"), i).Watch(ctx,
			client.WatchOptions{Prefix: "feed/", After: at})
		var events []types.WatchEvent
		if err == nil {
			events, err = w.Next(ctx)
		}
		if err == nil {
			told = append(told, events)
		} else if secret.CodeOf(err) != secret.CodeWatchIndexCompacted {
			t.Fatal(err)
		}
	}
	for _, events := range told {
		if !reflect.DeepEqual(events, told[0]) {
			t.Fatalf("peers tell\n%v\n%v", told[0], events)
		}
	}
	if len(told) < 2 {
		t.Errorf("%d peers reach back to %d", len(told), at)
	}
	// All peers were restarted since, so none has the changes from the beginning.
	if _, err := su.Watch(ctx,
		client.WatchOptions{Prefix: "feed/", After: from}); secret.CodeOf(err) != secret.CodeWatchIndexCompacted {
		t.Error(err)
	}
}

// Draining or stopping a peer ends its watches at once. The error sends the client to another
// peer.
func TestWatchEndsWithThePeer(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	for what, end := range map[string]func(i int){
		"drained": func(i int) { c.Node(i).SetDraining(true) },
		"stopped": func(i int) { c.Stop(i) },
	} {
		i := (c.WaitLeader() + 1) % 3
		if what == "stopped" {
			i = (c.WaitLeader() + 2) % 3
		}
		web := c.Client(nodetest.RolePath("superuser"), i)
		if _, err := web.Watch(ctx, client.WatchOptions{}); err != nil { // makes sure that the peer serves
			t.Fatal(err)
		}
		requests := make(chan error, 1)
		go func() {
			body, _ := json.Marshal(types.WatchRequest{Path: "quiet", WaitSeconds: 20})
			hc := &http.Client{
				Transport: &http.Transport{
					TLSClientConfig: c.IdentitySource(nodetest.RolePath("operator")).
						ClientTLSConfig(nodetest.AllowAnyID),
				},
			}
			defer hc.CloseIdleConnections()
			response, err := hc.Post(c.Address(i)+types.RouteSecretWatch, "application/json", bytes.NewReader(body))
			if err == nil {
				defer response.Body.Close()
				var failure types.ErrorResponse
				raw, _ := io.ReadAll(response.Body)
				json.Unmarshal(raw, &failure)
				if response.StatusCode != http.StatusServiceUnavailable || failure.Reason != "draining" {
					err = fmt.Errorf("%s %s", response.Status, raw)
				}
			}
			requests <- err
		}()
		nodetest.Eventually(t, "the watch waits", func() error {
			if n := c.Node(i).Watches(); n == 0 {
				return fmt.Errorf("%d watches", n)
			}
			return nil
		})
		end(i)
		if err := <-requests; err != nil {
			t.Errorf("%s: %v", what, err)
		}
	}
}
