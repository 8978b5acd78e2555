package membership

import (
	"context"
	"time"

	"github.com/hashicorp/raft"
)

// This file removes dead members after Config.DeadMemberTimeout. It is off by default, for two reasons. A
// peer that comes back after a long repair would have to be added again. And a cluster that loses
// peers one by one would shrink silently, until it cannot lose another one.
//
// Only the leader removes members. It counts only what it has seen itself since it began to lead,
// on the monotonic clock. It removes one member at a time, and keeps at least Config.MinVotersAfterCleanup
// voters. It uses Remove, which asks whether a majority of the remaining voters is alive.

// runDeadMemberCleanup checks the members until this peer stops.
func (ms *Manager) runDeadMemberCleanup() {
	if ms.cfg.DeadMemberTimeout <= 0 {
		return
	}
	every := min(max(ms.cfg.DeadMemberTimeout/20, 50*time.Millisecond), 10*time.Second)
	t := time.NewTicker(every)
	defer t.Stop()
	gap := 4*every + 4*ms.cfg.PeerProbeTimeout
	seen := contactTracker{maxUpdateInterval: gap, minVoters: ms.cfg.MinVotersAfterCleanup}
	for {
		select {
		case <-ms.ctx.Done():
			return
		case <-t.C:
		}
		term := ms.log.LeaderTerm()
		if term == 0 {
			seen = contactTracker{maxUpdateInterval: gap, minVoters: ms.cfg.MinVotersAfterCleanup}
			continue
		}
		conf := ms.log.Configuration()
		alive := ms.log.ReachableMembers(ms.ctx, conf.Servers)
		id, silent := seen.update(conf, ms.cfg.ID, term, alive, time.Now())
		if id == "" || silent < ms.cfg.DeadMemberTimeout {
			continue
		}
		ctx, cancel := context.WithTimeout(ms.ctx, ms.cfg.RequestTimeout)
		ms.cfg.Logger.Warn("removing a member that has been unreachable for too long", "id", id, "silent", silent)
		err := ms.cfg.RemoveDeadMember(ctx, id, silent)
		cancel()
		if err != nil {
			ms.cfg.Logger.Warn("failed to remove a dead member; retrying", "id", id, "error", err)
		}
	}
}

// contactTracker records when a leader last saw each other member, since it began to lead.
type contactTracker struct {
	// A longer pause between two updates means that this peer itself was stopped, so it starts again.
	maxUpdateInterval time.Duration
	minVoters         int // number of voters that must stay
	term              uint64
	updatedAt         time.Time
	lastSeen          map[raft.ServerID]time.Time
}

// update records the members that are alive at now. Among the members that may be removed, it returns
// the one that has been silent longest. A member that must stay does not protect the others.
func (s *contactTracker) update(
	conf raft.Configuration, self string, term uint64, alive map[string]bool, now time.Time,
) (id string, silentFor time.Duration) {
	anew := s.term != term || now.Sub(s.updatedAt) > s.maxUpdateInterval
	last := make(map[raft.ServerID]time.Time)
	for _, m := range conf.Servers {
		if string(m.ID) == self {
			continue
		}
		at, known := s.lastSeen[m.ID]
		if alive[string(m.ID)] || !known || anew {
			at = now
		}
		last[m.ID] = at
		if d := now.Sub(at); d > silentFor && canRemoveMember(conf, string(m.ID), s.minVoters) {
			id, silentFor = string(m.ID), d
		}
	}
	s.term, s.updatedAt, s.lastSeen = term, now, last
	return id, silentFor
}

// canRemoveMember reports whether enough voters stay when the member id is removed.
func canRemoveMember(conf raft.Configuration, id string, minVoters int) bool {
	voters := 0
	for _, m := range conf.Servers {
		if m.Suffrage == raft.Voter && string(m.ID) != id {
			voters++
		}
	}
	s, _ := findServer(conf, id)
	return s.Suffrage != raft.Voter || voters >= minVoters
}
