package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
)

// This file changes the members, on the leader. The mutex changeMu allows one change at a time. The
// library gets the index of the configuration that the decision was based on. So the change fails
// when another change was made in between.

// applyChange makes the requested change, or returns the reason why it does not.
func (ms *Manager) applyChange(ctx context.Context, op peerpb.ChangeRequest_Op, id, address string) error {
	if ms.log.LeaderTerm() == 0 {
		return errNotLeader
	}
	if op == peerpb.ChangeRequest_OP_TRANSFER {
		err := ms.log.Transfer(ctx, id)
		if err != nil && !errors.Is(err, mux.ErrUnknownPeer) && !errors.Is(err, mux.ErrTransferTargetNotReady) &&
			!errors.Is(err, mux.ErrNoLeader) && ctx.Err() == nil {
			return fmt.Errorf("%w: %w", mux.ErrNotReady, err)
		}
		return err
	}
	if !ms.changeMu.TryLock() {
		return ErrChangeInProgress
	}
	defer ms.changeMu.Unlock()
	// The configuration of a new leader may contain a change that was never committed.
	if err := ms.log.ConfirmLeadership(ctx); err != nil {
		return err
	}
	index, _, err := ms.log.ConfigurationIndex()
	if err != nil {
		return err
	}
	now := indexedConfiguration{ms.log.Configuration(), index}
	member, known := findServer(now.Configuration, id)
	switch {
	case op == peerpb.ChangeRequest_OP_ADD:
		return ms.addMember(ctx, now, id, address)
	case !known:
		return fmt.Errorf("%w: %q", mux.ErrUnknownPeer, id)
	case op == peerpb.ChangeRequest_OP_PROMOTE:
		return ms.promote(ctx, now, member)
	case op == peerpb.ChangeRequest_OP_MOVE:
		return ms.updateMemberAddress(ctx, now, member, address)
	case op == peerpb.ChangeRequest_OP_DEMOTE:
		return ms.removeOrDemote(ctx, now, member, raft.DemoteVoter)
	case op == peerpb.ChangeRequest_OP_REMOVE:
		return ms.removeOrDemote(ctx, now, member, raft.RemoveServer)
	}
	return fmt.Errorf("%w: this version does not support membership operation %d", ErrInvalidChange, op)
}

// indexedConfiguration is the configuration that a change is based on, and its index in the log.
type indexedConfiguration struct {
	raft.Configuration
	index uint64
}

func (ms *Manager) addMember(ctx context.Context, current indexedConfiguration, id, address string) error {
	if done, err := checkAddMember(current.Configuration, id, address); done || err != nil {
		return err
	}
	if err := ms.checkNewPeerData(ctx, id, address); err != nil {
		return err
	}
	ms.cfg.Logger.Info("adding a learner", "id", id, "address", address)
	return ms.log.ChangeConfiguration(ctx, raft.AddNonvoter, newVoter(id, address), current.index)
}

func (ms *Manager) promote(ctx context.Context, current indexedConfiguration, member raft.Server) error {
	if member.Suffrage == raft.Voter {
		return nil
	}
	if err := ms.log.CheckCaughtUp(ctx, string(member.ID)); err != nil {
		return err
	}
	ms.cfg.Logger.Info("promoting a learner", "id", string(member.ID))
	return ms.log.ChangeConfiguration(ctx, raft.AddVoter, member, current.index)
}

// updateMemberAddress records the new address of a member. The leader can do so only for itself, so it lets
// another voter lead first: see addresses.go.
func (ms *Manager) updateMemberAddress(
	ctx context.Context, current indexedConfiguration, member raft.Server, address string,
) error {
	id := string(member.ID)
	done, err := checkAddressChange(current.Configuration, member, address)
	if err == nil && !done {
		err = ms.checkPeerAtAddress(ctx, id, address)
	}
	if done || err != nil {
		return err
	}
	switch {
	case id == ms.cfg.ID:
		ms.cfg.Logger.Info("updating this peer's address in the cluster configuration",
			"from", member.Address, "to", address)
		return ms.log.ChangeConfiguration(ctx, raft.AddVoter, newVoter(id, address), current.index)
	case member.Suffrage == raft.Voter:
		if self, ok := findServer(current.Configuration, ms.cfg.ID); ok && ms.cfg.AdvertiseAddress != "" &&
			string(self.Address) != ms.cfg.AdvertiseAddress {
			// Otherwise the moved peers could take leadership from each other before they use it.
			return fmt.Errorf(
				"%w: the leader must update its own address first, before other membership changes; retry shortly",
				mux.ErrNotReady)
		}
		ms.cfg.Logger.Info("transferring leadership to a voter so that it can update its address",
			"id", id, "from", member.Address, "to", address)
		if err := ms.log.Transfer(ctx, id); err != nil {
			return fmt.Errorf("%w: %w", mux.ErrNotReady, err)
		}
	}
	return nil
}

// removeOrDemote removes a member from the configuration, or takes only its vote.
func (ms *Manager) removeOrDemote(
	ctx context.Context, current indexedConfiguration, member raft.Server, command raft.ConfigurationChangeCommand,
) error {
	id, voter := string(member.ID), member.Suffrage == raft.Voter
	if !voter && command == raft.DemoteVoter {
		return nil
	}
	if voter {
		if err := ms.checkQuorumWithout(ctx, current.Configuration, id); err != nil {
			return err
		}
	}
	if id == ms.cfg.ID { // another peer must lead first, and then makes the change
		if err := ms.log.Transfer(ctx, ""); err != nil {
			return fmt.Errorf("%w: %w", mux.ErrNotReady, err)
		}
		return errNotLeader
	}
	ms.cfg.Logger.Info("removing or demoting a member", "id", id, "removed", command == raft.RemoveServer)
	return ms.log.ChangeConfiguration(ctx, command, member, current.index)
}

// MaxMembers is the largest number of members of a cluster.
const MaxMembers = 100

// checkAddMember checks an addition. done reports that the cluster has this learner already.
func checkAddMember(c raft.Configuration, id, address string) (alreadyMember bool, err error) {
	if err := ValidateID(id); err != nil {
		return false, fmt.Errorf("%w: %w", ErrInvalidChange, err)
	}
	if err := validateAddress(address); err != nil {
		return false, err
	}
	if len(c.Servers) >= MaxMembers {
		return false, fmt.Errorf("%w: the cluster has %d members, and cannot have more", ErrInvalidChange, MaxMembers)
	}
	for _, s := range c.Servers {
		switch same := string(s.Address) == address; {
		case string(s.ID) == id && same && s.Suffrage != raft.Voter:
			return true, nil
		case string(s.ID) == id:
			return false, fmt.Errorf(
				"%w: peer %s is already a member at %s; if it lost its data or moved, remove it first",
				ErrMemberExists, id, s.Address)
		case same:
			return false, fmt.Errorf("%w: the member %s has the address %s already", ErrMemberExists, s.ID, address)
		}
	}
	return false, nil
}

// checkNewPeerData asks the peer that is to be added which data it has. It refuses a peer with the data of
// another cluster, or of another recovery of this cluster. That data would be useless here, and the
// operator may need it. A peer that does not answer may start later.
func (ms *Manager) checkNewPeerData(ctx context.Context, id, address string) error {
	ctx, cancel := context.WithTimeout(ctx, ms.mux.DialTimeout)
	defer cancel()
	conn, err := ms.mux.ControlConnAt(id, address)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrInvalidChange, err)
	}
	defer func() { _ = conn.Close() }()
	held, err := peerpb.NewPeerClient(conn).Form(ctx, &peerpb.FormRequest{Step: peerpb.FormRequest_STEP_INSPECT})
	own := ms.ClusterScope()
	if err != nil || held.GetPhase() < peerpb.Phase_PHASE_READY ||
		string(held.GetClusterId()) == string(own.GetClusterId()) && held.GetIncarnation() == own.GetIncarnation() {
		return nil
	}
	return fmt.Errorf("%w: %s holds data of cluster %x, incarnation %d; this cluster is %x, incarnation %d. "+
		"Compare the secrets of both first. "+
		"If those of %s are not needed: stop it, move raft/ out of its data directory, leave audit/ there, start it "+
		"with --join, and add it again",
		mux.ErrForeignData, id, held.GetClusterId(), held.GetIncarnation(), own.GetClusterId(), own.GetIncarnation(),
		id)
}

// checkQuorumWithout returns nil when a majority of the voters other than id is alive.
func (ms *Manager) checkQuorumWithout(ctx context.Context, conf raft.Configuration, id string) error {
	left := slices.DeleteFunc(slices.Clone(conf.Servers), func(s raft.Server) bool {
		return s.Suffrage != raft.Voter || string(s.ID) == id
	})
	answering := ms.log.ReachableMembers(ctx, left)
	risk := &QuorumError{ID: id, RemainingVoters: len(left), VotersNeeded: len(left)/2 + 1}
	for _, s := range left {
		if !answering[string(s.ID)] {
			risk.UnreachableVoters = append(risk.UnreachableVoters, string(s.ID))
		}
	}
	if len(left)-len(risk.UnreachableVoters) >= risk.VotersNeeded {
		return nil
	}
	return risk
}
