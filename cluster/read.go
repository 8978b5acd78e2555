package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/internal/metrics"
)

// WaitRead waits until a read from this peer's state machine is linearizable. It returns an index
// that covers every proposal that any peer acknowledged before the call. This peer has applied that
// index.
//
// WaitRead retries, with a new round each time, until ctx ends (Timing.RequestTimeout when ctx has no
// deadline). Errors: ErrNoLeader, ErrNotReady, ErrStopped. The index is valid for this call only:
// do not keep it for another one.
func (n *Node) WaitRead(ctx context.Context) (uint64, error) {
	ctx, cancel := n.withDefaultTimeout(ctx)
	defer cancel()
	for {
		if n.members.IsRemoved() {
			return 0, n.noLeaderError()
		}
		changed := n.leaderNotifier.nextChange()
		index, err := n.readIndex.leaderQueries.joinNextBatch(ctx)
		if err == nil {
			err = n.waitApplied(ctx, index)
			if err == nil {
				failpoint.Hit(failpoint.AfterReadIndexApplied)
				return index, nil
			}
		}
		if n.ctx.Err() != nil {
			return 0, ErrStopped
		}
		pause := time.NewTimer(10 * time.Millisecond)
		select {
		case <-changed:
		case <-pause.C:
		case <-ctx.Done():
		}
		pause.Stop()
		if ctx.Err() != nil {
			if !errors.Is(err, ErrNoLeader) && !errors.Is(err, ErrNotReady) {
				err = fmt.Errorf("%w: %w", ErrNotReady, err)
			}
			return 0, err
		}
	}
}

func (n *Node) waitApplied(ctx context.Context, index uint64) error {
	ch, stop := n.fsm.WaitApplied(index)
	defer stop()
	select {
	case <-ch:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%w: Raft index %d is not applied here yet (at %d): %w",
			ErrNotReady, index, n.AppliedIndex(), context.Cause(ctx))
	case <-n.ctx.Done():
		return ErrStopped
	}
}

// AppliedIndex returns the index of the last command that this peer's state machine has applied. Other
// entries of the log do not count.
func (n *Node) AppliedIndex() uint64 { return n.fsm.AppliedIndex() }

// readIndexer shares read-index rounds among callers. In leaderQueries, this peer asks the leader. In quorumChecks, the
// leader asks the voters.
type readIndexer struct {
	node          *Node
	leaderQueries *readIndexBatcher
	quorumChecks  *readIndexBatcher

	lastTermWithOwnCommit  atomic.Uint64 // latest term in which this peer, as leader, has committed an entry
	wasLastLeaderQuerySlow atomic.Bool   // the last query was slow, although the leader was alive

	slowVoters slowVoterSet // voters

	queryLatency  prometheus.Histogram // time until the leader answered
	failedQueries atomic.Uint64        // queries to the leader that failed

	mu                    sync.Mutex // guards the rest
	lastCommandCache      struct{ commit, lastCommandIndex uint64 }
	isBarrierInFlight     bool   // a barrier is in flight
	maxAwaitedCommitIndex uint64 // greatest committed index that a follower has waited for
}

func newReadIndexer(n *Node) *readIndexer {
	r := &readIndexer{node: n}
	r.queryLatency = metrics.NewLatencyHistogram("spike_raft_read_round_seconds",
		"Duration of this peer's read-index requests; many reads share one.")
	r.leaderQueries = newReadIndexBatcher(n, r.fetchReadIndex)
	r.quorumChecks = newReadIndexBatcher(n, r.confirmLeadership)
	return r
}

// fetchReadIndex gets a read index from the leader.
func (r *readIndexer) fetchReadIndex(ctx context.Context) (uint64, error) {
	begun := time.Now()
	index, err := r.fetchReadIndexOnce(ctx)
	r.queryLatency.Observe(time.Since(begun).Seconds())
	if err != nil {
		r.failedQueries.Add(1)
	}
	half := begun.Add(r.node.quorumRoundTimeout() / 2)
	r.wasLastLeaderQuerySlow.Store(time.Now().After(half) && (err == nil || r.hasLeaderContactSince(half)))
	return index, err
}

// hasLeaderContactSince reports whether a message of the leader has arrived since a time.
func (r *readIndexer) hasLeaderContactSince(since time.Time) bool {
	ra := r.node.raft.Load()
	return ra != nil && ra.LastContact().After(since)
}

// queryTimeout returns the time for one query to the leader. It is short, so that a frozen leader
// does not hold up reads. A distant leader gets three round trips: the query's own, the round in
// flight, and the next one.
func (r *readIndexer) queryTimeout() time.Duration {
	if r.wasLastLeaderQuerySlow.Load() {
		return 3 * r.node.quorumRoundTimeout()
	}
	return r.node.quorumRoundTimeout()
}

func (r *readIndexer) fetchReadIndexOnce(ctx context.Context) (uint64, error) {
	n := r.node
	ctx, cancel := context.WithTimeout(ctx, r.queryTimeout())
	defer cancel()
	if n.isLeader() {
		return r.quorumChecks.joinNextBatch(ctx)
	}
	leader := n.leaderID()
	if leader == "" || leader == n.cfg.ID {
		return 0, n.noLeaderError()
	}
	a, err := n.queryPeer(ctx, leader, readindex.QueryReadIndex)
	switch {
	case errors.Is(err, readindex.NotLeader):
		return 0, fmt.Errorf("%w (%s is no longer the leader)", ErrNoLeader, leader)
	case err != nil:
		return 0, fmt.Errorf("%w: leader %s: %w", ErrNotReady, leader, err)
	}
	return a.ReadIndex, nil
}

func (n *Node) quorumRoundTimeout() time.Duration {
	return max(n.cfg.Timing.HeartbeatTimeout, 200*time.Millisecond)
}

var errNoMajority = fmt.Errorf("%w: no majority of the voters confirmed the leader's term", ErrNotReady)

// confirmLeadership runs one read-index round on the leader. Its result covers everything that was
// acknowledged before the round began:
//
//  1. The leader of term T takes its commit index c. It has committed an entry of T at or below c.
//     So nothing that was committed before T is above c.
//  2. It asks the voters for their terms. A voter's term never falls, and a voter publishes a new
//     term before it sends a vote in it. So a voter that answers T had not voted in a later term
//     when it was asked.
//  3. Suppose that a later leader had committed something before the round began. Then a majority
//     had voted for it by then. Any two majorities share a voter, and that voter would answer with
//     the later term.
func (r *readIndexer) confirmLeadership(ctx context.Context) (uint64, error) {
	n := r.node
	ra := n.raft.Load()
	if ra == nil {
		return 0, ErrNotReady
	}
	term := ra.CurrentTerm()
	if ra.State() != raft.Leader {
		return 0, ErrNoLeader
	}
	commit, err := r.commitIndexInTerm(term, ra.CommitIndex)
	if err != nil {
		return 0, err
	}
	if err := r.pollVoters(ctx, ra, term); err != nil {
		return 0, err
	}
	failpoint.Hit(failpoint.AfterReadIndexConfirmed)
	index, err := r.lastCommandIndex(commit)
	if err != nil {
		return 0, err
	}
	if ra.State() != raft.Leader || ra.CurrentTerm() != term {
		return 0, ErrNoLeader
	}
	return index, nil
}

// commitIndexInTerm returns the leader's commit index, once the leader has committed an entry of term.
//
// All entries after the leader's first entry of its term are of that term too. So the log is read
// once in a term.
func (r *readIndexer) commitIndexInTerm(term uint64, commitIndex func() uint64) (uint64, error) {
	// Load lastTermWithOwnCommit before the commit index, because rounds overlap. Another round's check does not
	// cover a commit index that was taken before that check.
	isReady := r.lastTermWithOwnCommit.Load() == term
	commit := commitIndex()
	if isReady {
		return commit, nil
	}
	var l raft.Log
	err := r.node.raftStores.Cache.GetLog(commit, &l)
	if err != nil && !errors.Is(err, raft.ErrLogNotFound) {
		r.node.fail(err)
	}
	if err != nil || l.Term != term {
		return 0, fmt.Errorf("%w: the leader has not committed in its term %d yet", ErrNotReady, term)
	}
	r.lastTermWithOwnCommit.Store(term)
	return commit, nil
}

// voterPollHedgeDelay is the time after which a round asks the voters that it has spared.
const voterPollHedgeDelay = 5 * time.Millisecond

// pollVoters asks the voters for their term. It returns nil once a majority is in term. This peer counts
// when it is a voter.
//
// It begins with as many voters as it takes, those that answered in time before. When one of them
// does not answer in time, or is in another term, it asks the others, too.
func (r *readIndexer) pollVoters(ctx context.Context, ra *raft.Raft, term uint64) error {
	n := r.node
	votes := newVoteTally(ra.GetConfiguration().Configuration(), n.cfg.ID)
	if votes.hasQuorum() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, n.quorumRoundTimeout())
	defer cancel()
	type answer struct {
		id string
		ok bool
	}
	answers := make(chan answer, len(votes.pendingVoters))
	voters := r.slowVoters.sortSlowLast(votes.pendingVoters)
	asked := 0
	next := func(count int) {
		for range min(count, len(voters)-asked) {
			id := voters[asked]
			asked++
			go func() {
				a, err := n.queryPeer(ctx, id, readindex.QueryTerm)
				answers <- answer{id, err == nil && a.Term == term}
			}()
		}
	}
	next(votes.votesNeeded - votes.yesVotes)
	late := time.NewTimer(voterPollHedgeDelay)
	defer late.Stop()
	for !votes.hasQuorum() {
		if votes.isQuorumImpossible() {
			return errNoMajority
		}
		select {
		case a := <-answers:
			r.slowVoters.set(a.id, !a.ok)
			votes.countAnswer(a.id, a.ok)
			if !a.ok {
				next(1)
			}
		case <-late.C:
			for _, id := range voters[:asked] {
				if votes.pendingVoters[id] {
					r.slowVoters.set(id, true)
				}
			}
			next(len(voters))
		case <-ctx.Done():
			return errNoMajority
		}
	}
	return nil
}

// lastCommandIndex returns an index that every state machine reaches, because elections, barriers and
// configurations make entries that no state machine sees. It returns the greatest index of a
// command at or below commit. It may return a later one that this peer has applied, and which is
// therefore committed.
//
// It searches downwards from commit to the applied index. When an entry in between is missing, a
// snapshot covers it, and the state machine has applied it. Then lastCommandIndex returns the new applied
// index. Applied counts only commands on every peer, even after a restore (see raftfsm). So the
// asking peer reaches the index from any snapshot.
func (r *readIndexer) lastCommandIndex(commit uint64) (uint64, error) {
	applied := r.node.fsm.AppliedIndex()
	if applied >= commit {
		return applied, nil
	}
	r.mu.Lock()
	memo := r.lastCommandCache
	r.mu.Unlock()
	found := uint64(0)
	for i := commit; ; i-- {
		if i == memo.commit && memo.lastCommandIndex >= applied {
			found = memo.lastCommandIndex
			break
		}
		if i <= applied {
			found = applied
			break
		}
		var l raft.Log
		err := r.node.raftStores.Cache.GetLog(i, &l)
		if errors.Is(err, raft.ErrLogNotFound) {
			return r.node.fsm.AppliedIndex(), nil
		}
		if err != nil {
			r.node.fail(err)
			return 0, err
		}
		if l.Type == raft.LogCommand {
			found = i
			break
		}
	}
	r.mu.Lock()
	if commit > r.lastCommandCache.commit {
		r.lastCommandCache.commit, r.lastCommandCache.lastCommandIndex = commit, found
	}
	r.mu.Unlock()
	return found, nil
}

// broadcastCommitIndex tells the followers that index is committed. The library sends the commit index only with
// the next entries, or after the commit timeout. So broadcastCommitIndex adds a barrier when no entry is in flight.
//
// Only one barrier is in flight at a time. If it left before index was committed, another follows.
func (r *readIndexer) broadcastCommitIndex(index uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.maxAwaitedCommitIndex = max(r.maxAwaitedCommitIndex, index)
	ra := r.node.raft.Load()
	if ra == nil || r.isBarrierInFlight || ra.LastIndex() > ra.CommitIndex() || !r.node.pendingFutures.tryAdd() {
		return
	}
	r.isBarrierInFlight = true
	told := ra.CommitIndex()
	go func() {
		defer r.node.pendingFutures.wg.Done()
		_ = r.node.pendingFutures.await(ra.Barrier(time.Second))
		r.mu.Lock()
		r.isBarrierInFlight = false
		wanted := r.maxAwaitedCommitIndex
		r.mu.Unlock()
		if wanted > told {
			r.broadcastCommitIndex(wanted)
		}
	}()
}
