package cluster

import (
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// leaderNotifier tells the other parts of the node when leadership changes. It never makes the library wait:
// when the buffer is full, an observation is dropped. That is safe, because an observation only
// says that the receiver should look again.
type leaderNotifier struct {
	observations chan raft.Observation
	observer     *raft.Observer

	// Numbers of elections in which this peer was a candidate, and of leaders that it learned of.
	electionCount, leaderChanges atomic.Uint64

	mu          sync.Mutex    // guards the fields below
	changed     chan struct{} // closed and replaced at each change
	isLeader    bool
	subscribers []chan bool
	closed      bool
}

func newLeaderNotifier() *leaderNotifier {
	h := &leaderNotifier{observations: make(chan raft.Observation, 64), changed: make(chan struct{})}
	h.observer = raft.NewObserver(h.observations, false, func(o *raft.Observation) bool {
		// The library calls this for each observation, so none is missed here.
		switch seen := o.Data.(type) {
		case raft.RaftState:
			if seen == raft.Candidate {
				h.electionCount.Add(1)
			}
			return true
		case raft.LeaderObservation:
			if seen.LeaderID != "" {
				h.leaderChanges.Add(1)
			}
			return true
		}
		return false
	})
	return h
}

func (h *leaderNotifier) register(r *raft.Raft) {
	r.RegisterObserver(h.observer)
	select {
	// This covers changes that happened before the observer was registered.
	case h.observations <- raft.Observation{}:
	default:
	}
}

func (h *leaderNotifier) deregister(r *raft.Raft) { r.DeregisterObserver(h.observer) }

func (h *leaderNotifier) publish(_ string, isLeader bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	close(h.changed)
	h.changed = make(chan struct{})
	if isLeader == h.isLeader {
		return
	}
	h.isLeader = isLeader
	for _, s := range h.subscribers {
		sendReplacingOld(s, isLeader)
	}
}

// sendReplacingOld leaves the newest value in a channel of capacity 1.
func sendReplacingOld(s chan bool, v bool) {
	select {
	case <-s:
	default:
	}
	s <- v
}

// nextChange returns a channel that is closed at the next change of leadership after the call.
func (h *leaderNotifier) nextChange() <-chan struct{} {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.changed
}

func (h *leaderNotifier) closeSubscribers() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.closed = true
	for _, s := range h.subscribers {
		close(s)
	}
	h.subscribers = nil
}

func (h *leaderNotifier) subscribe() <-chan bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	s := make(chan bool, 1)
	if h.closed {
		close(s)
		return s
	}
	if h.isLeader {
		s <- true
	}
	h.subscribers = append(h.subscribers, s)
	return s
}

// LeaderChanges returns a new channel that receives whether this peer leads, each time that this
// changes. The first value is true if this peer leads now. A slow receiver gets only the newest
// value. The channel is closed when the node stops.
func (n *Node) LeaderChanges() <-chan bool { return n.leaderNotifier.subscribe() }
