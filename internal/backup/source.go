package backup

import (
	"context"
	"fmt"
	"io"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/snapshot"
)

// shipperSource gives a Shipper access to this peer.
type shipperSource struct{ service *Service }

func (s shipperSource) Entries(after uint64, maxBytes int) ([]snapshot.LogEntry, uint64, error) {
	return s.service.cfg.RaftLog.Entries(after, maxBytes)
}

func (s shipperSource) State() (snapshot.Header, func(io.Writer) error) {
	view := s.service.replica.View()
	return archiveHeaderForView(view), view.WriteSnapshot
}

func archiveHeaderForView(view *fsm.View) (h snapshot.Header) {
	if !view.IsBootstrapped() {
		return h
	}
	h.LastIndex, h.Term, h.FormatLevel = view.Index(), view.Term(), view.FormatLevel()
	h.SecretsAndPoliciesHash, h.StateHash = view.StateHashes()
	return h
}

func (s shipperSource) Keyring() ([]byte, uint64) {
	view := s.service.replica.View()
	if view.Seal().Committed == nil {
		return nil, view.Index()
	}
	return encodeSealState(view), view.Index()
}

func (s shipperSource) CommitIndex(ctx context.Context) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, loopStepTimeout)
	defer cancel()
	view, err := s.service.replica.LinearizableView(ctx)
	if err != nil {
		return 0, err
	}
	return view.Index(), nil
}

// listAuthenticObjects lists the archived objects that this cluster stored. The caller has the keys in its own
// seal.
func (b *Service) listAuthenticObjects(ctx context.Context, archive *snapshot.Archive) ([]snapshot.ObjectInfo, error) {
	id, incarnation, ok := b.cfg.RaftLog.Identity()
	if !ok {
		return nil, errClusterNotFormed
	}
	list, err := archive.List(ctx, id)
	if err != nil {
		return nil, err
	}
	committed, err := shipperSource{b}.CommitIndex(ctx)
	if err != nil {
		return nil, replica.WrapUnavailable(err)
	}
	ours, _, err := snapshot.VerifyObjectNames(list, sealCipher{b.seal}, incarnation, committed)
	return ours, err
}

// encodeSealState returns the body of a keyring object: the data that opens the keyring when shares are
// added.
func encodeSealState(view *fsm.View) []byte {
	id, incarnation := view.ClusterIdentity()
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&fsmpb.SnapshotHeader{
		Level:       view.FormatLevel(),
		ClusterId:   id,
		Incarnation: incarnation,
		Seal:        view.Seal(),
	})
	if err != nil {
		// Impossible, because the view was decoded from such data.
		panic("backup: the state of the seal has no encoding: " + err.Error())
	}
	return b
}

// decodeSealState decodes the result of encodeSealState.
func decodeSealState(b []byte) (st seal.State, pb *fsmpb.SnapshotHeader, err error) {
	pb = new(fsmpb.SnapshotHeader)
	if err := proto.Unmarshal(b, pb); err != nil || len(pb.ClusterId) != 16 || pb.Seal.GetCommitted() == nil ||
		pb.Level > fsm.SupportedFormatLevel {
		return st, nil, fmt.Errorf("%w: invalid seal state in the archived keyring", snapshot.ErrFormat)
	}
	st = replica.SealStateFromProto(pb.Seal, pb.ClusterId, pb.Incarnation)
	if err := st.CommittedShareSet.Validate(); err != nil {
		return st, nil, fmt.Errorf("%w: %w", snapshot.ErrFormat, err)
	}
	st.Sealed, st.PendingShareSet = false, nil
	return st, pb, nil
}
