package node

import (
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/internal/wait"
)

const (
	// maxUnappliedEntriesWhenReady is the largest number of committed entries that a ready peer has not applied yet.
	maxUnappliedEntriesWhenReady = 1024
	// maxMissedHeartbeats is the longest time since the last contact with the leader, in heartbeats.
	maxMissedHeartbeats = 4
)

var errRaftStalled = errors.New("the Raft loop is stalled")

// checkLiveness returns an error if this peer has stalled permanently: see cluster.Node.CheckAlive. It never
// depends on keys, a leader or other peers, because a cluster that starts would then kill itself.
func (n *Node) checkLiveness() error {
	if n.cluster.CheckAlive() != nil {
		return errRaftStalled // the log has the details
	}
	return nil
}

// checkReadiness returns nil if clients should use this peer, and otherwise a short reason.
func (n *Node) checkReadiness() error {
	if n.cluster.Err() != nil { // the state of the cluster changes only a moment later
		return errors.New("not ready: stopped")
	}
	leaving, _ := n.DrainState()
	return evaluateReadiness(n.cluster.Status(), leaving, n.store.Sealed(), n.auditLog.Err() != nil,
		n.identitySource.CheckSVIDValid(n.now()) != nil, maxMissedHeartbeats*n.cfg.Cluster.HeartbeatTimeout)
}

// readinessText says in a few words whether clients should use this peer.
func (n *Node) readinessText() string {
	if err := n.checkReadiness(); err != nil {
		return err.Error()
	}
	return "serving"
}

func evaluateReadiness(
	s cluster.Status, draining, sealed, auditFailed, noIdentity bool, maxLeaderSilence time.Duration,
) error {
	member := s.State == cluster.StateLeader || s.State == cluster.StateFollower
	switch {
	case noIdentity: // clients refuse it
		return errors.New("not ready: no identity")
	case s.State == cluster.StateCandidate || member && s.Leader == "":
		return errors.New("not ready: no leader")
	case !member:
		return fmt.Errorf("not ready: %s", s.State)
	case draining:
		return errors.New("not ready: draining")
	case sealed:
		return errors.New("not ready: sealed")
	case auditFailed:
		return errors.New("not ready: audit log failed")
	case s.State == cluster.StateFollower && (s.SinceLeaderContact < 0 || s.SinceLeaderContact > maxLeaderSilence):
		return errors.New("not ready: no recent contact with the leader")
	case s.UnappliedEntries > maxUnappliedEntriesWhenReady:
		return errors.New("not ready: lagging behind the leader")
	}
	return nil
}

// failureToleranceCheckInterval is the time between two observations. cachedValueTTL is the age up to which an
// observation is exported, because an observation may take some seconds.
const (
	failureToleranceCheckInterval = 5 * time.Second
	cachedValueTTL                = 30 * time.Second
)

// cachedValue holds the latest observation. It is safe for concurrent use.
type cachedValue[T any] struct {
	mu        sync.Mutex // guards the fields below
	updatedAt time.Time
	value     T
}

func (l *cachedValue[T]) set(now time.Time, v T) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.updatedAt, l.value = now, v
}

// getIfFresh returns the latest observation, unless it is older than cachedValueTTL.
func (l *cachedValue[T]) getIfFresh(now time.Time) (T, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.value, !l.updatedAt.IsZero() && now.Sub(l.updatedAt) <= cachedValueTTL
}

// runFailureToleranceMonitor keeps the failure tolerance, which only the leader can observe, up to date.
func (n *Node) runFailureToleranceMonitor() {
	for {
		if tolerance, err := n.cluster.FailureTolerance(); err == nil {
			n.tolerablePeerFailures.set(n.now(), tolerance)
		} else {
			n.tolerablePeerFailures.set(time.Time{}, 0)
		}
		if !wait.Sleep(n.ctx, failureToleranceCheckInterval) {
			return
		}
	}
}
