package membership

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
)

// HandleForm answers the calls of a peer that forms the cluster.
func (ms *Manager) HandleForm(ctx context.Context, req *peerpb.FormRequest) (*peerpb.FormResponse, error) {
	from, err := mux.CallerID(ctx)
	if err != nil {
		return nil, err
	}
	ms.formationMu.Lock()
	defer ms.formationMu.Unlock()
	verdict, err := ms.handleFormationRequest(from, req)
	if err != nil {
		// A running peer learns its own problems in runMembershipCheck, which also notices when they end.
		if !ms.isRaftRunning.Load() {
			ms.setBlockingProblem(fmt.Errorf("%s: %w", req.GetStep(), err))
		}
		if !errors.Is(err, ErrPeerListMismatch) && !errors.Is(err, mux.ErrForeignData) &&
			!errors.Is(err, ErrRestoreFlagMismatch) {
			verdict = peerpb.FormResponse_VERDICT_FAILED
		}
	}
	m := ms.dataDirMarker.Load()
	return &peerpb.FormResponse{
		ColdStart:   ms.cfg.ColdStart,
		Verdict:     verdict,
		Phase:       m.GetPhase(),
		ClusterId:   m.GetClusterId(),
		Incarnation: m.GetIncarnation(),
		Peers:       ms.initialPeers(),
	}, nil
}

func (ms *Manager) handleFormationRequest(from string, req *peerpb.FormRequest) (peerpb.FormResponse_Verdict, error) {
	if req.GetStep() == peerpb.FormRequest_STEP_INSPECT {
		return peerpb.FormResponse_VERDICT_OK, nil
	}
	if ms.ctx.Err() != nil {
		return peerpb.FormResponse_VERDICT_FAILED, nil
	}
	m := ms.dataDirMarker.Load()
	if m != nil &&
		(string(m.GetClusterId()) != string(req.GetClusterId()) || m.GetIncarnation() != req.GetIncarnation()) {
		return peerpb.FormResponse_VERDICT_FOREIGN, fmt.Errorf(
			"%w: peer %s forms cluster %x, this peer holds data of cluster %x",
			mux.ErrForeignData, from, req.GetClusterId(), m.GetClusterId())
	}
	if m.GetPhase() >= peerpb.Phase_PHASE_READY {
		// A crash or an error came after the marker was written, and before Raft started.
		if !ms.isRaftRunning.Load() {
			return peerpb.FormResponse_VERDICT_OK, ms.startRaft()
		}
		return peerpb.FormResponse_VERDICT_OK, nil
	}
	if len(ms.cfg.JoinPeers) > 0 {
		// This peer joins a cluster, and does not form one.
		return peerpb.FormResponse_VERDICT_NOT_PREPARED, nil
	}
	if !isSamePeerList(req.GetPeers(), ms.initialPeers()) {
		return peerpb.FormResponse_VERDICT_PEERS_DIFFER, fmt.Errorf(
			"%w: peer %s is configured with the peers %s, this peer with %s",
			ErrPeerListMismatch, from, formatPeers(req.GetPeers()), formatPeers(ms.initialPeers()))
	}
	if from != ms.cfg.InitialVoters[0].ID || from == ms.cfg.ID {
		return peerpb.FormResponse_VERDICT_NOT_COORDINATOR, nil
	}
	// Configured for a restore, this peer does not become part of a new cluster.
	if m == nil && ms.cfg.ColdStart {
		return peerpb.FormResponse_VERDICT_PEERS_DIFFER, fmt.Errorf("%w; peer %s was started without --restore-latest",
			ErrRestoreFlagMismatch, from)
	}
	if req.GetStep() == peerpb.FormRequest_STEP_READY {
		if m == nil {
			return peerpb.FormResponse_VERDICT_NOT_PREPARED, nil
		}
		return peerpb.FormResponse_VERDICT_OK, ms.markReadyAndStartRaftLocked()
	}
	if m != nil {
		return peerpb.FormResponse_VERDICT_OK, nil // prepared already
	}
	if len(req.GetClusterId()) != 16 || req.GetIncarnation() == 0 {
		return peerpb.FormResponse_VERDICT_FAILED, nil
	}
	return peerpb.FormResponse_VERDICT_OK, ms.saveDataDirMarker(&peerpb.Marker{
		ClusterId: req.GetClusterId(), Incarnation: req.GetIncarnation(), Self: ms.cfg.ID, Peers: ms.initialPeers(),
	}, peerpb.Phase_PHASE_PREPARED)
}

// bootstrapRaftConfig writes the configuration that all peers agreed on, and records that in the marker.
//
// Raft has not run before. But a crashed attempt may have left a first term without an entry, which
// the library would take for state. So bootstrap resets the term.
func (ms *Manager) bootstrapRaftConfig(m *peerpb.Marker) error {
	last, err := ms.raftStores.Log.LastIndex()
	if err != nil {
		return err
	}
	if last == 0 {
		if err := ms.raftStores.Log.Stable.SetTerm(0); err != nil {
			return fmt.Errorf("bootstrap: %w", err)
		}
		var c raft.Configuration
		for _, p := range m.GetPeers() {
			c.Servers = append(c.Servers, newVoter(p.GetId(), p.GetAddress()))
		}
		conf := raft.DefaultConfig()
		conf.LocalID = raft.ServerID(ms.cfg.ID)
		if err := raft.BootstrapCluster(conf, ms.raftStores.Cache, ms.raftStores.Log.Stable, ms.raftStores.Snapshots,
			placeholderTransport(),
			c); err != nil {
			return fmt.Errorf("bootstrap: %w", err)
		}
	}
	return ms.saveDataDirMarker(m, peerpb.Phase_PHASE_STARTED)
}

func (ms *Manager) markReadyAndStartRaft() error {
	ms.formationMu.Lock()
	defer ms.formationMu.Unlock()
	return ms.markReadyAndStartRaftLocked()
}

func (ms *Manager) markReadyAndStartRaftLocked() error {
	if ms.ctx.Err() != nil {
		return mux.ErrStopped
	}
	if ms.dataDirMarker.Load().GetPhase() < peerpb.Phase_PHASE_READY {
		if err := ms.saveDataDirMarker(ms.dataDirMarker.Load(), peerpb.Phase_PHASE_READY); err != nil {
			return err
		}
	}
	if ms.isRaftRunning.Load() {
		return nil
	}
	return ms.startRaft()
}
