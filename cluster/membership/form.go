package membership

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/internal/wait"
)

// This file forms a cluster, once in its life. The peer with the lowest id coordinates:
//
//  1. It asks all other peers. Each must answer, have the same list of peers, and be empty.
//  2. It draws the cluster's identity, and writes a durable marker with the phase "prepared".
//  3. It asks each other peer to do the same.
//  4. It changes its own marker to "ready" and starts Raft.
//  5. It asks the others to do the same.
//
// Every step is a durable marker. A repeated request has no further effect, and a restarted peer
// continues from its marker.
//
// So when the first peer is ready, all peers have been prepared. A peer without a marker that meets
// a ready peer has lost its data, and perhaps a vote. It never starts Raft.

const formationRetryInterval = 250 * time.Millisecond

// runClusterFormation repeats advanceFormation until the cluster has formed on all peers.
func (ms *Manager) runClusterFormation() {
	// An attempt of a cold start costs more than other steps, so its retries slow down.
	coldStartRetry := backoff.ExponentialBackOff{
		InitialInterval: formationRetryInterval,
		MaxInterval:     16 * formationRetryInterval,
		Multiplier:      2,
	}
	for delay := time.Duration(0); wait.Sleep(ms.ctx, delay); {
		if ms.wasRemoved.Load() { // until this peer is a member again
			delay = 8 * formationRetryInterval
			continue
		}
		done, err := ms.advanceFormation(ms.ctx)
		delay = formationRetryInterval
		if ms.isRaftRunning.Load() {
			// The cluster has formed here. Another peer is down, or does not know it yet.
			delay = 8 * formationRetryInterval
			if errors.Is(err, mux.ErrNotReady) {
				err = nil
			}
		} else if ms.cfg.ColdStart && errors.Is(err, ErrColdStartPending) {
			delay = coldStartRetry.NextBackOff()
		}
		ms.setBlockingProblem(err)
		if done {
			return
		}
	}
}

// advanceFormation does the next possible steps. An error names the obstacle, and runClusterFormation tries again.
func (ms *Manager) advanceFormation(ctx context.Context) (done bool, err error) {
	m := ms.dataDirMarker.Load()
	switch {
	case hasPendingAutoAdds(m) && ms.isRaftRunning.Load():
		return ms.autoAddPeers(ctx)
	case m.GetJoined():
		// An error came after the marker was written, and before Raft started.
		if !ms.isRaftRunning.Load() {
			return false, ms.markReadyAndStartRaft()
		}
		return true, nil
	case m == nil && len(ms.cfg.JoinPeers) > 0:
		err := ms.tryJoinCluster(ctx)
		return err == nil && ms.isRaftRunning.Load() && !hasPendingAutoAdds(ms.dataDirMarker.Load()), err
	case len(ms.cfg.InitialVoters) == 0: // formed or prepared under another configuration
		return ms.isRaftRunning.Load(), nil
	}
	done, err = ms.formClusterWithPeers(ctx, m)
	if m == nil && errors.Is(err, ErrVoterWiped) {
		// The cluster has formed already, so this peer can only join.
		switch joinErr := ms.tryJoinCluster(ctx); {
		case joinErr == nil:
			return false, nil
		case !errors.Is(joinErr, mux.ErrNotReady):
			err = joinErr
		}
	}
	return done, err
}

func (ms *Manager) formClusterWithPeers(ctx context.Context, m *peerpb.Marker) (done bool, err error) {
	if ms.cfg.InitialVoters[0].ID != ms.cfg.ID {
		if ms.isRaftRunning.Load() {
			return true, nil
		}
		return false, ms.diagnoseFormationWait(ctx)
	}
	if m == nil && ms.cfg.ColdStart || isColdStartPending(m) {
		return false, ms.coldStart(ctx, m)
	}
	if m == nil {
		if err := ms.broadcastFormationRequest(ctx,
			&peerpb.FormRequest{Step: peerpb.FormRequest_STEP_INSPECT}, func(id string, r *peerpb.FormResponse) error {
				return ms.checkPeerCanFormCluster(id, r, nil)
			}); err != nil {
			return false, err
		}
		m = &peerpb.Marker{
			Phase:       peerpb.Phase_PHASE_PREPARED,
			ClusterId:   make([]byte, 16),
			Incarnation: 1,
			Self:        ms.cfg.ID,
			Peers:       ms.initialPeers(),
		}
		if _, err := rand.Read(m.ClusterId); err != nil {
			return false, err
		}
		ms.formationMu.Lock()
		err := ms.saveDataDirMarker(m, peerpb.Phase_PHASE_PREPARED)
		ms.formationMu.Unlock()
		if err != nil {
			return false, err
		}
	}
	if m.GetPhase() == peerpb.Phase_PHASE_PREPARED {
		if !isSamePeerList(m.GetPeers(), ms.initialPeers()) {
			return false, fmt.Errorf(
				"%w: cluster formation began with a different list of peers than is configured now",
				ErrPeerListMismatch)
		}
		req := &peerpb.FormRequest{
			Step:        peerpb.FormRequest_STEP_PREPARE,
			ClusterId:   m.GetClusterId(),
			Incarnation: m.GetIncarnation(),
		}
		if err := ms.broadcastFormationRequest(ctx, req, func(id string, r *peerpb.FormResponse) error {
			if err := ms.checkPeerCanFormCluster(id, r, m); err != nil {
				return err
			}
			if r.GetPhase() < peerpb.Phase_PHASE_PREPARED {
				return fmt.Errorf("peer %s is not yet prepared to form the cluster", id)
			}
			return nil
		}); err != nil {
			return false, err
		}
		if err := ms.markReadyAndStartRaft(); err != nil {
			return false, err
		}
	}
	// This is needed after a restart too, because a ready coordinator may not have told all peers.
	m = ms.dataDirMarker.Load()
	req := &peerpb.FormRequest{
		Step:        peerpb.FormRequest_STEP_READY,
		ClusterId:   m.GetClusterId(),
		Incarnation: m.GetIncarnation(),
	}
	err = ms.broadcastFormationRequest(ctx, req, func(id string, r *peerpb.FormResponse) error {
		switch {
		case r.GetVerdict() == peerpb.FormResponse_VERDICT_NOT_PREPARED:
			return fmt.Errorf("peer %s: %w", id, ErrVoterWiped)
		case r.GetVerdict() != peerpb.FormResponse_VERDICT_OK:
			return ms.checkPeerCanFormCluster(id, r, m)
		}
		return nil
	})
	return err == nil, err
}

// diagnoseFormationWait tells a peer that waits to be prepared why it waits. The peer cannot know by itself
// whether the others wait too, or formed the cluster long ago.
func (ms *Manager) diagnoseFormationWait(ctx context.Context) error {
	if ms.dataDirMarker.Load() != nil {
		return nil // prepared already; the coordinator continues
	}
	var found error
	_ = ms.broadcastFormationRequest(ctx,
		&peerpb.FormRequest{Step: peerpb.FormRequest_STEP_INSPECT}, func(id string, r *peerpb.FormResponse) error {
			switch {
			case r.GetPhase() >= peerpb.Phase_PHASE_READY && ms.cfg.ColdStart:
				found = &remoteError{
					ErrVoterWiped,
					fmt.Sprintf("%v: peer %s belongs to cluster %x, incarnation %d, and this peer waits to be added",
						ErrNotAdmitted, id, r.GetClusterId(), r.GetIncarnation()),
				}
			case r.GetPhase() >= peerpb.Phase_PHASE_READY:
				found = alreadyFormedError(id, r)
			case found == nil && !isSamePeerList(r.GetPeers(), ms.initialPeers()):
				found = ms.peerListMismatchError(id, r)
			case found == nil && r.GetColdStart() != ms.cfg.ColdStart:
				found = fmt.Errorf("%w; peer %s has --restore-latest=%t, unlike this peer",
					ErrRestoreFlagMismatch, id, r.GetColdStart())
			}
			return nil
		})
	switch {
	case ms.dataDirMarker.Load() != nil: // prepared meanwhile: what the others hold is this peer's cluster
		return nil
	case found != nil:
		return found
	case ms.cfg.ColdStart:
		return fmt.Errorf("%w: waiting for %s to restore the cluster from the archive; its status shows the reason",
			mux.ErrNotReady, ms.cfg.InitialVoters[0].ID)
	}
	return fmt.Errorf("%w: waiting for %s to form the cluster", mux.ErrNotReady, ms.cfg.InitialVoters[0].ID)
}

// checkPeerCanFormCluster returns nil when the peer that answered r may be prepared for m. m is nil while no
// identity has been drawn.
func (ms *Manager) checkPeerCanFormCluster(id string, r *peerpb.FormResponse, m *peerpb.Marker) error {
	same := m != nil && string(r.GetClusterId()) == string(m.GetClusterId()) && r.GetIncarnation() == m.GetIncarnation()
	switch {
	case r.GetPhase() >= peerpb.Phase_PHASE_READY && !same && m == nil:
		return alreadyFormedError(id, r)
	case r.GetPhase() != peerpb.Phase_PHASE_EMPTY && !same:
		return fmt.Errorf("%w: peer %s holds data of cluster %x; %w",
			mux.ErrForeignData, id, r.GetClusterId(), errKeepDataHint)
	case r.GetVerdict() == peerpb.FormResponse_VERDICT_PEERS_DIFFER ||
		m == nil && !isSamePeerList(r.GetPeers(), ms.initialPeers()):
		return ms.peerListMismatchError(id, r)
	case m == nil && r.GetColdStart():
		return fmt.Errorf("%w; peer %s was started with --restore-latest", ErrRestoreFlagMismatch, id)
	case r.GetVerdict() != peerpb.FormResponse_VERDICT_OK:
		return fmt.Errorf("peer %s: %v", id, r.GetVerdict())
	}
	return nil
}

// alreadyFormedError returns the error of an empty peer that meets a formed one. The empty peer cannot
// tell which of the two has the wrong data directory.
func alreadyFormedError(id string, r *peerpb.FormResponse) error {
	return fmt.Errorf("peer %s has formed cluster %x; either %w, or on that peer %w",
		id, r.GetClusterId(), ErrVoterWiped, mux.ErrForeignData)
}

func (ms *Manager) peerListMismatchError(id string, r *peerpb.FormResponse) error {
	return fmt.Errorf("%w: peer %s is configured with the peers %s, this peer with %s",
		ErrPeerListMismatch, id, formatPeers(r.GetPeers()), formatPeers(ms.initialPeers()))
}

// broadcastFormationRequest asks all other peers, and calls see for each answer. It returns the first error that
// says more than ErrNotReady, such as "the cluster has formed already". If there is none, it returns
// the first error.
func (ms *Manager) broadcastFormationRequest(
	ctx context.Context, req *peerpb.FormRequest, onResponse func(id string, r *peerpb.FormResponse) error,
) error {
	req.Peers = ms.initialPeers()
	var first error
	for _, p := range ms.cfg.InitialVoters {
		if p.ID == ms.cfg.ID || req.GetStep() == peerpb.FormRequest_STEP_READY && !ms.isStillVoter(p.ID) {
			continue // it was removed since, or has to join
		}
		r, err := ms.sendFormationRequest(ctx, p.ID, req)
		if err == nil {
			err = onResponse(p.ID, r)
		}
		if err != nil && (first == nil || errors.Is(first, mux.ErrNotReady) && !errors.Is(err, mux.ErrNotReady)) {
			first = err
		}
	}
	return first
}

func (ms *Manager) sendFormationRequest(
	ctx context.Context, id string, req *peerpb.FormRequest,
) (*peerpb.FormResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, ms.mux.DialTimeout+time.Second)
	defer cancel()
	conn, err := ms.mux.BulkConn(ctx, id)
	if err != nil {
		return nil, fmt.Errorf("%w: peer %s: %w", mux.ErrNotReady, id, err)
	}
	r, err := peerpb.NewPeerClient(conn).Form(ctx, req)
	if err != nil {
		return nil, fmt.Errorf("%w: peer %s: %w", mux.ErrNotReady, id, err)
	}
	return r, nil
}

// isStillVoter reports whether the peer id is still a voter. All peers were voters when the cluster
// formed.
func (ms *Manager) isStillVoter(id string) bool {
	if !ms.isRaftRunning.Load() {
		return true
	}
	s, ok := findServer(ms.log.Configuration(), id)
	return ok && s.Suffrage == raft.Voter
}

func (ms *Manager) initialPeers() []*peerpb.Member {
	out := make([]*peerpb.Member, len(ms.cfg.InitialVoters))
	for i, p := range ms.cfg.InitialVoters {
		out[i] = &peerpb.Member{Id: p.ID, Address: p.Address}
	}
	return out
}

func isSamePeerList(a, b []*peerpb.Member) bool {
	if len(a) != len(b) {
		return false
	}
	for i := range a {
		if a[i].GetId() != b[i].GetId() || a[i].GetAddress() != b[i].GetAddress() {
			return false
		}
	}
	return true
}

func formatPeers(l []*peerpb.Member) string {
	s := "["
	for i, p := range l {
		if i > 0 {
			s += " "
		}
		s += p.GetId() + "=" + p.GetAddress()
	}
	return s + "]"
}
