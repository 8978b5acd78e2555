package catalogbackup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/secret"
)

// ManifestStore keeps the manifest durably.
type ManifestStore interface {
	// BackupManifest returns the current manifest and its version, which is 0 if there is none.
	BackupManifest(context.Context) (text string, version secret.Version, err error)
	// SetBackupManifest replaces the given version of the manifest, or fails with secret.CodeConflict.
	SetBackupManifest(ctx context.Context, text string, version secret.Version) error
	// KeepReplacedManifest stores a copy of a manifest, so that an operator can take a restore back.
	KeepReplacedManifest(ctx context.Context, text string) error
	// BackupManifestChanged signals changes of the manifest.
	BackupManifestChanged() <-chan struct{}
}

const manifestFormat = 1

var errBadManifest = errors.New("the secret with the manifest of the catalog's backup is not valid, or is from a " +
	"newer gateway; roll that secret back, or start a new backup of an intact catalog with --adopt")

// manifest describes the backup.
type manifest struct {
	Format     int                              `json:"format"`
	Catalog    string                           `json:"catalog"`    // id of the only catalog that may be used
	Checkpoint catalog.Checkpoint               `json:"checkpoint"` // last piece that a gateway began to store
	Streams    map[placement.RegionLock]*stream `json:"streams"`
	Drilled    time.Time                        `json:"drilled"`              // time of the last drill
	DrillError string                           `json:"drillError,omitempty"` // empty if it has passed

	version secret.Version
	text    string // as it was read
}

// stream is the backup of the rows of one region lock. Streams are independent, so none holds up another.
type stream struct {
	Through int64 `json:"through"`       // last piece whose changes it has
	HasGap  bool  `json:"gap,omitempty"` // whether the next changes are gone, so that only a dump can continue it
	// Parts begin with a dump, and are sorted by their last piece. A dump with the changes after it is a generation.
	// The changes also lead from one generation into the next, so a restore can do without the newest dump.
	Parts []part `json:"parts"`
}

// part is a dump, or the changes of some pieces.
type part struct {
	IsDump     bool  `json:"dump,omitempty"`
	IsAfterGap bool  `json:"afterGap,omitempty"` // whether the parts before this dump do not lead to it
	After      int64 `json:"after,omitempty"`    // piece before its first change
	Through    int64 `json:"through"`            // last piece
	// number of parts that were merged into it; 0 if it must stay apart
	Shipments int       `json:"shipments,omitempty"`
	Created   time.Time `json:"created"`        // time before its first copy was made
	Size      int64     `json:"size,omitempty"` // bytes of its images
	// BackendSets has each different set of stores that hold a segment. A store whose copy was found damaged is left
	// out.
	BackendSets [][]string `json:"stores,omitempty"`
	File        file       `json:"file,omitzero"`
}

func newManifest(catalogID string) manifest {
	return manifest{
		Format:  manifestFormat,
		Catalog: catalogID,
		Streams: map[placement.RegionLock]*stream{},
		Drilled: wholeSecondNow(),
	}
}

func wholeSecondNow() time.Time { return time.Now().UTC().Truncate(time.Second) }

// readManifest returns a manifest whose version is 0 if there is none. Error: errBadManifest, with the version.
func readManifest(ctx context.Context, manifests ManifestStore) (manifest, error) {
	text, version, err := manifests.BackupManifest(ctx)
	if err != nil || version == 0 {
		return manifest{}, err
	}
	m, err := parseManifest(text)
	m.version = version
	return m, err
}

func parseManifest(text string) (m manifest, err error) {
	if json.Unmarshal([]byte(text), &m) != nil || m.Format != manifestFormat || m.Catalog == "" || m.Streams == nil {
		return manifest{}, errBadManifest
	}
	for _, s := range m.Streams {
		if s == nil || len(s.Parts) == 0 || !s.Parts[0].IsDump {
			return manifest{}, errBadManifest
		}
	}
	m.text = text
	return m, nil
}

// write stores the manifest, if it has changed.
func (m manifest) write(ctx context.Context, manifests ManifestStore) error {
	text, err := json.Marshal(m)
	if err != nil || string(text) == m.text {
		return err
	}
	return manifests.SetBackupManifest(ctx, string(text), m.version)
}

// savedPiece returns the last piece that all streams have.
func (m manifest) savedPiece() int64 {
	piece := m.Checkpoint.Piece
	for _, s := range m.Streams {
		piece = min(piece, s.Through)
	}
	return piece
}

// advance moves the checkpoint. The streams of the changed locks stay behind, until they get their changes.
func (m *manifest) advance(to catalog.Checkpoint, changed []placement.RegionLock) {
	for _, lock := range changed {
		if m.Streams[lock] == nil { // it had no rows so far
			at := m.Checkpoint.Piece
			m.Streams[lock] = &stream{
				Through: at,
				Parts:   []part{{IsDump: true, Through: at, Created: wholeSecondNow()}},
			}
		}
	}
	for lock, s := range m.Streams {
		if s.Through == m.Checkpoint.Piece && !slices.Contains(changed, lock) {
			s.Through = to.Piece
		}
	}
	m.Checkpoint = to
}

// lastDumpBefore returns the index of the last dump before an index, or -1.
func (s *stream) lastDumpBefore(end int) int {
	for end--; end >= 0 && !s.Parts[end].IsDump; end-- {
	}
	return end
}

// currentGeneration returns the last dump, and the changes after it.
func (s *stream) currentGeneration() []part { return s.Parts[s.lastDumpBefore(len(s.Parts)):] }

// insert adds a part in its place. A dump follows the changes of its last piece.
func (s *stream) insert(p part) {
	isDump := func(p part) int { return map[bool]int{true: 1}[p.IsDump] }
	s.Parts = append(s.Parts, p)
	slices.SortStableFunc(s.Parts, func(a, b part) int {
		return cmp.Or(cmp.Compare(a.Through, b.Through), isDump(a)-isDump(b))
	})
}

// addDump begins a new generation. It drops those before the previous one, unless they have more copies.
func (s *stream) addDump(dump part, stores storeView) {
	previous := s.lastDumpBefore(len(s.Parts))
	switch replacing := min(stores.weakness(dump), stores.weakness(s.Parts[previous])); {
	case !slices.ContainsFunc(s.Parts[:previous], func(p part) bool {
		return p.Size > 0 && stores.weakness(p) < replacing
	}):
		s.Parts = s.Parts[previous:]
	case !s.Parts[previous].IsAfterGap && stores.weakness(dump) == replacing:
		s.Parts = slices.Delete(s.Parts, previous, previous+1)
	}
	if s.HasGap && s.Through < dump.Through {
		s.HasGap, s.Through, dump.IsAfterGap = false, dump.Through, true
	}
	s.insert(dump)
}
