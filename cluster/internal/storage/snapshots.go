package storage

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	hclog "github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/internal/durable"
)

// SnapshotStore keeps Raft's snapshots with the library's store. The library has a checksum for the
// state of a snapshot, but not for its description. A flipped bit there could rename a member, or
// move the index at which the log continues. A leader would send that to the others. So each
// snapshot has one more file:
//
//	1 byte    format: 1
//	32 bytes  SHA-256 of snapshotChecksumDomain and the description, see snapshotChecksum
//
// A snapshot without that file is damaged. When the newest snapshot is damaged, the peer stops
// instead of using an older one. Safe for concurrent use.
type SnapshotStore struct {
	*raft.FileSnapshotStore
	dir string
}

const (
	checksumFile           = "meta.sum"
	snapshotChecksumDomain = "spike-ha raft snapshot 1\x00"

	tempDirSuffix     = ".tmp" // suffix of the directory of a snapshot that is being written
	retainedSnapshots = 2
)

func openSnapshots(dir string, logger hclog.Logger) (*SnapshotStore, error) {
	files, err := raft.NewFileSnapshotStoreWithLogger(dir, retainedSnapshots, logger)
	if err != nil {
		return nil, fmt.Errorf("failed to open the snapshot store: %w", err)
	}
	return &SnapshotStore{files, filepath.Join(dir, "snapshots")}, nil
}

// Create begins a snapshot. List and Open do not find it before its sink is closed.
func (s *SnapshotStore) Create(
	version raft.SnapshotVersion, index, term uint64, conf raft.Configuration, confIndex uint64, trans raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := s.FileSnapshotStore.Create(version, index, term, conf, confIndex, trans)
	if err != nil {
		return nil, err
	}
	dir := filepath.Join(s.dir, sink.ID()+tempDirSuffix)
	if err := durable.Replace(filepath.Join(dir, checksumFile), snapshotChecksum(&raft.SnapshotMeta{
		Version: version, ID: sink.ID(), Index: index, Term: term, Configuration: conf, ConfigurationIndex: confIndex,
	})); err != nil {
		return nil, errors.Join(fmt.Errorf("failed to create a snapshot: %w", err), sink.Cancel())
	}
	return sink, nil
}

// List returns only the newest snapshot, or ErrCorruptSnapshot when it is damaged. The library
// would use an older one, but the log after that one may have been compacted away. Damage to older
// snapshots does not matter, because the newest one has their content.
func (s *SnapshotStore) List() ([]*raft.SnapshotMeta, error) {
	for {
		name, err := s.newestSnapshotID()
		if err != nil || name == "" {
			return nil, err
		}
		meta, err := s.readMeta(name)
		if err == nil {
			return []*raft.SnapshotMeta{meta}, nil
		}
		if after, failed := s.newestSnapshotID(); failed != nil {
			return nil, failed
		} else if after == name {
			return nil, err
		} // otherwise a newer snapshot has replaced it
	}
}

// newestSnapshotID returns the name of the newest complete snapshot, or "" when there is none. It compares
// the names of the directories, which do not depend on the content of the files.
func (s *SnapshotStore) newestSnapshotID() (name string, err error) {
	entries, err := os.ReadDir(s.dir)
	if err != nil {
		return "", err
	}
	var newest [3]uint64 // term, index, time
	for _, e := range entries {
		if !e.IsDir() || strings.HasSuffix(e.Name(), tempDirSuffix) {
			continue
		}
		var at [3]uint64
		if _, err := fmt.Sscanf(e.Name(), "%d-%d-%d", &at[0], &at[1], &at[2]); err != nil ||
			fmt.Sprintf("%d-%d-%d", at[0], at[1], at[2]) != e.Name() {
			return "", s.corruptError(e.Name(),
				errors.New("invalid snapshot directory name in the Raft snapshot store"))
		}
		if name == "" || slices.Compare(at[:], newest[:]) > 0 {
			name, newest = e.Name(), at
		}
	}
	return name, nil
}

// corruptError returns the error for a snapshot that could not be read because of err. It means damage,
// unless the system could not read a file at the moment. That may pass, so the operator is not told
// to discard data.
func (s *SnapshotStore) corruptError(name string, err error) error {
	if IsFileReadError(err) {
		return fmt.Errorf("failed to read snapshot %s: %w", name, err)
	}
	return fmt.Errorf("%w: %s: %w", ErrCorruptSnapshot, filepath.Join(s.dir, name), err)
}

// IsFileReadError reports whether the system could not read a file that exists.
func IsFileReadError(err error) bool {
	var path *fs.PathError
	return errors.As(err, &path) && !errors.Is(err, fs.ErrNotExist)
}

// readMeta returns the description of a snapshot after checking it.
func (s *SnapshotStore) readMeta(name string) (*raft.SnapshotMeta, error) {
	raw, err := os.ReadFile(filepath.Join(s.dir, name, "meta.json"))
	if err != nil {
		return nil, s.corruptError(name, err)
	}
	meta := new(raft.SnapshotMeta) // also has the checksum of the state, which Open checks
	if err := json.Unmarshal(raw, meta); err != nil {
		return nil, s.corruptError(name, fmt.Errorf("invalid snapshot metadata: %w", err))
	}
	if meta.Version < raft.SnapshotVersionMin || meta.Version > raft.SnapshotVersionMax {
		return nil, s.corruptError(name, fmt.Errorf("unsupported snapshot metadata version %d", meta.Version))
	}
	return meta, s.verifyMeta(name, meta)
}

// Open reads and checks the whole snapshot before it returns it. It returns ErrCorruptSnapshot only
// for the newest one. An older snapshot may have been removed since it was listed, completely or
// partly.
func (s *SnapshotStore) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, rc, err := s.open(id)
	if errors.Is(err, ErrCorruptSnapshot) {
		if newest, failed := s.newestSnapshotID(); failed != nil {
			err = failed
		} else if newest != id {
			err = fmt.Errorf("the Raft snapshot %s was replaced by a newer one, and cannot be read any more", id)
		}
	}
	return meta, rc, err
}

func (s *SnapshotStore) open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, rc, err := s.FileSnapshotStore.Open(id)
	if err != nil {
		return nil, nil, s.corruptError(id, err)
	}
	if err := s.verifyMeta(id, meta); err != nil {
		return nil, nil, errors.Join(err, rc.Close())
	}
	return meta, rc, nil
}

func (s *SnapshotStore) verifyMeta(name string, meta *raft.SnapshotMeta) error {
	dir := filepath.Join(s.dir, name)
	state, err := os.Stat(filepath.Join(dir, "state.bin"))
	switch {
	case err != nil:
		return s.corruptError(name, err)
	case meta.ID != name:
		return s.corruptError(name,
			fmt.Errorf("the snapshot metadata has another id, %q, than the snapshot's directory", meta.ID))
	case state.Size() != meta.Size:
		return s.corruptError(name,
			fmt.Errorf("the snapshot has %d bytes of state instead of %d", state.Size(), meta.Size))
	}
	sum, err := os.ReadFile(filepath.Join(dir, checksumFile))
	switch want := snapshotChecksum(meta); {
	case err != nil:
		return s.corruptError(name, err)
	case len(sum) > 0 && sum[0] > checksumFormat:
		return fmt.Errorf("%s: %w (the snapshot checksum has the unsupported format %d)", dir, ErrNewerFormat, sum[0])
	case !bytes.Equal(sum, want):
		return s.corruptError(name, errors.New("the snapshot metadata does not match its checksum"))
	}
	return nil
}

// snapshotChecksum returns the content of the checksum file. The hash covers each number as a big-endian
// uint64, and each string after its length. The size and the checksum of the state are not
// included, because they are checked against the state.
func snapshotChecksum(meta *raft.SnapshotMeta) []byte {
	h := sha256.New()
	number := func(u uint64) { h.Write(binary.BigEndian.AppendUint64(nil, u)) }
	text := func(s string) { number(uint64(len(s))); h.Write([]byte(s)) }
	h.Write([]byte(snapshotChecksumDomain))
	number(uint64(meta.Version))
	text(meta.ID)
	number(meta.Index)
	number(meta.Term)
	number(meta.ConfigurationIndex)
	number(uint64(len(meta.Configuration.Servers)))
	for _, s := range meta.Configuration.Servers {
		number(uint64(s.Suffrage))
		text(string(s.ID))
		text(string(s.Address))
	}
	return h.Sum([]byte{checksumFormat})
}
