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
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/tests/harness"
)

type options struct {
	binaries                      string
	full                          bool
	secrets, clients              int
	roundDuration, steadyDuration time.Duration
}

const (
	rounds      = 5
	secretCount = 1000 // secrets that the requests name in turn
	// targetWritesPerSecond is 1.5 times the 2,900 writes per second that two cores made before any tuning.
	targetWritesPerSecond = 4350
	// startTimeout bounds the start of a cluster.
	startTimeout = 2 * time.Minute
)

// valuePadding makes values of 256 bytes, as JSON.
var valuePadding = strings.Repeat("x", 248)

// benchCluster is a running cluster, and what the load needs to know of it.
type benchCluster struct {
	*harness.Cluster
	operator *client.Client
	close    func()
}

func (o *options) start(ctx context.Context, args ...string) (*benchCluster, error) {
	dir, err := os.MkdirTemp("", "bench")
	if err != nil {
		return nil, err
	}
	limit, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	c, err := harness.Start(limit, harness.Options{
		Dir:      dir,
		Binaries: o.binaries,
		Voters:   3,
		Keepers:  3,
		VaultAPI: true,
		Args:     args,
	})
	b := &benchCluster{Cluster: c, close: sync.OnceFunc(func() { c.Close(); os.RemoveAll(dir) })}
	if err != nil {
		b.close()
		return nil, fmt.Errorf("the cluster does not start: %w", err)
	}
	var done func()
	if b.operator, done, err = c.Client(ctx, harness.SuperuserPath); err != nil {
		b.close()
		return nil, err
	}
	stop := b.close
	b.close = sync.OnceFunc(func() { done(); stop() })
	return b, nil
}

// seed writes the secrets that the requests name.
func (b *benchCluster) seed(ctx context.Context) error {
	for n := range secretCount {
		if _, err := b.operator.Put(ctx, fmt.Sprintf("bench/%d", n), map[string]string{"v": valuePadding},
			nil); err != nil {
			return err
		}
	}
	return nil
}

// awaitLeader waits for a leader, and returns its number.
func (b *benchCluster) awaitLeader(ctx context.Context) (leader int, err error) {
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

func (b *benchCluster) pid(peer int) int {
	pid, _, _ := b.Peer(peer).PID()
	return pid
}

func (b *benchCluster) pids() (all []int) {
	for i := range b.Peers() {
		all = append(all, b.pid(i))
	}
	return all
}

// servers returns the floor, the leader and a follower.
func (b *benchCluster) servers(ctx context.Context) (floor, leader, follower *server, pids [3]int, err error) {
	source, err := b.Source(ctx, harness.SuperuserPath)
	if err != nil {
		return
	}
	config := source.ClientTLSConfig(allowAnyID)
	socket, err := b.Authority.AddIdentity("/bench/floor")
	if err != nil {
		return
	}
	if floor, pids[0], err = startEchoBaseline(ctx, socket, config); err != nil {
		return
	}
	first, err := b.awaitLeader(ctx)
	second := (first + 1) % b.Peers()
	pids[1], pids[2] = b.pid(first), b.pid(second)
	at := func(peer int) *server {
		return &server{address: strings.TrimPrefix(b.APIs(peer)[0], "https://"), config: config}
	}
	return floor, at(first), at(second), pids, err
}

// loadPlan is one kind of load. All kinds take turns, so that what else the machine does hits all.
type loadPlan struct {
	name         string
	server       *server
	clients      int
	nthRequest   func(n int) []byte
	cpu          func() time.Duration
	measurements []measurement
}

func getRequests(s *server) func(int) []byte {
	return precomputeRequests(func(n int) []byte {
		return s.request("POST", types.RouteSecretGet, fmt.Sprintf(`{"path":"bench/%d"}`, n))
	})
}

func putRequests(s *server) func(int) []byte {
	return precomputeRequests(func(n int) []byte {
		return s.request("POST", types.RouteSecretPut,
			fmt.Sprintf(`{"path":"bench/%d","values":{"v":"%s"}}`, n, valuePadding))
	})
}

func echoRequests(s *server) func(int) []byte {
	return precomputeRequests(func(int) []byte {
		return s.request("POST", "/", fmt.Sprintf(`{"path":"bench/1","values":{"v":"%s"}}`, valuePadding))
	})
}

func precomputeRequests(one func(n int) []byte) func(int) []byte {
	var all [secretCount][]byte
	for n := range all {
		all[n] = one(n)
	}
	return func(n int) []byte { return all[n%secretCount] }
}

func runInterleaved(ctx context.Context, r *results, length time.Duration, plans ...*loadPlan) error {
	for i := range rounds {
		for _, p := range plans {
			m, err := p.server.runLoad(ctx, p.clients, length, p.nthRequest, p.cpu)
			if err != nil {
				return fmt.Errorf("%s: %w", p.name, err)
			}
			p.measurements = append(p.measurements, m)
			fmt.Fprintf(os.Stderr, "round %d of %d: %s: %.0f/s, p50 %s, p99 %s, CPU %s each\n", i+1, rounds, p.name,
				m.rate, m.p50.Round(time.Microsecond), m.p99.Round(time.Microsecond), m.cpu.Round(time.Microsecond))
		}
	}
	for _, p := range plans {
		s := series{Name: p.name, Unit: "requests/s"}
		for _, m := range p.measurements {
			s.Values = append(s.Values, m.rate)
		}
		r.Series = append(r.Series, s)
	}
	return nil
}

// medianRatio returns the median over all rounds of a figure of p, divided by that of the floor.
func medianRatio(p, floor *loadPlan, of func(measurement) float64) float64 {
	var ratios []float64
	for i := range p.measurements {
		ratios = append(ratios, of(p.measurements[i])/of(floor.measurements[i]))
	}
	return median(ratios)
}

func medianOf(p *loadPlan, of func(measurement) float64) float64 {
	var values []float64
	for _, m := range p.measurements {
		values = append(values, of(m))
	}
	return median(values)
}

func rate(m measurement) float64 { return m.rate }
func cpu(m measurement) float64  { return m.cpu.Seconds() * 1e3 }
func p50(m measurement) float64  { return m.p50.Seconds() * 1e3 }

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
	load := func(name string, to *server, clients int, of func(int) []byte, pids ...int) *loadPlan {
		return &loadPlan{
			name:       fmt.Sprintf("%s, %d clients", name, clients),
			server:     to,
			clients:    clients,
			nthRequest: of,
			cpu:        cpuTimeFunc(pids...),
		}
	}
	var (
		echoes  = load("echo", floor, o.clients, echoRequests(floor), pids[0])
		reads   = load("reads at the leader", leader, o.clients, getRequests(leader), pids[1])
		others  = load("reads at a follower", follower, o.clients, getRequests(follower), pids[2])
		writes  = load("writes at the leader", leader, o.clients, putRequests(leader), b.pids()...)
		echo1   = load("echo", floor, 1, echoRequests(floor), pids[0])
		read1   = load("reads at the leader", leader, 1, getRequests(leader), pids[1])
		other1  = load("reads at a follower", follower, 1, getRequests(follower), pids[2])
		write1  = load("writes at the leader", leader, 1, putRequests(leader), b.pids()...)
		leader1 = cpuTimeFunc(pids[1])
	)
	if err := runInterleaved(ctx, r, o.roundDuration, echoes, reads, others, writes, echo1, read1, other1,
		write1); err != nil {
		return err
	}
	r.add("echo over mutual TLS, the floor, all clients", medianOf(echoes, rate), "requests/s")
	r.addWithMax("CPU of the leader for a read, in echoes", medianRatio(reads, echoes, cpu), "", 2)
	r.addWithMax("CPU of a follower for a read, in echoes", medianRatio(others, echoes, cpu), "", 2.2)
	r.addWithMin("reads at the leader, of the floor", medianRatio(reads, echoes, rate), "", 0.6)
	r.addWithMin("reads at a follower, of the floor", medianRatio(others, echoes, rate), "", 0.45)
	r.add("reads at the leader, all clients", medianOf(reads, rate), "requests/s")
	r.addWithMin("writes at the leader, all clients", medianOf(writes, rate), "requests/s", targetWritesPerSecond)
	r.addWithMax("one client: a read at the leader, in round trips of the echo", medianRatio(read1, echo1, p50), "", 3)
	r.addWithMax("one client: a read at a follower, in round trips of the echo", medianRatio(other1, echo1, p50), "", 3)
	r.addWithMax("one client: a write", medianOf(write1, p50), "ms", 1.6)
	r.addWithMax("one client: CPU of all peers for a write", medianOf(write1, cpu), "ms", 1.5)
	const idle = 10 * time.Second
	used := leader1()
	if err := pause(ctx, idle); err != nil {
		return err
	}
	r.addWithMax("an idle leader", 100*(leader1()-used).Seconds()/idle.Seconds(), "% of a core", 1)
	if err := b.measureCosts(ctx, r, leader, follower); err != nil {
		return err
	}
	if err := b.measureVaultAPI(ctx, r, o); err != nil {
		return fmt.Errorf("reads through Vault's API: %w", err)
	}
	if err := b.measureFsyncs(ctx, r, leader); err != nil {
		return fmt.Errorf("counting fsyncs: %w", err)
	}
	if err := b.measureManyVersions(ctx, r, o, leader); err != nil {
		return fmt.Errorf("many versions: %w", err)
	}
	if !o.full {
		return nil
	}
	if err := measureFailover(ctx, r, b); err != nil {
		return fmt.Errorf("failover: %w", err)
	}
	if err := b.measureElections(ctx, r, o); err != nil {
		return fmt.Errorf("full load: %w", err)
	}
	if err := b.measureManyPolicies(ctx, r, o); err != nil {
		return fmt.Errorf("many policies: %w", err)
	}
	b.close()
	return o.measureLarge(ctx, r)
}

// peersFor returns all peers as servers for the identity with this path. The leader is the first.
func (b *benchCluster) peersFor(ctx context.Context, path string) (all []*server, err error) {
	source, err := b.Source(ctx, path)
	if err != nil {
		return nil, err
	}
	leader, err := b.awaitLeader(ctx)
	for i := range b.Peers() {
		address := strings.TrimPrefix(b.APIs((leader + i) % b.Peers())[0], "https://")
		all = append(all, &server{address: address, config: source.ClientTLSConfig(allowAnyID)})
	}
	return all, err
}

// measureElections counts the elections while all clients read and write at all peers.
func (b *benchCluster) measureElections(ctx context.Context, r *results, o *options) error {
	peers, err := b.peersFor(ctx, harness.SuperuserPath)
	if err != nil {
		return err
	}
	before, err := b.operator.Status(ctx)
	if err != nil {
		return err
	}
	reads, writes := getRequests(peers[0]), putRequests(peers[0])
	end := time.Now().Add(o.steadyDuration)
	failed, err := runLoadAcross(ctx, peers, o.clients, func(n int) []byte {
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
	r.addWithMax(fmt.Sprintf("elections in %.0f s of full load", o.steadyDuration.Seconds()),
		float64(after.Term)-float64(before.Term), "", 0)
	r.addWithMax("… requests that failed", float64(failed), "", 0)
	return nil
}

func pause(ctx context.Context, d time.Duration) error {
	if !wait.Sleep(ctx, d) {
		return ctx.Err()
	}
	return nil
}

// measureFailover kills the leader 30 times, and measures the time until the others acknowledge a write.
func measureFailover(ctx context.Context, r *results, b *benchCluster) error {
	var rest [3]*client.Client
	for i := range rest {
		cl, done, err := b.Client(ctx, harness.SuperuserPath, (i+1)%3, (i+2)%3)
		if err != nil {
			return err
		}
		defer done()
		rest[i] = cl
	}
	var times []float64
	for range 30 {
		leader, err := b.awaitLeader(ctx)
		if err != nil {
			return err
		}
		write := func() error {
			_, err := rest[leader].Put(ctx, "failover", map[string]string{"v": valuePadding}, nil)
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
		if err := harness.Poll(ctx, func() error { return b.CheckConverged(ctx, b.operator) }); err != nil {
			return err
		}
	}
	r.Series = append(r.Series, series{Name: "from a kill of the leader to the next write", Unit: "s", Values: times})
	r.addWithMax("from a kill of the leader to the next write, p50 of 30", median(times), "s", 0.9)
	r.addWithMax("… at most", slices.Max(times), "s", 1.4)
	return nil
}
