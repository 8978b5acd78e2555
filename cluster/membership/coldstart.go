package membership

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/internal/failpoint"
)

// This file begins a cluster from a state in the archive, after all peers have lost all
// data. As in forming, the peer with the lowest id coordinates:
//
//  1. It asks all other peers. Each must answer, be empty, have the same list of peers, and be
//     configured for a cold start too.
//  2. It has RestoreSource read and check the state.
//  3. It writes a random nonce into its marker, with the phase "prepared". From here on, it can
//     only continue this attempt.
//  4. It claims the next incarnation with this nonce. A coordinator that loses the claim never
//     tries a later incarnation.
//  5. It writes the state into its own data, as a cluster with one voter. The marker with the phase
//     "started" is the last part of this step.
//  6. It adds the other peers as learners, and promotes them: see autoadd.go.
//
// The other peers need no record of this. An empty peer that finds a formed cluster joins it as a
// learner.

// ErrColdStartPending: the cluster cannot begin from the state in the archive, or not all peers
// are configured for it. The text has the reason.
var ErrColdStartPending = errors.New("the cluster has not been restored from the archive yet")

// ErrRestoreFlagMismatch: some peers are configured to restore the cluster, and others to form a new one.
var ErrRestoreFlagMismatch = fmt.Errorf("%w: configure all peers with --restore-latest, or none", ErrColdStartPending)

// ColdStartAttempt is one attempt of a set of peers to begin an incarnation.
type ColdStartAttempt struct {
	ClusterID   [16]byte
	Incarnation uint64
	// Nonce is a random value of this attempt. It is durable at this peer before Claim is called.
	Nonce [32]byte
	Peers []Peer
}

// ColdStartStateProvider is a source outside the cluster that has a state for a new cluster. One goroutine calls its
// methods. After an error, it calls them again a little later.
type ColdStartStateProvider interface {
	// LoadInitialState finds and checks the state to begin with. It sets all fields of InitialState except Dir, ID
	// and Address. When resumedAttempt is not nil, the state must belong to the cluster of that attempt, and
	// the incarnation stays the same.
	LoadInitialState(ctx context.Context, resumedAttempt *ColdStartAttempt) (InitialState, error)
	// ClaimIncarnation returns nil when the incarnation belongs to this attempt and to no other. A repeated
	// claim of the same attempt also succeeds.
	ClaimIncarnation(context.Context, ColdStartAttempt) error
}

// isColdStartPending reports whether m belongs to a cold start that has not finished.
func isColdStartPending(m *peerpb.Marker) bool {
	return m.GetPhase() == peerpb.Phase_PHASE_PREPARED && len(m.GetAttempt()) > 0
}

// coldStart does the next possible steps on the coordinator. Raft runs when it returns nil.
func (ms *Manager) coldStart(ctx context.Context, m *peerpb.Marker) error {
	switch {
	case !ms.cfg.ColdStart:
		return fmt.Errorf("%w: this peer began to restore incarnation %d of cluster %x; "+
			"start all peers with --restore-latest to continue, or abandon the restore: "+
			"start this peer with another, empty --data-dir",
			ErrColdStartPending, m.GetIncarnation(), m.GetClusterId())
	case m != nil && !isSamePeerList(m.GetPeers(), ms.initialPeers()):
		return fmt.Errorf("%w: the restore began with the peers %s, but the configured peers are %s",
			ErrPeerListMismatch, formatPeers(m.GetPeers()), formatPeers(ms.initialPeers()))
	}
	if err := ms.checkAllPeersEmpty(ctx); err != nil {
		return err
	}
	var attempt ColdStartAttempt
	var begun *ColdStartAttempt
	if m != nil {
		attempt, begun = savedColdStartAttempt(m), &attempt
	}
	state, err := ms.cfg.ColdStartProvider.LoadInitialState(ctx, begun)
	if err != nil {
		return err
	}
	if m == nil {
		m = &peerpb.Marker{
			ClusterId:   state.ClusterID[:],
			Incarnation: state.Incarnation,
			Self:        ms.cfg.ID,
			Peers:       ms.initialPeers(),
			Attempt:     make([]byte, 32),
		}
		if _, err := rand.Read(m.Attempt); err != nil {
			return err
		}
		ms.formationMu.Lock()
		err := ms.saveDataDirMarker(m, peerpb.Phase_PHASE_PREPARED)
		ms.formationMu.Unlock()
		if err != nil {
			return err
		}
	}
	if err := ms.checkAllPeersEmpty(ctx); err != nil { // checked again, because reading takes long
		return err
	}
	attempt = savedColdStartAttempt(m)
	if err := ms.cfg.ColdStartProvider.ClaimIncarnation(ctx, attempt); err != nil {
		return err
	}
	failpoint.Hit(failpoint.AfterColdStartClaim)
	ms.formationMu.Lock()
	defer ms.formationMu.Unlock()
	if ms.ctx.Err() != nil {
		return mux.ErrStopped
	}
	if err := ms.writeRestoredState(state); err != nil {
		return fmt.Errorf("failed to write the restored state: %w", err)
	}
	others := slices.DeleteFunc(ms.initialPeers(), func(p *peerpb.Member) bool { return p.GetId() == ms.cfg.ID })
	m = proto.Clone(m).(*peerpb.Marker)
	m.Attempt, m.Awaited, m.Superseded = nil, others, others
	if err := ms.saveDataDirMarker(m, peerpb.Phase_PHASE_STARTED); err != nil {
		return err
	}
	failpoint.Hit(failpoint.AfterColdStartStateWrite)
	ms.cfg.Logger.Warn("starting the cluster from the state in the archive",
		"cluster", fmt.Sprintf("%x", m.GetClusterId()), "incarnation", m.GetIncarnation(), "index", state.StateIndex)
	return ms.startRaft()
}

func savedColdStartAttempt(m *peerpb.Marker) ColdStartAttempt {
	a := ColdStartAttempt{Incarnation: m.GetIncarnation()}
	copy(a.ClusterID[:], m.GetClusterId())
	copy(a.Nonce[:], m.GetAttempt())
	for _, p := range m.GetPeers() {
		a.Peers = append(a.Peers, Peer{p.GetId(), p.GetAddress()})
	}
	return a
}

// checkAllPeersEmpty returns nil when each other peer answers that it is empty and has the same
// configuration.
func (ms *Manager) checkAllPeersEmpty(ctx context.Context) error {
	var data, other error
	err := ms.broadcastFormationRequest(ctx,
		&peerpb.FormRequest{Step: peerpb.FormRequest_STEP_INSPECT, ColdStart: true},
		func(id string, r *peerpb.FormResponse) error {
			switch {
			case r.GetPhase() >= peerpb.Phase_PHASE_READY && data == nil:
				data = &remoteError{
					ErrVoterWiped,
					fmt.Sprintf("%v: peer %s has the data of cluster %x, incarnation %d, and while any peer has data "+
						"nothing is restored from the archive. If a majority still has its data, re-add the peers "+
						"that lost theirs: "+
						"'spikectl cluster remove ID', then 'spikectl cluster join ID HOST:PORT'; "+
						"only if that majority is permanently lost, 'spikectl cluster recover' on the peer with the "+
						"newest data. That data may be newer than the archive: keep it",
						ErrColdStartPending, id, r.GetClusterId(), r.GetIncarnation()),
				}
			case r.GetPhase() == peerpb.Phase_PHASE_PREPARED && other == nil:
				other = fmt.Errorf("%w: peer %s has begun to form cluster %x, and has no data yet; "+
					"if that is not wanted, start it with another, empty --data-dir", mux.ErrForeignData, id,
					r.GetClusterId())
			case !isSamePeerList(r.GetPeers(), ms.initialPeers()) && other == nil:
				other = ms.peerListMismatchError(id, r)
			case !r.GetColdStart() && other == nil:
				other = fmt.Errorf("%w; peer %s was started without --restore-latest", ErrRestoreFlagMismatch, id)
			}
			return nil
		})
	switch {
	case data != nil:
		return data
	case other != nil:
		return other
	case err != nil:
		return fmt.Errorf("the restore waits until every peer has confirmed that it is empty: %w", err)
	}
	return nil
}

// writeRestoredState writes the state into the empty stores of this peer. The state is complete once the marker
// says so. The caller holds formationMu.
func (ms *Manager) writeRestoredState(s InitialState) error {
	if err := removePartialRestore(ms.cfg.Dir); err != nil {
		return err
	}
	return s.writeToRaftStores(ms.raftStores, ms.cfg.ID, ms.cfg.AdvertiseAddress)
}

// removePartialRestore removes snapshots of an interrupted attempt. No marker refers to them.
func removePartialRestore(dir string) error {
	snapshots := filepath.Join(dir, "snapshots")
	list, err := os.ReadDir(snapshots)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	for _, entry := range list {
		err = errors.Join(err, os.RemoveAll(filepath.Join(snapshots, entry.Name())))
	}
	return err
}
