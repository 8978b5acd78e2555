package membership_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/cluster/membership"
	"github.com/spike-ha/spike-ha/internal/durable"
)

// A peer that dies directly after a step became durable continues from there.
func TestFormingSurvivesACrashAtEachStep(t *testing.T) {
	t.Parallel()
	for _, id := range []string{"n1", "n2"} { // the coordinator, and another peer
		for _, phase := range []peerpb.Phase{
			peerpb.Phase_PHASE_PREPARED, peerpb.Phase_PHASE_READY, peerpb.Phase_PHASE_STARTED,
		} {
			t.Run(fmt.Sprintf("%s/%s", id, phase), func(t *testing.T) {
				t.Parallel()
				c := clustertest.New(t, "n1", "n2", "n3")
				reached := make(chan struct{})
				c.Configure = func(at string, cfg *cluster.Config) {
					if at == id {
						cfg.AfterDataDirMarkerWrite = func(ctx context.Context, p peerpb.Phase) error {
							if p != phase {
								return nil
							}
							close(reached)
							<-ctx.Done()
							return errors.New("crashed")
						}
					}
				}
				c.StartAll()
				select {
				case <-reached:
				case <-time.After(20 * time.Second):
					t.Fatal("the step was not reached")
				}
				c.Stop(id)
				c.Configure = nil
				c.Start(id)
				c.Leader()
				c.Propose(c.Nodes[id], "formed")
				c.WaitInSync()
				want, _, _ := c.Nodes["n3"].Identity()
				for at, n := range c.Nodes {
					if got, _, ok := n.Identity(); !ok || got != want {
						t.Errorf("%s is of cluster %x, n3 of %x", at, got, want)
					}
				}
			})
		}
	}
}

func TestPeersWithDifferentListsDoNotForm(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		if id == "n3" {
			cfg.InitialVoters = append(append([]cluster.Peer(nil), cfg.InitialVoters...),
				cluster.Peer{ID: "n4", Address: "127.0.0.1:1"})
		}
	}
	c.StartAll()
	for _, id := range []string{"n1", "n3"} {
		eventually(t, id+" says that the lists differ", func() bool {
			return errors.Is(c.Nodes[id].Status().Problem, cluster.ErrPeerListMismatch)
		})
	}
	for id, n := range c.Nodes {
		if s := n.Status(); s.Formed || s.State != cluster.StateForming {
			t.Errorf("%s formed: %+v", id, s)
		}
		ctx, cancel := context.WithTimeout(context.Background(), 50*time.Millisecond)
		if _, err := n.Propose(ctx, []byte("x")); !errors.Is(err, cluster.ErrNoLeader) &&
			!errors.Is(err, cluster.ErrNotReady) {
			t.Errorf("propose while forming: %v", err)
		}
		if _, err := n.WaitRead(ctx); !errors.Is(err, cluster.ErrNotReady) {
			t.Errorf("read while forming: %v", err)
		}
		cancel()
	}
}

func TestNoClusterWithAnImpostor(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		if id == "n2" { // this peer answers with the identity of n3
			cfg.TLSProvider = c.CA.Identity(t, "n3")
		}
	}
	c.StartAll()
	n := c.Nodes["n1"]
	eventually(t, "n1 says that it does not proceed", func() bool {
		return errors.Is(n.Status().Problem, cluster.ErrNotReady)
	})
	if s := n.Status(); s.Formed {
		t.Error("formed with an impostor")
	}
}

// A peer that lost its data may have voted, so it must not begin again.
func TestWipedPeerIsRefused(t *testing.T) {
	t.Parallel()
	for _, id := range []string{"n1", "n3"} {
		t.Run(id, func(t *testing.T) {
			t.Parallel()
			c := clustertest.New(t, "n1", "n2", "n3")
			c.StartAll()
			c.Leader()
			c.Propose(c.Nodes["n2"], "a")
			was, _, _ := c.Nodes["n2"].Identity()
			c.Stop(id)
			must(t, os.RemoveAll(filepath.Join(c.Dir, id)))
			c.Start(id)
			eventually(t, "the wiped peer says so", func() bool {
				return errors.Is(c.Nodes[id].Status().Problem, cluster.ErrVoterWiped)
			})
			if s := c.Nodes[id].Status(); s.Formed || s.State != cluster.StateForming {
				t.Errorf("wiped peer: %+v", s)
			}
			c.Propose(c.Nodes["n2"], "b")
			if now, _, _ := c.Nodes["n2"].Identity(); now != was {
				t.Error("the cluster's identity changed")
			}
			if id == "n1" {
				return
			}
			c.Stop("n1") // the coordinator repeats that it is ready
			c.Start("n1")
			eventually(t, "the coordinator names the wiped peer", func() bool {
				return errors.Is(c.Nodes["n1"].Status().Problem, cluster.ErrVoterWiped)
			})
		})
	}
}

func TestDataOfAnotherClusterIsRejected(t *testing.T) {
	t.Parallel()
	a, b := clustertest.New(t, "n1", "n2", "n3"), clustertest.New(t, "n1", "n2", "n3")
	for _, c := range []*clustertest.Cluster{a, b} {
		c.StartAll()
		c.Leader()
		c.Propose(c.Nodes["n1"], "x")
		c.WaitInSync()
		c.Stop("n3")
	}
	must(t, os.RemoveAll(filepath.Join(a.Dir, "n3")))
	must(t, os.Rename(filepath.Join(b.Dir, "n3"), filepath.Join(a.Dir, "n3")))
	a.Stop("n1") // n1 repeats that it is ready
	a.Start("n3", "n1")
	eventually(t, "foreign data is reported", func() bool {
		return errors.Is(a.Nodes["n3"].Status().Problem, cluster.ErrForeignData) &&
			errors.Is(a.Nodes["n1"].Status().Problem, cluster.ErrForeignData)
	})
	a.Propose(a.Nodes["n1"], "y") // two of three peers continue
	if a.Nodes["n3"].AppliedIndex() > 0 && a.Journals["n3"].Has("y") {
		t.Error("a foreign peer got our entry")
	}
}

// The problem would stay after the caller has gone, and hide later ones.
func TestForeignCallerDoesNotAffectRunningPeer(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2")
	c.StartAll()
	called := c.Nodes["n2"]
	c.Leader()
	eventually(t, "n2 refuses to form another cluster", func() bool {
		conn, err := c.Nodes["n1"].Membership().Mux().BulkConn(t.Context(), "n2")
		if err != nil {
			return false
		}
		answer, _ := peerpb.NewPeerClient(conn).Form(t.Context(),
			&peerpb.FormRequest{Step: peerpb.FormRequest_STEP_READY, ClusterId: make([]byte, 16), Incarnation: 1})
		return answer.GetVerdict() == peerpb.FormResponse_VERDICT_FOREIGN
	})
	if problem := called.Status().Problem; errors.Is(problem, cluster.ErrForeignData) {
		t.Error(problem)
	}
}

func TestStartRefusesBadDirectories(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1")
	c.StartAll()
	c.Propose(c.Leader(), "x")
	if err := tryStartSecondProcess(c, "n1"); !errors.Is(err, cluster.ErrDirInUse) {
		t.Errorf("second process: %v", err)
	}
	c.StopAll()
	dir := filepath.Join(c.Dir, "n1")
	marker, err := membership.ReadDataDirMarker(dir)
	must(t, err)

	other := &peerpb.Marker{
		Phase:       marker.Phase,
		ClusterId:   marker.ClusterId,
		Incarnation: 1,
		Self:        "n2",
		Peers:       marker.Peers,
	}
	must(t, membership.WriteDataDirMarker(dir, other))
	if err := c.TryStart("n1"); !errors.Is(err, cluster.ErrForeignData) {
		t.Errorf("another peer's data: %v", err)
	}

	must(t, membership.WriteDataDirMarker(dir, marker))
	b, err := os.ReadFile(filepath.Join(dir, membership.DataDirMarkerFile))
	must(t, err)
	b[11]++
	b[11]++
	must(t, durable.Replace(filepath.Join(dir, membership.DataDirMarkerFile), b))
	if err := c.TryStart("n1"); !errors.Is(err, cluster.ErrNewerFormat) {
		t.Errorf("newer marker: %v", err)
	}

	b[11], b[20] = 1, b[20]^1
	must(t, durable.Replace(filepath.Join(dir, membership.DataDirMarkerFile), b))
	if err := c.TryStart("n1"); !errors.Is(err, cluster.ErrCorruptDataDirMarker) {
		t.Errorf("damaged marker: %v", err)
	}

	must(t, os.Remove(filepath.Join(dir, membership.DataDirMarkerFile)))
	if err := c.TryStart("n1"); !errors.Is(err, cluster.ErrForeignData) {
		t.Errorf("Raft data without a marker: %v", err)
	}

	must(t, membership.WriteDataDirMarker(dir, marker))
	must(t, os.Rename(filepath.Join(dir, storage.LogFile), filepath.Join(dir, "kept")))
	if err := c.TryStart("n1"); !errors.Is(err, cluster.ErrRaftDataLost) {
		t.Errorf("marker without Raft data: %v", err)
	}

	must(t, os.Rename(filepath.Join(dir, "kept"), filepath.Join(dir, storage.LogFile)))
	c.Start("n1")
	if _, err := c.Nodes["n1"].WaitRead(context.Background()); err != nil || !c.Journals["n1"].Has("x") {
		t.Errorf("after all that: %v", err)
	}
}

func tryStartSecondProcess(c *clustertest.Cluster, id string) error {
	c.T.Helper()
	sm := c.Journals[id]
	c.Listeners[id] = clustertest.Listen(c.T, "127.0.0.1:0")
	cfg := c.Config(id)
	c.Journals[id] = sm
	n, err := cluster.Start(context.Background(), cfg)
	if err == nil {
		_ = n.Shutdown(context.Background())
	}
	return err
}
