package replica

import (
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/seal"
)

// SealState returns the part of a view that package seal needs.
func SealState(view *fsm.View) seal.State {
	id, incarnation := view.ClusterIdentity()
	st := SealStateFromProto(view.Seal(), id, incarnation)
	st.LogIndex = view.Index()
	return st
}

// SealStateFromProto is SealState for a state of the seal from another source, such as an archive.
func SealStateFromProto(pb *fsmpb.SealState, id []byte, incarnation uint64) seal.State {
	st := seal.State{
		EncryptedKeyring:      pb.Keyring,
		Sealed:                pb.Sealed,
		SealGeneration:        pb.Generation,
		CommittedShareSet:     shareSetFromProto(pb.Committed),
		PendingShareSet:       shareSetFromProto(pb.Pending),
		RecoverySharesWritten: pb.RecoveryIndex != 0,
	}
	copy(st.Cluster.ID[:], id)
	st.Cluster.Incarnation = incarnation
	for _, e := range pb.Epochs {
		st.CurrentEpochs = append(st.CurrentEpochs, seal.KeyEpochRef{Purpose: seal.KeyPurpose(e.Purpose), ID: e.Id})
	}
	return st
}

func shareSetFromProto(pb *fsmpb.ShareSet) *seal.ShareSet {
	if pb == nil {
		return nil
	}
	set := &seal.ShareSet{ShareCount: int(pb.Shares), Threshold: int(pb.Threshold), KeeperNames: pb.Keepers}
	copy(set.ID[:], pb.Id)
	for _, f := range pb.Fingerprints {
		set.ShareFingerprints = append(set.ShareFingerprints, [32]byte(f))
	}
	return set
}

// EpochsToProto converts the current keys to the form in commands.
func EpochsToProto(epochs []seal.KeyEpochRef) (list []*fsmpb.Epoch) {
	for _, e := range epochs {
		list = append(list, &fsmpb.Epoch{Purpose: string(e.Purpose), Id: e.ID})
	}
	return list
}

// SealPrecondition makes the state machine refuse a command if an operator sealed or unsealed the cluster
// since the given generation.
func SealPrecondition(generation uint64) *fsmpb.Basis {
	return &fsmpb.Basis{SealGeneration: &generation}
}
