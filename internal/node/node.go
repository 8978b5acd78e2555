// Package node assembles the packages into one Nexus peer.
//
// It reads the configuration, starts and stops the parts in order, moves leadership to peers
// that can serve, and exports status and metrics. All other decisions belong to the parts.
//
// It needs a SPIFFE Workload API and its own data directory. The API listens from the start,
// and answers "not ready" until the peer is ready. A peer without keys still votes and
// replicates.
package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/native"
	"github.com/spike-ha/spike-ha/api/spike"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/admin"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/anchor"
	"github.com/spike-ha/spike-ha/internal/audit/forward"
	"github.com/spike-ha/spike-ha/internal/audit/outcomes"
	"github.com/spike-ha/spike-ha/internal/audit/search"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/clock"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/keymanager"
	"github.com/spike-ha/spike-ha/internal/login"
	"github.com/spike-ha/spike-ha/internal/metrics"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/internal/statecheck"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/internal/timeslice"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
	"github.com/spike-ha/spike-ha/secret"
)

// Node is a running peer. It owns the parts, and starts and stops them in order. Each part has
// its own loops.
type Node struct {
	cfg          Config
	log          *slog.Logger
	trustDomains secret.TrustDomains
	now          func() time.Time // clock of this machine
	clock        *clock.Clock     // time of the cluster

	identitySource     *identity.SVIDSource
	keepers            []keymanager.Keeper
	auditLog           *audit.Log
	stateMachine       *fsm.Machine
	seal               *seal.Seal
	cluster            *cluster.Node
	replica            *replica.Replica
	store              *store.Store
	auditAnchorService *anchor.Service
	outcomeTracker     *outcomes.UnfinishedWriteTracker
	auditForwarder     *forward.Forwarder // nil without an output for log collectors
	auditSearch        *search.Searcher
	keyManager         *keymanager.Manager
	backup             *backup.Service
	stateChecker       *statecheck.Checker
	coldStart          *backup.ColdStart
	apiServer          *api.Server
	metricsServer      *metrics.Server // nil without an address for metrics

	apiAddress, vaultAddress string

	started               chan struct{}             // closed at the end of Start
	done                  chan struct{}             // closed when the peer cannot continue, or has stopped
	drainingSince         atomic.Pointer[time.Time] // start of the current drain; nil: this peer is not drained
	tolerablePeerFailures cachedValue[int]          // failure tolerance, on the leader

	ctx             context.Context // ends when the node stops
	cancel          context.CancelFunc
	backgroundLoops sync.WaitGroup

	memberChanges chan membershipChange // changes that are not in the audit log yet
}

// Start starts a peer. ctx bounds only the start. When it returns, the API listens. Health says
// whether the peer serves.
func Start(ctx context.Context, cfg Config, log *slog.Logger) (_ *Node, err error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	n := &Node{cfg: cfg, log: log, now: time.Now, started: make(chan struct{}), done: make(chan struct{})}
	if cfg.Now != nil {
		n.now = cfg.Now
	}
	n.clock = clock.New(clock.Config{ID: cfg.ID, Voters: n.voterIDs, WallClock: n.now, Logger: log})
	n.trustDomains, _ = cfg.TrustDomains()
	n.ctx, n.cancel = context.WithCancel(context.Background())
	defer func() {
		if err != nil {
			n.Stop(context.Background())
		}
	}()

	links, err := openIdentity(ctx, cfg, false, cfg.Identity.FirstSVIDTimeout, log)
	if err != nil {
		return nil, err
	}
	n.identitySource = links.identitySource
	n.stateMachine = fsm.New(fsm.Options{})
	if err := n.openAudit(); err != nil {
		return nil, err
	}
	recorded := n.auditLog.RecordCount()
	clients, err := newKeeperClients(cfg, n.trustDomains, n.identitySource, peerStatusProvider{n}.PeerAllowlist)
	if err != nil {
		return nil, err
	}
	for _, k := range clients {
		n.keepers = append(n.keepers, k)
	}
	n.seal = seal.New(seal.Config{
		Logger:            log.With("part", "seal"),
		KeeperCallTimeout: keymanager.KeeperCallTimeout,
		Now:               n.clock.Now,
	})
	if err := n.startCluster(ctx, links); err != nil {
		return nil, err
	}
	if err := n.createServices(); err != nil {
		return nil, err
	}
	if err := n.serveAPI(); err != nil {
		return nil, err
	}
	n.registerHandlers()
	n.startLoops(recorded)
	go n.closeDoneOnFailure() // runs until the cluster is shut down
	close(n.started)
	log.Info("the peer is listening for connections",
		"id", cfg.ID, "api", n.apiAddress, "peer", cfg.Cluster.ListenAddress, "version", version.Release)
	return n, nil
}

// registerHandlers makes the services answer the calls of other peers.
func (n *Node) registerHandlers() {
	n.cluster.Handle(rpcStatus, n.handleStatus)
	n.keyManager.RegisterHandlers()
	n.backup.RegisterHandlers()
	n.stateChecker.RegisterHandlers()
	n.auditSearch.RegisterHandlers()
	rpc.Handle(clusterAdapter{n.cluster}, rpcDrain, n.handleDrain)
}

// startLoops starts the background work. auditRecords is the length of the audit log at the start of this process.
func (n *Node) startLoops(auditRecordCount uint64) {
	n.stateMachine.Observe(n.clock)
	n.backgroundLoops.Go(func() { n.clock.Run(n.ctx) })
	n.stateMachine.Observe(n.keyManager)
	n.stateMachine.Observe(n.backup)
	loops := []func(){
		n.keyManager.Run,
		n.backup.Run,
		func() { n.auditAnchorService.Run(n.ctx) },
		func() { n.stateChecker.Run(n.ctx) },
		func() { n.outcomeTracker.Run(n.ctx, n.cfg.auditDir(), auditRecordCount) },
		func() { n.store.RunExpiry(n.ctx, n.replica.IsLeader) },
		func() { n.store.RunQuotaAssignment(n.ctx, n.replica.IsLeader) },
		n.runLeadershipChangeLoop,
		n.runSealedLeaderTransfer,
		n.runFormatUpgrade,
		n.runDrainedLeaderTransfer,
		n.runFailureToleranceMonitor,
		n.runMembershipAudit,
	}
	for _, loop := range loops {
		n.backgroundLoops.Go(loop)
	}
}

// createServices creates the services that work on the replicated state.
func (n *Node) createServices() (err error) {
	link, scheduler := clusterAdapter{n.cluster}, new(timeslice.Scheduler)
	n.clock.RegisterHandlers(link)
	n.replica = replica.New(link, n.stateMachine, n.clock.Now)
	n.outcomeTracker = outcomes.New(n.auditLog, n.replica, n.log)
	n.store = store.New(store.Config{
		TrustDomains:        n.trustDomains,
		ProviderKeys:        &login.KeyCache{FetchSPIFFEKeys: n.identitySource.FetchJWTKeys, Logger: n.log},
		Machine:             n.stateMachine,
		RaftLog:             link,
		Crypter:             replica.Crypter{Seal: n.seal},
		AuditLog:            n.auditLog,
		SelfIdentity:        secret.Caller{ID: n.identitySource.ID().String(), Role: secret.RoleNexus},
		Clock:               n.clock,
		OutcomeTracker:      n.outcomeTracker,
		Incarnation:         n.incarnation,
		Logger:              n.log.With("part", "store"),
		Scheduler:           scheduler,
		AuditPlaintextPaths: n.cfg.Audit.PlaintextPaths,
	})
	n.auditAnchorService = anchor.New(n.cfg.ID, n.auditLog, n.replica, n.log)
	n.stateChecker = statecheck.New(statecheck.Config{
		Machine:        n.stateMachine,
		Transport:      link,
		OtherMemberIDs: peerStatusProvider{n}.OtherPeerIDs,
		Now:            n.now,
		Logger:         n.log,
	})

	spool := filepath.Join(n.cfg.DataDir, "spool")
	if err := os.RemoveAll(spool); err != nil { // left by a crash
		return err
	}
	n.backup = n.newBackupService(link, spool)
	n.auditSearch = search.New(search.Config{
		AuditDir:           n.cfg.auditDir(),
		Transport:          link,
		PeerIDs:            n.memberIDs,
		Replica:            n.replica,
		PathCrypter:        replica.Crypter{Seal: n.seal},
		Archive:            n.backup,
		Incarnation:        n.incarnation,
		IsAnchorReconciled: n.auditAnchorService.IsReconciled,
		Scheduler:          new(timeslice.Scheduler),
	})
	n.keyManager, err = n.newKeyManager(link, scheduler)
	if err != nil {
		return err
	}
	list, _, _ := n.cfg.parsePeers()
	n.coldStart = &backup.ColdStart{Backup: n.backup, KeyManager: n.keyManager, Peers: list}
	return nil
}

func (n *Node) newBackupService(transport clusterAdapter, spoolDir string) *backup.Service {
	return backup.New(n.ctx, backup.Config{
		PeerID:                       n.cfg.ID,
		ArchiveURL:                   n.cfg.Archive.URL,
		BackendWriteQuorum:           n.cfg.Archive.BackendWriteQuorum,
		SpoolDir:                     spoolDir,
		AuditDir:                     n.cfg.auditDir(),
		SnapshotInterval:             n.cfg.Archive.SnapshotInterval,
		RaftCompactionThresholdBytes: n.cfg.Cluster.SnapshotAfterLogBytes,
		Replica:                      n.replica,
		RaftLog:                      transport,
		Seal:                         n.seal,
		Auditor:                      n.store,
		Transport:                    transport,
		LeaderArchiveStatus:          n.leaderArchiveStatus,
		AuditRotateInterval:          n.cfg.Audit.ArchiveInterval,
		RotateAudit:                  n.auditLog.Rotate,
		CheckKeyChangeAllowed:        func() error { return n.keyManager.CheckKeyChangeAllowed() },
		Now:                          n.clock.Now,
		Logger:                       n.log,
		IsClusterTimeKnown:           n.clock.IsClusterTimeKnown,
		IsRestoreRehearsal:           n.cfg.Archive.IsRestoreRehearsal,
	})
}

func (n *Node) newKeyManager(transport clusterAdapter, scheduler *timeslice.Scheduler) (*keymanager.Manager, error) {
	return keymanager.New(n.ctx, keymanager.Config{
		PeerID:              n.cfg.ID,
		DataDir:             n.cfg.DataDir,
		Replica:             n.replica,
		Seal:                n.seal,
		Keepers:             n.keepers,
		Store:               n.store,
		Peers:               peerStatusProvider{n},
		Transport:           transport,
		Scheduler:           scheduler,
		Incarnation:         n.incarnation,
		CheckMayUnseal:      n.checkMayUnseal,
		BeforeStoreOpens:    n.auditAnchorService.ReconcileChainWithAnchor,
		CheckInitAllowed:    n.backup.CheckInitAllowed,
		ShareRefillInterval: n.cfg.KeyManager.ShareRefillInterval,
		KeyMaxAge:           n.cfg.KeyManager.KeyMaxAge,
		QuorumTime:          n.clock.Agreed,
		Now:                 n.now,
		Logger:              n.log,
	})
}

// checkMayUnseal returns an error if this peer must not have keys.
func (n *Node) checkMayUnseal() error {
	if n.cluster.IsRemoved() {
		return cluster.ErrRemoved
	}
	return nil
}

// incarnation returns the incarnation of this peer's data, which rises when a cluster is
// recovered. Keys are sealed for the incarnation in the replicated state, which stays the same.
func (n *Node) incarnation() uint64 {
	_, incarnation, _ := n.cluster.Identity()
	return incarnation
}

// newKeeperClients returns a client for each Keeper in the settings.
func newKeeperClients(
	cfg Config, trusted secret.TrustDomains, source *identity.SVIDSource, memberList func() keeper.PeerAllowlist,
) (clients []*keeper.Client, err error) {
	addresses, err := cfg.parseKeepers()
	if err != nil {
		return nil, err
	}
	var domains []spiffeid.TrustDomain
	for _, name := range trusted.Keeper {
		domains = append(domains, spiffeid.RequireTrustDomainFromString(name))
	}
	for _, a := range addresses {
		k, err := keeper.NewClient(keeper.ClientOptions{
			KeeperName:    a.name,
			URL:           a.url,
			TrustDomains:  domains,
			Identity:      source,
			PeerAllowlist: memberList,
		})
		if err != nil {
			return nil, err
		}
		clients = append(clients, k)
	}
	return clients, nil
}

func (n *Node) startCluster(ctx context.Context, security cluster.PeerTLSProvider) error {
	list, join, err := n.cfg.parsePeers()
	if err != nil {
		return err
	}
	listener := n.cfg.Cluster.Listener
	if listener == nil {
		if listener, err = net.Listen("tcp", listenAddress(n.cfg.Cluster.ListenAddress)); err != nil {
			return fmt.Errorf("failed to listen for peer connections: %w", err)
		}
	}
	n.memberChanges = make(chan membershipChange, 1024)
	n.cluster, err = cluster.Start(ctx, cluster.Config{
		ID:                    n.cfg.ID,
		Dir:                   raftDir(n.cfg.DataDir),
		Listener:              listener,
		InitialVoters:         list,
		JoinPeers:             join,
		AdvertiseAddress:      n.cfg.Cluster.AdvertiseAddress,
		ColdStart:             n.cfg.Archive.RestoreLatestIfEmpty && len(list) > 0,
		ColdStartProvider:     coldStartStateProvider{n},
		AutoJoinIDPattern:     n.cfg.Cluster.AutoJoinIDPattern,
		AutoAddPeer:           n.autoAddPeer,
		DeadMemberTimeout:     n.cfg.Cluster.RemoveDeadPeerAfter,
		MinVotersAfterCleanup: n.cfg.Cluster.MinVotersAfterAutoRemoval,
		RemoveDeadMember:      n.removeDeadPeer,
		OnMembersChanged:      n.queueMembershipChange,
		FormatLevels: func() (knows, uses uint32) {
			return fsm.SupportedFormatLevel, n.stateMachine.View().FormatLevel()
		},
		TLSProvider:  security,
		StateMachine: stateMachineAdapter{n.stateMachine},
		Logger:       n.log.With("part", "cluster"),
		Timing: cluster.Timing{
			HeartbeatTimeout: n.cfg.Cluster.HeartbeatTimeout,
			ElectionTimeout:  n.cfg.Cluster.HeartbeatTimeout,
			// A third of an SVID's life, so that connections are replaced before a certificate ends.
			MaxConnAge: min(max(time.Until(n.identitySource.Expiry())/3, time.Second), 30*time.Minute),
		},
		SnapshotAfterLogBytes: n.cfg.Cluster.SnapshotAfterLogBytes,
	})
	return err
}

func (n *Node) serveAPI() error {
	domains := map[string]bool{}
	for _, d := range n.trustDomains.All() {
		domains[d] = true
	}
	listener := n.cfg.API.Listener
	if listener == nil {
		var err error
		if listener, err = net.Listen("tcp", listenAddress(n.cfg.API.ListenAddress)); err != nil {
			return fmt.Errorf("failed to listen for API connections: %w", err)
		}
	}
	n.apiAddress = listener.Addr().String()
	shared, err := n.cfg.parseMultiClientNetworks()
	if err != nil {
		return err
	}
	n.apiServer = n.newAPIServer(shared)
	config := n.identitySource.ServerTLSConfig(func(id spiffeid.ID) error {
		if !domains[id.TrustDomain().Name()] {
			return errors.New("the client's SPIFFE id is in a trust domain that this peer is not configured to trust")
		}
		return nil
	}, "h2", "http/1.1")
	if err := n.serveVaultAPI(config.Clone()); err != nil {
		return errors.Join(err, listener.Close())
	}
	// Until a superuser writes a login rule, a client without a certificate gets no connection.
	identity.AcceptAnonymousClients(config, n.store.HasLoginRules)
	n.backgroundLoops.Go(func() {
		if err := n.apiServer.Serve(listener, config); err != nil {
			n.log.Error("the API stopped", "error", err)
		}
	})
	return n.serveMetrics()
}

// newAPIServer returns the HTTP pipeline with all protocols.
func (n *Node) newAPIServer(sharedNetworks []netip.Prefix) *api.Server {
	operators := admin.New(admin.Config{
		Store:             n.store,
		KeyManager:        adminKeyManager{n.keyManager, n},
		Backup:            n.backup,
		MembershipChanger: membershipChanger{n},
		AuditSearcher:     n.auditSearch,
		ClusterStatus:     n.Status,
		IsLeaderless:      func() bool { return n.cluster.Status().Leader == "" },
	})
	server := api.New(api.Config{
		Store:                 n.store,
		TrustDomains:          n.trustDomains,
		Logger:                n.log.With("part", "api"),
		DrainState:            n.DrainState,
		IsPeerRemoved:         n.cluster.IsRemoved,
		TrustBundleChanged:    n.identitySource.Changed,
		SharedAddressNetworks: sharedNetworks,
	})
	nativeConfig := native.Config{Store: n.store, Admin: operators, TrustDomains: n.trustDomains, Health: n.Health}
	server.Mount(native.New(nativeConfig))
	server.Mount(native.NewLogin(nativeConfig))
	server.Mount(spike.New(spike.Config{Store: n.store, Admin: operators, TrustDomains: n.trustDomains}))
	return server
}

// Addresses returns the addresses of the API and of the metrics.
func (n *Node) Addresses() (api, metricsAddress string) {
	if n.metricsServer != nil {
		metricsAddress = n.metricsServer.Address()
	}
	return n.apiAddress, metricsAddress
}

// Done returns a channel that is closed when the peer cannot continue. Err returns the cause.
func (n *Node) Done() <-chan struct{} { return n.done }

// Err returns the reason why the peer cannot continue, or nil.
func (n *Node) Err() error {
	if err := n.cluster.Err(); err != nil {
		return err
	}
	select {
	case <-n.auditLog.SyncFailed():
		return n.auditLog.Err()
	default:
		return nil
	}
}

// closeDoneOnFailure closes done when the cluster or the audit log fails permanently. Without an audit log,
// the peer could only vote, or lead without ever answering.
func (n *Node) closeDoneOnFailure() {
	select {
	case <-n.cluster.Done():
	case <-n.auditLog.SyncFailed():
	}
	close(n.done)
}

// Stop stops the parts in this order:
//
//  1. The API, so that no new request begins and running ones are answered.
//  2. The loops, which use all other parts.
//  3. The cluster, which hands leadership over.
//  4. The audit log, which the last requests needed.
//  5. The keys, because every earlier step may still decrypt.
func (n *Node) Stop(ctx context.Context) error {
	var errs []error
	add := func(err error) { errs = append(errs, err) }
	if n.apiServer != nil {
		add(n.apiServer.Shutdown(ctx))
	}
	n.cancel()
	if n.metricsServer != nil {
		add(n.metricsServer.Close())
	}
	n.backgroundLoops.Wait()
	if n.cluster != nil {
		add(n.cluster.Shutdown(ctx))
	}
	if n.store != nil {
		add(n.store.FlushDenials())
	}
	if n.auditLog != nil {
		add(n.auditLog.Close())
	}
	if n.auditForwarder != nil {
		n.auditForwarder.Close()
	}
	if n.store != nil {
		n.store.Close()
	}
	if n.seal != nil {
		n.seal.DropKeys()
	}
	if n.keyManager != nil {
		n.keyManager.WipeCollectedShares()
	}
	for _, k := range n.keepers {
		k.(*keeper.Client).Close()
	}
	if n.identitySource != nil {
		add(n.identitySource.Close())
	}
	return errors.Join(errs...)
}
