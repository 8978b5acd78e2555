package types

// Routes for the members of the cluster.
const (
	RouteMemberAdd          = "/v1/sys/members/add"
	RouteMemberPromote      = "/v1/sys/members/promote"
	RouteMemberDemote       = "/v1/sys/members/demote"
	RouteMemberRemove       = "/v1/sys/members/remove"
	RouteLeadershipTransfer = "/v1/sys/members/transfer"
	RouteMemberDrain        = "/v1/sys/members/drain"
	RouteMemberUndrain      = "/v1/sys/members/undrain"
)

// Reasons of conflicts that disappear with time.
const (
	ReasonNotCaughtUp      = "not_caught_up"    // the learner to promote lags behind, or has no keys yet
	ReasonDraining         = "draining"         // the responding peer is being drained
	ReasonChangeInProgress = "change_under_way" // another change of the members is in progress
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
