package client

import (
	"context"

	"github.com/spike-ha/spike-ha/secret"
)

// Routes for the members of the cluster.
const (
	RouteMemberAdd      = "/v1/sys/members/add"
	RouteMemberPromote  = "/v1/sys/members/promote"
	RouteMemberDemote   = "/v1/sys/members/demote"
	RouteMemberRemove   = "/v1/sys/members/remove"
	RouteMemberTransfer = "/v1/sys/members/transfer"
	RouteMemberDrain    = "/v1/sys/members/drain"
	RouteMemberUndrain  = "/v1/sys/members/undrain"
)

// Reasons of conflicts that disappear with time.
const (
	ReasonNotCaughtUp    = "not_caught_up"    // the learner to promote lags behind, or has no keys yet
	ReasonDraining       = "draining"         // the asked peer is being drained
	ReasonChangeUnderWay = "change_under_way" // another change of the members is in progress
)

// ReasonRemoved means that the peer is no longer a member of the cluster.
const ReasonRemoved = "removed"

// AddMemberRequest names the peer that joins, and its peer port.
type AddMemberRequest struct {
	ID      string `json:"id"`
	Address string `json:"address"`
}

// MemberRequest names a member. In a transfer, it names the next leader, and "" means any
// voter.
type MemberRequest struct {
	ID    string `json:"id"`
	Force bool   `json:"force,omitempty"` // permits the removal of the member with the last copy of the keys
}

// AddMember lets the peer id join as a learner. address is its peer port.
//
// Changes of the members may be repeated: a change that is already made is not an error.
// CodeConflict means that the cluster refuses the change at present. Its Reason and message say
// why, and nothing was changed.
func (c *Client) AddMember(ctx context.Context, id, address string) error {
	_, err := c.alter(ctx, RouteMemberAdd, AddMemberRequest{id, address})
	return err
}

// PromoteMember makes a learner that has caught up a voter.
func (c *Client) PromoteMember(ctx context.Context, id string) error {
	_, err := c.alter(ctx, RouteMemberPromote, MemberRequest{ID: id})
	return err
}

// DemoteMember makes a voter a learner.
func (c *Client) DemoteMember(ctx context.Context, id string) error {
	_, err := c.alter(ctx, RouteMemberDemote, MemberRequest{ID: id})
	return err
}

// RemoveMember removes a member from the cluster. It returns CodeNotFound if the peer was no
// member before the first attempt. It returns CodeConflict if the member holds the last copy of
// the keys.
func (c *Client) RemoveMember(ctx context.Context, id string) error {
	return c.removeMember(ctx, MemberRequest{ID: id})
}

// ForceRemoveMember is RemoveMember, even if it destroys the last copy of the keys, and so all
// secrets.
func (c *Client) ForceRemoveMember(ctx context.Context, id string) error {
	return c.removeMember(ctx, MemberRequest{ID: id, Force: true})
}

func (c *Client) removeMember(ctx context.Context, q MemberRequest) error {
	maybe, err := c.alter(ctx, RouteMemberRemove, q)
	if maybe && secret.CodeOf(err) == secret.CodeNotFound {
		return nil // removed by an earlier attempt whose answer was lost
	}
	return err
}

// TransferLeadership makes the voter id the leader. If id is empty, any voter may become
// leader.
func (c *Client) TransferLeadership(ctx context.Context, id string) error {
	_, err := c.alter(ctx, RouteMemberTransfer, MemberRequest{ID: id})
	return err
}

// DrainMember prepares a peer for maintenance. Other peers lead and serve in its place, while
// it still votes and replicates. The drain lasts until UndrainMember or a restart of the peer.
// CodeConflict means that no other peer could serve.
func (c *Client) DrainMember(ctx context.Context, id string) error {
	_, err := c.alter(ctx, RouteMemberDrain, MemberRequest{ID: id})
	return err
}

// UndrainMember ends the drain.
func (c *Client) UndrainMember(ctx context.Context, id string) error {
	_, err := c.alter(ctx, RouteMemberUndrain, MemberRequest{ID: id})
	return err
}
