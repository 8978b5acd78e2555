package gateway

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/catalogbackup"
	"github.com/spike-ha/spike-ha/internal/wait"
)

// These are the times for which a gateway waits for a sign of life from one that did not stop in order: at each start,
// and before it takes the backup over.
const (
	findGatewayAtStartTimeout    = 3 * time.Second
	findGatewayAtTakeoverTimeout = 10 * time.Second
)

// detectRehearsal makes this gateway a rehearsal if its cluster is one. Such a cluster has production's keys, and the
// addresses of its stores and its database.
func (g *gateway) detectRehearsal(ctx context.Context, nexus *client.Client) (err error) {
	for peer := range g.NexusAddresses {
		limited, cancel := context.WithTimeout(ctx, 5*time.Second)
		health, failed := nexus.Health(limited, peer)
		if cancel(); failed == nil && health.Formed {
			if g.IsRehearsal = g.IsRehearsal || health.Rehearsal; g.IsRehearsal && g.AdoptCatalog {
				return errors.New("the Nexus cluster is a rehearsal, so --adopt is refused; check --address")
			}
			return nil
		}
		err = errors.Join(err, failed)
	}
	return errors.Join(errors.New("no Nexus peer is ready; check --address, and see: spikectl status"), err)
}

func (g *gateway) openCatalog(ctx context.Context) (*catalog.Catalog, error) {
	if g.IsRehearsal {
		dir := filepath.Join(g.DataDir, "rehearsal")
		if err := errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o700)); err != nil {
			return nil, err
		}
		return catalog.OpenSQLite(ctx, filepath.Join(dir, "catalog.db"), &catalogbackup.MemoryKeyWrapper{})
	}
	switch url, err := g.secretCache.DatabaseURL(ctx); {
	case err != nil:
		return nil, err
	case url != "":
		return catalog.OpenPostgres(ctx, url, g.secretCache)
	}
	return catalog.OpenSQLite(ctx, filepath.Join(g.DataDir, "catalog.db"), g.secretCache)
}

func (g *gateway) loadSecrets(ctx context.Context) error {
	nameKey, err := g.catalog.RememberedNameKey(ctx)
	if err != nil {
		return err
	}
	return g.secretCache.Load(ctx, nameKey, g.RestoreCatalog || g.IsRehearsal)
}

// rewrapCatalogKey wraps the catalog's key if that is due. The catalog and the cluster then both have the wrappings of
// this catalog and of those before it.
func (g *gateway) rewrapCatalogKey(ctx context.Context) error {
	inCluster, err := g.secretCache.KeyWrappings(ctx)
	if err != nil {
		return err
	}
	if err := errors.Join(g.catalog.InheritKeyWrappings(ctx, inCluster),
		g.catalog.RewrapMasterKey(ctx, time.Now())); err != nil {
		return err
	}
	all, err := g.catalog.KeyWrappings(ctx)
	if err != nil || slices.EqualFunc(all, inCluster, func(a, b catalog.KeyWrapping) bool {
		return bytes.Equal(a.Wrapped, b.Wrapped)
	}) {
		return err
	}
	return g.secretCache.SetKeyWrappings(ctx, all)
}

func (g *gateway) keepCatalogKeyWrapped(ctx context.Context) {
	for wait.Sleep(ctx, time.Hour) {
		if err := g.rewrapCatalogKey(ctx); err != nil && ctx.Err() == nil {
			g.log.Warn("wrapping the catalog's key failed; retrying in an hour", "error", err)
		}
	}
}

// ensureCatalogIsCurrent makes sure that the catalog is the current one, and brings the stores into use.
func (g *gateway) ensureCatalogIsCurrent(ctx context.Context) error {
	if err := g.backendManager.RefreshStates(ctx); err != nil {
		return err
	}
	if g.IsRehearsal {
		return g.restoreCatalog(ctx, g.catalogBackup.RestoreForRehearsal)
	}
	err := g.catalogBackup.Open(ctx)
	if errors.Is(err, catalogbackup.ErrCatalogEmpty) && g.RestoreCatalog {
		err = g.restoreCatalog(ctx, g.catalogBackup.Restore)
	}
	if err != nil {
		return err
	}
	// The clone of a whole machine or database server has the id of its original.
	switch other, err := g.presenceTracker.FindRunningGateway(ctx, findGatewayAtStartTimeout); {
	case err != nil:
		return err
	case other != nil && other.UsesOtherCatalog:
		return fmt.Errorf("this catalog is a copy of the one that the gateway on %q uses; "+
			"several gateways must share one PostgreSQL database", other.Host)
	}
	// Only now, so that the copy of a data directory, which was refused above, leaves the anchor alone.
	if err := g.auditLog.Start(ctx); err != nil {
		return err
	}
	if err := errors.Join(g.presenceTracker.Register(ctx), g.rewrapCatalogKey(ctx),
		g.catalog.RememberNameKey(ctx, g.secretCache.NameHMACKey())); err != nil {
		return err
	}
	g.backendManager.ProbeNewBackends(ctx)
	return nil
}

func (g *gateway) restoreCatalog(ctx context.Context, restore catalogbackup.RestoreFunc) error {
	g.log.Info("restoring the catalog from its backup in the S3 backend stores", "rehearsal", g.IsRehearsal)
	abandoned, _ := g.parseAbandonedLocks() // Run has validated them
	report, err := restore(ctx, abandoned)
	if err != nil {
		return err
	}
	g.log.Info("the catalog is restored", "buckets", report.Buckets, "objects", report.Objects)
	for _, loss := range report.Losses {
		g.log.Error("the restore of the catalog is incomplete", "missing", loss)
	}
	g.catalogRestoreLosses = report.Losses
	return g.backendManager.RefreshStates(ctx)
}

func (g *gateway) adoptCatalog(ctx context.Context) error {
	if err := g.backendManager.RefreshStates(ctx); err != nil {
		return err
	}
	if err := g.catalogBackup.AdoptCatalog(ctx); err != nil {
		return err
	}
	g.log.Info("this catalog is now the current one; start the gateway without --adopt, " +
		"then check its objects: spikectl object store verify")
	return nil
}

func (g *gateway) requireNoRunningGateway(ctx context.Context) error {
	other, err := g.presenceTracker.FindRunningGateway(ctx, findGatewayAtTakeoverTimeout)
	if err != nil || other == nil {
		return err
	}
	return fmt.Errorf("a gateway is running on %q, and its latest changes would be lost; nothing was changed; "+
		"stop all gateways first, or use --rehearsal to try a restore beside them", other.Host)
}

// rehearsalBackup is production's backup, as a rehearsal's verification sees it.
type rehearsalBackup struct{ *catalogbackup.Manager }

// CheckCopies finds nothing, because the restore has just read the backup.
func (rehearsalBackup) CheckCopies(context.Context, bool) (map[string]int64, map[string]bool, error) {
	return nil, nil, nil
}
