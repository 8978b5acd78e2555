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
	// readyLag is the largest number of committed entries that a ready peer has not applied yet.
	readyLag = 1024
	// readyContact is the longest time since the last contact with the leader, in heartbeats.
	readyContact = 4
)

var errStuck = errors.New("stands still")

// live returns an error if this peer has stalled permanently: see cluster.Node.Alive. It never
// depends on keys, a leader or other peers, because a cluster that starts would then kill itself.
func (n *Node) live() error {
	if n.cluster.Alive() != nil {
		return errStuck // the log has the details
	}
	return nil
}

// ready returns nil if clients should use this peer, and otherwise a short reason.
func (n *Node) ready() error {
	if n.cluster.Err() != nil { // the state of the cluster changes only a moment later
		return errors.New("not ready: stopped")
	}
	leaving, _ := n.Draining()
	return readiness(n.cluster.Status(), leaving, n.store.Sealed(), n.audit.Err() != nil, n.source.Check(n.now()) != nil, readyContact*n.cfg.Heartbeat)
}

// readyText says in a few words whether clients should use this peer.
func (n *Node) readyText() string {
	if err := n.ready(); err != nil {
		return err.Error()
	}
	return "serving"
}

func readiness(s cluster.Status, draining, sealed, unaudited, stranger bool, contact time.Duration) error {
	member := s.State == cluster.Leads || s.State == cluster.Follower
	switch {
	case stranger: // clients refuse it
		return errors.New("not ready: no identity")
	case s.State == cluster.Candidate || member && s.Leader == "":
		return errors.New("not ready: no leader")
	case !member:
		return fmt.Errorf("not ready: %s", s.State)
	case draining:
		return errors.New("not ready: draining")
	case sealed:
		return errors.New("not ready: sealed")
	case unaudited:
		return errors.New("not ready: no audit")
	case s.State == cluster.Follower && (s.LastContact < 0 || s.LastContact > contact):
		return errors.New("not ready: no word from the leader")
	case s.Lag > readyLag:
		return errors.New("not ready: behind")
	}
	return nil
}

// lookEvery is the time between two observations. lookAge is the age up to which an observation
// is exported, because an observation may take some seconds.
const (
	lookEvery = 5 * time.Second
	lookAge   = 30 * time.Second
)

// look holds the latest observation. It is safe for concurrent use.
type look[T any] struct {
	mu sync.Mutex // guards the fields below
	at time.Time
	of T
}

func (l *look[T]) set(now time.Time, v T) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.at, l.of = now, v
}

// recent returns the latest observation, unless it is older than lookAge.
func (l *look[T]) recent(now time.Time) (T, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.of, !l.at.IsZero() && now.Sub(l.at) <= lookAge
}

// runWatch keeps the failure tolerance, which only the leader can observe, up to date.
func (n *Node) runWatch() {
	for {
		if tolerance, err := n.cluster.Tolerance(); err == nil {
			n.tolerance.set(n.now(), tolerance)
		} else {
			n.tolerance.set(time.Time{}, 0)
		}
		if !wait.Sleep(n.ctx, lookEvery) {
			return
		}
	}
}
