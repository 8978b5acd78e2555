package cluster

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"
	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/cluster/internal/clustertest/journal"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

// peerWithLog returns a peer that does not run Raft. The test writes and applies its entries.
func peerWithLog(t *testing.T, log raft.LogStore) *Node {
	n := &Node{lifecycle: newLifecycle(testkit.Logger(""))}
	t.Cleanup(n.cancel)
	cache, err := raft.NewLogCache(1, log)
	must(t, err)
	n.raftStores, n.fsm, n.readIndex = &storage.RaftStores{Cache: cache}, raftfsm.New(&journal.FSM{}, n.fail,
		nil), newReadIndexer(n)
	return n
}

func commandAt(index uint64) *raft.Log {
	return &raft.Log{Index: index, Type: raft.LogCommand, Data: raftfsm.EncodeCommands([][]byte{{1}})}
}

// A lower index would allow a stale read. No state machine ever reaches the index of a barrier.
// Rounds overlap, so their commit indexes come in any order.
func TestReadIndexIsTheLastCommand(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(r *rapid.T) {
		log := raft.NewInmemStore()
		n := peerWithLog(t, log)
		last := []uint64{0} // the last command at or below each index
		for _, isCommand := range rapid.SliceOfN(rapid.Bool(), 1, 30).Draw(r, "log") {
			index := uint64(len(last))
			entry, command := commandAt(index), index
			if !isCommand {
				entry.Type, command = raft.LogBarrier, last[index-1]
			}
			must(t, log.StoreLog(entry))
			last = append(last, command)
		}
		passed := uint64(0)
		r.Repeat(map[string]func(*rapid.T){
			"apply": func(*rapid.T) {
				if passed = min(passed+1, uint64(len(last)-1)); last[passed] > n.AppliedIndex() {
					n.fsm.Apply(commandAt(passed))
				}
			},
			"compact": func(*rapid.T) { must(t, log.DeleteRange(0, passed)) },
			"read": func(r *rapid.T) {
				commit := rapid.Uint64Max(uint64(len(last)-1)).Draw(r, "commit")
				want := max(last[commit], n.AppliedIndex())
				if got, err := n.readIndex.lastCommandIndex(commit); got != want || err != nil {
					r.Fatalf("the read index is %d (%v), want %d", got, err, want)
				}
			},
		})
	})
}

// A new leader commits its first entry while a round pauses, and an overlapping round sees that.
// The paused round still has a commit index that may lack acknowledged commands.
func TestReadIndexIsNotOfAPreviousTerm(t *testing.T) {
	t.Parallel()
	log := raft.NewInmemStore()
	must(t, log.StoreLogs([]*raft.Log{{Index: 1, Term: 1}, {Index: 2, Term: 1}, {Index: 3, Term: 2}}))
	r := peerWithLog(t, log).readIndex
	got, err := r.commitIndexInTerm(2, func() uint64 {
		_, err := r.commitIndexInTerm(2, func() uint64 { return 3 })
		must(t, err)
		return 1
	})
	if !errors.Is(err, ErrNotReady) {
		t.Errorf("the paused round continues with the commit index %d (%v)", got, err)
	}
}

// unreadableLog answers every read with the error of get.
type unreadableLog struct {
	raft.LogStore
	get func() error
}

func (l unreadableLog) GetLog(uint64, *raft.Log) error { return l.get() }

func TestReadIndexCoversASnapshotTakenMeanwhile(t *testing.T) {
	t.Parallel()
	var n *Node
	n = peerWithLog(t, unreadableLog{get: func() error {
		n.fsm.Apply(commandAt(4))
		return raft.ErrLogNotFound
	}})
	if got, err := n.readIndex.lastCommandIndex(5); got != 4 || err != nil || n.Err() != nil {
		t.Errorf("the read index is %d (%v, %v), want 4", got, err, n.Err())
	}
}

func TestReadIndexOfADamagedLogStopsThePeer(t *testing.T) {
	t.Parallel()
	damage := errors.New("damaged")
	n := peerWithLog(t, unreadableLog{get: func() error { return damage }})
	if _, err := n.readIndex.lastCommandIndex(5); !errors.Is(err, damage) || !errors.Is(n.Err(), damage) {
		t.Errorf("the read ends with %v, and the peer with %v", err, n.Err())
	}
}

func TestReadIndexNeedsRaft(t *testing.T) {
	t.Parallel()
	if _, err := peerWithLog(t, nil).readIndex.quorumChecks.joinNextBatch(t.Context()); !errors.Is(err, ErrNotReady) {
		t.Errorf("a round before the cluster has formed: %v", err)
	}
}

func TestReadIndexMustBeApplied(t *testing.T) {
	t.Parallel()
	n := peerWithLog(t, nil)
	n.fsm.Apply(commandAt(4))
	must(t, n.waitApplied(t.Context(), 4))
	gone, cancel := context.WithCancel(t.Context())
	cancel()
	if err := n.waitApplied(gone, 5); !errors.Is(err, ErrNotReady) {
		t.Errorf("the caller has left: %v", err)
	}
	n.cancel()
	if err := n.waitApplied(t.Context(), 5); !errors.Is(err, ErrStopped) {
		t.Errorf("the peer has stopped: %v", err)
	}
}

// A round that began before a read could miss a write that was acknowledged in between.
func TestReadIndexIsOfALaterRound(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		begun, release := make(chan struct{}, 4), make(chan struct{})
		g := newReadIndexBatcher(peerWithLog(t, nil), func(context.Context) (uint64, error) {
			begun <- struct{}{}
			number := uint64(len(begun))
			<-release
			return number, nil
		})
		var got [4]uint64
		for i := range got {
			go func() { got[i], _ = g.joinNextBatch(t.Context()) }()
			synctest.Wait()
		}
		close(release)
		synctest.Wait()
		// Two rounds overlap. The callers that wait meanwhile share the third.
		if want := [4]uint64{1, 2, 3, 3}; got != want {
			t.Errorf("the callers got the rounds %v, want %v", got, want)
		}
	})
}

func TestLearnersDoNotCount(t *testing.T) {
	t.Parallel()
	conf := raft.Configuration{Servers: []raft.Server{
		{ID: "a", Suffrage: raft.Voter},
		{ID: "b", Suffrage: raft.Voter},
		{ID: "c", Suffrage: raft.Voter},
		{ID: "l", Suffrage: raft.Nonvoter},
		{ID: "s", Suffrage: raft.Staging},
	}}
	v := newVoteTally(conf, "a")
	if v.hasQuorum() || len(v.pendingVoters) != 2 {
		t.Fatalf("%+v", v)
	}
	v.countAnswer("l", true)
	v.countAnswer("s", true)
	v.countAnswer("a", true) // the peer's own vote counts only once
	v.countAnswer("x", true)
	if v.hasQuorum() {
		t.Error("won without a voter")
	}
	v.countAnswer("b", false)
	v.countAnswer("b", true) // only the first answer of a voter counts
	if v.hasQuorum() || v.isQuorumImpossible() {
		t.Errorf("after one no: %+v", v)
	}
	v.countAnswer("c", true)
	if !v.hasQuorum() {
		t.Error("two of three is a majority")
	}
	if w := newVoteTally(conf, "l"); w.yesVotes != 0 || w.votesNeeded != 2 {
		t.Errorf("a learner's own tally: %+v", w)
	}
	w := newVoteTally(conf, "a")
	w.countAnswer("b", false)
	w.countAnswer("c", false)
	if !w.isQuorumImpossible() {
		t.Error("two of three said no")
	}
}
