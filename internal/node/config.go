package node

import (
	"cmp"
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
	// DataDir is the directory of the Raft log, of the snapshots, and, unless Audit.Dir is set, of
	// the audit log. Apart from the audit log and the names of peers, it holds only ciphertext.
	DataDir string
	// MetricsListen is the address of metrics and probes. It serves plain HTTP without secrets. If
	// it is empty, there are no metrics.
	MetricsListen string
	// Development marks a development cluster, whose identities may come from the authority of
	// "spikectl dev". Anywhere else that raises an alarm.
	Development bool
	// LogLevel is debug, info, warn or error.
	LogLevel string

	API      APIConfig
	Cluster  ClusterConfig
	Identity IdentityConfig
	Keys     KeyManagerConfig
	Audit    AuditConfig
	Archive  ArchiveConfig
	Initial  InitialSettings

	// MemoryLimit is the memory that this process may use, in bytes; 0 if it is not known. The program
	// reads it from the system at its start.
	MemoryLimit uint64
	// Now, if not nil, is the clock. Tests use it to avoid waiting.
	Now func() time.Time
}

// APIConfig holds the settings of the port for clients.
type APIConfig struct {
	// Listen is the address of the API.
	Listen string
	// Listener, if not nil, replaces Listen. It is for programs that run several peers in one process.
	Listener net.Listener
	// MultiClientNetworks are the networks of load balancers that pass TLS through to Listen, and of
	// other addresses that stand for many clients, comma-separated. There, the limits for the
	// handshakes of one address do not apply.
	MultiClientNetworks string
	// DrainGrace is the time for which a drained peer still serves while its readiness already
	// fails. It must be longer than load balancers need to notice.
	DrainGrace time.Duration
}

// ClusterConfig holds the settings of Raft and of the membership.
type ClusterConfig struct {
	// Listen is the address for connections from other peers.
	Listen string
	// Listener, if not nil, replaces Listen. It is for programs that run several peers in one process.
	Listener net.Listener
	// Advertise is the host:port at which other peers reach Listen. The default is this peer's
	// entry in Peers. If the cluster has a different address, it is updated there.
	Advertise string
	// Peers are the peers that form a new cluster, including this one: id=host:port of Listen,
	// comma-separated. All peers need the same list.
	Peers string
	// Join are some peers of an existing cluster that this peer joins, written like Peers. An
	// operator must add this peer with 'spikectl cluster join ID HOST:PORT'.
	Join string
	// AutoJoin is a pattern for ids, such as nexus-*. New peers whose ids match it join, and get a
	// vote, without an operator. Set the same value on all peers.
	AutoJoin string
	// DeadPeerAfter is how long a peer may be unreachable before the leader removes it; 0 means never.
	// No voter is removed if fewer than MinVoters would remain. Set the same values on all peers.
	DeadPeerAfter time.Duration
	MinVoters     int
	// Heartbeat is the time without a leader after which a peer starts an election. The other Raft
	// timeouts are derived from it.
	Heartbeat time.Duration
	// SnapshotBytes is the size of new log entries that causes a snapshot. After a snapshot of more than
	// 16 MiB, the next one follows when the log has grown by half that snapshot's size.
	SnapshotBytes int64
}

// IdentityConfig holds the source of this peer's SVID, and the trust domains that it accepts.
type IdentityConfig struct {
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
}

// KeyManagerConfig holds the settings of the key manager.
type KeyManagerConfig struct {
	// Keepers are the Keepers as name=https://host:port, comma-separated. URLs without a name, as
	// in SPIKE, are named keeper-1, keeper-2, … in order.
	Keepers string
	// RefillInterval is the time between refills of the Keepers.
	RefillInterval time.Duration
	// MaxAge is the age at which the leader rotates a key automatically; 0 means never. Set the
	// same value on all peers.
	MaxAge time.Duration
}

// AuditConfig holds the settings of the audit log.
type AuditConfig struct {
	// Dir is the directory of the audit log. The default is audit in Config.DataDir.
	Dir string
	// PlaintextPaths writes paths into audit records in plaintext. Paths are names of secrets, so
	// the default is a keyed hash.
	PlaintextPaths bool
	// FileBytes is the size at which an audit file is closed.
	FileBytes int64
	// ReserveBytes is the space that the audit log leaves free on its disk, for Raft. With 0, the peer
	// computes it from the size of the state.
	ReserveBytes int64
	// ArchiveInterval is the time after which an audit file with new records is closed and archived.
	ArchiveInterval time.Duration
	// Output is where a log collector gets a copy of the audit records: see package audit/forward.
	// If it is empty, there is no copy.
	Output string
}

// ArchiveConfig holds the settings of backups. Set the same values on all peers.
type ArchiveConfig struct {
	// URL is the address for snapshots and the committed log: file:///DIRECTORY or
	// s3://BUCKET/PREFIX?options, or several of them, comma-separated. If it is empty, there is no
	// archive.
	URL string
	// Quorum is the number of backends in URL that must have what is archived. It is at least
	// a majority, which 0 means.
	Quorum int
	// SnapshotInterval is the age of the newest snapshot in the archive at which the next is
	// taken, if anything has changed.
	SnapshotInterval time.Duration
	// RestoreLatest starts a cluster whose peers are all empty with the newest state of the
	// archive, instead of an empty state. It has no effect on a peer with data.
	RestoreLatest bool
	// Rehearsal keeps this peer from writing to the archive. With RestoreLatest, the restored cluster is
	// a rehearsal permanently. The peers of such a cluster do not need the setting.
	Rehearsal bool
}

// InitialSettings holds the first values of the replicated settings. They are read only when a new
// cluster is created. Afterwards, 'spikectl cluster settings' changes them.
type InitialSettings struct {
	// MaxVersions is the number of versions that a new secret keeps.
	MaxVersions int
	// SpikeRecovery permits plaintext shares in responses to 'operator recover' on the SPIKE protocol.
	SpikeRecovery bool
	// StateLimit is the largest size of the replicated state in bytes.
	StateLimit int64
	// RetryWindow is the number of changes whose results are kept. A retry of such a change gets
	// its result and is not applied again.
	RetryWindow int
}

// DefaultConfig returns the default settings.
func DefaultConfig() Config {
	return Config{
		ID: "nexus-1", DataDir: "spike-data", LogLevel: "info",
		API: APIConfig{Listen: ":8553", DrainGrace: 5 * time.Second},
		Cluster: ClusterConfig{
			Listen:        ":8555",
			MinVoters:     3,
			Heartbeat:     500 * time.Millisecond,
			SnapshotBytes: 16 << 20,
		},
		Identity: IdentityConfig{TrustRoot: "spike.ist", SVIDTimeout: 30 * time.Second},
		Keys:     KeyManagerConfig{RefillInterval: 5 * time.Minute},
		Audit:    AuditConfig{FileBytes: 64 << 20, ArchiveInterval: 45 * time.Second},
		Archive:  ArchiveConfig{SnapshotInterval: time.Hour},
		Initial:  InitialSettings{MaxVersions: 10, StateLimit: 1 << 30, RetryWindow: 1 << 18},
	}
}

// Validate checks the settings as far as possible without starting the peer.
func (c *Config) Validate() error {
	if err := spiffeid.ValidatePathSegment(c.ID); err != nil {
		return c.invalidf("id", "must be a valid segment of a SPIFFE id: %w", err)
	}
	if c.DataDir == "" {
		return c.invalidf("data-dir", "a peer needs a directory of its own")
	}
	if err := cmp.Or(c.validateAudit(), c.validateInitialSettings(), c.validateCluster(), c.validateKeyManager(),
		c.validateArchive()); err != nil {
		return err
	}
	if _, err := logs.New(io.Discard, c.LogLevel); err != nil {
		return c.invalidf("log-level", "%w", err)
	}
	if _, err := c.parseMultiClientNetworks(); err != nil {
		return err
	}
	_, err := c.TrustDomains()
	return err
}

func (c *Config) validateAudit() error {
	if c.Audit.ReserveBytes < 0 {
		return c.invalidf("audit-reserve-bytes", "must not be negative")
	}
	if c.Audit.ArchiveInterval < time.Second {
		return c.invalidf("audit-archive-every", "must be at least 1s")
	}
	if c.Audit.Output != "" {
		if _, err := forward.ParseOutput(c.Audit.Output); err != nil {
			return c.invalidf("audit-output", "%w", err)
		}
	}
	return nil
}

func (c *Config) validateInitialSettings() error {
	if c.Initial.MaxVersions < 1 || c.Initial.MaxVersions > 1000 {
		return c.invalidf("max-versions", "must be between 1 and 1000")
	}
	if c.Initial.RetryWindow < 1 || c.Initial.RetryWindow > fsm.MaxDedupEntries {
		return c.invalidf("retry-window", "must be between 1 and %d", fsm.MaxDedupEntries)
	}
	return nil
}

func (c *Config) validateCluster() error {
	if c.Cluster.Heartbeat < 50*time.Millisecond {
		return c.invalidf("heartbeat", "must be at least 50ms")
	}
	if _, _, err := c.parsePeers(); err != nil {
		return err
	}
	if _, err := path.Match(c.Cluster.AutoJoin, c.ID); err != nil {
		return c.invalidf("auto-join", "must be a valid glob pattern")
	}
	if c.Cluster.DeadPeerAfter < 0 {
		return c.invalidf("dead-peer-after", "must not be negative")
	}
	if c.Cluster.MinVoters < 1 {
		return c.invalidf("min-voters", "must be at least 1")
	}
	if c.Cluster.Advertise != "" {
		if host, port, err := net.SplitHostPort(c.Cluster.Advertise); err != nil || host == "" || port == "" {
			return c.invalidf("advertise", "must be HOST:PORT")
		}
	}
	return nil
}

func (c *Config) validateKeyManager() error {
	if c.Keys.MaxAge != 0 && c.Keys.MaxAge < time.Hour {
		return c.invalidf("key-max-age", "must be at least 1h, because each rotation re-encrypts all records")
	}
	if _, err := c.parseKeepers(); err != nil {
		return err
	}
	return nil
}

func (c *Config) validateArchive() error {
	if c.Archive.URL != "" {
		if err := backup.ValidateArchiveURL(c.Archive.URL); err != nil {
			return c.invalidf("archive", "%w", err)
		}
	}
	if err := backup.ValidateQuorum(c.Archive.URL, c.Archive.Quorum); err != nil {
		return c.invalidf("archive-quorum", "%w", err)
	}
	if c.Archive.RestoreLatest && (c.Archive.URL == "" || c.Cluster.Peers == "") {
		return c.invalidf("restore-latest",
			"requires --archive to restore from, and --peers to form the cluster: set both, or remove this setting")
	}
	if c.Archive.SnapshotInterval < time.Second {
		return c.invalidf("archive-snapshot-every", "must be at least 1s")
	}
	return nil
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
	if c.Audit.Dir != "" {
		return c.Audit.Dir
	}
	return filepath.Join(c.DataDir, "audit")
}

// parseMultiClientNetworks returns the networks in API.SharedAddresses.
func (c *Config) parseMultiClientNetworks() (list []netip.Prefix, err error) {
	for item := range strings.SplitSeq(c.API.MultiClientNetworks, ",") {
		if item = strings.TrimSpace(item); item == "" {
			continue
		}
		network, err := netip.ParsePrefix(item)
		if err != nil {
			return nil, c.invalidf("shared-addresses", "%q is not a network", item)
		}
		list = append(list, network)
	}
	return list, nil
}

// parsePeers returns Peers and Join. A new peer that AutoJoin admits and Peers does not name joins those
// peers. So a cluster can grow while its settings stay the same.
func (c *Config) parsePeers() (peers, join []cluster.Peer, err error) {
	if c.Cluster.Peers == "" && c.Cluster.Join == "" {
		return nil, nil, c.invalidf("peers",
			"list all peers, including this one, identically on each peer; or set --join to join a cluster")
	}
	if peers, err = parsePeerList(c.Cluster.Peers); err != nil {
		return nil, nil, c.invalidf("peers", "%w", err)
	}
	if join, err = parsePeerList(c.Cluster.Join); err != nil {
		return nil, nil, c.invalidf("join", "%w", err)
	}
	listed := slices.ContainsFunc(peers, func(p cluster.Peer) bool { return p.ID == c.ID })
	if fits, _ := path.Match(c.Cluster.AutoJoin, c.ID); fits && !listed {
		if c.Cluster.Advertise == "" {
			return nil, nil, c.invalidf("advertise",
				"--auto-join admits this peer, and --peers does not name it, so the others need its address")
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
			return nil, fmt.Errorf("the peer entry %q is not ID=HOST:PORT", item)
		}
		list = append(list, cluster.Peer{ID: id, Address: address})
	}
	return list, nil
}

type keeperAddress struct{ name, url string }

func (c *Config) parseKeepers() ([]keeperAddress, error) {
	var list []keeperAddress
	if c.Keys.Keepers == "" {
		return nil, c.invalidf("keepers", "a peer needs Keepers")
	}
	seen := map[string]bool{}
	for i, item := range strings.Split(c.Keys.Keepers, ",") {
		item = strings.TrimSpace(item)
		name, url, ok := strings.Cut(item, "=")
		if !ok {
			name, url = fmt.Sprintf("keeper-%d", i+1), item
		}
		if !strings.HasPrefix(url, "https://") || spiffeid.ValidatePathSegment(name) != nil || seen[name] {
			return nil, c.invalidf("keepers", "%q is not NAME=https://HOST:PORT, or its name is used twice", item)
		}
		if len(name) > fsm.MaxPeerNameBytes {
			return nil, c.invalidf("keepers", "a Keeper name must not exceed %d bytes", fsm.MaxPeerNameBytes)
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
			flag, own = "trust-root", c.Identity.TrustRoot
		}
		var names []string
		for _, name := range strings.Split(own, ",") {
			domain, err := spiffeid.TrustDomainFromString(strings.TrimSpace(name))
			if err != nil {
				failed = c.invalidf(flag, "%q is not a trust domain: %w", name, err)
			}
			names = append(names, domain.Name())
		}
		return names
	}
	d := secret.TrustDomains{
		Nexus:     list("trust-root-nexus", c.Identity.TrustRootNexus),
		Keeper:    list("trust-root-keeper", c.Identity.TrustRootKeeper),
		Pilot:     list("trust-root-pilot", c.Identity.TrustRootPilot),
		Bootstrap: list("trust-root-bootstrap", c.Identity.TrustRootBootstrap),
		Lite:      list("trust-root-lite", c.Identity.TrustRootLite),
	}
	return d, failed
}
