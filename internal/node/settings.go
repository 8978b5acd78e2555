package node

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"
	"github.com/xrash/smetrics"
	"go.yaml.in/yaml/v3"

	"github.com/spike-ha/spike-ha/internal/daemon/settings"
)

// Setting describes one setting: its flag, its environment variables and its field. The first
// variable is the preferred one. The others are SPIKE's names. In the configuration file, its name has
// underscores: data_dir.
type Setting struct {
	Flag  string
	Env   []string
	Usage string
	field func(*Config) any
}

// Settings holds all settings, in the order of the manual.
var Settings = []Setting{
	{"id", []string{"SPIKE_NEXUS_ID"}, "name of this peer, the last segment of its SPIFFE id /spike/nexus/<id>", func(c *Config) any { return &c.ID }},
	{"data-dir", []string{"SPIKE_DATA_DIR", "SPIKE_NEXUS_DATA_DIR"}, "directory of the Raft log and snapshots", func(c *Config) any { return &c.DataDir }},
	{"listen", []string{"SPIKE_NEXUS_TLS_PORT"}, "address of the API", func(c *Config) any { return &c.API.Listen }},
	{"shared-addresses", []string{"SPIKE_NEXUS_SHARED_ADDRESSES"}, "networks whose addresses stand for many clients, such as load balancers that pass TLS through: 10.0.0.0/24,…", func(c *Config) any { return &c.API.SharedAddresses }},
	{"peer-listen", []string{"SPIKE_NEXUS_PEER_LISTEN"}, "address for connections from other peers", func(c *Config) any { return &c.Cluster.Listen }},
	{"advertise", []string{"SPIKE_NEXUS_ADVERTISE"}, "host:port under which the other peers reach this one (default: its entry in --peers)", func(c *Config) any { return &c.Cluster.Advertise }},
	{"peers", []string{"SPIKE_NEXUS_PEERS"}, "all peers of the first bootstrap: id=host:port,…", func(c *Config) any { return &c.Cluster.Peers }},
	{"join", []string{"SPIKE_NEXUS_JOIN"}, "some peers of a formed cluster, to join it instead of forming one: id=host:port,…", func(c *Config) any { return &c.Cluster.Join }},
	{"auto-join", []string{"SPIKE_NEXUS_AUTO_JOIN"}, "ids of new peers that join, and get a vote, without an operator, such as nexus-*; none when empty", func(c *Config) any { return &c.Cluster.AutoJoin }},
	{"keepers", []string{"SPIKE_KEEPERS", "SPIKE_NEXUS_KEEPER_PEERS"}, "Keepers: name=https://host:port,…", func(c *Config) any { return &c.Keys.Keepers }},
	{"keeper-interval", []string{"SPIKE_NEXUS_KEEPER_UPDATE_INTERVAL"}, "interval at which the Keepers are sent their shares again", func(c *Config) any { return &c.Keys.RefillInterval }},
	{"metrics-listen", []string{"SPIKE_NEXUS_METRICS_LISTEN"}, "address of metrics and probes (plain HTTP, no data); off when empty", func(c *Config) any { return &c.MetricsListen }},
	{"audit-dir", []string{"SPIKE_NEXUS_AUDIT_DIR"}, "directory of the audit log (default: audit in the data directory)", func(c *Config) any { return &c.Audit.Dir }},
	{"audit-clear-paths", []string{"SPIKE_NEXUS_AUDIT_CLEAR_PATHS"}, "write paths into audit records unhashed", func(c *Config) any { return &c.Audit.ClearPaths }},
	{"audit-file-bytes", []string{"SPIKE_NEXUS_AUDIT_FILE_BYTES"}, "size at which an audit file is closed", func(c *Config) any { return &c.Audit.FileBytes }},
	{"audit-reserve-bytes", []string{"SPIKE_NEXUS_AUDIT_RESERVE_BYTES"},
		"disk space that the audit log leaves free for Raft; 0 means 128 MiB and twice the state, on a shared disk",
		func(c *Config) any { return &c.Audit.ReserveBytes }},
	{"audit-archive-every", []string{"SPIKE_NEXUS_AUDIT_ARCHIVE_EVERY"},
		"time after which new audit records go to the archive", func(c *Config) any { return &c.Audit.ArchiveInterval }},
	{"audit-output", []string{"SPIKE_NEXUS_AUDIT_OUTPUT"},
		"copy of the audit records for a log collector: stdout, syslog, syslog+tcp://HOST:PORT or syslog+udp://HOST:PORT",
		func(c *Config) any { return &c.Audit.Output }},
	{"max-versions", []string{"SPIKE_NEXUS_MAX_SECRET_VERSIONS"}, "versions that a new secret keeps (read only when the cluster is created)", func(c *Config) any { return &c.Initial.MaxVersions }},
	{"wire-recovery", []string{"SPIKE_NEXUS_WIRE_RECOVERY"}, "allow plaintext recovery shares in the SPIKE protocol (read only when the cluster is created)", func(c *Config) any { return &c.Initial.SpikeRecovery }},
	{"state-limit", []string{"SPIKE_NEXUS_STATE_LIMIT"}, "size limit of the replicated state in bytes (read only when the cluster is created)", func(c *Config) any { return &c.Initial.StateLimit }},
	{"retry-window", []string{"SPIKE_NEXUS_RETRY_WINDOW"}, "changes whose results are kept for retries (read only when the cluster is created)", func(c *Config) any { return &c.Initial.RetryWindow }},
	{"trust-root", []string{"SPIKE_TRUST_ROOT"}, "default trust domains for all kinds of identities", func(c *Config) any { return &c.Identity.TrustRoot }},
	{"trust-root-nexus", []string{"SPIKE_TRUST_ROOT_NEXUS"}, "trust domains of Nexus peers", func(c *Config) any { return &c.Identity.TrustRootNexus }},
	{"trust-root-keeper", []string{"SPIKE_TRUST_ROOT_KEEPER"}, "trust domains of Keepers", func(c *Config) any { return &c.Identity.TrustRootKeeper }},
	{"trust-root-pilot", []string{"SPIKE_TRUST_ROOT_PILOT"}, "trust domains of operators", func(c *Config) any { return &c.Identity.TrustRootPilot }},
	{"trust-root-bootstrap", []string{"SPIKE_TRUST_ROOT_BOOTSTRAP"}, "trust domains of the bootstrap job", func(c *Config) any { return &c.Identity.TrustRootBootstrap }},
	{"trust-root-lite", []string{"SPIKE_TRUST_ROOT_LITE_WORKLOAD"}, "trust domains of cipher-only workloads", func(c *Config) any { return &c.Identity.TrustRootLite }},
	{"endpoint-socket", []string{"SPIFFE_ENDPOINT_SOCKET"}, "SPIFFE Workload API", func(c *Config) any { return &c.Identity.EndpointSocket }},
	{"svid-timeout", []string{"SPIKE_SPIFFE_SOURCE_TIMEOUT"}, "timeout for the first SVID", func(c *Config) any { return &c.Identity.SVIDTimeout }},
	{"backend-store", []string{"SPIKE_BACKEND_STORE_TYPE", "SPIKE_NEXUS_BACKEND_STORE"}, "SPIKE's setting; only the replicated store exists here", func(c *Config) any { return &c.BackendStore }},
	{"dead-peer-after", []string{"SPIKE_NEXUS_DEAD_PEER_AFTER"}, "time after which the leader removes an unreachable peer; 0 means never", func(c *Config) any { return &c.Cluster.DeadPeerAfter }},
	{"min-voters", []string{"SPIKE_NEXUS_MIN_VOTERS"}, "minimum number of voters that must remain when a dead peer is removed", func(c *Config) any { return &c.Cluster.MinVoters }},
	{"key-max-age", []string{"SPIKE_NEXUS_KEY_MAX_AGE"}, "age at which the leader rotates a key by itself, at least 1h; 0 means never", func(c *Config) any { return &c.Keys.MaxAge }},
	{"archive", []string{"SPIKE_NEXUS_ARCHIVE"}, "where snapshots and the committed log go: file:///DIRECTORY or s3://BUCKET/PREFIX?endpoint=…, or several, comma-separated; nowhere when empty", func(c *Config) any { return &c.Archive.URL }},
	{"archive-quorum", []string{"SPIKE_NEXUS_ARCHIVE_QUORUM"}, "number of backends in --archive that must store each object; 0 means a majority", func(c *Config) any { return &c.Archive.Quorum }},
	{"archive-snapshot-every", []string{"SPIKE_NEXUS_ARCHIVE_SNAPSHOT_EVERY"}, "interval between snapshots in the archive", func(c *Config) any { return &c.Archive.SnapshotInterval }},
	{"restore-latest", []string{"SPIKE_NEXUS_RESTORE_LATEST"}, "when all --peers are empty, start from the newest state in the archive; no effect on a peer that has data", func(c *Config) any { return &c.Archive.RestoreLatest }},
	{"rehearsal", []string{"SPIKE_NEXUS_REHEARSAL"}, "only read the archive, to test --restore-latest",
		func(c *Config) any { return &c.Archive.Rehearsal }},
	{"drain-grace", []string{"SPIKE_NEXUS_DRAIN_GRACE"}, "time for which a drained peer still serves while its readiness already fails", func(c *Config) any { return &c.API.DrainGrace }},
	{"development", []string{"SPIKE_DEVELOPMENT"}, "accept the authority of \"spikectl dev\" without an alarm", func(c *Config) any { return &c.Development }},
	{"log-level", []string{"SPIKE_SYSTEM_LOG_LEVEL"}, "debug, info, warn or error", func(c *Config) any { return &c.LogLevel }},
	{"heartbeat", []string{"SPIKE_NEXUS_HEARTBEAT"}, "time without contact with the leader after which a peer starts an election", func(c *Config) any { return &c.Cluster.Heartbeat }},
	{"snapshot-bytes", []string{"SPIKE_NEXUS_SNAPSHOT_BYTES"}, "bytes of new Raft log that trigger a snapshot; more after a large snapshot", func(c *Config) any { return &c.Cluster.SnapshotBytes }},
}

// Flags returns the settings as command-line flags, and the flag "config" for the file.
func Flags() []cli.Flag {
	flags := []cli.Flag{&cli.StringFlag{Name: "config", EnvVars: []string{"SPIKE_NEXUS_CONFIG"}, Usage: "YAML `FILE` with settings"}}
	defaults := DefaultConfig()
	for _, s := range Settings {
		value := format(s.field(&defaults))
		if s.boolean() {
			flags = append(flags, &cli.BoolFlag{Name: s.Flag, EnvVars: s.Env, Usage: s.Usage, Value: value == "true"})
			continue
		}
		flags = append(flags, &cli.StringFlag{Name: s.Flag, EnvVars: s.Env, Usage: s.Usage, Value: value})
	}
	return flags
}

func (s Setting) boolean() bool {
	_, ok := s.field(&Config{}).(*bool)
	return ok
}

// examples has a value for each setting whose default is empty.
var examples = map[string]string{
	"shared-addresses": "10.0.0.0/24", "advertise": "a.example.org:8555", "metrics-listen": "127.0.0.1:8556", "auto-join": "nexus-*",
	"peers": "a=a.example.org:8555,b=b.example.org:8555,c=c.example.org:8555", "join": "a=a.example.org:8555",
	"keepers":   "k1=https://k1.example.org:8554,k2=https://k2.example.org:8554,k3=https://k3.example.org:8554",
	"audit-dir": "/var/log/spike", "endpoint-socket": "unix:///run/spire/agent/api.sock", "backend-store": "raft",
	"trust-root-nexus": "spike.ist", "trust-root-keeper": "spike.ist", "trust-root-pilot": "spike.ist", "trust-root-bootstrap": "spike.ist", "trust-root-lite": "spike.ist",
	"audit-output":    "stdout",
	"dead-peer-after": "24h", "key-max-age": "2160h", "archive": "s3://bucket/prefix",
}

// Example returns a value that the setting may have.
func (s Setting) Example() string {
	if e := examples[s.Flag]; e != "" {
		return e
	}
	defaults := DefaultConfig()
	return format(s.field(&defaults))
}

func (s Setting) wrong(value string, why error) error {
	if s.Flag == "archive" && value != "" {
		value = "…" // people write credentials into addresses
	}
	return settings.InvalidFlag(s.Flag, strings.Join(s.Env, ", "), value, s.Example(), why)
}

// wrong returns an error about the value that a setting has.
func (c *Config) wrong(flag, why string, args ...any) error {
	for _, s := range Settings {
		if s.Flag == flag {
			return s.wrong(format(s.field(c)), fmt.Errorf(why, args...))
		}
	}
	panic("there is no setting " + flag)
}

// FromCLI reads the configuration: first the defaults, then the file, then environment
// variables and flags.
func FromCLI(c *cli.Context) (Config, error) {
	config := DefaultConfig()
	if file := c.String("config"); file != "" {
		b, err := os.ReadFile(file)
		if err != nil {
			return config, fmt.Errorf("configuration file: %w", err)
		}
		if err := Decode(b, &config); err != nil {
			return config, fmt.Errorf("configuration file %s: %w", file, err)
		}
	}
	for _, s := range Settings {
		if !c.IsSet(s.Flag) {
			continue
		}
		value := c.String(s.Flag)
		if s.boolean() {
			value = strconv.FormatBool(c.Bool(s.Flag))
		}
		if err := s.parse(&config, value); err != nil {
			return config, err
		}
	}
	return config, config.Validate()
}

// mistyped returns the environment variables that are almost, but not quite, one of a setting. Each is
// followed by the setting's.
func mistyped(environ []string) (pairs [][2]string) {
	var known []string
	for _, s := range Settings {
		known = append(known, s.Env...)
	}
	for _, variable := range environ {
		name, _, _ := strings.Cut(variable, "=")
		if !strings.HasPrefix(name, "SPIKE_") || slices.Contains(known, name) {
			continue
		}
		for _, k := range known {
			if smetrics.WagnerFischer(name, k, 1, 1, 1) <= 2 {
				pairs = append(pairs, [2]string{name, k})
				break
			}
		}
	}
	return pairs
}

// Decode reads the contents of a configuration file into c: a mapping of names to values.
func Decode(b []byte, c *Config) error {
	var file map[string]yaml.Node
	if err := yaml.Unmarshal(b, &file); err != nil {
		return fmt.Errorf("write one setting to a line, such as data_dir: /var/lib/spike: %w", err)
	}
	byLine := func(a, b string) int { return cmp.Compare(file[a].Line, file[b].Line) }
	for _, name := range slices.SortedFunc(maps.Keys(file), byLine) {
		value := file[name]
		s, similar := inFile(name)
		if s == nil {
			return fmt.Errorf("line %d: there is no setting %q; did you mean %q?", value.Line, name, similar)
		}
		if err := s.decode(c, value); err != nil {
			return fmt.Errorf("line %d: %w", value.Line, err)
		}
	}
	return nil
}

// inFile returns the setting with this name in the configuration file, or the most similar name.
func inFile(name string) (found *Setting, similar string) {
	best := 0.0
	for i, s := range Settings {
		known := strings.ReplaceAll(s.Flag, "-", "_")
		if known == name {
			return &Settings[i], ""
		}
		if likeness := smetrics.JaroWinkler(known, name, 0.7, 4); likeness > best {
			similar, best = known, likeness
		}
	}
	return nil, similar
}

// decode sets the value from the configuration file. YAML has more ways to write numbers, and true and
// false, than a command line.
func (s Setting) decode(c *Config, value yaml.Node) error {
	for value.Kind == yaml.AliasNode {
		value = *value.Alias
	}
	switch field := s.field(c).(type) {
	case *string, *time.Duration:
	default:
		if value.Kind == yaml.ScalarNode && value.Decode(field) == nil {
			return nil
		}
	}
	switch {
	case value.Kind != yaml.ScalarNode:
		return s.wrong("…", errors.New("write it as one text, number or duration"))
	case value.Tag == "!!null":
		return nil
	}
	return s.parse(c, value.Value)
}

func (s Setting) parse(c *Config, value string) (err error) {
	kind := ""
	switch f := s.field(c).(type) {
	case *string:
		*f = value
	case *bool:
		kind = "true or false"
		*f, err = strconv.ParseBool(value)
	case *int:
		kind = "a whole number"
		*f, err = strconv.Atoi(value)
	case *int64:
		kind = "a whole number"
		*f, err = strconv.ParseInt(value, 10, 64)
	case *time.Duration:
		kind = "a duration"
		*f, err = time.ParseDuration(value)
	}
	if err != nil {
		return s.wrong(value, errors.New("it is not "+kind))
	}
	return nil
}

func format(field any) string {
	switch f := field.(type) {
	case *string:
		return *f
	case *time.Duration:
		return f.String()
	case *bool:
		return strconv.FormatBool(*f)
	case *int:
		return strconv.Itoa(*f)
	case *int64:
		return strconv.FormatInt(*f, 10)
	}
	return ""
}
