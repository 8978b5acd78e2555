package cluster_test

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest/journal"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/cluster/membership"
)

// A power failure while bbolt creates the log's file may leave its length without its pages. A new
// peer then creates the file again. A peer that has prepared to form must not.
func TestInterruptedFirstStartIsResumed(t *testing.T) {
	t.Parallel()
	page := os.Getpagesize()
	left := map[string][]byte{"nothing": {}, "zeros": make([]byte, 4*page), "one page": make([]byte, page)}
	c := clustertest.New(t, "n1", "n2", "n3")
	i := 0
	for _, b := range left {
		dir := filepath.Join(c.Dir, c.Peers[i].ID)
		must(t, os.MkdirAll(dir, 0o700))
		must(t, os.WriteFile(filepath.Join(dir, storage.LogFile), b, 0o600))
		i++
	}
	c.StartAll()
	c.Propose(c.Leader(), "formed")
	c.WaitInSync()
	id := c.Peers[0].ID
	c.Stop(id)
	path := filepath.Join(c.Dir, id, storage.LogFile)
	for what, b := range left {
		must(t, os.WriteFile(path, b, 0o600))
		err := c.TryStart(id)
		var corrupt *cluster.CorruptLogError
		if !errors.As(err, &corrupt) && !errors.Is(err, cluster.ErrRaftDataLost) {
			t.Fatalf("a peer of a cluster started with %s for its log: %v", what, err)
		}
		if now, err := os.ReadFile(path); len(b) > 0 && (err != nil || !bytes.Equal(now, b)) {
			t.Errorf("%s: the file was changed (%v)", what, err)
		}
	}
	// A prepared peer must not start either, because its file had been complete.
	other := t.TempDir()
	must(t, membership.WriteDataDirMarker(other, &peerpb.Marker{
		Phase:       peerpb.Phase_PHASE_PREPARED,
		ClusterId:   make([]byte, 16),
		Incarnation: 1,
		Self:        "n9",
		Peers:       []*peerpb.Member{{Id: "n9", Address: "a:1"}},
	}))
	must(t, os.WriteFile(filepath.Join(other, storage.LogFile), left["zeros"], 0o600))
	cfg := cluster.Config{
		ID:            "n9",
		Dir:           other,
		Listener:      clustertest.Listen(t, "127.0.0.1:0"),
		InitialVoters: []cluster.Peer{{ID: "n9", Address: "a:1"}},
		TLSProvider:   c.CA.Identity(t, "n9"),
		StateMachine:  &journal.FSM{},
	}
	var corrupt *cluster.CorruptLogError
	if _, err := cluster.Start(context.Background(), cfg); !errors.As(err, &corrupt) {
		t.Errorf("a prepared peer started with zeros for its log: %v", err)
	}
	// A file with anything but zeros is not created again.
	odd := t.TempDir()
	must(t, os.WriteFile(filepath.Join(odd, storage.LogFile), append(make([]byte, 4*page), 1), 0o600))
	cfg.Dir, cfg.Listener = odd, clustertest.Listen(t, "127.0.0.1:0")
	if _, err := cluster.Start(context.Background(), cfg); !errors.As(err, &corrupt) {
		t.Errorf("a new peer started with something for its log: %v", err)
	}
}
