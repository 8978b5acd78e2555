package node

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

// Draining takes clients and leadership from a peer, which still votes and replicates. Its
// readiness fails at once. For Config.API.DrainGrace it still serves, and closes each connection
// after its answer. So load balancers and clients have time to move to other peers. Then it
// refuses requests with "ask another". A restart ends the drain.

// SetDraining starts or ends draining. Repeated calls have no effect, and the grace period counts
// from the first. If this peer leads, it hands leadership over in the background as soon as
// another voter can take it.
func (n *Node) SetDraining(on bool) {
	if !on {
		if n.drainingSince.Swap(nil) != nil {
			n.log.Info("draining ended; this peer accepts clients again")
		}
		return
	}
	now := n.now()
	if n.drainingSince.CompareAndSwap(nil, &now) {
		n.log.Info("this peer is being drained", "serves for", n.cfg.API.DrainGracePeriod)
		n.apiServer.EndWatches()
	}
}

// DrainState returns whether this peer is being drained (leaving), and whether its grace period
// is over (closed). A closed peer takes no new requests.
func (n *Node) DrainState() (draining, graceOver bool) {
	since := n.drainingSince.Load()
	return since != nil, since != nil && n.now().Sub(*since) >= n.cfg.API.DrainGracePeriod
}

// PrepareShutdown prepares for Stop. It drains the peer, and hands leadership to the voter with keys
// that has applied most. Then clients have the grace period to leave. If no other peer serves,
// clients cannot go anywhere, and there is no grace period. ctx bounds the whole call.
func (n *Node) PrepareShutdown(ctx context.Context) {
	_, closed := n.DrainState()
	n.keyManager.MarkStopping()
	n.SetDraining(true)
	others := n.servingPeers()
	if len(others) == 0 {
		n.keyManager.WarnIfLastUnsealed(ctx)
	}
	if len(others) == 0 || n.store.Sealed() {
		return
	}
	handing, cancel := context.WithTimeout(ctx, loopStepTimeout)
	if err := n.transferLeadership(handing, others); err != nil {
		n.log.Warn("failed to transfer leadership before stopping", "reason", err)
	}
	cancel()
	if closed { // an operator drained this peer earlier, and the grace period is over
		return
	}
	wait.Sleep(ctx, n.cfg.API.DrainGracePeriod)
}

const rpcDrain = "node.drain"

// drainRequest asks a peer to start or end draining.
type drainRequest struct {
	Draining bool `json:"on"`
}

// drainPeer asks the peer id to start or end draining.
func (n *Node) drainPeer(ctx context.Context, id string, on bool) error {
	const ifDown = "a peer that is down needs no draining, and a restart ends it"
	return rpc.CallNoResult(ctx, clusterAdapter{n.cluster}, id, rpcDrain, drainRequest{on}, ifDown)
}

// handleDrain drains this peer, unless no other peer could serve. It hands leadership over before
// it answers.
func (n *Node) handleDrain(ctx context.Context, call drainRequest) (done struct{}, err error) {
	if !call.Draining {
		n.SetDraining(false)
		return done, nil
	}
	others := n.servingPeers()
	if len(others) == 0 {
		return done, &secret.Error{
			Code:   secret.CodeConflict,
			Reason: "nobody_else_serves",
			Message: "no other peer is unsealed and accepts clients, so this peer cannot be drained; " +
				"nothing was changed",
		}
	}
	n.SetDraining(true)
	if err := n.transferLeadership(ctx, others); err != nil {
		n.log.Warn("this draining peer failed to transfer leadership; retrying", "error", err)
		return done, &secret.Error{
			Code:    secret.CodeUnavailable,
			Reason:  "still_leads",
			Message: "the peer is draining, but is still the leader and keeps trying to transfer leadership; retry",
		}
	}
	return done, nil
}

// servingPeers asks the other members, and returns those that have their keys and accept clients.
// Those that have applied most come first.
func (n *Node) servingPeers() []types.PeerStatus {
	members := slices.DeleteFunc(n.cluster.Status().Members, func(m cluster.Member) bool { return m.ID == n.cfg.ID })
	list := slices.DeleteFunc(n.fetchPeerStatuses(members), func(p types.PeerStatus) bool {
		return !p.Reachable || p.Sealed || p.Draining || p.AuditWriteFailed
	})
	slices.SortStableFunc(list, func(a, b types.PeerStatus) int { return cmp.Compare(b.AppliedIndex, a.AppliedIndex) })
	return list
}

// transferLeadership hands leadership to the first voter in list that accepts it. It does nothing if this
// peer does not lead.
func (n *Node) transferLeadership(ctx context.Context, list []types.PeerStatus) error {
	err := errors.New("no other voter is unsealed and accepts clients")
	for _, p := range list {
		if !n.replica.IsLeader() {
			return nil
		}
		if !p.Voter {
			continue
		}
		if err = n.cluster.TransferLeadership(ctx, p.ID); err == nil || !n.replica.IsLeader() {
			n.log.Info("leadership transferred", "to", p.ID)
			return nil
		}
		n.log.Info("leadership transfer failed", "to", p.ID, "error", err)
	}
	if !n.replica.IsLeader() {
		return nil
	}
	return err
}

// drainPollInterval is the time after which a drained peer notices that it was elected.
const drainPollInterval = 250 * time.Millisecond

// runDrainedLeaderTransfer hands leadership over whenever a drained peer leads and another can.
func (n *Node) runDrainedLeaderTransfer() {
	for wait.Sleep(n.ctx, drainPollInterval) {
		if leaving, _ := n.DrainState(); leaving && n.replica.IsLeader() {
			ctx, cancel := n.loopStepContext()
			if list := n.servingPeers(); len(list) > 0 {
				_ = n.transferLeadership(ctx, list)
			}
			cancel()
		}
	}
}
