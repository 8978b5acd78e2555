package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/tests/harness"
)

type options struct {
	binaries         string
	full             bool
	secrets, clients int
	round, steady    time.Duration
}

const (
	rounds = 5
	names  = 1000 // secrets that the requests name in turn
	// writesAim is 1.5 times the 2,900 writes per second that two cores made before any tuning.
	writesAim = 4350
	// startLimit bounds the start of a cluster.
	startLimit = 2 * time.Minute
)

// text makes values of 256 bytes, as JSON.
var text = strings.Repeat("x", 248)

// bed is a running cluster, and what the load needs to know of it.
type bed struct {
	*harness.Cluster
	operator *client.Client
	close    func()
}

func (o *options) start(ctx context.Context, args ...string) (*bed, error) {
	dir, err := os.MkdirTemp("", "bench")
	if err != nil {
		return nil, err
	}
	limit, cancel := context.WithTimeout(ctx, startLimit)
	defer cancel()
	c, err := harness.Start(limit, harness.Options{Dir: dir, Binaries: o.binaries, Voters: 3, Keepers: 3, Args: args})
	b := &bed{Cluster: c, close: sync.OnceFunc(func() { c.Close(); os.RemoveAll(dir) })}
	if err != nil {
		b.close()
		return nil, fmt.Errorf("the cluster does not start: %w", err)
	}
	var done func()
	if b.operator, done, err = c.Client(ctx, harness.Superuser); err != nil {
		b.close()
		return nil, err
	}
	stop := b.close
	b.close = sync.OnceFunc(func() { done(); stop() })
	return b, nil
}

// seed writes the secrets that the requests name.
func (b *bed) seed(ctx context.Context) error {
	for n := range names {
		if _, err := b.operator.Put(ctx, fmt.Sprintf("bench/%d", n), map[string]string{"v": text}, nil); err != nil {
			return err
		}
	}
	return nil
}

// leader waits for a leader, and returns its number.
func (b *bed) leader(ctx context.Context) (leader int, err error) {
	err = harness.Poll(ctx, func() error {
		s, err := b.operator.Status(ctx)
		if err != nil {
			return err
		}
		for i := range b.Peers() {
			if s.Leader == harness.PeerName(i) {
				leader = i
				return nil
			}
		}
		return errors.New("there is no leader")
	})
	return leader, err
}

func (b *bed) pid(peer int) int {
	pid, _, _ := b.Peer(peer).Running()
	return pid
}

func (b *bed) pids() (all []int) {
	for i := range b.Peers() {
		all = append(all, b.pid(i))
	}
	return all
}

// servers returns the floor, the leader and a follower.
func (b *bed) servers(ctx context.Context) (floor, leader, follower *server, pids [3]int, err error) {
	source, err := b.Source(ctx, harness.Superuser)
	if err != nil {
		return
	}
	config := source.Client(anybody)
	socket, err := b.Authority.Add("/bench/floor")
	if err != nil {
		return
	}
	if floor, pids[0], err = startFloor(ctx, socket, config); err != nil {
		return
	}
	first, err := b.leader(ctx)
	second := (first + 1) % b.Peers()
	pids[1], pids[2] = b.pid(first), b.pid(second)
	at := func(peer int) *server {
		return &server{address: strings.TrimPrefix(b.APIs(peer)[0], "https://"), config: config}
	}
	return floor, at(first), at(second), pids, err
}

// plan is one kind of load. All kinds take turns, so that what else the machine does hits all.
type plan struct {
	name    string
	to      *server
	clients int
	of      func(n int) []byte
	cpu     func() time.Duration
	found   []measured
}

func get(s *server) func(int) []byte {
	return prepared(func(n int) []byte {
		return s.request("POST", types.RouteSecretGet, fmt.Sprintf(`{"path":"bench/%d"}`, n))
	})
}

func put(s *server) func(int) []byte {
	return prepared(func(n int) []byte {
		return s.request("POST", types.RouteSecretPut, fmt.Sprintf(`{"path":"bench/%d","values":{"v":"%s"}}`, n, text))
	})
}

func echoed(s *server) func(int) []byte {
	return prepared(func(int) []byte {
		return s.request("POST", "/", fmt.Sprintf(`{"path":"bench/1","values":{"v":"%s"}}`, text))
	})
}

func prepared(one func(n int) []byte) func(int) []byte {
	var all [names][]byte
	for n := range all {
		all[n] = one(n)
	}
	return func(n int) []byte { return all[n%names] }
}

func takeTurns(ctx context.Context, r *results, length time.Duration, plans ...*plan) error {
	for i := range rounds {
		for _, p := range plans {
			m, err := p.to.drive(ctx, p.clients, length, p.of, p.cpu)
			if err != nil {
				return fmt.Errorf("%s: %w", p.name, err)
			}
			p.found = append(p.found, m)
			fmt.Fprintf(os.Stderr, "round %d of %d: %s: %.0f/s, p50 %s, p99 %s, CPU %s each\n", i+1, rounds, p.name, m.rate, m.p50.Round(time.Microsecond), m.p99.Round(time.Microsecond), m.cpu.Round(time.Microsecond))
		}
	}
	for _, p := range plans {
		s := series{Name: p.name, Unit: "requests/s"}
		for _, m := range p.found {
			s.Values = append(s.Values, m.rate)
		}
		r.Series = append(r.Series, s)
	}
	return nil
}

// compare returns the median over all rounds of a figure of p, divided by that of the floor.
func compare(p, floor *plan, of func(measured) float64) float64 {
	var ratios []float64
	for i := range p.found {
		ratios = append(ratios, of(p.found[i])/of(floor.found[i]))
	}
	return median(ratios)
}

func middle(p *plan, of func(measured) float64) float64 {
	var values []float64
	for _, m := range p.found {
		values = append(values, of(m))
	}
	return median(values)
}

func rate(m measured) float64 { return m.rate }
func cpu(m measured) float64  { return m.cpu.Seconds() * 1e3 }
func p50(m measured) float64  { return m.p50.Seconds() * 1e3 }

func (o *options) measureCluster(ctx context.Context, r *results) error {
	b, err := o.start(ctx)
	if err != nil {
		return err
	}
	defer b.close()
	floor, leader, follower, pids, err := b.servers(ctx)
	if err != nil {
		return err
	}
	if err := b.seed(ctx); err != nil {
		return err
	}
	load := func(name string, to *server, clients int, of func(int) []byte, pids ...int) *plan {
		return &plan{name: fmt.Sprintf("%s, %d clients", name, clients), to: to, clients: clients, of: of, cpu: cpuOf(pids...)}
	}
	var (
		echoes  = load("echo", floor, o.clients, echoed(floor), pids[0])
		reads   = load("reads at the leader", leader, o.clients, get(leader), pids[1])
		others  = load("reads at a follower", follower, o.clients, get(follower), pids[2])
		writes  = load("writes at the leader", leader, o.clients, put(leader), b.pids()...)
		echo1   = load("echo", floor, 1, echoed(floor), pids[0])
		read1   = load("reads at the leader", leader, 1, get(leader), pids[1])
		other1  = load("reads at a follower", follower, 1, get(follower), pids[2])
		write1  = load("writes at the leader", leader, 1, put(leader), b.pids()...)
		leader1 = cpuOf(pids[1])
	)
	if err := takeTurns(ctx, r, o.round, echoes, reads, others, writes, echo1, read1, other1, write1); err != nil {
		return err
	}
	r.add("echo over mutual TLS, the floor, all clients", middle(echoes, rate), "requests/s")
	r.atMost("CPU of the leader for a read, in echoes", compare(reads, echoes, cpu), "", 2)
	r.atMost("CPU of a follower for a read, in echoes", compare(others, echoes, cpu), "", 2.2)
	r.atLeast("reads at the leader, of the floor", compare(reads, echoes, rate), "", 0.6)
	r.atLeast("reads at a follower, of the floor", compare(others, echoes, rate), "", 0.45)
	r.add("reads at the leader, all clients", middle(reads, rate), "requests/s")
	r.atLeast("writes at the leader, all clients", middle(writes, rate), "requests/s", writesAim)
	r.atMost("one client: a read at the leader, in round trips of the echo", compare(read1, echo1, p50), "", 3)
	r.atMost("one client: a read at a follower, in round trips of the echo", compare(other1, echo1, p50), "", 3)
	r.atMost("one client: a write", middle(write1, p50), "ms", 1.6)
	r.atMost("one client: CPU of all peers for a write", middle(write1, cpu), "ms", 1.5)
	const idle = 10 * time.Second
	used := leader1()
	if err := pause(ctx, idle); err != nil {
		return err
	}
	r.atMost("an idle leader", 100*(leader1()-used).Seconds()/idle.Seconds(), "% of a core", 1)
	if err := b.costs(ctx, r, leader, follower); err != nil {
		return err
	}
	if err := b.fsyncs(ctx, r, leader); err != nil {
		return fmt.Errorf("counting fsyncs: %w", err)
	}
	if err := b.versions(ctx, r, o, leader); err != nil {
		return fmt.Errorf("many versions: %w", err)
	}
	if !o.full {
		return nil
	}
	if err := failover(ctx, r, b); err != nil {
		return fmt.Errorf("failover: %w", err)
	}
	if err := b.elections(ctx, r, o); err != nil {
		return fmt.Errorf("full load: %w", err)
	}
	if err := b.policies(ctx, r, o); err != nil {
		return fmt.Errorf("many policies: %w", err)
	}
	b.close()
	return o.measureLarge(ctx, r)
}

// peersFor returns all peers as servers for the identity with this path. The leader is the first.
func (b *bed) peersFor(ctx context.Context, path string) (all []*server, err error) {
	source, err := b.Source(ctx, path)
	if err != nil {
		return nil, err
	}
	leader, err := b.leader(ctx)
	for i := range b.Peers() {
		address := strings.TrimPrefix(b.APIs((leader + i) % b.Peers())[0], "https://")
		all = append(all, &server{address: address, config: source.Client(anybody)})
	}
	return all, err
}

// elections counts the elections while all clients read and write at all peers.
func (b *bed) elections(ctx context.Context, r *results, o *options) error {
	peers, err := b.peersFor(ctx, harness.Superuser)
	if err != nil {
		return err
	}
	before, err := b.operator.Status(ctx)
	if err != nil {
		return err
	}
	reads, writes := get(peers[0]), put(peers[0])
	end := time.Now().Add(o.steady)
	failed, err := spread(ctx, peers, o.clients, func(n int) []byte {
		switch {
		case time.Now().After(end):
			return nil
		case n%2 == 0:
			return reads(n / 2)
		}
		return writes(n / 2)
	})
	if err != nil {
		return err
	}
	after, err := b.operator.Status(ctx)
	if err != nil {
		return err
	}
	r.atMost(fmt.Sprintf("elections in %.0f s of full load", o.steady.Seconds()), float64(after.Term)-float64(before.Term), "", 0)
	r.atMost("… requests that failed", float64(failed), "", 0)
	return nil
}

func pause(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}

// failover kills the leader 30 times, and measures the time until the others acknowledge a write.
func failover(ctx context.Context, r *results, b *bed) error {
	var rest [3]*client.Client
	for i := range rest {
		cl, done, err := b.Client(ctx, harness.Superuser, (i+1)%3, (i+2)%3)
		if err != nil {
			return err
		}
		defer done()
		rest[i] = cl
	}
	var times []float64
	for range 30 {
		leader, err := b.leader(ctx)
		if err != nil {
			return err
		}
		write := func() error {
			_, err := rest[leader].Put(ctx, "failover", map[string]string{"v": text}, nil)
			return err
		}
		if err := write(); err != nil { // it connects
			return err
		}
		began := time.Now()
		if err := b.Peer(leader).Kill(); err != nil {
			return err
		}
		if err := write(); err != nil {
			return err
		}
		times = append(times, time.Since(began).Seconds())
		if err := b.Peer(leader).Start(); err != nil {
			return err
		}
		if err := harness.Poll(ctx, func() error { return b.Whole(ctx, b.operator) }); err != nil {
			return err
		}
	}
	r.Series = append(r.Series, series{Name: "from a kill of the leader to the next write", Unit: "s", Values: times})
	r.atMost("from a kill of the leader to the next write, p50 of 30", median(times), "s", 0.9)
	r.atMost("… at most", slices.Max(times), "s", 1.4)
	return nil
}
