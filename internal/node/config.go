package node

import (
	"fmt"
	"io"
	"net"
	"net/netip"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/audit/forward"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/daemon/logs"
	"github.com/spike-ha/spike-ha/secret"
)

// Config holds all settings of a Nexus peer. Flags override environment variables, which
// override the file, which overrides the defaults. The table Settings has the names of flags
// and variables.
type Config struct {
	// ID is this peer's permanent name: the last segment of its SPIFFE id /spike/nexus/<id>. It
	// stays the same when the address changes.
	ID string
	// DataDir is the directory of the Raft log, of the snapshots, and, unless AuditDir is set, of
	// the audit log. Apart from the audit log and the names of peers, it holds only ciphertext.
	DataDir string
	// AuditDir is the directory of the audit log. The default is DataDir/audit.
	AuditDir string
	// AuditClearPaths writes paths into audit records in plaintext. Paths are names of secrets, so
	// the default is a keyed hash.
	AuditClearPaths bool
	// AuditFileBytes is the size at which an audit file is closed.
	AuditFileBytes int64
	// AuditReserveBytes is the space that the audit log leaves free on its disk, for Raft. 0 means
	// automatic: see Node.auditReserveBytes.
	AuditReserveBytes int64
	// AuditArchiveEvery is the time after which an audit file with new records is closed and archived.
	AuditArchiveEvery time.Duration
	// AuditOutput is where a log collector gets a copy of the audit records: see package internal/audit/forward.
	// If it is empty, there is no copy.
	AuditOutput string
	// Listen is the address of the API.
	Listen string
	// SharedAddresses are the networks of load balancers that pass TLS through to Listen, and of
	// other addresses that stand for many clients, comma-separated. There, the limits for the
	// handshakes of one address do not apply.
	SharedAddresses string
	// PeerListen is the address for connections from other peers.
	PeerListen string
	// Advertise is the host:port at which other peers reach PeerListen. The default is this peer's
	// entry in Peers. If the cluster has a different address, it is updated there.
	Advertise string
	// MetricsListen is the address of metrics and probes. It serves plain HTTP without secrets. If
	// it is empty, there are no metrics.
	MetricsListen string
	// Peers are the peers that form a new cluster, including this one: id=host:port of PeerListen,
	// comma-separated. All peers need the same list.
	Peers string
	// Join are some peers of an existing cluster that this peer joins, written like Peers. An
	// operator must add this peer with 'spikectl cluster join ID HOST:PORT'.
	Join string
	// AutoJoin is a pattern for ids, such as nexus-*. New peers whose ids match it join, and get a
	// vote, without an operator. Set the same value on all peers.
	AutoJoin string
	// Keepers are the Keepers as name=https://host:port, comma-separated. URLs without a name, as
	// in SPIKE, are named keeper-1, keeper-2, … in order.
	Keepers string
	// KeeperInterval is the time between refills of the Keepers.
	KeeperInterval time.Duration
	// MaxVersions is the number of versions that a new secret keeps. It only sets the initial value
	// of the cluster's setting.
	MaxVersions int
	// WireRecovery permits plaintext shares in answers to 'operator recover' on the SPIKE protocol.
	// It only sets the initial value of the cluster's setting.
	WireRecovery bool
	// StateLimit is the largest size of the replicated state in bytes. It only sets the initial
	// value of the cluster's setting.
	StateLimit int64
	// RetryWindow is the number of changes whose results are kept. A retry of such a change gets
	// its result and is not applied again. It only sets the initial value of the cluster's setting.
	RetryWindow int
	// Trust domains for each kind of identity, comma-separated.
	TrustRoot          string // default for the kinds below
	TrustRootNexus     string
	TrustRootKeeper    string
	TrustRootPilot     string
	TrustRootBootstrap string
	TrustRootLite      string
	// EndpointSocket is the address of the SPIFFE Workload API.
	EndpointSocket string
	// SVIDTimeout is the longest wait for the first SVID.
	SVIDTimeout time.Duration
	// BackendStore exists only to refuse SPIKE's stores "lite" and "memory".
	BackendStore string
	// DeadPeerAfter is the time of silence after which the leader removes a peer; 0 means never. No
	// voter is removed if fewer than MinVoters would remain. Set the same values on all peers.
	DeadPeerAfter time.Duration
	MinVoters     int
	// Archive is the address for snapshots and the committed log: file:///DIRECTORY or
	// s3://BUCKET/PREFIX?options, or several of them, comma-separated. If it is empty, there is no
	// archive. Set the same value on all peers.
	Archive string
	// ArchiveQuorum is the number of stores in Archive that must have what is archived. It is at least
	// a majority, which 0 means. Set the same value on all peers.
	ArchiveQuorum int
	// ArchiveSnapshotEvery is the age of the newest snapshot in the archive at which the next is
	// taken, if anything has changed.
	ArchiveSnapshotEvery time.Duration
	// RestoreLatest starts a cluster whose peers are all empty with the newest state of the
	// archive, instead of an empty state. Set it on all peers. It has no effect on a peer with
	// data.
	RestoreLatest bool
	// Rehearsal keeps this peer from writing to the archive. With RestoreLatest, the restored cluster is
	// a rehearsal permanently. The peers of such a cluster do not need the setting.
	Rehearsal bool
	// KeyMaxAge is the age at which the leader rotates a key automatically; 0 means never. Set the
	// same value on all peers.
	KeyMaxAge time.Duration
	// DrainGrace is the time for which a drained peer still serves while its readiness already
	// fails. It must be longer than load balancers need to notice.
	DrainGrace time.Duration
	// Development says that this is a development cluster, whose identities may come from the
	// authority of "spikectl dev". Anywhere else that raises an alarm.
	Development bool
	// LogLevel is debug, info, warn or error.
	LogLevel string
	// Heartbeat is the time without a leader after which a peer starts an election. The other Raft
	// timeouts are derived from it.
	Heartbeat time.Duration
	// SnapshotBytes is the size of new log entries that causes a snapshot. After a snapshot of more than
	// 16 MiB, the next one follows when the log has grown by half that snapshot's size.
	SnapshotBytes int64

	// APIListener and PeerListener, if not nil, replace the addresses above. They are for programs
	// that run several peers in one process.
	APIListener, PeerListener net.Listener
	// MemoryLimit is the memory that this process may use, in bytes; 0 if it is not known. The program
	// reads it from the system at its start.
	MemoryLimit uint64
	// Now, if not nil, is the clock. Tests use it to avoid waiting.
	Now func() time.Time
}

// DefaultConfig returns the default settings.
func DefaultConfig() Config {
	return Config{
		ID: "nexus-1", DataDir: "spike-data", AuditFileBytes: 64 << 20, AuditArchiveEvery: 45 * time.Second,
		Listen: ":8553", PeerListen: ":8555",
		KeeperInterval: 5 * time.Minute, MaxVersions: 10, StateLimit: 1 << 30, RetryWindow: 1 << 18,
		TrustRoot: "spike.ist", SVIDTimeout: 30 * time.Second, LogLevel: "info", DrainGrace: 5 * time.Second, MinVoters: 3,
		ArchiveSnapshotEvery: time.Hour, Heartbeat: 500 * time.Millisecond, SnapshotBytes: 16 << 20,
	}
}

// Validate checks the settings as far as possible without starting the peer.
func (c *Config) Validate() error {
	switch c.BackendStore {
	case "", "raft", "sqlite": // SPIKE's "sqlite" means persistent storage, which the replicated log provides
	case "lite", "memory":
		return c.wrong("backend-store", "a cluster always keeps its state, in the replicated log; for encryption only, use the role /spike/workload/role/lite")
	default:
		return c.wrong("backend-store", "it is unknown; leave it unset")
	}
	if err := spiffeid.ValidatePathSegment(c.ID); err != nil {
		return c.wrong("id", "it cannot be a segment of a SPIFFE id: %w", err)
	}
	if c.DataDir == "" {
		return c.wrong("data-dir", "a peer needs a directory of its own")
	}
	if c.AuditReserveBytes < 0 {
		return c.wrong("audit-reserve-bytes", "it is negative")
	}
	if c.AuditArchiveEvery < time.Second {
		return c.wrong("audit-archive-every", "it is shorter than 1s")
	}
	if c.AuditOutput != "" {
		if _, err := forward.ParseOutput(c.AuditOutput); err != nil {
			return c.wrong("audit-output", "%w", err)
		}
	}
	if c.MaxVersions < 1 || c.MaxVersions > 1000 {
		return c.wrong("max-versions", "it is not between 1 and 1000")
	}
	if c.RetryWindow < 1 || c.RetryWindow > fsm.MaxWindowEntries {
		return c.wrong("retry-window", "it is not between 1 and %d", fsm.MaxWindowEntries)
	}
	if c.Heartbeat < 50*time.Millisecond {
		return c.wrong("heartbeat", "it is shorter than 50ms")
	}
	if _, _, err := c.parsePeers(); err != nil {
		return err
	}
	if _, err := path.Match(c.AutoJoin, c.ID); err != nil {
		return c.wrong("auto-join", "it is not a pattern")
	}
	if c.DeadPeerAfter < 0 {
		return c.wrong("dead-peer-after", "it is negative")
	}
	if c.MinVoters < 1 {
		return c.wrong("min-voters", "it is less than 1")
	}
	if c.KeyMaxAge != 0 && c.KeyMaxAge < time.Hour {
		return c.wrong("key-max-age", "it is less than 1h: each rotation writes all records anew")
	}
	if c.Archive != "" {
		if err := backup.ValidateArchiveURL(c.Archive); err != nil {
			return c.wrong("archive", "%w", err)
		}
	}
	if err := backup.ValidateQuorum(c.Archive, c.ArchiveQuorum); err != nil {
		return c.wrong("archive-quorum", "%w", err)
	}
	if c.RestoreLatest && (c.Archive == "" || c.Peers == "") {
		return c.wrong("restore-latest", "it needs --archive, which it restores from, and --peers, which become the cluster: set both, or remove it")
	}
	if c.ArchiveSnapshotEvery < time.Second {
		return c.wrong("archive-snapshot-every", "it is shorter than 1s")
	}
	if c.Advertise != "" {
		if host, port, err := net.SplitHostPort(c.Advertise); err != nil || host == "" || port == "" {
			return c.wrong("advertise", "it is not HOST:PORT")
		}
	}
	if _, err := logs.New(io.Discard, c.LogLevel); err != nil {
		return c.wrong("log-level", "%w", err)
	}
	if _, err := c.parseKeepers(); err != nil {
		return err
	}
	if _, err := c.parseSharedAddresses(); err != nil {
		return err
	}
	_, err := c.TrustDomains()
	return err
}

// listenAddress returns the address to listen on. A port alone, as in SPIKE's settings, means
// that port on all addresses.
func listenAddress(s string) string {
	if _, err := strconv.ParseUint(s, 10, 16); err == nil {
		return ":" + s
	}
	return s
}

func (c *Config) auditDir() string {
	if c.AuditDir != "" {
		return c.AuditDir
	}
	return filepath.Join(c.DataDir, "audit")
}

// parseSharedAddresses returns the networks in SharedAddresses.
func (c *Config) parseSharedAddresses() (list []netip.Prefix, err error) {
	for item := range strings.SplitSeq(c.SharedAddresses, ",") {
		if item = strings.TrimSpace(item); item == "" {
			continue
		}
		network, err := netip.ParsePrefix(item)
		if err != nil {
			return nil, c.wrong("shared-addresses", "%q is not a network", item)
		}
		list = append(list, network)
	}
	return list, nil
}

// parsePeers returns Peers and Join. A new peer that AutoJoin admits and Peers does not name joins those
// peers. So a cluster can grow while its settings stay the same.
func (c *Config) parsePeers() (peers, join []cluster.Peer, err error) {
	if c.Peers == "" && c.Join == "" {
		return nil, nil, c.wrong("peers", "name all peers, this one included, the same on each; or set --join to join a cluster")
	}
	if peers, err = parsePeerList(c.Peers); err != nil {
		return nil, nil, c.wrong("peers", "%w", err)
	}
	if join, err = parsePeerList(c.Join); err != nil {
		return nil, nil, c.wrong("join", "%w", err)
	}
	listed := slices.ContainsFunc(peers, func(p cluster.Peer) bool { return p.ID == c.ID })
	if fits, _ := path.Match(c.AutoJoin, c.ID); fits && !listed {
		if c.Advertise == "" {
			return nil, nil, c.wrong("advertise", "--auto-join admits this peer, and --peers does not name it, so the others need its address")
		}
		return nil, append(join, peers...), nil
	}
	return peers, join, nil
}

func parsePeerList(text string) ([]cluster.Peer, error) {
	if text == "" {
		return nil, nil
	}
	var list []cluster.Peer
	for _, item := range strings.Split(text, ",") {
		id, address, ok := strings.Cut(strings.TrimSpace(item), "=")
		if !ok || id == "" || address == "" {
			return nil, fmt.Errorf("%q is not ID=HOST:PORT", item)
		}
		list = append(list, cluster.Peer{ID: id, Address: address})
	}
	return list, nil
}

type keeperAddress struct{ name, url string }

func (c *Config) parseKeepers() ([]keeperAddress, error) {
	var list []keeperAddress
	if c.Keepers == "" {
		return nil, c.wrong("keepers", "a peer needs Keepers")
	}
	seen := map[string]bool{}
	for i, item := range strings.Split(c.Keepers, ",") {
		item = strings.TrimSpace(item)
		name, url, ok := strings.Cut(item, "=")
		if !ok {
			name, url = fmt.Sprintf("keeper-%d", i+1), item
		}
		if !strings.HasPrefix(url, "https://") || spiffeid.ValidatePathSegment(name) != nil || seen[name] {
			return nil, c.wrong("keepers", "%q is not NAME=https://HOST:PORT, or its name is there twice", item)
		}
		if len(name) > fsm.MaxPeerNameBytes {
			return nil, c.wrong("keepers", "the name of a Keeper has at most %d bytes", fsm.MaxPeerNameBytes)
		}
		seen[name] = true
		list = append(list, keeperAddress{name, url})
	}
	return list, nil
}

// TrustDomains returns the trust domains for each kind of identity.
func (c *Config) TrustDomains() (secret.TrustDomains, error) {
	var failed error
	list := func(flag, own string) []string {
		if own == "" {
			flag, own = "trust-root", c.TrustRoot
		}
		var names []string
		for _, name := range strings.Split(own, ",") {
			domain, err := spiffeid.TrustDomainFromString(strings.TrimSpace(name))
			if err != nil {
				failed = c.wrong(flag, "%q is not a trust domain: %w", name, err)
			}
			names = append(names, domain.Name())
		}
		return names
	}
	d := secret.TrustDomains{
		Nexus: list("trust-root-nexus", c.TrustRootNexus), Keeper: list("trust-root-keeper", c.TrustRootKeeper), Pilot: list("trust-root-pilot", c.TrustRootPilot),
		Bootstrap: list("trust-root-bootstrap", c.TrustRootBootstrap), Lite: list("trust-root-lite", c.TrustRootLite)}
	return d, failed
}
