package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
	"github.com/spike-ha/spike-ha/tests/jepsen/report"
	"github.com/spike-ha/spike-ha/tests/jepsen/workload"
)

// clients returns a function that makes clients of the cluster. They are closed at the end of the
// run.
func (r *run) clients(c *harness.Cluster) workload.ClientFactory {
	return func(path string, peer int, with ...func(*client.Config)) (*client.Client, error) {
		var peers []int
		if peer != history.AnyPeer {
			peers = []int{peer}
		}
		cl, done, err := c.ClientWith(context.Background(), path, with, peers...)
		if err != nil {
			return nil, err
		}
		r.mu.Lock()
		defer r.mu.Unlock()
		r.closers = append(r.closers, done)
		return cl, nil
	}
}

// runningLoad is the load that is running.
type runningLoad struct {
	workloads  []workload.Workload
	stop       context.CancelFunc
	wg         sync.WaitGroup
	finalReads []func(context.Context)
}

func (r *run) startLoad(ctx context.Context) (*runningLoad, error) {
	l := &runningLoad{}
	running, stop := context.WithCancel(ctx)
	l.stop = stop
	l.wg.Go(func() { r.runArchiveLagSampler(running) })
	clients := r.clients(r.target.Cluster)
	id := 0
	names := r.spec.Workloads
	if len(names) == 0 {
		names = r.nemesis.Workloads
	}
	var err error
	if l.workloads, err = workload.Find(names...); err != nil {
		return nil, err
	}
	// All processes begin together. Under their load, making the others' clients takes up to a minute.
	ready := make(chan struct{})
	defer close(ready)
	for _, w := range l.workloads {
		if w.Setup != nil {
			p := &workload.Process{
				Client:   r.target.Operator,
				Recorder: r.recorder,
				Workload: w.Name,
				Peer:     history.AnyPeer,
			}
			if err := harness.Poll(ctx, func() error { return w.Setup(ctx, p) }); err != nil {
				return nil, fmt.Errorf("%s: %w", w.Name, err)
			}
		}
		for peer := history.AnyPeer; peer < r.target.Peers(); peer++ {
			for range w.PerPeer {
				id++
				cl, err := clients(harness.SuperuserPath, peer)
				if err != nil {
					return nil, err
				}
				p := &workload.Process{
					ID:        id,
					Peer:      peer,
					Client:    cl,
					Random:    rand.New(rand.NewPCG(r.spec.Seed, uint64(id))),
					Recorder:  r.recorder,
					Workload:  w.Name,
					OpTimeout: r.spec.OpTimeout,
				}
				step, final, err := w.New(p, clients)
				if err != nil {
					return nil, err
				}
				l.wg.Go(func() {
					<-ready
					for running.Err() == nil {
						step(ctx) // an operation in flight at the end is still finished
						wait.Sleep(running, r.spec.OpInterval)
					}
				})
				l.finalReads = append(l.finalReads, func(ctx context.Context) {
					p.Final = true
					final(ctx)
				})
			}
		}
	}
	return l, nil
}

// runArchiveLagSampler records the lag of the archive twice a second. The lag is the age of the oldest change that
// is not archived, which would be lost with the cluster. It ends when no peer archives.
func (r *run) runArchiveLagSampler(ctx context.Context) {
	archives := func(p types.PeerStatus) bool { return p.Archive != nil }
	for first := true; ctx.Err() == nil; wait.Sleep(ctx, 500*time.Millisecond) {
		limit, cancel := context.WithTimeout(ctx, 2*time.Second)
		s, err := r.target.Operator.Status(limit)
		cancel()
		if err != nil {
			continue
		}
		// No fault has begun yet, so the status is reliable.
		if first && !slices.ContainsFunc(s.Peers, archives) {
			return
		}
		first = false
		for _, p := range s.Peers {
			if a := p.Archive; a != nil && a.IsShipping {
				r.mu.Lock()
				r.lags = append(r.lags, report.Lag{
					At:     r.recorder.Now(),
					Behind: time.Duration(a.LagSeconds * float64(time.Second)),
				})
				r.mu.Unlock()
			}
		}
	}
}
