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
	// MetricsListenAddress is the address of metrics and probes. It serves plain HTTP without secrets. If
	// it is empty, there are no metrics.
	MetricsListenAddress string
	// IsDevelopmentCluster marks a development cluster, whose identities may come from the authority of
	// "spikectl dev". Anywhere else that raises an alarm.
	IsDevelopmentCluster bool
	// LogLevel is debug, info, warn or error.
	LogLevel string

	API             APIConfig
	Vault           VaultConfig
	Cluster         ClusterConfig
	Identity        IdentityConfig
	KeyManager      KeyManagerConfig
	Audit           AuditConfig
	Archive         ArchiveConfig
	InitialSettings InitialSettings

	// MemoryLimitBytes is the memory that this process may use, in bytes; 0 if it is not known. The program
	// reads it from the system at its start.
	MemoryLimitBytes uint64
	// Now, if not nil, is the clock. Tests use it to avoid waiting.
	Now func() time.Time
}

// APIConfig holds the settings of the port for clients.
type APIConfig struct {
	// ListenAddress is the address of the API.
	ListenAddress string
	// Listener, if not nil, replaces ListenAddress. It is for programs that run several peers in one process.
	Listener net.Listener
	// MultiClientNetworks are the networks of load balancers that pass TLS through to ListenAddress, and of
	// other addresses that stand for many clients, comma-separated. There, the limits for the
	// handshakes of one address do not apply.
	MultiClientNetworks string
	// DrainGracePeriod is the time for which a drained peer still serves while its readiness already
	// fails. It must be longer than load balancers need to notice.
	DrainGracePeriod time.Duration
}

// ClusterConfig holds the settings of Raft and of the membership.
type ClusterConfig struct {
	// ListenAddress is the address for connections from other peers.
	ListenAddress string
	// Listener, if not nil, replaces ListenAddress. It is for programs that run several peers in one process.
	Listener net.Listener
	// AdvertiseAddress is the host:port at which other peers reach ListenAddress. The default is this peer's
	// entry in InitialPeers. If the cluster has a different address, it is updated there.
	AdvertiseAddress string
	// InitialPeers are the peers that form a new cluster, including this one: id=host:port of ListenAddress,
	// comma-separated. All peers need the same list.
	InitialPeers string
	// PeersToJoin are some peers of an existing cluster that this peer joins, written like InitialPeers. An
	// operator must add this peer with 'spikectl cluster join ID HOST:PORT'.
	PeersToJoin string
	// AutoJoinIDPattern is a pattern for ids, such as nexus-*. New peers whose ids match it join, and get a
	// vote, without an operator. Set the same value on all peers.
	AutoJoinIDPattern string
	// RemoveDeadPeerAfter is how long a peer may be unreachable before the leader removes it; 0 means never.
	// No voter is removed if fewer than MinVotersAfterAutoRemoval would remain. Set the same values on all peers.
	RemoveDeadPeerAfter       time.Duration
	MinVotersAfterAutoRemoval int
	// HeartbeatTimeout is the time without a leader after which a peer starts an election. The other Raft
	// timeouts are derived from it.
	HeartbeatTimeout time.Duration
	// SnapshotAfterLogBytes is the size of new log entries that causes a snapshot. After a snapshot of more than
	// 16 MiB, the next one follows when the log has grown by half that snapshot's size.
	SnapshotAfterLogBytes int64
}

// IdentityConfig holds the source of this peer's SVID, and the trust domains that it accepts.
type IdentityConfig struct {
	// Trust domains for each kind of identity, comma-separated.
	DefaultTrustDomains   string // default for the kinds below
	NexusTrustDomains     string
	KeeperTrustDomains    string
	PilotTrustDomains     string
	BootstrapTrustDomains string
	LiteTrustDomains      string
	// LoginTrustDomain is the domain of the ids that login rules make. The default is "login." and the first domain of
	// the peers. Set the same value on all peers.
	LoginTrustDomain string
	// WorkloadAPISocket is the address of the SPIFFE Workload API.
	WorkloadAPISocket string
	// FirstSVIDTimeout is the longest wait for the first SVID.
	FirstSVIDTimeout time.Duration
}

// KeyManagerConfig holds the settings of the key manager.
type KeyManagerConfig struct {
	// KeeperURLs are the KeeperURLs as name=https://host:port, comma-separated. URLs without a name, as
	// in SPIKE, are named keeper-1, keeper-2, … in order.
	KeeperURLs string
	// ShareRefillInterval is the time between refills of the Keepers.
	ShareRefillInterval time.Duration
	// KeyMaxAge is the age at which the leader rotates a key automatically; 0 means never. Set the
	// same value on all peers.
	KeyMaxAge time.Duration
}

// AuditConfig holds the settings of the audit log.
type AuditConfig struct {
	// Dir is the directory of the audit log. The default is audit in Config.DataDir.
	Dir string
	// PlaintextPaths writes paths into audit records in plaintext. Paths are names of secrets, so
	// the default is a keyed hash.
	PlaintextPaths bool
	// MaxFileBytes is the size at which an audit file is closed.
	MaxFileBytes int64
	// MinFreeDiskBytes is the space that the audit log leaves free on its disk, for Raft. With 0, the peer
	// computes it from the size of the state.
	MinFreeDiskBytes int64
	// ArchiveInterval is the time after which an audit file with new records is closed and archived.
	ArchiveInterval time.Duration
	// ForwardTo is where a log collector gets a copy of the audit records: see package audit/forward.
	// If it is empty, there is no copy.
	ForwardTo string
}

// ArchiveConfig holds the settings of backups. Set the same values on all peers.
type ArchiveConfig struct {
	// URL is the address for snapshots and the committed log: file:///DIRECTORY or
	// s3://BUCKET/PREFIX?options, or several of them, comma-separated. If it is empty, there is no
	// archive.
	URL string
	// BackendWriteQuorum is the number of backends in URL that must have what is archived. It is at least
	// a majority, which 0 means.
	BackendWriteQuorum int
	// SnapshotInterval is the age of the newest snapshot in the archive at which the next is
	// taken, if anything has changed.
	SnapshotInterval time.Duration
	// RestoreLatestIfEmpty starts a cluster whose peers are all empty with the newest state of the
	// archive, instead of an empty state. It has no effect on a peer with data.
	RestoreLatestIfEmpty bool
	// IsRestoreRehearsal keeps this peer from writing to the archive. With RestoreLatestIfEmpty, the restored cluster
	// is a rehearsal permanently. The peers of such a cluster do not need the setting.
	IsRestoreRehearsal bool
}

// InitialSettings holds the first values of the replicated settings. They are read only when a new
// cluster is created. Afterwards, 'spikectl cluster settings' changes them.
type InitialSettings struct {
	// MaxVersionsPerSecret is the number of versions that a new secret keeps.
	MaxVersionsPerSecret int
	// AllowPlaintextSpikeRecovery permits plaintext shares in responses to 'operator recover' on the SPIKE protocol.
	AllowPlaintextSpikeRecovery bool
	// StateLimitBytes is the largest size of the replicated state in bytes.
	StateLimitBytes int64
	// RetryWindowWrites is the number of changes whose results are kept. A retry of such a change gets
	// its result and is not applied again.
	RetryWindowWrites int
}

// DefaultConfig returns the default settings.
func DefaultConfig() Config {
	return Config{
		ID: "nexus-1", DataDir: "spike-data", LogLevel: "info",
		API:   APIConfig{ListenAddress: ":8553", DrainGracePeriod: 5 * time.Second},
		Vault: VaultConfig{Mounts: "secret="},
		Cluster: ClusterConfig{
			ListenAddress:             ":8555",
			MinVotersAfterAutoRemoval: 3,
			HeartbeatTimeout:          500 * time.Millisecond,
			SnapshotAfterLogBytes:     16 << 20,
		},
		Identity:   IdentityConfig{DefaultTrustDomains: "spike.ist", FirstSVIDTimeout: 30 * time.Second},
		KeyManager: KeyManagerConfig{ShareRefillInterval: 5 * time.Minute},
		Audit:      AuditConfig{MaxFileBytes: 64 << 20, ArchiveInterval: 45 * time.Second},
		Archive:    ArchiveConfig{SnapshotInterval: time.Hour},
		InitialSettings: InitialSettings{
			MaxVersionsPerSecret: 10,
			StateLimitBytes:      1 << 30,
			RetryWindowWrites:    1 << 18,
		},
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
		c.validateArchive(), c.validateVault()); err != nil {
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
	if c.Audit.MinFreeDiskBytes < 0 {
		return c.invalidf("audit-reserve-bytes", "must not be negative")
	}
	if c.Audit.ArchiveInterval < time.Second {
		return c.invalidf("audit-archive-every", "must be at least 1s")
	}
	if c.Audit.ForwardTo != "" {
		if _, err := forward.ParseOutput(c.Audit.ForwardTo); err != nil {
			return c.invalidf("audit-output", "%w", err)
		}
	}
	return nil
}

func (c *Config) validateInitialSettings() error {
	if c.InitialSettings.MaxVersionsPerSecret < 1 || c.InitialSettings.MaxVersionsPerSecret > 1000 {
		return c.invalidf("max-versions", "must be between 1 and 1000")
	}
	if c.InitialSettings.RetryWindowWrites < 1 || c.InitialSettings.RetryWindowWrites > fsm.MaxDedupEntries {
		return c.invalidf("retry-window", "must be between 1 and %d", fsm.MaxDedupEntries)
	}
	return nil
}

func (c *Config) validateCluster() error {
	if c.Cluster.HeartbeatTimeout < 50*time.Millisecond {
		return c.invalidf("heartbeat", "must be at least 50ms")
	}
	if _, _, err := c.parsePeers(); err != nil {
		return err
	}
	if _, err := path.Match(c.Cluster.AutoJoinIDPattern, c.ID); err != nil {
		return c.invalidf("auto-join", "must be a valid glob pattern")
	}
	if c.Cluster.RemoveDeadPeerAfter < 0 {
		return c.invalidf("dead-peer-after", "must not be negative")
	}
	if c.Cluster.MinVotersAfterAutoRemoval < 1 {
		return c.invalidf("min-voters", "must be at least 1")
	}
	if c.Cluster.AdvertiseAddress != "" {
		if host, port, err := net.SplitHostPort(c.Cluster.AdvertiseAddress); err != nil || host == "" || port == "" {
			return c.invalidf("advertise", "must be HOST:PORT")
		}
	}
	return nil
}

func (c *Config) validateKeyManager() error {
	if c.KeyManager.KeyMaxAge != 0 && c.KeyManager.KeyMaxAge < time.Hour {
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
	if err := backup.ValidateWriteQuorum(c.Archive.URL, c.Archive.BackendWriteQuorum); err != nil {
		return c.invalidf("archive-quorum", "%w", err)
	}
	if c.Archive.RestoreLatestIfEmpty && (c.Archive.URL == "" || c.Cluster.InitialPeers == "") {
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

// parsePeers returns InitialPeers and PeersToJoin. A new peer that AutoJoinIDPattern admits and InitialPeers does not
// name joins those peers. So a cluster can grow while its settings stay the same.
func (c *Config) parsePeers() (peers, join []cluster.Peer, err error) {
	if c.Cluster.InitialPeers == "" && c.Cluster.PeersToJoin == "" {
		return nil, nil, c.invalidf("peers",
			"list all peers, including this one, identically on each peer; or set --join to join a cluster")
	}
	if peers, err = parsePeerList(c.Cluster.InitialPeers); err != nil {
		return nil, nil, c.invalidf("peers", "%w", err)
	}
	if join, err = parsePeerList(c.Cluster.PeersToJoin); err != nil {
		return nil, nil, c.invalidf("join", "%w", err)
	}
	listed := slices.ContainsFunc(peers, func(p cluster.Peer) bool { return p.ID == c.ID })
	if fits, _ := path.Match(c.Cluster.AutoJoinIDPattern, c.ID); fits && !listed {
		if c.Cluster.AdvertiseAddress == "" {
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
	if c.KeyManager.KeeperURLs == "" {
		return nil, c.invalidf("keepers", "a peer needs Keepers")
	}
	seen := map[string]bool{}
	for i, item := range strings.Split(c.KeyManager.KeeperURLs, ",") {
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
			flag, own = "trust-root", c.Identity.DefaultTrustDomains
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
		Nexus:     list("trust-root-nexus", c.Identity.NexusTrustDomains),
		Keeper:    list("trust-root-keeper", c.Identity.KeeperTrustDomains),
		Pilot:     list("trust-root-pilot", c.Identity.PilotTrustDomains),
		Bootstrap: list("trust-root-bootstrap", c.Identity.BootstrapTrustDomains),
		Lite:      list("trust-root-lite", c.Identity.LiteTrustDomains),
	}
	login, err := spiffeid.TrustDomainFromString(cmp.Or(c.Identity.LoginTrustDomain, "login."+d.Nexus[0]))
	if d.Login = login.Name(); failed == nil && (err != nil || slices.Contains(d.All(), d.Login)) {
		failed = c.invalidf("login-domain", "must be a trust domain that no --trust-root setting names")
	}
	return d, failed
}
