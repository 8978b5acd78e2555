package catalogbackup

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/secret"
)

// A new dump is due after fullDumpInterval, after maxBackupParts, or when the changes have more statements than both
// the dump and minStatementsForNewDump.
const (
	fullDumpInterval        = 24 * time.Hour
	maxBackupParts          = 200
	minStatementsForNewDump = 100_000
)

// ManifestStore keeps the manifest durably.
type ManifestStore interface {
	// BackupManifest returns the current manifest and its version, which is 0 if there is none yet.
	BackupManifest(context.Context) (text string, version secret.Version, err error)
	// SetBackupManifest replaces the given version of the manifest, or fails with secret.CodeConflict.
	SetBackupManifest(ctx context.Context, text string, version secret.Version) error
	// BackupManifestChanged signals changes of the manifest.
	BackupManifestChanged() <-chan struct{}
}

// manifest describes the backup.
type manifest struct {
	Catalog string       `json:"catalogue"`        // id of the only catalog that may be used
	Parts   []backupPart `json:"pieces,omitempty"` // a dump, then the changes since

	version secret.Version
}

// lastPart returns the last part, whose Point is the state that the backup restores.
func (h manifest) lastPart() backupPart {
	if len(h.Parts) == 0 {
		return backupPart{}
	}
	return h.Parts[len(h.Parts)-1]
}

// needsFullDump reports whether a dump should replace the parts.
func (h manifest) needsFullDump(stores *blob.Store) bool {
	members, changes := stores.Backends(), 0
	for i, p := range h.Parts {
		if i > 0 {
			changes += p.Statements
		}
		age, isLeaving := time.Since(p.Created), func(name string) bool { return !members[name].AcceptsCopies }
		if age > fullDumpInterval || p.canAddCopies(members) && (i > 0 || age > time.Minute) ||
			slices.ContainsFunc(p.Backends, isLeaving) ||
			i >= maxBackupParts || changes > max(h.Parts[0].Statements, minStatementsForNewDump) {
			return true
		}
	}
	return false
}

// canAddCopies reports whether a lock is missing, or whether the good stores would now take more copies.
func (p backupPart) canAddCopies(members map[string]blob.Backend) bool {
	var good []placement.Location
	for _, m := range members {
		if m.AcceptsCopies && m.Health() == backend.HealthGood {
			good = append(good, m.Client.Location)
		}
	}
	for lock, copies := range p.UnderReplicated {
		for _, class := range storageClassesByPreference {
			if _, ok := (placement.Rule{Class: class, Lock: lock}).ChooseBackends(good); copies == 0 ||
				ok && class.Copies > copies {
				return true
			}
		}
	}
	return false
}

func readManifest(ctx context.Context, manifests ManifestStore) (h manifest, err error) {
	var text string
	if text, h.version, err = manifests.BackupManifest(ctx); err != nil || h.version == 0 {
		return h, err
	}
	if json.Unmarshal([]byte(text), &h) != nil || h.Catalog == "" {
		return h, errors.New("cannot decode the secret with the manifest of the catalog backup; " +
			"restore the last version that a gateway wrote")
	}
	return h, nil
}

func (h manifest) write(ctx context.Context, manifests ManifestStore) error {
	text, err := json.Marshal(h)
	if err != nil {
		return err
	}
	return manifests.SetBackupManifest(ctx, string(text), h.version)
}
