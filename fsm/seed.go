package fsm

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// ErrCannotStartCluster reports that no cluster can begin again from the state or from the given seal.
var ErrCannotStartCluster = errors.New("the restored state cannot be used to start a new cluster")

// PrepareForNewIncarnation turns a state from an archive into one that a new cluster can begin from, and publishes it
// with a StateReplaced delta. Secrets and policies stay as they are, and so does their data hash.
//
// PrepareForNewIncarnation removes what belongs to the previous cluster: a staged restore, the audit anchors, and the
// results of write ids. So an id of the previous cluster is refused, not mistaken for a new one.
//
// The seal must have the newest keyring that exists, and incarnation is the one that this keyring
// was encrypted for. The new seal is not sealed by an operator and has no pending share set. Only
// the goroutine of Apply may call PrepareForNewIncarnation.
func (m *Machine) PrepareForNewIncarnation(seal *fsmpb.SealState, incarnation uint64) error {
	s := m.state
	if len(s.clusterID) == 0 || seal.GetCommitted() == nil || incarnation < s.incarnation {
		return fmt.Errorf(
			"%w: the cluster was never bootstrapped or initialized, or the keyring is older than the state",
			ErrCannotStartCluster)
	}
	if bad := checkSealState(seal); bad != "" {
		return fmt.Errorf("%w: %s", ErrCannotStartCluster, bad)
	}
	renewed := proto.Clone(seal).(*fsmpb.SealState)
	renewed.Sealed, renewed.Pending = false, nil
	// The keyring may be newer than the state, but no index in a state may be above the state's
	// own.
	renewed.RecoveryIndex = min(renewed.RecoveryIndex, s.index)
	renewed.Generation = max(renewed.Generation, s.sealState.Generation) + 1
	s.sizeBytes += sealStateSize(renewed) - sealStateSize(s.sealState)
	s.sealState, s.incarnation = renewed, incarnation
	s.auditAnchors.Scan(func(a *fsmpb.Anchor) bool {
		s.sizeBytes -= auditAnchorSize(a)
		return true
	})
	s.auditAnchors, s.hashes.auditAnchorsHash = newAuditAnchors(), multisetHash{}
	s.dedupWindow, s.hashes.dedupWindowHash, s.dedupWindowUsedBytes = newDedupWindow(), multisetHash{}, 0
	s.dedupResultMinIndex, s.dedupRefusalMinIndex = s.index, 0
	s.lastRestore = nil
	s.clearStagedRestore()
	s.dirty.auditAnchorsChanged, s.dirty.sealStateChanged = true, true
	m.publish(s.newView(&m.hasher), Delta{StateReplaced: true, SealStateChanged: true})
	return nil
}
