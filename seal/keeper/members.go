package keeper

import (
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/internal/rehearsal"
)

// PeerAllowlist lists the members of a cluster. Peers send it with each share and each activation, and the
// Keeper gives that share to them only. A roster never applies to another share than its sender has a
// right to. The zero PeerAllowlist stands for the sender alone.
type PeerAllowlist struct {
	IDs []string `json:"ids,omitempty"` // of the peers, as in /spike/nexus/<id>
	// Incarnation of the cluster's data, and commit index of the peer when it had these members. The
	// greater pair is the newer roster. A change of members that is not committed may be in it, and a
	// later roster corrects that.
	Incarnation uint64 `json:"incarnation,omitempty"`
	LogIndex    uint64 `json:"index,omitempty"`
}

// maxAllowlistPeers bounds a roster. No cluster has more members.
const maxAllowlistPeers = 100

// maxPeerIDLen is the largest length of the id of a peer.
const maxPeerIDLen = 64

func (r PeerAllowlist) isValid() bool {
	if len(r.IDs) == 0 {
		return r.Incarnation == 0 && r.LogIndex == 0
	}
	return r.Incarnation > 0 && r.LogIndex > 0 && areValidPeerIDs(r.IDs)
}

// areValidPeerIDs reports whether ids can be the members of a cluster. The empty id is that of /spike/nexus.
func areValidPeerIDs(ids []string) bool {
	return len(ids) <= maxAllowlistPeers && !slices.ContainsFunc(ids, func(id string) bool {
		return len(id) > maxPeerIDLen || id != "" && spiffeid.ValidatePathSegment(id) != nil
	})
}

// isRehearsal reports whether the roster is that of a cluster that rehearses a restore.
func (r PeerAllowlist) isRehearsal() bool { return rehearsal.IsIncarnation(r.Incarnation) }

// isProduction reports whether the roster is that of a cluster that is no rehearsal.
func (r PeerAllowlist) isProduction() bool { return r.Incarnation > 0 && !r.isRehearsal() }

// isNewerThan reports whether r replaces old. A real cluster takes its Keepers back from a rehearsal.
func (r PeerAllowlist) isNewerThan(old PeerAllowlist) bool {
	if r.isProduction() && old.isRehearsal() {
		return true
	}
	return r.Incarnation > old.Incarnation || r.Incarnation == old.Incarnation && r.LogIndex > old.LogIndex
}

// contains reports whether the peer is one of the members.
func (r PeerAllowlist) contains(peer string) bool { return slices.Contains(r.IDs, peer) }
