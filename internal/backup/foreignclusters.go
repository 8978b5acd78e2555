package backup

import (
	"context"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// Peers that have all lost their disks look like new peers, and form a new, empty cluster. Only the
// archive shows the difference, because it holds the previous cluster. Until the new cluster has a
// root key, restoring the archived one loses nothing. So operators must get the warning before the
// bootstrap.

// alarmForeignClusterInArchive is on while the cluster has no root key and its archive holds another cluster.
const alarmForeignClusterInArchive = "cluster-in-archive"

// foreignClusterCache is the last known list of other clusters in the archive.
type foreignClusterCache struct {
	// mu guards the rest. It is held while the archive is read, so that concurrent requests read it
	// once.
	mu              sync.Mutex
	fetchedAt       time.Time // time of the last reading
	otherClusterIDs []string  // ids of the other clusters
	fetchErr        error
}

// foreignClusterCacheTTL is the greatest age of a list that the status shows.
const foreignClusterCacheTTL = 5 * time.Second

// foreignClusterListTimeout bounds the reading of the archive. It leaves a bootstrap enough time to give the
// Keepers their shares.
const foreignClusterListTimeout = 2 * time.Second

// listForeignClusters returns the other clusters in the archive. The list was read at or after since.
func (b *Service) listForeignClusters(since time.Time) ([]string, error) {
	if b.cfg.ArchiveURL == "" {
		return nil, nil
	}
	a := &b.foreignClusters
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.fetchedAt.IsZero() && !a.fetchedAt.Before(since) {
		return a.otherClusterIDs, a.fetchErr
	}
	// Do not use the caller's context, because later callers use this result too.
	ctx, cancel := context.WithTimeout(b.ctx, foreignClusterListTimeout)
	defer cancel()
	a.fetchedAt, a.otherClusterIDs, a.fetchErr = b.now(), nil, nil
	archive, err := b.openArchive()
	if err == nil {
		var all [][16]byte
		all, err = archive.ClusterIDs(ctx)
		own, _, _ := b.cfg.RaftLog.Identity()
		for _, id := range all {
			if id != own {
				a.otherClusterIDs = append(a.otherClusterIDs, hex.EncodeToString(id[:]))
			}
		}
	}
	a.fetchErr = err
	return a.otherClusterIDs, a.fetchErr
}

// restoreInsteadOfInitHint returns instructions for restoring the archived clusters with peers that are still
// empty.
func (b *Service) restoreInsteadOfInitHint(list []string) string {
	how := "stop all peers, leave the Keepers running, and start each peer with --restore-latest and a new, empty " +
		"--data-dir"
	if len(list) > 1 {
		how = "restore one of them with 'spikectl snapshot restore --archive … --cluster ID' (see docs/recovery.md)"
	}
	return fmt.Sprintf("this cluster is new and empty, and its archive %s holds another cluster (%s). "+
		"If the peers lost their disks, do not bootstrap: %s",
		b.RedactedArchiveURL(), strings.Join(list, ", "), how)
}

// CheckInitAllowed returns an error if the archive holds another cluster that could be restored
// instead.
func (b *Service) CheckInitAllowed(context.Context) error {
	list, err := b.listForeignClusters(b.now())
	if err != nil {
		b.log.Warn("failed to check whether the archive holds another cluster that could be restored",
			"archive", b.RedactedArchiveURL(), "error", err)
	}
	if len(list) == 0 || b.replica.View().Seal().Committed != nil {
		return nil
	}
	return &secret.Error{
		Code:   secret.CodeConflict,
		Reason: "cluster_in_archive",
		Message: "nothing was done: " + b.restoreInsteadOfInitHint(list) +
			". To create a new cluster anyway, pass --new-cluster, or configure another archive",
	}
}

// ForeignClusterAlarms returns the alarm about archived clusters, if it is on. The caller asks only while
// the cluster has no root key.
func (b *Service) ForeignClusterAlarms() []types.Alarm {
	list, err := b.listForeignClusters(b.now().Add(-foreignClusterCacheTTL))
	switch {
	case err != nil:
		return []types.Alarm{
			{
				Kind: alarmForeignClusterInArchive,
				Detail: "the archive cannot be read, so it may hold a cluster that should be restored; " +
					"check that before 'spikectl bootstrap': " + err.Error(),
			},
		}
	case len(list) > 0:
		return []types.Alarm{
			{Kind: alarmForeignClusterInArchive, Detail: b.restoreInsteadOfInitHint(slices.Clone(list))},
		}
	}
	return nil
}
