package membership

import (
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
)

// runIncarnationCheck tells the members from before a recovery, when they come back, that the cluster continues
// without them.
func (ms *Manager) runIncarnationCheck() {
	t := time.NewTicker(max(2*ms.cfg.ElectionTimeout, 100*time.Millisecond))
	defer t.Stop()
	for {
		select {
		case <-ms.ctx.Done():
			return
		case <-t.C:
		}
		if !ms.isRaftRunning.Load() {
			continue
		}
		conf := ms.log.Configuration()
		for _, p := range ms.dataDirMarker.Load().GetSuperseded() {
			// The peer may have been added as a learner before its old data came back.
			if s, back := findServer(conf, p.GetId()); back && s.Suffrage == raft.Voter {
				continue
			}
			_, _ = ms.requestAdmission(ms.ctx, p.GetId(), &peerpb.AdmitRequest{Id: ms.cfg.ID, Scope: ms.ClusterScope()})
		}
	}
}

// handlePeerIncarnation handles the incarnation that the peer from has named. When that incarnation replaced this
// peer's own, this peer must never serve its data again. But an operator's mistake at one peer must
// not end a good cluster:
//
//   - Two incarnations that were recovered independently did not replace each other.
//   - A rehearsal replaces no real cluster.
//   - Learners, and peers that are not members here, are ignored.
//   - A peer that has had a leader for Timing.StableLeaderAfter continues. It remembers the other incarnation
//     durably, and raises an alarm.
//   - A peer that has just started cannot know which of the two clusters is the good one. It stops
//     before it could give old answers, but keeps its data. An operator decides: see RecoverOptions.AllowSuperseded.
func (ms *Manager) handlePeerIncarnation(from string, s *peerpb.Scope) {
	m := ms.dataDirMarker.Load()
	if m.GetPhase() < peerpb.Phase_PHASE_STARTED || string(s.GetClusterId()) != string(m.GetClusterId()) ||
		s.GetIncarnation() <= m.GetIncarnation() || s.GetSucceeds() < m.GetIncarnation() || !ms.isKnownVoter(from) {
		return
	}
	if rehearsal.IsIncarnation(s.GetIncarnation()) && !rehearsal.IsIncarnation(m.GetIncarnation()) {
		return
	}
	ms.formationMu.Lock()
	defer ms.formationMu.Unlock()
	m = proto.Clone(ms.dataDirMarker.Load()).(*peerpb.Marker)
	known := slices.Contains(m.GetApart(), s.GetIncarnation())
	if known || ms.HasHadStableLeader() {
		ms.splitBrainAlarmTicksLeft.Store(splitBrainAlarmDurationTicks)
		ms.alarms.Raise(alarm.PeerSplitBrain,
			fmt.Sprintf("%s was recovered into a cluster of its own (incarnation %d) while this one (incarnation %d) "+
				"kept running, and both serve requests. "+
				"Keep applications away from %s, compare the secrets of both, then stop it. "+
				"If those of %s are not needed: move raft/ out of its data directory, leave audit/ there, start it, "+
				"and re-add it: 'spikectl cluster remove ID', then 'spikectl cluster join ID HOST:PORT'",
				from, s.GetIncarnation(), m.GetIncarnation(), from, from))
		if !known {
			m.Apart = append(m.Apart, s.GetIncarnation())
			if err := ms.saveDataDirMarker(m, m.GetPhase()); err != nil {
				ms.cfg.Logger.Error(
					"failed to write the cluster marker file, which records the data directory's cluster identity",
					"error", err)
			}
		}
		return
	}
	m.SupersededBy, m.Phase = s.GetIncarnation(), peerpb.Phase_PHASE_SUPERSEDED
	// After a failure, the peer learns this again at its next start.
	if err := WriteDataDirMarker(ms.cfg.Dir, m); err != nil {
		ms.cfg.Logger.Error(
			"failed to write the cluster marker file, which records the data directory's cluster identity",
			"error", err)
	}
	ms.dataDirMarker.Store(m) // later writes of the marker keep this
	ms.log.Fail(fmt.Errorf("%w (this peer has incarnation %d, the cluster has %d)",
		ErrIncarnationSuperseded, m.GetIncarnation(), s.GetIncarnation()))
}

// HasHadStableLeader reports whether this peer has had a leader for at least Timing.StableLeaderAfter. From then on it
// continues even if another peer is recovered into a cluster of its own.
func (ms *Manager) HasHadStableLeader() bool {
	return time.Duration(ms.netTicksWithLeader.Load())*ms.membershipCheckInterval() >= ms.cfg.StableLeaderAfter
}

// isKnownVoter reports whether the peer id is a voter, as far as this peer knows.
func (ms *Manager) isKnownVoter(id string) bool {
	s, ok := findServer(ms.effectiveMembers(), id)
	return ok && s.Suffrage == raft.Voter
}

// splitBrainAlarmDurationTicks is how many ticks of runMembershipCheck the alarm stays on after the last message from a
// peer that was recovered into another cluster. That peer repeats its message at each of its own ticks.
const splitBrainAlarmDurationTicks = 10

// tickSplitBrainAlarm counts one tick, and clears the alarm when that peer has been silent for
// splitBrainAlarmDurationTicks.
func (ms *Manager) tickSplitBrainAlarm() {
	if left := ms.splitBrainAlarmTicksLeft.Load(); left > 0 &&
		ms.splitBrainAlarmTicksLeft.CompareAndSwap(left, left-1) && left == 1 {
		ms.alarms.Clear(alarm.PeerSplitBrain)
	}
}

// replacedIncarnation returns the highest incarnation that the marker's incarnation replaced.
func replacedIncarnation(m *peerpb.Marker) uint64 {
	if m.GetSucceeds() == 0 && m.GetIncarnation() > 0 {
		return m.GetIncarnation() - 1
	}
	return m.GetSucceeds()
}
