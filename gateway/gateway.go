// Package gateway joins the parts of the S3 gateway into one program: see DESIGN.md.
package gateway

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/adminapi"
	"github.com/spike-ha/spike-ha/gateway/internal/auditlog"
	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/backendmanager"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/catalogbackup"
	"github.com/spike-ha/spike-ha/gateway/internal/lifecycle"
	"github.com/spike-ha/spike-ha/gateway/internal/nexuscache"
	"github.com/spike-ha/spike-ha/gateway/internal/presence"
	"github.com/spike-ha/spike-ha/gateway/internal/repair"
	"github.com/spike-ha/spike-ha/gateway/internal/s3api"
	"github.com/spike-ha/spike-ha/gateway/internal/spool"
	"github.com/spike-ha/spike-ha/internal/daemon/logs"
	"github.com/spike-ha/spike-ha/internal/durable"
	"github.com/spike-ha/spike-ha/internal/identity"
)

// finalBackupTimeout is the longest time for saving the catalog when the gateway stops.
const finalBackupTimeout = 10 * time.Second

// gateway has the parts of one gateway.
type gateway struct {
	Config
	log                  *slog.Logger
	identity             *identity.SVIDSource
	secretCache          *nexuscache.Cache
	auditLog             *auditlog.Log
	auditor              *authz.Auditor
	catalog              *catalog.Catalog
	spool                *spool.Pool
	blobs                *blob.Store
	catalogBackup        *catalogbackup.Manager
	backendManager       *backendmanager.Manager
	presenceTracker      *presence.GatewayTracker
	repairWorker         *repair.Worker
	catalogRestoreLosses []string // what a restore at this start could not bring back
}

// Run runs a gateway until ctx ends. It logs to stderr. The line "gateway ready" means that it serves.
func Run(ctx context.Context, c Config, stderr io.Writer) (err error) {
	if err := c.validate(); err != nil {
		return err
	}
	g := &gateway{Config: c}
	if g.log, err = logs.New(stderr, c.LogLevel); err != nil {
		return settingsTable.Invalidf(&c, "log-level", "%w", err)
	}
	isGateway := identity.AuthorizeGateway(c.TrustDomains...)
	if g.identity, err = identity.Open(ctx,
		identity.Options{WorkloadAPISocket: c.WorkloadAPISocket, Logger: g.log}); err != nil {
		return err
	}
	defer g.identity.Close()
	if isGateway(g.identity.ID()) != nil {
		return fmt.Errorf("the gateway has the identity %s; register it as /spike/gateway in a domain of --trust-root",
			g.identity.ID())
	}
	nexus, err := client.New(client.Config{
		Addresses: c.NexusAddresses,
		TLS:       identity.RequireTLS13(g.identity.ClientTLSConfig(identity.AuthorizeNexus(c.TrustDomains...))),
	})
	if err != nil {
		return err
	}
	defer nexus.Close()
	if err := g.detectRehearsal(ctx, nexus); err != nil {
		return err
	}
	g.secretCache = nexuscache.New(nexus, c.SecretPathPrefix, g.log)
	if err := durable.MkdirAll(c.DataDir); err != nil {
		return err
	}
	// The audit log locks the directory, so it comes before the catalog.
	if g.auditLog, err = g.openAuditLog(); err != nil {
		return err
	}
	defer g.auditLog.Close()
	if g.catalog, err = g.openCatalog(ctx); err != nil {
		return err
	}
	defer g.catalog.Close()
	if err := g.loadSecrets(ctx); err != nil {
		return err
	}
	if g.auditor, err = authz.NewAuditor(g.auditLog, g.secretCache.NameHMACKey()); err != nil {
		return err
	}
	defer g.auditor.Close()
	g.spool = spool.NewPool(spool.Config{
		MaxMemoryBytes: c.UploadMemoryMiB << 20,
		MaxDiskBytes:   c.UploadSpoolMiB << 20,
		Dir:            c.DataDir,
	})
	g.blobs = blob.New(g.catalog.CopyTagOrigin(), g.spool, g.log)
	defer g.blobs.Close()
	g.createServices()
	if g.AdoptCatalog {
		return g.adoptCatalog(ctx)
	}
	return g.serve(ctx)
}

func (g *gateway) openAuditLog() (*auditlog.Log, error) {
	lock, err := g.parseAuditRegionLock()
	if err != nil {
		return nil, err
	}
	return auditlog.Open(auditlog.Config{
		DataDir:           g.DataDir,
		ArchiveInterval:   g.AuditArchiveInterval,
		ArchiveRegionLock: lock,
		States:            g.secretCache,
		Logger:            g.log,
	})
}

// createServices makes the parts that work on the catalog and the blobs.
func (g *gateway) createServices() {
	g.auditLog.Catalog, g.auditLog.Blobs = g.catalog, g.blobs
	g.presenceTracker = &presence.GatewayTracker{Registry: g.secretCache, Catalog: g.catalog, Log: g.log}
	g.catalogBackup = &catalogbackup.Manager{
		Catalog:                 g.catalog,
		Blobs:                   g.blobs,
		Manifests:               g.secretCache,
		RequireNoRunningGateway: g.requireNoRunningGateway,
		ScratchDir:              g.DataDir,
		Log:                     g.log,
	}
	g.repairWorker = &repair.Worker{
		Catalog:           g.catalog,
		Blobs:             g.blobs,
		CatalogBackup:     g.catalogBackup,
		RepairByteLimiter: repair.NewByteLimiter(g.RepairMiBPerSecond << 20),
		VerifyByteLimiter: repair.NewByteLimiter(g.RepairMiBPerSecond << 20),
		HashPassPeriod:    g.CopyHashPeriod,
		Log:               g.log,
	}
	if g.IsRehearsal {
		g.repairWorker.CatalogBackup = rehearsalBackup{g.catalogBackup}
	}
	g.backendManager = &backendmanager.Manager{
		Credentials:   g.secretCache,
		Catalog:       g.catalog,
		Blobs:         g.blobs,
		CatalogBackup: g.catalogBackup,
		Log:           g.log,
		IsReadOnly:    g.IsRehearsal,
	}
}

// serve opens the ports before it prepares, so that a wrong setting cannot follow a restore.
func (g *gateway) serve(ctx context.Context) error {
	s3, err := s3api.Listen(s3api.Config{
		ListenAddress:   g.S3Listen,
		CertificateFile: g.CertificateFile,
		KeyFile:         g.KeyFile,
		Region:          g.Region,
		HostNames:       g.S3HostNames,
		Spool:           g.spool,
		Callers:         g.secretCache,
		Catalog:         g.catalog,
		Blobs:           g.blobs,
		IsRehearsal:     g.IsRehearsal,
		Auditor:         g.auditor,
		Log:             g.log,
	})
	if err != nil {
		return err
	}
	defer s3.Close()
	port, err := net.Listen("tcp", g.AdminListen)
	if err != nil {
		return fmt.Errorf("--control-listen: %w", err)
	}
	defer port.Close()
	watch, err := g.listenForMetrics(s3)
	if err != nil {
		return fmt.Errorf("--metrics-listen: %w", err)
	}
	defer watch.close()
	if err := g.ensureCatalogIsCurrent(ctx); err != nil {
		return err
	}
	operators := &adminapi.Server{
		Identity:         g.identity,
		TrustDomains:     g.TrustDomains,
		Backends:         g.backendManager,
		Status:           g.status,
		VerifyBackends:   g.repairWorker.Verify,
		Catalog:          g.catalog,
		IsRehearsal:      g.IsRehearsal,
		LookupCaller:     g.secretCache.LookupIdentity,
		IssueCredentials: g.secretCache.IssueCredentials,
		Auditor:          g.auditor,
		AuditLog:         g.auditLog,
		Log:              g.log,
	}
	parts, running := errgroup.WithContext(ctx)
	loops := []func(context.Context){g.secretCache.Run, watch.runStatusRefresh}
	if !g.IsRehearsal {
		expiry := &lifecycle.Worker{
			Catalog:           g.catalog,
			Auditor:           g.auditor,
			ReadBackendClocks: g.readBackendClocks,
			Log:               g.log,
		}
		loops = append(loops, g.backendManager.Run, g.repairWorker.Run, expiry.Run, g.presenceTracker.KeepRegistered,
			g.auditLog.Run, g.keepCatalogKeyWrapped)
		parts.Go(func() error {
			err := g.catalogBackup.Run(running)
			if err != nil { // a change of this catalog would be lost, so none may be acknowledged any more
				s3.Close()
			}
			return err
		})
	}
	for _, run := range loops {
		parts.Go(func() error { run(running); return nil })
	}
	parts.Go(func() error { return operators.Serve(running, port) })
	parts.Go(func() error { return s3.Serve(running) })
	g.log.Info("gateway ready", "address", s3.Address(), "control", port.Addr().String(), "metrics", watch.address(),
		"spiffe_id", g.identity.ID().String())
	if err = parts.Wait(); !g.IsRehearsal {
		g.finishAuditAndBackup(context.WithoutCancel(ctx), err == nil)
	}
	return err
}

// readBackendClocks returns the times of the active stores.
func (g *gateway) readBackendClocks(ctx context.Context) []time.Time {
	var active []*backend.Client
	for _, store := range g.blobs.Backends() {
		if store.AcceptsCopies {
			active = append(active, store.Client)
		}
	}
	return backend.ReadClocks(ctx, active)
}

// finishAuditAndBackup runs after all requests have ended. If the catalog is current, it archives the audit log, and
// then gives the last changes to the backup.
func (g *gateway) finishAuditAndBackup(ctx context.Context, isCatalogCurrent bool) {
	if err := errors.Join(g.auditor.Close(), g.auditLog.Stop(ctx, isCatalogCurrent)); err != nil {
		g.log.Error("failed to archive or anchor the end of the audit log; do not delete it", "error", err)
	}
	ctx, cancel := context.WithTimeout(ctx, finalBackupTimeout)
	defer cancel()
	defer g.presenceTracker.Unregister(ctx)
	if !isCatalogCurrent {
		return
	}
	if err := g.catalogBackup.Save(ctx); err != nil {
		g.log.Error("the final catalog backup failed; do not delete the catalog", "error", err)
	}
}

func (g *gateway) status(ctx context.Context) (s objects.Status, err error) {
	if s, err = g.backendManager.Status(ctx); err != nil {
		return s, err
	}
	for _, loss := range g.catalogRestoreLosses {
		s.Alarms = append(s.Alarms, "the restore at this gateway's start was incomplete: "+loss)
	}
	s.Alarms = slices.Concat(s.Alarms, g.catalog.Alarms(), g.secretCache.Alarms())
	if s.IsRehearsal = g.IsRehearsal; s.IsRehearsal {
		return s, nil
	}
	backup, err := g.catalogBackup.Status(ctx)
	if err != nil {
		return s, err
	}
	var overdue []string
	s.LastListComparison, s.LastHashPass, overdue, err = g.repairWorker.VerifyPassStatus(ctx, time.Now())
	s.IsBackupCurrent, s.LastBackupDrill, s.Alarms = backup.IsCurrent, backup.LastRestoreDrill, slices.Concat(s.Alarms,
		backup.Alarms, overdue, g.auditLog.Alarms(time.Now()))
	return s, err
}
