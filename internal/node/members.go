package node

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/secret"
)

// membershipChanger changes the membership through the leader. It implements admin.MembershipChanger.
type membershipChanger struct{ node *Node }

func (m membershipChanger) Add(ctx context.Context, q types.AddMemberRequest) error {
	return translateMemberError(q.ID, m.node.cluster.AddLearner(ctx, q.ID, q.Address))
}

func (m membershipChanger) Promote(ctx context.Context, q types.MemberRequest) error {
	if err := m.node.keyManager.CheckPeerMayBecomeVoter(q.ID); err != nil {
		return err
	}
	return translateMemberError(q.ID, m.node.cluster.Promote(ctx, q.ID))
}

func (m membershipChanger) Demote(ctx context.Context, q types.MemberRequest) error {
	return translateMemberError(q.ID, m.node.cluster.Demote(ctx, q.ID))
}

// Remove removes a member. Without Force it refuses to remove the last peer with keys, because
// a removed peer drops them.
func (m membershipChanger) Remove(ctx context.Context, q types.MemberRequest) error {
	remove := func(ctx context.Context) error { return translateMemberError(q.ID, m.node.cluster.Remove(ctx, q.ID)) }
	if q.Force {
		return remove(ctx)
	}
	return m.node.keyManager.RemovePeerSafely(ctx, q.ID, remove)
}

func (m membershipChanger) Transfer(ctx context.Context, q types.MemberRequest) error {
	c := m.node.cluster
	err := c.RequestLeaderTransfer(ctx, q.ID)
	if errors.Is(err, cluster.ErrUnknownPeer) &&
		slices.ContainsFunc(c.Status().Members, func(m cluster.Member) bool { return m.ID == q.ID }) {
		return &secret.Error{Code: secret.CodeNotFound, Message: q.ID + " has no vote", Cause: err}
	}
	return translateMemberError(q.ID, err)
}

func (m membershipChanger) Drain(ctx context.Context, q types.MemberRequest) error {
	return m.node.drainPeer(ctx, q.ID, true)
}

func (m membershipChanger) Undrain(ctx context.Context, q types.MemberRequest) error {
	return m.node.drainPeer(ctx, q.ID, false)
}

// removeDeadPeer removes a member that was silent for too long. In the audit log, the reason is the
// setting dead-peer-after.
func (n *Node) removeDeadPeer(ctx context.Context, id string, unreachableFor time.Duration) error {
	return n.runAutomaticMemberChange(ctx,
		"dead-peer-after", "cluster.members.remove",
		"member "+id+", silent for "+unreachableFor.Round(time.Second).String(),
		func() error { return membershipChanger{n}.Remove(ctx, types.MemberRequest{ID: id}) })
}

// autoAddPeer adds a learner, or promotes it if address is empty, because of a setting.
func (n *Node) autoAddPeer(ctx context.Context, setting, id, address string) error {
	if address == "" {
		return n.runAutomaticMemberChange(ctx, setting, "cluster.members.promote", "member "+id, func() error {
			return membershipChanger{n}.Promote(ctx, types.MemberRequest{ID: id})
		})
	}
	return n.runAutomaticMemberChange(ctx, setting, "cluster.members.add", "member "+id, func() error {
		return membershipChanger{n}.Add(ctx, types.AddMemberRequest{ID: id, Address: address})
	})
}

// runAutomaticMemberChange changes the members because of a setting, and records that in the audit log.
func (n *Node) runAutomaticMemberChange(ctx context.Context, setting, op, detail string, change func() error) error {
	select {
	case <-n.started:
	case <-ctx.Done():
		return ctx.Err()
	}
	return n.store.RunSystemOp(setting, op, "setting "+setting, detail, change)
}

// membershipChange is a committed change of the members.
type membershipChange struct {
	raftIndex uint64
	members   []cluster.Member
}

// queueMembershipChange queues a change for the audit log. Raft calls it, and must not wait for a disk.
func (n *Node) queueMembershipChange(index uint64, members []cluster.Member) {
	select {
	case n.memberChanges <- membershipChange{index, members}:
	default:
		n.log.Error("dropped the audit record of a membership change: the queue is full", "index", index)
	}
}

// runMembershipAudit records each committed change of the members. The record of a request lies only at the
// peer that was asked. These records lie at every peer, and also show a change that no request explains.
func (n *Node) runMembershipAudit() {
	for {
		select {
		case <-n.ctx.Done():
			return
		case change := <-n.memberChanges:
			var list []string
			for _, m := range change.members {
				text := m.ID + "=" + m.Address
				if !m.Voter {
					text += " (learner)"
				}
				list = append(list, text)
			}
			// it logs a failure
			_ = n.store.AuditCommittedChange("cluster.members.changed", strings.Join(list, ", "), change.raftIndex)
		}
	}
}

// memberErrorReasons maps errors of the cluster to the reasons that clients receive.
var memberErrorReasons = []struct {
	err    error
	reason string
}{
	{cluster.ErrNotCaughtUp, types.ReasonNotCaughtUp},
	{cluster.ErrQuorumAtRisk, "quorum_at_risk"},
	{cluster.ErrChangeInProgress, types.ReasonChangeInProgress},
	{cluster.ErrMemberExists, "member_exists"},
	{cluster.ErrTransferTargetNotReady, "peer_silent"},
	{cluster.ErrForeignData, "foreign_data"},
}

// translateMemberError returns the error for a change of the members. A change that the cluster refuses
// in its current state is a conflict, which clients do not retry automatically. All other errors are
// those of any entry of the log.
func translateMemberError(id string, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, cluster.ErrUnknownOutcome):
		return &secret.Error{
			Code:    secret.CodeOutcomeUnknown,
			Subject: "members",
			Message: "the outcome is unknown: the members may or may not have been changed; " +
				"check 'spikectl cluster members'",
			Cause: err,
		}
	case errors.Is(err, cluster.ErrInvalidChange):
		return &secret.Error{Code: secret.CodeInvalid, Subject: "members", Message: err.Error(), Cause: err}
	case errors.Is(err, cluster.ErrUnknownPeer):
		return &secret.Error{Code: secret.CodeNotFound, Message: "there is no member " + id, Cause: err}
	}
	for _, refusal := range memberErrorReasons {
		if errors.Is(err, refusal.err) {
			return &secret.Error{
				Code:    secret.CodeConflict,
				Subject: "members",
				Message: err.Error(),
				Reason:  refusal.reason,
				Cause:   err,
			}
		}
	}
	return translateClusterError(err)
}
