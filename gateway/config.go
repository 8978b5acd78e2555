package gateway

import (
	"errors"
	"io"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/internal/daemon/settings"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
)

// Config has all settings of a gateway. settingsTable has their flags and defaults. What is secret comes from
// the Nexus cluster: see package nexuscache.
type Config struct {
	NexusAddresses    []string // API addresses of the Nexus peers
	TrustDomains      []string // trust domains of Nexus peers, operators and workloads
	WorkloadAPISocket string   // address of the SPIFFE Workload API
	SecretPathPrefix  string   // beginning of the paths of the gateway's secrets
	DataDir           string   // directory for the audit log, and for the catalog unless it is in PostgreSQL

	S3Listen                 string   // address for S3 clients
	CertificateFile, KeyFile string   // certificate and private key for S3 clients, in PEM
	Region                   string   // region that S3 clients must sign for; any region if empty
	S3HostNames              []string // host names for S3 clients; those of the certificate if empty
	AdminListen              string   // address for spikectl
	MetricsListen            string   // address for metrics and probes; none if empty

	UploadMemoryMiB      int64         // MiB of memory for uploads
	UploadSpoolMiB       int64         // MiB of temporary files in DataDir for slow uploads
	RepairMiBPerSecond   int64         // MiB of blobs that are repaired in a second
	CopyHashPeriod       time.Duration // time within which every copy is hashed
	AuditArchiveInterval time.Duration // time between two uploads of new audit records
	AuditCountries       []string      // countries whose stores may hold archived audit records; all if empty
	RestoreCatalog       bool          // whether an empty catalog is filled from its backup
	AdoptCatalog         bool          // whether the gateway only makes its catalog the current one, and ends
	IsRehearsal          bool          // whether it serves reads from a restored scratch catalog, and changes nothing
	AbandonedRegionLocks []string      // region locks, such as CH+DE, whose buckets a restore leaves out
	LogLevel             string
}

var settingsTable = settings.Table[Config]{
	ConfigFileEnvVar: "SPIKE_GATEWAY_CONFIG",
	Defaults: func() Config {
		return Config{
			TrustDomains: []string{"spike.ist"}, SecretPathPrefix: "objects", LogLevel: "info",
			S3Listen: ":8443", AdminListen: ":8444",
			UploadMemoryMiB: 192, UploadSpoolMiB: 4096, RepairMiBPerSecond: 32, CopyHashPeriod: 30 * 24 * time.Hour,
			AuditArchiveInterval: time.Minute,
		}
	},
	Settings: []settings.Setting[Config]{
		{
			FlagName: "address", EnvVars: []string{"SPIKE_NEXUS_API_URLS", "SPIKE_NEXUS_API_URL"},
			Usage:        "API `ADDRESSES` of Nexus peers",
			Example:      "https://a.example.org:8553",
			FieldPointer: func(c *Config) any { return &c.NexusAddresses },
		},
		settings.TrustDomains(func(c *Config) any { return &c.TrustDomains }),
		settings.WorkloadAPISocket(func(c *Config) any { return &c.WorkloadAPISocket }),
		{
			FlagName: "prefix", EnvVars: []string{"SPIKE_GATEWAY_PREFIX"},
			Usage:        "`PATH` prefix of the gateway's secrets",
			FieldPointer: func(c *Config) any { return &c.SecretPathPrefix },
		},
		{
			FlagName: "data-dir", EnvVars: []string{"SPIKE_GATEWAY_DATA_DIR"},
			Usage:        "`DIRECTORY` for the audit log, and for the catalog unless it is in PostgreSQL",
			Example:      "/var/lib/spike-gateway",
			FieldPointer: func(c *Config) any { return &c.DataDir },
		},
		{
			FlagName: "listen", EnvVars: []string{"SPIKE_GATEWAY_LISTEN"},
			Usage:        "`ADDRESS` for S3 clients",
			FieldPointer: func(c *Config) any { return &c.S3Listen },
		},
		{
			FlagName: "tls-cert", EnvVars: []string{"SPIKE_GATEWAY_TLS_CERT"},
			Usage:        "`FILE` with the certificate for S3 clients; read again every minute",
			Example:      "/etc/spike/s3.crt",
			FieldPointer: func(c *Config) any { return &c.CertificateFile },
		},
		{
			FlagName: "tls-key", EnvVars: []string{"SPIKE_GATEWAY_TLS_KEY"},
			Usage:        "`FILE` with the private key for --tls-cert",
			Example:      "/etc/spike/s3.key",
			FieldPointer: func(c *Config) any { return &c.KeyFile },
		},
		{
			FlagName: "region", EnvVars: []string{"SPIKE_GATEWAY_REGION"},
			Usage:        "the only `REGION` that S3 clients may sign for (default: any)",
			Example:      "us-east-1",
			FieldPointer: func(c *Config) any { return &c.Region },
		},
		{
			FlagName: "domain", EnvVars: []string{"SPIKE_GATEWAY_DOMAIN"},
			Usage: "host `NAMES` for S3 clients, which use NAME/BUCKET or BUCKET.NAME (default: " +
				"those in --tls-cert)",
			Example:      "s3.example.org",
			FieldPointer: func(c *Config) any { return &c.S3HostNames },
		},
		{
			FlagName: "control-listen", EnvVars: []string{"SPIKE_GATEWAY_CONTROL_LISTEN"},
			Usage:        "`ADDRESS` for spikectl object, with mutual TLS",
			FieldPointer: func(c *Config) any { return &c.AdminListen },
		},
		settings.MetricsListenAddress("SPIKE_GATEWAY_METRICS_LISTEN", func(c *Config) any { return &c.MetricsListen }),
		{
			FlagName: "memory", EnvVars: []string{"SPIKE_GATEWAY_MEMORY"},
			Usage:        "`MIB` of memory for uploads",
			FieldPointer: func(c *Config) any { return &c.UploadMemoryMiB },
		},
		{
			FlagName: "spool", EnvVars: []string{"SPIKE_GATEWAY_SPOOL"},
			Usage:        "`MIB` of temporary files in --data-dir, for uploads that are slow or find no memory",
			FieldPointer: func(c *Config) any { return &c.UploadSpoolMiB },
		},
		{
			FlagName: "repair-budget", EnvVars: []string{"SPIKE_GATEWAY_REPAIR_BUDGET"},
			Usage:        "`MIB` of blobs to repair or move in a second; as many again may be hashed",
			FieldPointer: func(c *Config) any { return &c.RepairMiBPerSecond },
		},
		{
			FlagName: "verify-period", EnvVars: []string{"SPIKE_GATEWAY_VERIFY_PERIOD"},
			Usage:        "`DURATION` within which every copy of every blob is read and hashed",
			FieldPointer: func(c *Config) any { return &c.CopyHashPeriod },
		},
		{
			FlagName: "audit-archive-every", EnvVars: []string{"SPIKE_GATEWAY_AUDIT_ARCHIVE_EVERY"},
			Usage:        "`DURATION` between two uploads of new audit records to the stores",
			FieldPointer: func(c *Config) any { return &c.AuditArchiveInterval },
		},
		{
			FlagName: "audit-countries", EnvVars: []string{"SPIKE_GATEWAY_AUDIT_COUNTRIES"},
			Usage:        "`COUNTRIES` whose stores may hold new audit records (default: all)",
			Example:      "DE,CH",
			FieldPointer: func(c *Config) any { return &c.AuditCountries },
		},
		{
			FlagName: "restore",
			Usage: "if the catalog is empty, rebuild it from its backup in the stores; " +
				"refused while another gateway runs",
			FieldPointer: func(c *Config) any { return &c.RestoreCatalog },
		},
		{
			FlagName: "rehearsal",
			Usage: "restore the backup into a scratch catalog and serve reads from it, without any effect on " +
				"production",
			FieldPointer: func(c *Config) any { return &c.IsRehearsal },
		},
		{
			FlagName:     "adopt",
			Usage:        "make this intact catalog the current one, and exit; refused while another gateway runs",
			FieldPointer: func(c *Config) any { return &c.AdoptCatalog },
		},
		{
			FlagName: "abandon",
			Usage: "with --restore: lose all buckets with this region `LOCK`, such as CH+DE, because their stores " +
				"are lost; none means the buckets without a lock",
			Example:      "CH+DE",
			FieldPointer: func(c *Config) any { return &c.AbandonedRegionLocks },
		},
		settings.LogLevel(func(c *Config) any { return &c.LogLevel }),
	},
}

// App returns the program. It reads the settings into a Config, and calls Run.
func App(stderr io.Writer) *cli.App {
	return &cli.App{
		Name:            "spike-gateway",
		Usage:           "serve S3 from several stores that see only ciphertext",
		Version:         version.Release,
		HideHelpCommand: true,
		ArgsUsage:       " ",
		Flags:           settingsTable.Flags(),
		ErrWriter:       stderr,
		ExitErrHandler:  func(*cli.Context, error) {}, // main handles the error
		Action: func(line *cli.Context) error {
			c, err := settingsTable.Load(line)
			if err != nil {
				return err
			}
			return Run(line.Context, c, stderr)
		},
	}
}

var hostNamePattern = regexp.MustCompile(`^[\w-]+(\.[\w-]+)*$`)

func (c Config) validate() error {
	switch {
	case c.DataDir == "" || c.CertificateFile == "" || c.KeyFile == "":
		return errors.New("--data-dir, --tls-cert and --tls-key are required")
	case strings.Trim(c.SecretPathPrefix, "/") == "":
		return settingsTable.Invalidf(&c, "prefix", "must not be empty")
	case slices.ContainsFunc(c.S3HostNames, func(name string) bool { return !hostNamePattern.MatchString(name) }):
		return settingsTable.Invalidf(&c, "domain", "must be host names without a port, such as s3.example.org")
	case c.UploadMemoryMiB < 32:
		return settingsTable.Invalidf(&c, "memory", "must be at least 32")
	case c.UploadSpoolMiB < 32:
		return settingsTable.Invalidf(&c, "spool", "must be at least 32")
	case c.RepairMiBPerSecond < 1:
		return settingsTable.Invalidf(&c, "repair-budget", "must be at least 1")
	case c.CopyHashPeriod < time.Minute:
		return settingsTable.Invalidf(&c, "verify-period", "must be at least 1m")
	case c.AuditArchiveInterval < time.Second:
		return settingsTable.Invalidf(&c, "audit-archive-every", "must be at least 1s")
	case c.AdoptCatalog && (c.RestoreCatalog || c.IsRehearsal):
		return errors.New("--adopt keeps a catalog, and --restore and --rehearsal build a new one; use one of them")
	}
	if _, err := c.parseAuditRegionLock(); err != nil {
		return err
	}
	_, err := c.parseAbandonedLocks()
	return err
}

func (c Config) parseAuditRegionLock() (placement.RegionLock, error) {
	lock, err := placement.ParseRegionLock(strings.Join(c.AuditCountries, ","))
	if err != nil {
		return "", settingsTable.Invalidf(&c, "audit-countries", "%w", err)
	}
	return lock, nil
}

func (c Config) parseAbandonedLocks() (locks []placement.RegionLock, err error) {
	for _, countries := range c.AbandonedRegionLocks {
		if countries == "none" {
			locks = append(locks, "")
			continue
		}
		lock, err := placement.ParseRegionLock(strings.ReplaceAll(countries, "+", ","))
		if err != nil || lock == "" {
			return nil, settingsTable.Invalidf(&c, "abandon", "must be the countries of one region lock")
		}
		locks = append(locks, lock)
	}
	return locks, nil
}
