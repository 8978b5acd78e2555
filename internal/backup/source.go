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

// source gives a Shipper access to this peer.
type source struct{ b *Backup }

func (s source) Entries(after uint64, maxBytes int) ([]snapshot.LogEntry, uint64, error) {
	return s.b.cfg.Log.Entries(after, maxBytes)
}

func (s source) State() (snapshot.Header, func(io.Writer) error) {
	view := s.b.replica.View()
	return stateHeader(view), view.WriteSnapshot
}

func stateHeader(view *fsm.View) (h snapshot.Header) {
	if !view.Founded() {
		return h
	}
	h.Last, h.Term, h.Level = view.Index(), view.Term(), view.Level()
	h.Data, h.All = view.Hashes()
	return h
}

func (s source) Keyring() ([]byte, uint64) {
	view := s.b.replica.View()
	if view.Seal().Committed == nil {
		return nil, view.Index()
	}
	return encodeSeal(view), view.Index()
}

func (s source) Committed(ctx context.Context) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	view, err := s.b.replica.Fresh(ctx)
	if err != nil {
		return 0, err
	}
	return view.Index(), nil
}

// objects lists the archived objects that this cluster stored. The caller has the keys in its own
// seal.
func (b *Backup) objects(ctx context.Context, archive *snapshot.Archive) ([]snapshot.Item, error) {
	id, incarnation, ok := b.cfg.Log.Identity()
	if !ok {
		return nil, errNotFormed
	}
	list, err := archive.List(ctx, id)
	if err != nil {
		return nil, err
	}
	committed, err := source{b}.Committed(ctx)
	if err != nil {
		return nil, replica.Unavailable(err)
	}
	ours, _, err := snapshot.Examine(list, cipher{b.seal}, incarnation, committed)
	return ours, err
}

// encodeSeal returns the body of a keyring object: the data that opens the keyring when shares are
// added.
func encodeSeal(view *fsm.View) []byte {
	id, incarnation := view.Cluster()
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&fsmpb.SnapshotHeader{Level: view.Level(), ClusterId: id, Incarnation: incarnation, Seal: view.Seal()})
	if err != nil {
		// Impossible, because the view was decoded from such data.
		panic("backup: the state of the seal has no encoding: " + err.Error())
	}
	return b
}

// sealOf decodes the result of encodeSeal.
func sealOf(b []byte) (st seal.State, pb *fsmpb.SnapshotHeader, err error) {
	pb = new(fsmpb.SnapshotHeader)
	if err := proto.Unmarshal(b, pb); err != nil || len(pb.ClusterId) != 16 || pb.Seal.GetCommitted() == nil || pb.Level > fsm.Level {
		return st, nil, fmt.Errorf("%w: the keyring's state of the seal", snapshot.ErrFormat)
	}
	st = replica.SealStateOf(pb.Seal, pb.ClusterId, pb.Incarnation)
	if err := st.Committed.Validate(); err != nil {
		return st, nil, fmt.Errorf("%w: %w", snapshot.ErrFormat, err)
	}
	st.Sealed, st.Pending = false, nil
	return st, pb, nil
}
