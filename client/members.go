package client

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// AddMember lets the peer id join as a learner. address is its peer port.
//
// Changes of the members may be repeated: a change that is already made is not an error.
// CodeConflict means that the cluster refuses the change at present. Its Reason and message say
// why, and nothing was changed.
func (c *Client) AddMember(ctx context.Context, id, address string) error {
	_, err := c.postIdempotent(ctx, types.RouteMemberAdd, types.AddMemberRequest{ID: id, Address: address})
	return err
}

// PromoteMember makes a learner that has caught up a voter.
func (c *Client) PromoteMember(ctx context.Context, id string) error {
	_, err := c.postIdempotent(ctx, types.RouteMemberPromote, types.MemberRequest{ID: id})
	return err
}

// DemoteMember makes a voter a learner.
func (c *Client) DemoteMember(ctx context.Context, id string) error {
	_, err := c.postIdempotent(ctx, types.RouteMemberDemote, types.MemberRequest{ID: id})
	return err
}

// RemoveMember removes a member from the cluster. It returns CodeNotFound if the peer was no
// member before the first attempt. It returns CodeConflict if the member holds the last copy of
// the keys.
func (c *Client) RemoveMember(ctx context.Context, id string) error {
	return c.removeMember(ctx, types.MemberRequest{ID: id})
}

// ForceRemoveMember is RemoveMember, even if it destroys the last copy of the keys, and so all
// secrets.
func (c *Client) ForceRemoveMember(ctx context.Context, id string) error {
	return c.removeMember(ctx, types.MemberRequest{ID: id, Force: true})
}

func (c *Client) removeMember(ctx context.Context, request types.MemberRequest) error {
	maybeApplied, err := c.postIdempotent(ctx, types.RouteMemberRemove, request)
	if maybeApplied && secret.CodeOf(err) == secret.CodeNotFound {
		return nil // removed by an earlier attempt whose response was lost
	}
	return err
}

// TransferLeadership makes the voter id the leader. If id is empty, any voter may become
// leader.
func (c *Client) TransferLeadership(ctx context.Context, id string) error {
	_, err := c.postIdempotent(ctx, types.RouteLeadershipTransfer, types.MemberRequest{ID: id})
	return err
}

// DrainMember prepares a peer for maintenance. Other peers lead and serve in its place, while
// it still votes and replicates. The drain lasts until UndrainMember or a restart of the peer.
// CodeConflict means that no other peer could serve.
func (c *Client) DrainMember(ctx context.Context, id string) error {
	_, err := c.postIdempotent(ctx, types.RouteMemberDrain, types.MemberRequest{ID: id})
	return err
}

// UndrainMember ends the drain.
func (c *Client) UndrainMember(ctx context.Context, id string) error {
	_, err := c.postIdempotent(ctx, types.RouteMemberUndrain, types.MemberRequest{ID: id})
	return err
}
