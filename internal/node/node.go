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
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api"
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
	cfg     Config
	log     *slog.Logger
	domains secret.TrustDomains
	now     func() time.Time // clock of this machine
	clock   *clock.Clock     // time of the cluster

	source  *identity.Source
	keepers []keymanager.Keeper
	audit   *audit.Log
	machine *fsm.Machine
	seal    *seal.Seal
	cluster *cluster.Node
	replica *replica.Replica
	store   *store.Store
	anchor  *anchor.Anchor
	tracker *outcomes.Tracker
	output  *forward.Forwarder // nil without an output for log collectors
	search  *search.Search
	custody *keymanager.Custody
	backup  *backup.Backup
	accord  *statecheck.Accord
	cold    *backup.ColdStart
	api     *api.Server
	monitor *metrics.Server // nil without an address for metrics

	apiAddress string

	up        chan struct{}             // closed at the end of Start
	done      chan struct{}             // closed when the peer cannot continue, or has stopped
	drained   atomic.Pointer[time.Time] // start of the current drain; nil: this peer is not drained
	tolerance look[int]                 // failure tolerance, on the leader

	ctx    context.Context // ends when the node stops
	cancel context.CancelFunc
	loops  sync.WaitGroup

	memberChanges chan membersChange // changes that are not in the audit log yet
}

// Start starts a peer. ctx bounds only the start. When it returns, the API listens. Health says
// whether the peer serves.
func Start(ctx context.Context, cfg Config, log *slog.Logger) (_ *Node, err error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	n := &Node{cfg: cfg, log: log, now: time.Now, up: make(chan struct{}), done: make(chan struct{})}
	if cfg.Now != nil {
		n.now = cfg.Now
	}
	n.clock = clock.New(clock.Config{ID: cfg.ID, Voters: n.voterIDs, Local: n.now, Logger: log})
	n.domains, _ = cfg.Domains()
	n.ctx, n.cancel = context.WithCancel(context.Background())
	defer func() {
		if err != nil {
			n.Stop(context.Background())
		}
	}()

	links, err := openIdentity(ctx, cfg, false, cfg.SVIDTimeout, log)
	if err != nil {
		return nil, err
	}
	n.source = links.source
	n.machine = fsm.New(fsm.Options{})
	if err := n.openAudit(); err != nil {
		return nil, err
	}
	recorded := n.audit.Count()
	clients, err := keeperClients(cfg, n.domains, n.source, standing{n}.Roster)
	if err != nil {
		return nil, err
	}
	for _, k := range clients {
		n.keepers = append(n.keepers, k)
	}
	n.seal = seal.New(seal.Config{Logger: log.With("part", "seal"), KeeperTimeout: keymanager.KeeperTimeout,
		Now: n.clock.Now})
	if err := n.startCluster(ctx, links); err != nil {
		return nil, err
	}
	if err := n.makeServices(); err != nil {
		return nil, err
	}
	if err := n.serve(); err != nil {
		return nil, err
	}
	n.cluster.Handle(callStatus, n.answerStatus)
	n.custody.Serve()
	n.backup.Serve()
	n.accord.Serve()
	n.search.Serve()
	rpc.Serve(replicated{n.cluster}, callDrain, n.drainHere)
	n.machine.Observe(n.clock)
	n.loops.Go(func() { n.clock.Run(n.ctx) })
	n.machine.Observe(n.custody)
	n.machine.Observe(n.backup)
	for _, loop := range []func(){n.custody.Run, n.backup.Run, func() { n.anchor.Run(n.ctx) }, func() { n.accord.Run(n.ctx) },
		func() { n.tracker.Run(n.ctx, cfg.auditDir(), recorded) },
		func() { n.store.RunExpiry(n.ctx, n.replica.Leads) }, func() { n.store.RunQuotas(n.ctx, n.replica.Leads) }, n.runLead, n.runHand, n.runLevel, n.runDrain, n.runWatch,
		n.runMemberRecords} {
		n.loops.Go(loop)
	}
	go n.ending() // runs until the cluster is shut down
	close(n.up)
	log.Info("the peer listens", "id", cfg.ID, "api", n.apiAddress, "peer", cfg.PeerListen, "version", version.Release)
	return n, nil
}

// makeServices creates the services that work on the replicated state.
func (n *Node) makeServices() (err error) {
	link, long := replicated{n.cluster}, new(timeslice.Turns)
	n.clock.Serve(link)
	n.replica = replica.New(link, n.machine, n.clock.Now)
	n.tracker = outcomes.New(n.audit, n.replica, n.log)
	n.store = store.New(store.Config{Machine: n.machine, Log: link, Keys: replica.Keys{Seal: n.seal}, Recorder: n.audit, Self: secret.Caller{ID: n.source.ID().String(), Role: secret.RoleNexus},
		Clock:       n.clock,
		Outcomes:    n.tracker,
		Incarnation: n.incarnation, Logger: n.log.With("part", "store"), Turns: long, ClearPaths: n.cfg.AuditClearPaths})
	n.anchor = anchor.New(n.cfg.ID, n.audit, n.replica, n.log)
	n.accord = statecheck.New(statecheck.Config{Machine: n.machine, Link: link, Others: standing{n}.Others, Now: n.now, Logger: n.log})

	spool := filepath.Join(n.cfg.DataDir, "spool")
	if err := os.RemoveAll(spool); err != nil { // left by a crash
		return err
	}
	n.backup = backup.New(n.ctx, backup.Config{ID: n.cfg.ID, Archive: n.cfg.Archive, Quorum: n.cfg.ArchiveQuorum, Spool: spool, AuditDir: n.cfg.auditDir(), SnapshotEvery: n.cfg.ArchiveSnapshotEvery,
		LogBytes: n.cfg.SnapshotBytes, Replica: n.replica, Log: link, Seal: n.seal, Door: n.store, Link: link, Leader: n.leaderArchive,
		AuditEvery: n.cfg.AuditArchiveEvery, RotateAudit: n.audit.Rotate,
		MayChangeKeys: func() error { return n.custody.MayChangeKeys() }, Now: n.clock.Now, Logger: n.log,
		IsTimeKnown: n.clock.IsKnown, Rehearsal: n.cfg.Rehearsal})
	n.search = search.New(search.Config{Dir: n.cfg.auditDir(), Link: link, Members: n.memberIDs, Replica: n.replica,
		Keys: replica.Keys{Seal: n.seal}, Archive: n.backup, Incarnation: n.incarnation,
		IsReconciled: n.anchor.IsReconciled, Turns: new(timeslice.Turns)})
	n.custody, err = keymanager.New(n.ctx, keymanager.Config{ID: n.cfg.ID, Dir: n.cfg.DataDir, Replica: n.replica, Seal: n.seal, Keepers: n.keepers, Door: n.store, Members: standing{n}, Link: link, Turns: long,
		Incarnation: n.incarnation, Barred: n.barred, BeforeOpening: n.anchor.Reconcile, MayInitialise: n.backup.MayInitialise,
		KeeperInterval: n.cfg.KeeperInterval, KeyMaxAge: n.cfg.KeyMaxAge, AgreedTime: n.clock.Agreed,
		Now: n.now, Logger: n.log})
	if err != nil {
		return err
	}
	list, _, _ := n.cfg.members()
	n.cold = &backup.ColdStart{Backup: n.backup, Keys: n.custody, Peers: list}
	return nil
}

// barred returns an error if this peer must not have keys.
func (n *Node) barred() error {
	if n.cluster.Removed() {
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

// keeperClients returns a client for each Keeper in the settings.
func keeperClients(cfg Config, trusted secret.TrustDomains, source *identity.Source, roster func() keeper.Roster) (clients []*keeper.Client, err error) {
	addresses, err := cfg.keepers()
	if err != nil {
		return nil, err
	}
	var domains []spiffeid.TrustDomain
	for _, name := range trusted.Keeper {
		domains = append(domains, spiffeid.RequireTrustDomainFromString(name))
	}
	for _, a := range addresses {
		k, err := keeper.NewClient(keeper.ClientOptions{Name: a.name, URL: a.url, TrustDomains: domains, Source: source, Roster: roster})
		if err != nil {
			return nil, err
		}
		clients = append(clients, k)
	}
	return clients, nil
}

func (n *Node) startCluster(ctx context.Context, links cluster.Security) error {
	list, join, err := n.cfg.members()
	if err != nil {
		return err
	}
	listener := n.cfg.PeerListener
	if listener == nil {
		if listener, err = net.Listen("tcp", listenAddress(n.cfg.PeerListen)); err != nil {
			return fmt.Errorf("the peer link cannot listen: %w", err)
		}
	}
	n.memberChanges = make(chan membersChange, 1024)
	n.cluster, err = cluster.Start(ctx, cluster.Config{
		ID: n.cfg.ID, Dir: raftDir(n.cfg.DataDir), Listener: listener, Peers: list, Join: join, Advertise: n.cfg.Advertise,
		ColdStart: n.cfg.RestoreLatest && len(list) > 0, Origin: origin{n}, AutoJoin: n.cfg.AutoJoin, TakeIn: n.takeIn,
		DeadAfter: n.cfg.DeadPeerAfter, MinVoters: n.cfg.MinVoters, RemoveDead: n.removeDead, MembersChanged: n.membersChanged,
		Levels:   func() (knows, uses uint32) { return fsm.Level, n.machine.View().Level() },
		Security: links, StateMachine: machine{n.machine}, Logger: n.log.With("part", "cluster"),
		Timing: cluster.Timing{Heartbeat: n.cfg.Heartbeat, Election: n.cfg.Heartbeat,
			// A third of an SVID's life, so that connections are replaced before a certificate ends.
			ConnAge: min(max(time.Until(n.source.Expiry())/3, time.Second), 30*time.Minute)},
		SnapshotBytes: n.cfg.SnapshotBytes,
	})
	return err
}

func (n *Node) serve() error {
	domains := map[string]bool{}
	for _, d := range n.domains.All() {
		domains[d] = true
	}
	listener := n.cfg.APIListener
	if listener == nil {
		var err error
		if listener, err = net.Listen("tcp", listenAddress(n.cfg.Listen)); err != nil {
			return fmt.Errorf("the API cannot listen: %w", err)
		}
	}
	n.apiAddress = listener.Addr().String()
	shared, err := n.cfg.shared()
	if err != nil {
		return err
	}
	n.api = api.New(api.Config{Store: n.store, Admin: admin.New(admin.Config{Door: n.store, Custody: keys{n.custody, n}, Backup: n.backup, Members: members{n}, Auditor: n.search, Status: n.Status,
		LacksLeader: func() bool { return n.cluster.Status().Leader == "" }}),
		Domains: n.domains, Logger: n.log.With("part", "api"), Health: n.Health, Draining: n.Draining, Removed: n.cluster.Removed,
		Changed: n.source.Changed, Shared: shared})
	config := n.source.Server(func(id spiffeid.ID) error {
		if !domains[id.TrustDomain().Name()] {
			return errors.New("its trust domain is not configured here")
		}
		return nil
	}, "h2", "http/1.1")
	n.loops.Go(func() {
		if err := n.api.Serve(listener, config); err != nil {
			n.log.Error("the API stopped", "error", err)
		}
	})
	return n.serveMetrics()
}

// Addresses returns the addresses of the API and of the metrics.
func (n *Node) Addresses() (api, metrics string) {
	if n.monitor != nil {
		metrics = n.monitor.Address()
	}
	return n.apiAddress, metrics
}

// Done returns a channel that is closed when the peer cannot continue. Err returns the cause.
func (n *Node) Done() <-chan struct{} { return n.done }

// Err returns the reason why the peer cannot continue, or nil.
func (n *Node) Err() error {
	if err := n.cluster.Err(); err != nil {
		return err
	}
	select {
	case <-n.audit.Lost():
		return n.audit.Err()
	default:
		return nil
	}
}

// ending closes done when the cluster or the audit log fails permanently. Without an audit log,
// the peer could only vote, or lead without ever answering.
func (n *Node) ending() {
	select {
	case <-n.cluster.Done():
	case <-n.audit.Lost():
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
	if n.api != nil {
		add(n.api.Shutdown(ctx))
	}
	n.cancel()
	if n.monitor != nil {
		add(n.monitor.Close())
	}
	n.loops.Wait()
	if n.cluster != nil {
		add(n.cluster.Shutdown(ctx))
	}
	if n.store != nil {
		add(n.store.EndSeries())
	}
	if n.audit != nil {
		add(n.audit.Close())
	}
	if n.output != nil {
		n.output.Close()
	}
	if n.store != nil {
		n.store.Close()
	}
	if n.seal != nil {
		n.seal.Lock()
	}
	if n.custody != nil {
		n.custody.DropCollected()
	}
	for _, k := range n.keepers {
		k.(*keeper.Client).Close()
	}
	if n.source != nil {
		add(n.source.Close())
	}
	return errors.Join(errs...)
}
