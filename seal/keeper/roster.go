package keeper

import (
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/internal/rehearsal"
)

// Roster lists the members of a cluster. Peers send it with each share and each settling, and the
// Keeper gives that share to them only. A roster never applies to another share than its sender has a
// right to. The zero Roster stands for the sender alone.
type Roster struct {
	IDs []string `json:"ids,omitempty"` // of the peers, as in /spike/nexus/<id>
	// Incarnation of the cluster's data, and commit index of the peer when it had these members. The
	// greater pair is the newer roster. A change of members that is not committed may be in it, and a
	// later roster corrects that.
	Incarnation uint64 `json:"incarnation,omitempty"`
	Index       uint64 `json:"index,omitempty"`
}

// maxMembers bounds a roster. No cluster has more members.
const maxMembers = 100

// maxMemberID is the largest length of the id of a peer.
const maxMemberID = 64

func (r Roster) valid() bool {
	if len(r.IDs) == 0 {
		return r.Incarnation == 0 && r.Index == 0
	}
	return r.Incarnation > 0 && r.Index > 0 && validIDs(r.IDs)
}

// validIDs reports whether ids can be the members of a cluster. The empty id is that of /spike/nexus.
func validIDs(ids []string) bool {
	return len(ids) <= maxMembers && !slices.ContainsFunc(ids, func(id string) bool {
		return len(id) > maxMemberID || id != "" && spiffeid.ValidatePathSegment(id) != nil
	})
}

// isRehearsal reports whether the roster is that of a cluster that rehearses a restore.
func (r Roster) isRehearsal() bool { return rehearsal.Is(r.Incarnation) }

// isReal reports whether the roster is that of a cluster that is no rehearsal.
func (r Roster) isReal() bool { return r.Incarnation > 0 && !r.isRehearsal() }

// newerThan reports whether r replaces old. A real cluster takes its Keepers back from a rehearsal.
func (r Roster) newerThan(old Roster) bool {
	if r.isReal() && old.isRehearsal() {
		return true
	}
	return r.Incarnation > old.Incarnation || r.Incarnation == old.Incarnation && r.Index > old.Index
}

// lists reports whether the peer is one of the members.
func (r Roster) lists(peer string) bool { return slices.Contains(r.IDs, peer) }
