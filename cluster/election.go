package cluster

import (
	"time"

	"github.com/hashicorp/raft"
)

// adjustElectionTimeout gives candidates more time while no peer wins an election.
//
// A candidate writes its term before it asks for votes. Each voter writes the term, and then its
// vote, before it answers. With slow disks that takes longer than the election timeout, and every
// candidate gives up before it has its votes. So the timeouts double with every second term that
// passes without a leader. A peer that is cut off keeps its timeouts, because a term begins only if a
// majority answers (pre-vote).
func (w *watchdog) adjustElectionTimeout(r *raft.Raft) {
	term := r.CurrentTerm()
	if _, leader := r.LeaderWithID(); leader != "" || w.lastTermWithLeader == 0 {
		w.lastTermWithLeader = term
	}
	t := w.node.cfg.Timing
	slower := time.Duration(1) << min((term-w.lastTermWithLeader)/2, maxElectionTimeoutDoublings)
	conf := r.ReloadableConfig()
	if conf.ElectionTimeout == slower*t.ElectionTimeout {
		return
	}
	if slower > 1 {
		w.node.log.Warn("elections keep timing out, possibly because of slow disks; increasing the election timeout",
			"timeout", slower*t.ElectionTimeout)
	}
	conf.ElectionTimeout, conf.HeartbeatTimeout = slower*t.ElectionTimeout, slower*t.HeartbeatTimeout
	if err := r.ReloadConfig(conf); err != nil {
		w.node.log.Error("failed to change the election timeout of Raft", "error", err)
	}
}

// maxElectionTimeoutDoublings limits the timeouts to eight times the configured ones.
const maxElectionTimeoutDoublings = 3
