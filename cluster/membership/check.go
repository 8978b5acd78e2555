package membership

import (
	"time"

	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
)

// membershipCheckInterval returns how often a peer checks whether it still belongs to the cluster. A peer with
// data but without a leader asks the other peers, as a joining peer does. The members cannot tell
// it that it was removed, because they exchange Raft's messages only with members.
func (ms *Manager) membershipCheckInterval() time.Duration {
	return max(2*ms.cfg.ElectionTimeout, 100*time.Millisecond)
}

// runMembershipCheck finds out why this peer runs Raft but hears no leader. The peer may have been removed, or
// may hold the data of another cluster.
func (ms *Manager) runMembershipCheck() {
	t := time.NewTicker(ms.membershipCheckInterval())
	defer t.Stop()
	stranger := false // this peer was told that it does not belong, and BlockingProblem has the reason
	move := newAddressAnnouncement()
	if ms.memberListUnverified.Load() {
		ms.refreshReportedMembers()
		ms.memberListUnverified.Store(false)
	}
	for {
		select {
		case <-ms.ctx.Done():
			return
		case <-t.C:
		}
		if !ms.isRaftRunning.Load() {
			continue
		}
		ms.tickSplitBrainAlarm()
		answered := true
		if ms.log.LeaderID() == "" || ms.peerReportedMembers.Load() != nil {
			answered = ms.refreshReportedMembers()
		}
		ms.mux.CloseNonMemberConns()
		if ms.log.LeaderID() != "" {
			ms.netTicksWithLeader.Store(min(ms.netTicksWithLeader.Load()+1,
				2*int64(ms.cfg.StableLeaderAfter/ms.membershipCheckInterval())+2))
			if _, member := findServer(ms.log.Configuration(), ms.cfg.ID); member && stranger {
				ms.setBlockingProblem(nil)
				stranger = false
				if ms.wasRemoved.CompareAndSwap(true, false) {
					ms.cfg.Logger.Info("this peer is a member again: the cluster no longer reports it as removed")
				}
			}
			ms.announceAddress(move)
			continue
		}
		ms.netTicksWithLeader.Store(max(ms.netTicksWithLeader.Load()-1, 0))
		ids := ms.otherIDs(ms.effectiveMembers().Servers)
		if !answered {
			ids = ms.knownPeerIDs()
		}
		s, at, err := ms.queryMembershipStatus(ms.ctx, ids)
		if err != nil || ms.log.LeaderID() != "" {
			continue
		}
		ms.handlePeerIncarnation(at, s.scope())
		switch s.verdict {
		case peerpb.AdmitResponse_VERDICT_NO_MEMBER:
			if ms.wasRemoved.CompareAndSwap(false, true) {
				ms.cfg.Logger.Error("this peer was removed from the cluster and no longer serves requests")
			}
			stranger = true
			ms.setBlockingProblem(ErrRemoved)
		case peerpb.AdmitResponse_VERDICT_FOREIGN, peerpb.AdmitResponse_VERDICT_WRONG_ID,
			peerpb.AdmitResponse_VERDICT_LEVEL:
			stranger = true
			ms.setBlockingProblem(ms.joinRejectionError(s, at))
		}
	}
}
