package cluster_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest/journal"
)

func benchCluster(b *testing.B) *clustertest.Cluster {
	c := clustertest.New(b, "n1", "n2", "n3")
	c.Configure = func(_ string, cfg *cluster.Config) {
		cfg.Timing = cluster.Timing{HeartbeatTimeout: time.Second, ElectionTimeout: time.Second}
		cfg.StateMachine = discard{}
	}
	c.StartAll()
	c.Leader()
	return c
}

// discard is a state machine that keeps nothing.
type discard struct{}

func (discard) Apply(_, _ uint64, commands [][]byte) ([][]byte, error) {
	return make([][]byte, len(commands)), nil
}
func (discard) Snapshot() (cluster.StateSnapshot, error) { return journal.Snapshot{}, nil }

func (discard) Restore(io.Reader) error { return nil }

func parallel(b *testing.B, workers int, f func() error) {
	b.Helper()
	var wg sync.WaitGroup
	jobs := make(chan struct{})
	for range workers {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for range jobs {
				if err := f(); err != nil {
					b.Error(err)
				}
			}
		}()
	}
	b.ResetTimer()
	for range b.N {
		jobs <- struct{}{}
	}
	close(jobs)
	wg.Wait()
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "ops/s")
}

func BenchmarkPropose(b *testing.B) {
	command := bytes.Repeat([]byte("x"), 300)
	for _, at := range []string{"leader", "follower"} {
		for _, writers := range []int{1, 64, 256} {
			b.Run(fmt.Sprintf("at=%s/writers=%d", at, writers), func(b *testing.B) {
				c := benchCluster(b)
				n := c.Leader()
				if at == "follower" {
					n = c.Follower()
				}
				parallel(b, writers, func() error {
					_, err := n.Propose(context.Background(), command)
					return err
				})
			})
		}
	}
}

func BenchmarkWaitRead(b *testing.B) {
	for _, at := range []string{"leader", "follower"} {
		for _, readers := range []int{1, 64} {
			b.Run(fmt.Sprintf("at=%s/readers=%d", at, readers), func(b *testing.B) {
				c := benchCluster(b)
				n := c.Leader()
				c.Propose(n, "x")
				if at == "follower" {
					n = c.Follower()
				}
				parallel(b, readers, func() error {
					_, err := n.WaitRead(context.Background())
					return err
				})
			})
		}
	}
}

// BenchmarkReadAfterWrite writes at the leader, and then reads at a follower of an idle cluster.
func BenchmarkReadAfterWrite(b *testing.B) {
	c := benchCluster(b)
	l, f := c.Leader(), c.Follower()
	parallel(b, 1, func() error {
		if _, err := l.Propose(context.Background(), []byte("x")); err != nil {
			return err
		}
		_, err := f.WaitRead(context.Background())
		return err
	})
}
