package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"
)

// peerCounters has what a peer has done since its start.
type peerCounters struct {
	allocations float64 // on its heap
	ioSyscalls  float64 // of the system, that read or write
	auditSyncs  float64
	proposals   float64 // that were applied
}

func (b *benchCluster) readCounters(ctx context.Context, peer int) (c peerCounters, err error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+b.MetricsAddress(peer)+"/metrics", nil)
	if err != nil {
		return c, err
	}
	answer, err := http.DefaultClient.Do(request)
	if err != nil {
		return c, err
	}
	defer answer.Body.Close()
	for lines := bufio.NewScanner(answer.Body); lines.Scan(); {
		switch name, value, _ := strings.Cut(lines.Text(), " "); name {
		case "go_memstats_mallocs_total":
			c.allocations, _ = strconv.ParseFloat(value, 64)
		case "spike_audit_syncs_total":
			c.auditSyncs, _ = strconv.ParseFloat(value, 64)
		case `spike_raft_proposals_total{outcome="applied"}`:
			c.proposals, _ = strconv.ParseFloat(value, 64)
		}
	}
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/io", b.pid(peer)))
	for line := range strings.Lines(string(text)) {
		if name, value, _ := strings.Cut(line, ": "); name == "syscr" || name == "syscw" {
			n, _ := strconv.ParseFloat(strings.TrimSpace(value), 64)
			c.ioSyscalls += n
		}
	}
	if c.allocations == 0 || c.ioSyscalls == 0 {
		err = errors.New("the system does not tell what a peer has done")
	}
	return c, err
}

// measureCosts measures what hardly depends on the machine: what one peer does for one request of one client.
// A change that exceeds these limits has made every request dearer.
func (b *benchCluster) measureCosts(ctx context.Context, r *results, leader, follower *server) error {
	const requests = 3000
	first, err := b.awaitLeader(ctx)
	if err != nil {
		return err
	}
	for _, x := range []struct {
		what               string
		peer               int
		to                 *server
		of                 func(int) []byte
		allocations, calls float64 // limits
	}{
		{"a read at the leader", first, leader, getRequests(leader), 160, 9.5},
		{"a read at a follower", (first + 1) % b.Peers(), follower, getRequests(follower), 145, 13},
		{"a write at the leader", first, leader, putRequests(leader), 520, 20},
	} {
		c, err := x.to.dial(ctx)
		if err != nil {
			return err
		}
		defer c.tls.Close()
		before, err := b.readCounters(ctx, x.peer)
		if err != nil {
			return err
		}
		for n := range requests {
			if err := c.do(x.of(n)); err != nil {
				return fmt.Errorf("%s: %w", x.what, err)
			}
		}
		after, err := b.readCounters(ctx, x.peer)
		if err != nil {
			return err
		}
		r.addWithMax("allocations for "+x.what, (after.allocations-before.allocations)/requests, "", x.allocations)
		r.addWithMax("… calls of the system that read or write",
			(after.ioSyscalls-before.ioSyscalls)/requests, "", x.calls)
	}
	return nil
}

// measureFsyncs counts how often a write of one client waits for the leader's disk. Each of its proposals
// is one commit of the log.
func (b *benchCluster) measureFsyncs(ctx context.Context, r *results, leader *server) error {
	const (
		writes    = 500
		perCommit = 2 // bbolt syncs the new pages, and then the page that points to them
	)
	peer, err := b.awaitLeader(ctx)
	if err != nil {
		return err
	}
	before, err := b.readCounters(ctx, peer)
	if err != nil {
		return err
	}
	if _, err := runLoadAcross(ctx, []*server{leader}, 1, limitRequests(writes, putRequests(leader))); err != nil {
		return err
	}
	after, err := b.readCounters(ctx, peer)
	if err != nil {
		return err
	}
	each := func(count float64) float64 { return math.Round(10*count/writes) / 10 } // without the rare anchors
	audit, log := each(after.auditSyncs-before.auditSyncs), each(after.proposals-before.proposals)
	r.addWithMax("one client: durable steps that a write waits for, in the audit log and the Raft log",
		audit+log, "", 2)
	r.add("… as fsyncs of the leader, with two for a commit of the Raft log", audit+perCommit*log, "")
	return nil
}

// checkCostLimits fails if requests have become dearer. The limits for processor time are wide, because other
// processes may be busy.
func (o *options) checkCostLimits(ctx context.Context, r *results) error {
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
	if err := b.measureCosts(ctx, r, leader, follower); err != nil {
		return err
	}
	echoes := &loadPlan{
		name:       "echo",
		server:     floor,
		clients:    o.clients,
		nthRequest: echoRequests(floor),
		cpu:        cpuTimeFunc(pids[0]),
	}
	reads := &loadPlan{
		name:       "reads at the leader",
		server:     leader,
		clients:    o.clients,
		nthRequest: getRequests(leader),
		cpu:        cpuTimeFunc(pids[1]),
	}
	others := &loadPlan{
		name:       "reads at a follower",
		server:     follower,
		clients:    o.clients,
		nthRequest: getRequests(follower),
		cpu:        cpuTimeFunc(pids[2]),
	}
	if err := runInterleaved(ctx, r, time.Second, echoes, reads, others); err != nil {
		return err
	}
	r.addWithMax("CPU of the leader for a read, in echoes", medianRatio(reads, echoes, cpu), "", 5.5)
	r.addWithMax("CPU of a follower for a read, in echoes", medianRatio(others, echoes, cpu), "", 6)
	return r.missedTargets()
}
