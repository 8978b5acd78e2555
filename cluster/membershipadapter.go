package cluster

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
	"github.com/spike-ha/spike-ha/cluster/membership"
	"github.com/spike-ha/spike-ha/internal/wait"
)

// membershipAdapter implements membership.RaftNode: the log as package membership uses it.
type membershipAdapter struct{ node *Node }

func (l membershipAdapter) Start() error     { return l.node.startRaft() }
func (l membershipAdapter) LeaderID() string { return l.node.leaderID() }
func (l membershipAdapter) Fail(err error)   { l.node.fail(err) }

func (l membershipAdapter) LeaderTerm() (term uint64) {
	if !l.node.isLeader() {
		return 0
	}
	return l.node.raft.Load().CurrentTerm()
}

func (l membershipAdapter) Configuration() raft.Configuration {
	r := l.node.raft.Load()
	if r == nil {
		return raft.Configuration{}
	}
	return r.GetConfiguration().Configuration()
}

func (l membershipAdapter) LastPosition() membership.LogPosition {
	r := l.node.raft.Load()
	if r == nil {
		return membership.LogPosition{}
	}
	return lastPositionFromStats(r.Stats())
}

// lastPositionFromStats reads the end of the log from the library's statistics. The log may be empty, or end
// before the snapshot.
func lastPositionFromStats(stats map[string]string) membership.LogPosition {
	read := func(of string) (p membership.LogPosition) {
		p.Term, _ = strconv.ParseUint(stats[of+"_term"], 10, 64)
		p.Index, _ = strconv.ParseUint(stats[of+"_index"], 10, 64)
		return p
	}
	log, snapshot := read("last_log"), read("last_snapshot")
	if log.Index > snapshot.Index {
		return log
	}
	return snapshot
}

func (l membershipAdapter) ConfirmLeadership(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 2*l.node.quorumRoundTimeout())
	defer cancel()
	_, err := l.node.readIndex.quorumChecks.joinNextBatch(ctx)
	return err
}

func (l membershipAdapter) Transfer(ctx context.Context, targetID string) error {
	return l.node.TransferLeadership(ctx, targetID)
}

// ConfigurationIndex finds the newest configuration in the log. The library does not report its
// index: the index of its future is always 0, and its statistics do not have it.
func (l membershipAdapter) ConfigurationIndex() (index uint64, committed bool, err error) {
	n, r := l.node, l.node.raft.Load()
	for i := r.LastIndex(); i > 0; i-- {
		var e raft.Log
		err := n.raftStores.Cache.GetLog(i, &e)
		if errors.Is(err, raft.ErrLogNotFound) {
			break
		}
		if err != nil {
			n.fail(err)
			return 0, false, err
		}
		if e.Type == raft.LogConfiguration {
			return i, i <= r.CommitIndex(), nil
		}
	}
	list, err := n.storageGuard.Snapshots().List()
	if err != nil {
		return 0, false, fmt.Errorf("%w: %w", ErrNotReady, err)
	}
	if len(list) == 0 || list[0].ConfigurationIndex == 0 {
		return 0, false, fmt.Errorf("%w: the current Raft configuration is not in the log", ErrNotReady)
	}
	return list[0].ConfigurationIndex, true, nil
}

// membershipChangeTimeout bounds the time until the library accepts a change, not the time until the commit.
const membershipChangeTimeout = 5 * time.Second

// ChangeConfiguration implements membership.RaftNode. An error other than ErrUnknownOutcome means that nothing was
// changed.
func (l membershipAdapter) ChangeConfiguration(
	ctx context.Context, op raft.ConfigurationChangeCommand, s raft.Server, index uint64,
) error {
	n, r := l.node, l.node.raft.Load()
	if !n.pendingFutures.tryAdd() {
		return fmt.Errorf("%w: this peer is shutting down", ErrNotReady)
	}
	var f raft.IndexFuture
	switch op {
	case raft.AddVoter:
		f = r.AddVoter(s.ID, s.Address, index, membershipChangeTimeout)
	case raft.AddNonvoter:
		f = r.AddNonvoter(s.ID, s.Address, index, membershipChangeTimeout)
	case raft.DemoteVoter:
		f = r.DemoteVoter(s.ID, index, membershipChangeTimeout)
	default:
		f = r.RemoveServer(s.ID, index, membershipChangeTimeout)
	}
	done := make(chan error, 1)
	go func() {
		defer n.pendingFutures.wg.Done()
		done <- n.pendingFutures.await(f)
	}()
	select {
	case err := <-done:
		switch {
		case err == nil:
			return nil
		case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipTransferInProgress),
			errors.Is(err, raft.ErrEnqueueTimeout):
			return fmt.Errorf("%w: this peer is not the leader", ErrNoLeader)
		case errors.Is(err, raft.ErrLeadershipLost), errors.Is(err, raft.ErrRaftShutdown),
			errors.Is(err, raft.ErrAbortedByRestore):
			return fmt.Errorf("%w: %w", ErrUnknownOutcome, err)
		}
		// The library returns all other errors before it stores anything. Either the configuration
		// changed since the caller read it, or the requested configuration is not allowed.
		return fmt.Errorf("%w: %w", ErrChangeInProgress, err)
	case <-ctx.Done():
		return fmt.Errorf("%w: %w", ErrUnknownOutcome, context.Cause(ctx))
	}
}

// maxPromotionLagEntries is how many entries a learner may lack when it becomes a voter. An election may have
// to wait until the new voter has them.
const maxPromotionLagEntries = 64

// CheckCaughtUp checks twice that the learner is near the commit index. At the second check, the learner
// must have applied everything that was committed at the first check. Without this, an empty
// learner would pass in a young cluster.
func (l membershipAdapter) CheckCaughtUp(ctx context.Context, id string) error {
	n, r := l.node, l.node.raft.Load()
	first, err := n.readIndex.lastCommandIndex(r.CommitIndex())
	if err != nil {
		return err
	}
	behind := func(applied, commit uint64) error {
		return &membership.NotCaughtUpError{
			ID:           id,
			AppliedIndex: applied,
			CommitIndex:  commit,
			MaxLag:       maxPromotionLagEntries,
		}
	}
	applied, err := n.fetchAppliedIndex(ctx, r.CurrentTerm(), id)
	if err != nil {
		return fmt.Errorf("%w: %w", behind(0, first), err)
	}
	if applied+maxPromotionLagEntries < first {
		return behind(applied, first)
	}
	deadline := time.Now().Add(max(n.cfg.Timing.HeartbeatTimeout, 100*time.Millisecond))
	retry := backoff.ExponentialBackOff{InitialInterval: 5 * time.Millisecond, MaxInterval: time.Second, Multiplier: 2}
	for {
		commit, err := n.readIndex.lastCommandIndex(r.CommitIndex())
		if err != nil {
			return err
		}
		if applied, err = n.fetchAppliedIndex(ctx, r.CurrentTerm(), id); err != nil {
			return fmt.Errorf("%w: %w", behind(applied, commit), err)
		}
		if applied >= first && applied+maxPromotionLagEntries >= commit {
			return nil
		}
		if time.Now().After(deadline) {
			return behind(applied, commit)
		}
		n.readIndex.broadcastCommitIndex(commit) // an idle follower learns the commit index late
		if !wait.Sleep(ctx, retry.NextBackOff()) {
			return behind(applied, commit)
		}
	}
}

// ReachableMembers asks all members at the same time. It waits for the slowest answer, up to
// peerProbeTimeout.
func (l membershipAdapter) ReachableMembers(ctx context.Context, members []raft.Server) map[string]bool {
	n := l.node
	ctx, cancel := context.WithTimeout(ctx, n.peerProbeTimeout())
	defer cancel()
	alive := make(map[string]bool)
	r := n.raft.Load()
	if r == nil {
		return alive
	}
	term := r.CurrentTerm()
	var mu sync.Mutex // guards alive
	var wg sync.WaitGroup
	for _, m := range members {
		id := string(m.ID)
		wg.Go(func() {
			if id != n.cfg.ID {
				if _, err := n.fetchAppliedIndex(ctx, term, id); err != nil {
					return
				}
			}
			mu.Lock()
			defer mu.Unlock()
			alive[id] = true
		})
	}
	wg.Wait()
	return alive
}

func (n *Node) peerProbeTimeout() time.Duration { return n.dialTimeout() + n.quorumRoundTimeout() }

// fetchAppliedIndex returns the index that a peer has applied. It fails when the peer is not in the given
// term.
func (n *Node) fetchAppliedIndex(ctx context.Context, term uint64, id string) (applied uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, n.peerProbeTimeout())
	defer cancel()
	a, err := n.queryPeer(ctx, id, readindex.QueryTerm)
	switch {
	case err != nil:
		return 0, fmt.Errorf("peer %s: %w", id, err)
	case a.Term != term:
		return 0, fmt.Errorf("peer %s is in Raft term %d, not %d", id, a.Term, term)
	}
	return a.AppliedIndex, nil
}
