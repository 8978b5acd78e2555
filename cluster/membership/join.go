package membership

import (
	"context"
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
)

// This file lets a peer join a formed cluster.
//
//  1. An empty peer asks the peers that it knows whether it is a member.
//  2. The leader answers from its configuration, after a read-index round. The peer may join only
//     as a learner. With Config.AutoJoinIDPattern, the leader may add it now: see autoadd.go.
//  3. The peer writes the cluster's identity into a durable marker, and starts Raft without a
//     configuration.
//  4. The leader, which has been trying to reach the peer, sends it the log.
//
// An empty peer that is a voter has lost its data, and perhaps a vote. It stays out until an
// operator removes it and adds it again.

// admissionAnswer is the leader's answer about a peer's membership.
type admissionAnswer struct {
	verdict             peerpb.AdmitResponse_Verdict
	clusterID           []byte
	incarnation         uint64
	members             []*peerpb.Member
	formatLevel         uint32
	replacedIncarnation uint64
	logPosition         *peerpb.Position
}

func (s admissionAnswer) scope() *peerpb.Scope {
	return &peerpb.Scope{ClusterId: s.clusterID, Incarnation: s.incarnation, Succeeds: s.replacedIncarnation}
}

// queryMembershipStatus asks the given peers, one after the other, until it gets an answer.
func (ms *Manager) queryMembershipStatus(
	ctx context.Context, ids []string,
) (s admissionAnswer, responderID string, err error) {
	req := &peerpb.AdmitRequest{Id: ms.cfg.ID, Scope: ms.ClusterScope(), Address: ms.cfg.AdvertiseAddress}
	if ms.cfg.FormatLevels != nil {
		req.Level, _ = ms.cfg.FormatLevels()
	}
	err = fmt.Errorf("%w: no other peer is known through which to join the cluster", mux.ErrNotReady)
	for _, id := range ids {
		resp, askErr := ms.requestAdmission(ctx, id, req)
		if askErr == nil && resp.GetVerdict() != peerpb.AdmitResponse_VERDICT_UNKNOWN {
			return admissionAnswer{
				resp.GetVerdict(), resp.GetClusterId(), resp.GetIncarnation(), resp.GetMembers(),
				resp.GetLevel(), resp.GetSucceeds(), resp.GetPosition(),
			}, id, nil
		}
		if askErr == nil {
			askErr = fmt.Errorf("%w: peer %s cannot confirm the membership without a leader", mux.ErrNotReady, id)
		}
		err = askErr
	}
	return admissionAnswer{}, "", err
}

func (ms *Manager) requestAdmission(
	ctx context.Context, id string, req *peerpb.AdmitRequest,
) (*peerpb.AdmitResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, ms.mux.DialTimeout+time.Second)
	defer cancel()
	conn, err := ms.mux.BulkConn(ctx, id)
	if err != nil {
		return nil, fmt.Errorf("%w: peer %s: %w", mux.ErrNotReady, id, err)
	}
	resp, err := peerpb.NewPeerClient(conn).Admit(ctx, req)
	if err != nil {
		return nil, fmt.Errorf("%w: peer %s: %w", mux.ErrNotReady, id, err)
	}
	return resp, nil
}

// tryJoinCluster asks to join the cluster. An error names the obstacle.
func (ms *Manager) tryJoinCluster(ctx context.Context) error {
	s, at, err := ms.queryMembershipStatus(ctx, ms.knownPeerIDs())
	if err != nil {
		return err
	}
	switch s.verdict {
	case peerpb.AdmitResponse_VERDICT_LEARNER:
	case peerpb.AdmitResponse_VERDICT_VOTER:
		if ms.canAutoJoin(ms.cfg.ID) {
			return &remoteError{
				ErrVoterWiped,
				fmt.Sprintf("cluster %x: this peer lost its data, and it may have voted there. "+
					"It rejoins automatically after you run 'spikectl cluster remove %s' against a healthy peer",
					s.clusterID, ms.cfg.ID),
			}
		}
		return fmt.Errorf("cluster %x: %w", s.clusterID, ErrVoterWiped)
	case peerpb.AdmitResponse_VERDICT_NO_MEMBER:
		if ms.cfg.ColdStart {
			return fmt.Errorf("cluster %x: %w: %s adds it automatically if that cluster was just restored; "+
				"otherwise run 'spikectl cluster join %s HOST:PORT'", s.clusterID, ErrNotAdmitted,
				ms.cfg.InitialVoters[0].ID,
				ms.cfg.ID)
		}
		return fmt.Errorf(
			"cluster %x: %w: it joins after you run 'spikectl cluster join %s HOST:PORT' against a healthy peer",
			s.clusterID, ErrNotAdmitted, ms.cfg.ID)
	default:
		return ms.joinRejectionError(s, at)
	}
	if len(s.clusterID) != 16 || s.incarnation == 0 || len(s.members) == 0 {
		return fmt.Errorf("%w: peer %s did not report its cluster id", mux.ErrNotReady, at)
	}
	ms.formationMu.Lock()
	defer ms.formationMu.Unlock()
	if ms.ctx.Err() != nil {
		return mux.ErrStopped
	}
	if ms.dataDirMarker.Load() != nil {
		return nil // prepared for forming, or admitted, in the meantime
	}
	m := &peerpb.Marker{
		ClusterId: s.clusterID, Incarnation: s.incarnation, Succeeds: s.replacedIncarnation,
		Self: ms.cfg.ID, Peers: s.members, Joined: true, JoinedAt: s.logPosition,
	}
	if ms.canAutoJoin(ms.cfg.ID) {
		m.Learning = []*peerpb.Member{{Id: ms.cfg.ID, Address: ms.cfg.AdvertiseAddress}}
	}
	if err := ms.saveDataDirMarker(m, peerpb.Phase_PHASE_READY); err != nil {
		return err
	}
	ms.cfg.Logger.Info("this peer was admitted as a learner",
		"cluster", fmt.Sprintf("%x", s.clusterID), "incarnation", s.incarnation)
	return ms.startRaft()
}

func (ms *Manager) joinRejectionError(s admissionAnswer, responderID string) error {
	switch s.verdict {
	case peerpb.AdmitResponse_VERDICT_FOREIGN:
		m := ms.dataDirMarker.Load()
		if string(s.clusterID) != string(m.GetClusterId()) {
			return fmt.Errorf("%w: peer %s holds data of cluster %x, this peer of %x; %w",
				mux.ErrForeignData, responderID, s.clusterID, m.GetClusterId(), errKeepDataHint)
		}
		return fmt.Errorf(
			"%w: peer %s belongs to cluster %x incarnation %d, this peer has the data of %x incarnation %d",
			mux.ErrForeignData, responderID, s.clusterID, s.incarnation, m.GetClusterId(), m.GetIncarnation())
	case peerpb.AdmitResponse_VERDICT_WRONG_ID:
		return fmt.Errorf("%w: this peer is configured as %q, but its certificate has another id",
			mux.ErrWrongPeer, ms.cfg.ID)
	case peerpb.AdmitResponse_VERDICT_LEVEL:
		return fmt.Errorf("%w (level %d)", ErrFormatLevelTooNew, s.formatLevel)
	}
	return fmt.Errorf("%w: peer %s: %v", mux.ErrNotReady, responderID, s.verdict)
}

// initJoinedPeer makes the first term of a joining peer durable. From then on its log file counts as
// data, and a loss of the file is noticed.
func (ms *Manager) initJoinedPeer(m *peerpb.Marker) error {
	if term, err := ms.raftStores.Log.Stable.Term(); err != nil || term == 0 {
		if err := ms.raftStores.Log.Stable.SetTerm(1); err != nil {
			return fmt.Errorf("join: %w", err)
		}
	}
	return ms.saveDataDirMarker(m, peerpb.Phase_PHASE_STARTED)
}
