package cluster_test

import (
	"context"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
)

// A link needs much longer for one message than a peer may be silent. The follower still receives
// everything. Meanwhile the leader raises an alarm because the follower cannot keep up.
func TestFollowerOnANarrowLink(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		clustertest.PreferFirstPeer(id, cfg)
		cfg.SetRPCIdleTimeout(400 * time.Millisecond)
		cfg.Timing.FollowerLagAlarmDelay = 250 * time.Millisecond
	}
	c.StartAll()
	l := c.Nodes["n1"]
	c.Leader()
	c.Stop("n3")
	for _, x := range []string{"a", "b"} {
		c.Propose(l, strings.Repeat(x, 900<<10))
	}
	c.Net.Throttle("n3", 1<<20)
	c.Start("n3")
	lags := func() bool {
		return slices.ContainsFunc(l.Status().Alarms, func(a cluster.Alarm) bool {
			return a.Kind == alarm.PeerBehind && strings.Contains(a.Detail, "n3") && !strings.Contains(a.Detail, "n2")
		})
	}
	eventually(t, "the alarm", lags)
	eventually(t, "the follower to catch up", func() bool { return len(c.Journals["n3"].All()) == 2 })
	eventually(t, "the end of the alarm", func() bool { return !lags() })
}

// The same holds for a snapshot, whose stream takes even longer.
func TestSlowSnapshotOnANarrowLink(t *testing.T) {
	t.Parallel()
	c, l, late := behind(t, func(_ string, cfg *cluster.Config) { cfg.SetRPCIdleTimeout(400 * time.Millisecond) })
	c.Propose(l, strings.Repeat("x", 200<<10))
	must(t, l.TakeSnapshot())
	c.Net.Throttle(late, 100<<10)
	c.Start(late)
	c.WaitInSync()
}

// A follower's queries are answered at once while it sends a large proposal to the leader.
func TestReadBesideALargeProposal(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = clustertest.PreferFirstPeer
	c.StartAll()
	c.Leader()
	f := c.Nodes["n2"]
	c.Propose(f, "connected")
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	_, err := f.WaitRead(ctx)
	must(t, err)
	c.Net.Throttle("n1", 8<<10) // with this rate, the proposal takes half a minute
	proposed := make(chan error, 1)
	go func() {
		_, err := f.Propose(ctx, make([]byte, 256<<10))
		proposed <- err
	}()
	for range 5 {
		_, err := f.WaitRead(ctx)
		must(t, err)
	}
	if len(proposed) > 0 {
		t.Error("the proposal came first")
	}
	c.Net.Throttle("n1", 0)
	must(t, <-proposed)
}

// lateConn delays each read.
type lateConn struct {
	net.Conn
	delay *atomic.Int64
}

func (c lateConn) Read(b []byte) (int, error) {
	time.Sleep(time.Duration(c.delay.Load()))
	return c.Conn.Read(b)
}

// On slow links, a follower's query takes longer than one round of the leader may.
func TestReadFarFromTheLeader(t *testing.T) {
	t.Parallel()
	var delay atomic.Int64
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		dial := cfg.Dial
		cfg.Dial = func(ctx context.Context, to, address string) (net.Conn, error) {
			conn, err := dial(ctx, to, address)
			if err != nil || id != "n2" {
				return conn, err
			}
			return lateConn{conn, &delay}, nil
		}
	}
	c.StartAll()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	f := c.Nodes["n2"]
	eventually(t, "another peer to lead", func() bool {
		return c.Leader() != f || f.TransferLeadership(ctx, "n1") == nil
	})
	_, err := f.WaitRead(ctx)
	must(t, err)
	delay.Store(int64(f.RoundTimeout() * 5 / 4))
	defer delay.Store(0)
	_, err = f.WaitRead(ctx)
	must(t, err)
}
