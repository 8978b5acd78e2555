package cluster_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest/journal"
)

// follow reads the commands after an index, a few bytes at a time.
func follow(n *cluster.Node, after uint64) (commands []string, through uint64, err error) {
	for {
		list, next, err := n.Entries(after, 8)
		if err != nil {
			return nil, after, err
		}
		for _, e := range list {
			if e.Index <= after || e.Index > next {
				return nil, after, fmt.Errorf("entry %d is not after %d, up to %d", e.Index, after, next)
			}
			batch, err := e.Commands()
			if err != nil {
				return nil, after, err
			}
			for _, c := range batch {
				commands = append(commands, string(c))
			}
		}
		if next == after {
			return commands, next, nil
		}
		after = next
	}
}

// Every peer returns the same commands: the committed ones, once each, in order. A reader can
// continue at another peer. Compacted commands cause an error, not an empty answer.
func TestEntriesReturnsCommittedCommandsInOrder(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	var want []string
	for i := range 40 {
		want = append(want, fmt.Sprint("command ", i))
		c.Propose(c.Leader(), want[i])
	}
	c.WaitInSync()
	for id, n := range c.Nodes {
		half, at, err := follow(n, 0)
		must(t, err)
		if !slices.Equal(half, want) {
			t.Fatalf("%s: %q", id, half)
		}
		if at != n.Status().AppliedIndex {
			t.Errorf("%s: through %d, applied %d", id, at, n.Status().AppliedIndex)
		}
		list, through, err := n.Entries(at, 1<<20)
		if err != nil || len(list) > 0 || through != at {
			t.Errorf("%s has more after the end: %v, %d, %v", id, list, through, err)
		}
		if _, through, err := n.Entries(at+100, 1<<20); err != nil || through != at+100 {
			t.Errorf("%s, after the end: %d, %v", id, through, err)
		}
	}
	l := c.Leader()
	_, middle, err := l.Entries(0, 100)
	must(t, err)
	c.Propose(c.Leader(), "one more")
	c.WaitInSync()
	var rest []string
	for _, n := range c.Nodes {
		got, _, err := follow(n, middle)
		must(t, err)
		if rest != nil && !slices.Equal(got, rest) {
			t.Fatalf("%q and %q", got, rest)
		}
		rest = got
	}
	must(t, l.Data().Cache.DeleteRange(1, middle+1))
	if _, _, err := l.Entries(middle, 1<<20); !errors.Is(err, cluster.ErrCompacted) {
		t.Errorf("from before the first entry: %v", err)
	}
	if got, _, err := follow(l, middle+1); err != nil || !slices.Equal(got, rest[len(rest)-len(got):]) ||
		len(got) == 0 {
		t.Errorf("from the first entry: %q, %v", got, err)
	}
}

// A seeded directory is a cluster of its own, and other peers can join it. Its log continues with
// higher indexes and terms than the state has.
func TestSeededPeerStartsWithGivenState(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	dir := filepath.Join(c.Dir, "n1")
	seed := cluster.InitialState{
		Dir:           dir,
		ID:            "n1",
		Address:       c.Address("n1"),
		ClusterID:     [16]byte{1, 2},
		Incarnation:   9,
		LogStartIndex: 5000,
		LogStartTerm:  70,
		StateIndex:    12,
		StateTerm:     4,
		State:         journal.Snapshot{Entries: [][]byte{[]byte("a"), []byte("b")}, Index: 12},
	}
	must(t, os.MkdirAll(dir+".seed", 0o700)) // left by an interrupted attempt
	must(t, os.WriteFile(filepath.Join(dir+".seed", "junk"), nil, 0o600))
	for what, bad := range map[string]func(*cluster.InitialState){
		"address":     func(s *cluster.InitialState) { s.Address = "nowhere" },
		"index":       func(s *cluster.InitialState) { s.LogStartIndex = 11 },
		"term":        func(s *cluster.InitialState) { s.LogStartTerm = 3 },
		"incarnation": func(s *cluster.InitialState) { s.Incarnation = 0 },
		"id":          func(s *cluster.InitialState) { s.ID = "" },
	} {
		wrong := seed
		bad(&wrong)
		if err := cluster.CreateDataDirFromState(context.Background(), wrong); !errors.Is(err,
			cluster.ErrInvalidChange) {
			t.Errorf("a wrong %s: %v", what, err)
		}
	}
	failing := seed
	failing.State = failingSnapshot{}
	if err := cluster.CreateDataDirFromState(context.Background(), failing); !errors.Is(err, errSnapshotFails) {
		t.Fatal(err)
	}
	if _, err := os.Stat(dir); !errors.Is(err, os.ErrNotExist) {
		t.Fatal("a part of a data directory is there")
	}
	must(t, cluster.CreateDataDirFromState(context.Background(), seed))
	if err := cluster.CreateDataDirFromState(context.Background(), seed); !errors.Is(err, cluster.ErrDirNotEmpty) {
		t.Fatalf("over data: %v", err)
	}
	c.Start("n1")
	l := c.Leader()
	c.Propose(l, "c")
	if s := l.Status(); s.ClusterID != seed.ClusterID || s.Incarnation != 9 || s.Term <= 70 || s.AppliedIndex <= 5000 ||
		len(s.Members) != 1 {
		t.Errorf("%+v", s)
	}
	if got := c.Journals["n1"].All(); !slices.Equal(got, []string{"a", "b", "c"}) {
		t.Fatalf("%q", got)
	}
}

var errSnapshotFails = errors.New("the disk is full, say")

type failingSnapshot struct{}

func (failingSnapshot) Write(w io.Writer) error {
	_, _ = w.Write(bytes.Repeat([]byte("x"), 1<<20))
	return errSnapshotFails
}
