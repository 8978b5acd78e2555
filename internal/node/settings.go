package node

import (
	"fmt"
	"os"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/internal/daemon/settings"
)

// Settings names the flag and the environment variables of each field of Config. A second variable is
// SPIKE's name for the setting.
var Settings = settings.Table[Config]{
	ConfigFileEnvVar: "SPIKE_NEXUS_CONFIG",
	Defaults:         DefaultConfig,
	Settings: []settings.Setting[Config]{
		{
			FlagName: "id", EnvVars: []string{"SPIKE_NEXUS_ID"},
			Usage:        "name of this peer, the last segment of its SPIFFE id /spike/nexus/<id>",
			FieldPointer: func(c *Config) any { return &c.ID },
		},
		{
			FlagName: "data-dir", EnvVars: []string{"SPIKE_DATA_DIR", "SPIKE_NEXUS_DATA_DIR"},
			Usage:        "directory of the Raft log and snapshots",
			FieldPointer: func(c *Config) any { return &c.DataDir },
		},
		{
			FlagName: "listen", EnvVars: []string{"SPIKE_NEXUS_TLS_PORT"},
			Usage:        "address of the API",
			FieldPointer: func(c *Config) any { return &c.API.ListenAddress },
		},
		{
			FlagName: "shared-addresses", EnvVars: []string{"SPIKE_NEXUS_SHARED_ADDRESSES"},
			Usage: "networks whose addresses stand for many clients, such as load balancers that pass TLS through: " +
				"10.0.0.0/24,…",
			Example:      "10.0.0.0/24",
			FieldPointer: func(c *Config) any { return &c.API.MultiClientNetworks },
		},
		{
			FlagName: "vault-listen", EnvVars: []string{"SPIKE_NEXUS_VAULT_LISTEN"},
			Usage:        "address of Vault's API; none when empty",
			Example:      ":8200",
			FieldPointer: func(c *Config) any { return &c.Vault.ListenAddress },
		},
		{
			FlagName: "vault-cert", EnvVars: []string{"SPIKE_NEXUS_VAULT_CERT"},
			Usage: "PEM file with the certificate of Vault's API, read again when it changes (default: " +
				"the SVID)",
			Example:      "/etc/spike/vault.crt",
			FieldPointer: func(c *Config) any { return &c.Vault.CertFile },
		},
		{
			FlagName: "vault-key", EnvVars: []string{"SPIKE_NEXUS_VAULT_KEY"},
			Usage:        "PEM file with the private key of --vault-cert",
			Example:      "/etc/spike/vault.key",
			FieldPointer: func(c *Config) any { return &c.Vault.KeyFile },
		},
		{
			FlagName: "vault-mounts", EnvVars: []string{"SPIKE_NEXUS_VAULT_MOUNTS"},
			Usage:        "KV engines of Vault's API: name=folder,…; an empty folder is the whole tree",
			FieldPointer: func(c *Config) any { return &c.Vault.Mounts },
		},
		{
			FlagName: "peer-listen", EnvVars: []string{"SPIKE_NEXUS_PEER_LISTEN"},
			Usage:        "address for connections from other peers",
			FieldPointer: func(c *Config) any { return &c.Cluster.ListenAddress },
		},
		{
			FlagName: "advertise", EnvVars: []string{"SPIKE_NEXUS_ADVERTISE"},
			Usage:        "host:port under which the other peers reach this one (default: its entry in --peers)",
			Example:      "a.example.org:8555",
			FieldPointer: func(c *Config) any { return &c.Cluster.AdvertiseAddress },
		},
		{
			FlagName: "peers", EnvVars: []string{"SPIKE_NEXUS_PEERS"},
			Usage:        "all peers of the first bootstrap: id=host:port,…",
			Example:      "a=a.example.org:8555,b=b.example.org:8555,c=c.example.org:8555",
			FieldPointer: func(c *Config) any { return &c.Cluster.InitialPeers },
		},
		{
			FlagName: "join", EnvVars: []string{"SPIKE_NEXUS_JOIN"},
			Usage:        "some peers of a formed cluster, to join it instead of forming one: id=host:port,…",
			Example:      "a=a.example.org:8555",
			FieldPointer: func(c *Config) any { return &c.Cluster.PeersToJoin },
		},
		{
			FlagName: "auto-join", EnvVars: []string{"SPIKE_NEXUS_AUTO_JOIN"},
			Usage: "ids of new peers that join, and get a vote, without an operator, such as nexus-*; " +
				"none when empty",
			Example:      "nexus-*",
			FieldPointer: func(c *Config) any { return &c.Cluster.AutoJoinIDPattern },
		},
		{
			FlagName: "keepers", EnvVars: []string{"SPIKE_KEEPERS", "SPIKE_NEXUS_KEEPER_PEERS"},
			Usage: "Keepers: name=https://host:port,…",
			Example: "k1=https://k1.example.org:8554,k2=https://k2.example.org:8554," +
				"k3=https://k3.example.org:8554",
			FieldPointer: func(c *Config) any { return &c.KeyManager.KeeperURLs },
		},
		{
			FlagName: "keeper-interval", EnvVars: []string{"SPIKE_NEXUS_KEEPER_UPDATE_INTERVAL"},
			Usage:        "interval at which the Keepers are sent their shares again",
			FieldPointer: func(c *Config) any { return &c.KeyManager.ShareRefillInterval },
		},
		settings.MetricsListenAddress("SPIKE_NEXUS_METRICS_LISTEN", func(c *Config) any {
			return &c.MetricsListenAddress
		}),
		{
			FlagName: "audit-dir", EnvVars: []string{"SPIKE_NEXUS_AUDIT_DIR"},
			Usage:        "directory of the audit log (default: audit in the data directory)",
			Example:      "/var/log/spike",
			FieldPointer: func(c *Config) any { return &c.Audit.Dir },
		},
		{
			FlagName: "audit-clear-paths", EnvVars: []string{"SPIKE_NEXUS_AUDIT_CLEAR_PATHS"},
			Usage:        "write paths into audit records unhashed",
			FieldPointer: func(c *Config) any { return &c.Audit.PlaintextPaths },
		},
		{
			FlagName: "audit-file-bytes", EnvVars: []string{"SPIKE_NEXUS_AUDIT_FILE_BYTES"},
			Usage:        "size at which an audit file is closed",
			FieldPointer: func(c *Config) any { return &c.Audit.MaxFileBytes },
		},
		{
			FlagName: "audit-reserve-bytes", EnvVars: []string{"SPIKE_NEXUS_AUDIT_RESERVE_BYTES"},
			Usage: "disk space that the audit log leaves free for Raft; " +
				"0 means 128 MiB and twice the state, on a shared disk",
			FieldPointer: func(c *Config) any { return &c.Audit.MinFreeDiskBytes },
		},
		{
			FlagName: "audit-archive-every", EnvVars: []string{"SPIKE_NEXUS_AUDIT_ARCHIVE_EVERY"},
			Usage:        "time after which new audit records go to the archive",
			FieldPointer: func(c *Config) any { return &c.Audit.ArchiveInterval },
		},
		{
			FlagName: "audit-output", EnvVars: []string{"SPIKE_NEXUS_AUDIT_OUTPUT"},
			Usage: "copy of the audit records for a log collector: stdout, syslog, syslog+tcp://HOST:PORT or " +
				"syslog+udp://HOST:PORT",
			Example:      "stdout",
			FieldPointer: func(c *Config) any { return &c.Audit.ForwardTo },
		},
		{
			FlagName: "max-versions", EnvVars: []string{"SPIKE_NEXUS_MAX_SECRET_VERSIONS"},
			Usage:        "versions that a new secret keeps (read only when the cluster is created)",
			FieldPointer: func(c *Config) any { return &c.InitialSettings.MaxVersionsPerSecret },
		},
		{
			FlagName: "wire-recovery", EnvVars: []string{"SPIKE_NEXUS_WIRE_RECOVERY"},
			Usage: "allow plaintext recovery shares in the SPIKE protocol (read only when the cluster is " +
				"created)",
			FieldPointer: func(c *Config) any { return &c.InitialSettings.AllowPlaintextSpikeRecovery },
		},
		{
			FlagName: "state-limit", EnvVars: []string{"SPIKE_NEXUS_STATE_LIMIT"},
			Usage:        "size limit of the replicated state in bytes (read only when the cluster is created)",
			FieldPointer: func(c *Config) any { return &c.InitialSettings.StateLimitBytes },
		},
		{
			FlagName: "retry-window", EnvVars: []string{"SPIKE_NEXUS_RETRY_WINDOW"},
			Usage:        "changes whose results are kept for retries (read only when the cluster is created)",
			FieldPointer: func(c *Config) any { return &c.InitialSettings.RetryWindowWrites },
		},
		settings.TrustDomains(func(c *Config) any { return &c.Identity.DefaultTrustDomains }),
		settings.NexusTrustDomains(func(c *Config) any { return &c.Identity.NexusTrustDomains }),
		{
			FlagName: "trust-root-keeper", EnvVars: []string{"SPIKE_TRUST_ROOT_KEEPER"},
			Usage:        "trust domains of Keepers",
			Example:      "spike.ist",
			FieldPointer: func(c *Config) any { return &c.Identity.KeeperTrustDomains },
		},
		{
			FlagName: "trust-root-pilot", EnvVars: []string{"SPIKE_TRUST_ROOT_PILOT"},
			Usage:        "trust domains of operators",
			Example:      "spike.ist",
			FieldPointer: func(c *Config) any { return &c.Identity.PilotTrustDomains },
		},
		settings.BootstrapTrustDomains(func(c *Config) any { return &c.Identity.BootstrapTrustDomains }),
		{
			FlagName: "trust-root-lite", EnvVars: []string{"SPIKE_TRUST_ROOT_LITE_WORKLOAD"},
			Usage:        "trust domains of cipher-only workloads",
			Example:      "spike.ist",
			FieldPointer: func(c *Config) any { return &c.Identity.LiteTrustDomains },
		},
		{
			FlagName: "login-domain", EnvVars: []string{"SPIKE_NEXUS_LOGIN_DOMAIN"},
			Usage:        "trust domain of the ids that login rules make (default: login. and the domain of the peers)",
			Example:      "login.spike.ist",
			FieldPointer: func(c *Config) any { return &c.Identity.LoginTrustDomain },
		},
		settings.WorkloadAPISocket(func(c *Config) any { return &c.Identity.WorkloadAPISocket }),
		settings.FirstSVIDTimeout(func(c *Config) any { return &c.Identity.FirstSVIDTimeout }),
		{
			FlagName: "dead-peer-after", EnvVars: []string{"SPIKE_NEXUS_DEAD_PEER_AFTER"},
			Usage:        "time after which the leader removes an unreachable peer; 0 means never",
			Example:      "24h",
			FieldPointer: func(c *Config) any { return &c.Cluster.RemoveDeadPeerAfter },
		},
		{
			FlagName: "min-voters", EnvVars: []string{"SPIKE_NEXUS_MIN_VOTERS"},
			Usage:        "minimum number of voters that must remain when a dead peer is removed",
			FieldPointer: func(c *Config) any { return &c.Cluster.MinVotersAfterAutoRemoval },
		},
		{
			FlagName: "key-max-age", EnvVars: []string{"SPIKE_NEXUS_KEY_MAX_AGE"},
			Usage:        "age at which the leader rotates a key by itself, at least 1h; 0 means never",
			Example:      "2160h",
			FieldPointer: func(c *Config) any { return &c.KeyManager.KeyMaxAge },
		},
		{
			FlagName: "archive", EnvVars: []string{"SPIKE_NEXUS_ARCHIVE"},
			Usage: "where snapshots and the committed log go: file:///DIRECTORY or " +
				"s3://BUCKET/PREFIX?endpoint=…, or several, comma-separated; nowhere when empty",
			Example:      "s3://bucket/prefix",
			IsSensitive:  true, // people write credentials into addresses
			FieldPointer: func(c *Config) any { return &c.Archive.URL },
		},
		{
			FlagName: "archive-quorum", EnvVars: []string{"SPIKE_NEXUS_ARCHIVE_QUORUM"},
			Usage:        "number of backends in --archive that must store each object; 0 means a majority",
			FieldPointer: func(c *Config) any { return &c.Archive.BackendWriteQuorum },
		},
		{
			FlagName: "archive-snapshot-every", EnvVars: []string{"SPIKE_NEXUS_ARCHIVE_SNAPSHOT_EVERY"},
			Usage:        "interval between snapshots in the archive",
			FieldPointer: func(c *Config) any { return &c.Archive.SnapshotInterval },
		},
		{
			FlagName: "restore-latest", EnvVars: []string{"SPIKE_NEXUS_RESTORE_LATEST"},
			Usage: "when all --peers are empty, start from the newest state in the archive; " +
				"no effect on a peer that has data",
			FieldPointer: func(c *Config) any { return &c.Archive.RestoreLatestIfEmpty },
		},
		{
			FlagName: "rehearsal", EnvVars: []string{"SPIKE_NEXUS_REHEARSAL"},
			Usage:        "only read the archive, to test --restore-latest",
			FieldPointer: func(c *Config) any { return &c.Archive.IsRestoreRehearsal },
		},
		{
			FlagName: "drain-grace", EnvVars: []string{"SPIKE_NEXUS_DRAIN_GRACE"},
			Usage:        "time for which a drained peer still serves while its readiness already fails",
			FieldPointer: func(c *Config) any { return &c.API.DrainGracePeriod },
		},
		settings.DevelopmentMode(func(c *Config) any { return &c.IsDevelopmentCluster }),
		settings.LogLevel(func(c *Config) any { return &c.LogLevel }),
		{
			FlagName: "heartbeat", EnvVars: []string{"SPIKE_NEXUS_HEARTBEAT"},
			Usage:        "time without contact with the leader after which a peer starts an election",
			FieldPointer: func(c *Config) any { return &c.Cluster.HeartbeatTimeout },
		},
		{
			FlagName: "snapshot-bytes", EnvVars: []string{"SPIKE_NEXUS_SNAPSHOT_BYTES"},
			Usage:        "bytes of new Raft log that trigger a snapshot; more after a large snapshot",
			FieldPointer: func(c *Config) any { return &c.Cluster.SnapshotAfterLogBytes },
		},
	},
}

// loadConfig reads and checks the configuration.
func loadConfig(cliContext *cli.Context) (Config, error) {
	config, err := Settings.Load(cliContext)
	if err != nil {
		return config, err
	}
	if err := rejectDisklessSpikeStore(); err != nil {
		return config, err
	}
	return config, config.Validate()
}

// rejectDisklessSpikeStore refuses SPIKE's stores "lite" and "memory". Their users expect that nothing is
// written to a disk.
func rejectDisklessSpikeStore() error {
	for _, name := range []string{"SPIKE_BACKEND_STORE_TYPE", "SPIKE_NEXUS_BACKEND_STORE"} {
		switch value := os.Getenv(name); value {
		case "", "raft", "sqlite": // SPIKE's "sqlite" means persistent storage, which the replicated log provides
		case "lite", "memory":
			return fmt.Errorf("%s=%s is not supported: a cluster always keeps its state in the replicated log; "+
				"for encryption only, use the role /spike/workload/role/lite", name, value)
		default:
			return fmt.Errorf("%s=%q: unknown store type; leave the variable unset", name, value)
		}
	}
	return nil
}

// invalidf returns an error about the value that the setting flag has.
func (c *Config) invalidf(flag, reason string, args ...any) error {
	return Settings.Invalidf(c, flag, reason, args...)
}
