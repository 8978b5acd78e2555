package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/raftlogger"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/internal/durable"
)

// InitialState describes the content of a new data directory.
type InitialState struct {
	Dir         string // data directory; must not exist, or must be empty
	ID, Address string // id and address of the peer
	ClusterID   [16]byte
	Incarnation uint64 // an incarnation that no peer of this cluster has had
	// LogStartIndex and LogStartTerm are the position at which the log continues. They must be higher than those of
	// any entry that a peer of the cluster can have had. The state may be older than the last
	// acknowledged entry.
	LogStartIndex, LogStartTerm uint64
	// StateIndex and StateTerm belong to the last command that is included in State.
	StateIndex, StateTerm uint64
	State                 raftfsm.StateSnapshot
	Logger                *slog.Logger // default: discard
}

// CreateDataDirFromState creates the data directory of a peer that is a cluster of its own, from a state that came
// from elsewhere. Other peers can join it. The directory appears complete or not at all. Errors:
// ErrDirNotEmpty, ErrInvalidChange (the address or the indexes are not valid).
func CreateDataDirFromState(ctx context.Context, s InitialState) error {
	if err := validateAddress(s.Address); err != nil {
		return err
	}
	if s.ID == "" || s.ClusterID == [16]byte{} || s.Incarnation == 0 || s.LogStartTerm == 0 ||
		s.LogStartIndex < s.StateIndex ||
		s.LogStartTerm < s.StateTerm {
		return fmt.Errorf("%w: the initial state has no cluster identity, or its log ends before the state",
			ErrInvalidChange)
	}
	if list, err := os.ReadDir(s.Dir); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	} else if len(list) > 0 {
		return fmt.Errorf("%w: %s", ErrDirNotEmpty, s.Dir)
	}
	if s.Logger == nil {
		s.Logger = slog.New(slog.DiscardHandler)
	}
	staging := filepath.Clean(s.Dir) + ".seed"
	if err := os.RemoveAll(staging); err != nil { // left by an interrupted attempt
		return err
	}
	if err := durable.MkdirAll(staging); err != nil {
		return err
	}
	err := s.writeDataDir(ctx, staging)
	if err == nil {
		err = durable.SyncDir(staging)
	}
	if err == nil {
		err = os.Rename(staging, s.Dir) // this also replaces an empty directory
	}
	if err == nil {
		return durable.SyncDir(filepath.Dir(filepath.Clean(s.Dir)))
	}
	_ = os.RemoveAll(staging)
	return fmt.Errorf("failed to create the data directory of peer %s: %w", s.ID, err)
}

func (s InitialState) writeDataDir(ctx context.Context, dir string) error {
	data, err := storage.Open(ctx, dir, storage.Options{
		IsNewPeer:             true,
		SnapshotAfterLogBytes: 1 << 62,
		Logger:                raftlogger.New(s.Logger),
	})
	if err != nil {
		return err
	}
	err = s.writeToRaftStores(data, s.ID, s.Address)
	if err = errors.Join(err, ctx.Err(), data.Close()); err != nil {
		return err
	}
	return WriteDataDirMarker(dir, &peerpb.Marker{
		Phase:       peerpb.Phase_PHASE_STARTED,
		ClusterId:   s.ClusterID[:],
		Incarnation: s.Incarnation,
		Self:        s.ID,
		Peers:       []*peerpb.Member{{Id: s.ID, Address: s.Address}},
	})
}

// writeToRaftStores writes the state into the empty stores of a peer.
func (s InitialState) writeToRaftStores(data *storage.RaftStores, id, address string) error {
	sink, err := createInitialSnapshot(data.Snapshots, id, address, s.LogStartIndex, s.LogStartTerm)
	if err != nil {
		return err
	}
	if err := raftfsm.WriteSnapshot(sink, s.State, s.StateIndex, s.StateTerm); err != nil {
		return err
	}
	// Without this, the first leader would begin in a lower term than its data has.
	return data.Log.Stable.SetTerm(s.LogStartTerm)
}

// createInitialSnapshot begins a snapshot of a cluster with one member.
func createInitialSnapshot(
	snapshots raft.SnapshotStore, id, address string, index, term uint64,
) (raft.SnapshotSink, error) {
	conf := raft.Configuration{Servers: []raft.Server{newVoter(id, address)}}
	return snapshots.Create(raft.SnapshotVersionMax, index, term, conf, index, placeholderTransport())
}

// newVoter returns a server that votes. A configuration change may override the vote.
func newVoter(id, address string) raft.Server {
	return raft.Server{Suffrage: raft.Voter, ID: raft.ServerID(id), Address: raft.ServerAddress(address)}
}

// placeholderTransport returns a transport that is never used. The library needs one to write addresses into
// a field that only old versions read.
func placeholderTransport() raft.Transport {
	_, t := raft.NewInmemTransport("")
	return t
}
