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
	Format int `json:"format"`
	// id of the only catalog that may be used
	CatalogID string `json:"catalog"`
	// last piece that a gateway began to store
	Checkpoint         catalog.OutboxCheckpoint                    `json:"checkpoint"`
	ChainsByRegionLock map[placement.RegionLock]*regionBackupChain `json:"streams"`
	// time of the last drill
	LastRestoreDrill time.Time `json:"drilled"`
	// empty if it has passed
	RestoreDrillError string `json:"drillError,omitempty"`

	version    secret.Version
	textAsRead string // as it was read
}

// regionBackupChain is the backup of the rows of one region lock. Streams are independent, so none holds up another.
type regionBackupChain struct {
	LastChangeBatch int64 `json:"through"` // last piece whose changes it has
	// whether the next changes are gone, so that only a dump can continue it
	HasLostChanges bool `json:"gap,omitempty"`
	// Parts begin with a dump, and are sorted by their last piece. A dump with the changes after it is a generation.
	// The changes also lead from one generation into the next, so a restore can do without the newest dump.
	Parts []backupPart `json:"parts"`
}

// backupPart is a dump, or the changes of some pieces.
type backupPart struct {
	IsDump             bool  `json:"dump,omitempty"`
	FollowsLostChanges bool  `json:"afterGap,omitempty"` // whether the parts before this dump do not lead to it
	AfterChangeBatch   int64 `json:"after,omitempty"`    // piece before its first change
	ThroughChangeBatch int64 `json:"through"`            // last piece
	// number of parts that were merged into it; 0 if it must stay apart
	MergedPartCount int       `json:"shipments,omitempty"`
	Created         time.Time `json:"created"`        // time before its first copy was made
	Size            int64     `json:"size,omitempty"` // bytes of its images
	// BackendSets has each different set of stores that hold a segment. A store whose copy was found damaged is left
	// out.
	BackendSets [][]string `json:"stores,omitempty"`
	File        storedFile `json:"file,omitzero"`
}

func newManifest(catalogID string) manifest {
	return manifest{
		Format:             manifestFormat,
		CatalogID:          catalogID,
		ChainsByRegionLock: map[placement.RegionLock]*regionBackupChain{},
		LastRestoreDrill:   wholeSecondNow(),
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
	if json.Unmarshal([]byte(text), &m) != nil || m.Format != manifestFormat || m.CatalogID == "" ||
		m.ChainsByRegionLock == nil {
		return manifest{}, errBadManifest
	}
	for _, s := range m.ChainsByRegionLock {
		if s == nil || len(s.Parts) == 0 || !s.Parts[0].IsDump {
			return manifest{}, errBadManifest
		}
	}
	m.textAsRead = text
	return m, nil
}

// write stores the manifest, if it has changed.
func (m manifest) write(ctx context.Context, manifests ManifestStore) error {
	text, err := json.Marshal(m)
	if err != nil || string(text) == m.textAsRead {
		return err
	}
	return manifests.SetBackupManifest(ctx, string(text), m.version)
}

// lastBackedUpBatch returns the last piece that all streams have.
func (m manifest) lastBackedUpBatch() int64 {
	piece := m.Checkpoint.ChangeBatch
	for _, s := range m.ChainsByRegionLock {
		piece = min(piece, s.LastChangeBatch)
	}
	return piece
}

// advanceCheckpoint moves the checkpoint. The streams of the changed locks stay behind, until they get their changes.
func (m *manifest) advanceCheckpoint(to catalog.OutboxCheckpoint, changed []placement.RegionLock) {
	for _, lock := range changed {
		if m.ChainsByRegionLock[lock] == nil { // it had no rows so far
			at := m.Checkpoint.ChangeBatch
			m.ChainsByRegionLock[lock] = &regionBackupChain{
				LastChangeBatch: at,
				Parts:           []backupPart{{IsDump: true, ThroughChangeBatch: at, Created: wholeSecondNow()}},
			}
		}
	}
	for lock, s := range m.ChainsByRegionLock {
		if s.LastChangeBatch == m.Checkpoint.ChangeBatch && !slices.Contains(changed, lock) {
			s.LastChangeBatch = to.ChangeBatch
		}
	}
	m.Checkpoint = to
}

// lastDumpBefore returns the index of the last dump before an index, or -1.
func (s *regionBackupChain) lastDumpBefore(end int) int {
	for end--; end >= 0 && !s.Parts[end].IsDump; end-- {
	}
	return end
}

// partsSinceLastDump returns the last dump, and the changes after it.
func (s *regionBackupChain) partsSinceLastDump() []backupPart {
	return s.Parts[s.lastDumpBefore(len(s.Parts)):]
}

// insert adds a part in its place. A dump follows the changes of its last piece.
func (s *regionBackupChain) insert(p backupPart) {
	isDump := func(p backupPart) int { return map[bool]int{true: 1}[p.IsDump] }
	s.Parts = append(s.Parts, p)
	slices.SortStableFunc(s.Parts, func(a, b backupPart) int {
		return cmp.Or(cmp.Compare(a.ThroughChangeBatch, b.ThroughChangeBatch), isDump(a)-isDump(b))
	})
}

// addDump begins a new generation. It drops those before the previous one, unless they have more copies.
func (s *regionBackupChain) addDump(dump backupPart, stores backendsByName) {
	previous := s.lastDumpBefore(len(s.Parts))
	switch replacing := min(stores.redundancyShortfall(dump), stores.redundancyShortfall(s.Parts[previous])); {
	case !slices.ContainsFunc(s.Parts[:previous], func(p backupPart) bool {
		return p.Size > 0 && stores.redundancyShortfall(p) < replacing
	}):
		s.Parts = s.Parts[previous:]
	case !s.Parts[previous].FollowsLostChanges && stores.redundancyShortfall(dump) == replacing:
		s.Parts = slices.Delete(s.Parts, previous, previous+1)
	}
	if s.HasLostChanges && s.LastChangeBatch < dump.ThroughChangeBatch {
		s.HasLostChanges, s.LastChangeBatch, dump.FollowsLostChanges = false, dump.ThroughChangeBatch, true
	}
	s.insert(dump)
}
