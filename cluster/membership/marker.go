package membership

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/internal/durable"
)

// The marker records the cluster that the data directory belongs to, and how far forming has come.
// Its file:
//
//	8 bytes   magic "SPIKEHA" 0x00
//	uint32    format, big endian: 1
//	uint32    length of the body
//	body      peerpb.Marker, deterministic protobuf
//	32 bytes  SHA-256 of everything before
const (
	DataDirMarkerFile  = "marker" // name of the marker file in the data directory
	markerFileMagic    = "SPIKEHA\x00"
	markerFileFormat   = 1
	maxMarkerFileBytes = 1 << 20
)

func encodeDataDirMarker(m *peerpb.Marker) ([]byte, error) {
	body, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		return nil, err
	}
	b := append([]byte(markerFileMagic), make([]byte, 8)...)
	binary.BigEndian.PutUint32(b[8:], markerFileFormat)
	binary.BigEndian.PutUint32(b[12:], uint32(len(body)))
	b = append(b, body...)
	sum := sha256.Sum256(b)
	return append(b, sum[:]...), nil
}

func decodeDataDirMarker(b []byte) (*peerpb.Marker, error) {
	if len(b) < 16 || string(b[:8]) != markerFileMagic {
		return nil, fmt.Errorf("%w: not a marker", ErrCorruptDataDirMarker)
	}
	// The format is checked first, because the rest of a newer format may look different.
	if f := binary.BigEndian.Uint32(b[8:]); f > markerFileFormat {
		return nil, fmt.Errorf("%w (the data directory's marker file has format %d, this version knows %d)",
			storage.ErrNewerFormat, f, markerFileFormat)
	} else if f == 0 {
		return nil, fmt.Errorf("%w: format 0", ErrCorruptDataDirMarker)
	}
	n := binary.BigEndian.Uint32(b[12:])
	if n > maxMarkerFileBytes || len(b) != 16+int(n)+sha256.Size {
		return nil, fmt.Errorf("%w: wrong length", ErrCorruptDataDirMarker)
	}
	body, sum := b[:16+n], b[16+n:]
	if want := sha256.Sum256(body); !bytes.Equal(want[:], sum) {
		return nil, fmt.Errorf("%w: the checksum of the data directory's marker file does not match",
			ErrCorruptDataDirMarker)
	}
	m := new(peerpb.Marker)
	if err := proto.Unmarshal(body[16:], m); err != nil {
		return nil, fmt.Errorf("%w: %v", ErrCorruptDataDirMarker, err)
	}
	if len(m.GetClusterId()) != 16 || m.GetIncarnation() == 0 || m.GetSelf() == "" || len(m.GetPeers()) == 0 ||
		m.GetPhase() < peerpb.Phase_PHASE_PREPARED || m.GetPhase() > peerpb.Phase_PHASE_SUPERSEDED {
		return nil, fmt.Errorf("%w: incomplete", ErrCorruptDataDirMarker)
	}
	return m, nil
}

// ReadDataDirMarker reads the marker of a data directory. It returns nil when there is none.
func ReadDataDirMarker(dir string) (*peerpb.Marker, error) {
	path := filepath.Join(dir, DataDirMarkerFile)
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	m, err := decodeDataDirMarker(b)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return m, nil
}

// WriteDataDirMarker writes m durably.
func WriteDataDirMarker(dir string, m *peerpb.Marker) error {
	b, err := encodeDataDirMarker(m)
	if err != nil {
		return err
	}
	return durable.Replace(filepath.Join(dir, DataDirMarkerFile), b)
}

// Identity returns the cluster's id and incarnation, which are drawn when the cluster forms. ok is
// true once they are final at this peer.
func (ms *Manager) Identity() (clusterID [16]byte, incarnation uint64, ok bool) {
	m := ms.dataDirMarker.Load()
	if m.GetPhase() < peerpb.Phase_PHASE_READY {
		return clusterID, 0, false
	}
	copy(clusterID[:], m.GetClusterId())
	return clusterID, m.GetIncarnation(), true
}

// ClusterScope returns the cluster and incarnation that this peer names in its calls. It is nil before the
// peer has a cluster.
func (ms *Manager) ClusterScope() *peerpb.Scope {
	id, inc, ok := ms.Identity()
	if !ok {
		return nil
	}
	return &peerpb.Scope{ClusterId: id[:], Incarnation: inc, Succeeds: replacedIncarnation(ms.dataDirMarker.Load())}
}

// IsOwnCluster reports whether a call comes from this cluster and incarnation.
func (ms *Manager) IsOwnCluster(s *peerpb.Scope) bool {
	id, inc, ok := ms.Identity()
	return ok && string(s.GetClusterId()) == string(id[:]) && s.GetIncarnation() == inc
}

// saveDataDirMarker writes m durably, with the given phase. The caller holds formationMu, or the peer does not run
// yet.
func (ms *Manager) saveDataDirMarker(m *peerpb.Marker, phase peerpb.Phase) error {
	m = proto.Clone(m).(*peerpb.Marker)
	m.Phase = phase
	if err := WriteDataDirMarker(ms.cfg.Dir, m); err != nil {
		return fmt.Errorf(
			"failed to write the cluster marker file, which records the data directory's cluster identity: %w", err)
	}
	ms.dataDirMarker.Store(m)
	if h := ms.cfg.AfterDataDirMarkerWrite; h != nil {
		return h(ms.ctx, phase)
	}
	return nil
}

// openRaftStores opens the log and the snapshots, and checks them against the marker m. m is nil when
// there is no marker.
func openRaftStores(ctx context.Context, dir string, m *peerpb.Marker, o storage.Options) (*storage.RaftStores, error) {
	o.IsNewPeer = m == nil
	data, err := storage.Open(ctx, dir, o)
	if err != nil {
		return nil, err
	}
	has, err := data.HasRaftState()
	phase := m.GetPhase()
	switch {
	case err != nil:
	case phase < peerpb.Phase_PHASE_READY && has && !isColdStartPending(m): // see writeRestoredState
		err = fmt.Errorf("%w: %s has Raft data, but no cluster marker file", mux.ErrForeignData, dir)
	case phase >= peerpb.Phase_PHASE_STARTED:
		// The library also takes snapshots for state. But only the log file has the term and the
		// vote, and a peer that ever ran has a term.
		if term, failed := data.Log.Stable.Term(); !has || failed != nil || term == 0 {
			err = fmt.Errorf("%w (%s)", ErrRaftDataLost, dir)
		}
	}
	if err != nil {
		return nil, errors.Join(err, data.Close())
	}
	return data, nil
}
