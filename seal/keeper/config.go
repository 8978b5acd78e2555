package keeper

import (
	"encoding/hex"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/internal/daemon/settings"
	"github.com/spike-ha/spike-ha/internal/identity"
)

// Config has all settings of a Keeper. settingsTable has the names of their flags and variables.
type Config struct {
	// ID is the Keeper's name, the last segment of its SPIFFE id: /spike/keeper/<ID>. If empty, the
	// name comes from the SVID. If set, it must match the SVID, so that mixed-up SPIRE entries are
	// noticed at the start.
	ID string
	// ListenAddress is the address to serve on, host:port or :port.
	ListenAddress string
	// DefaultTrustDomains is the default for NexusTrustDomains.
	DefaultTrustDomains []string
	// NexusTrustDomains lists the trust domains of the admitted Nexus peers.
	NexusTrustDomains []string
	// BootstrapTrustDomains lists the trust domains of the admitted BootstrapDomains, which may use SPIKE's
	// contribution route only. The default is those of the Nexus peers.
	BootstrapTrustDomains []string
	// AllowedClusterID restricts the Keeper to one cluster, 32 hex digits. If empty, the first cluster
	// that places a share restricts the Keeper to itself until a restart.
	AllowedClusterID string
	// WorkloadAPISocket is the address of the SPIFFE Workload API.
	WorkloadAPISocket string
	// FirstSVIDTimeout is the longest wait for the first SVID.
	FirstSVIDTimeout time.Duration
	// MaxConnections is the number of connections that are open at once. A further one closes the one
	// that has been idle longest.
	MaxConnections int
	// MetricsListenAddress is the address of metrics and probes, in plain HTTP. If it is empty, there are none.
	MetricsListenAddress string
	// IsDevelopmentCluster marks a Keeper of a development cluster. Any other Keeper warns when its identity is
	// from the authority of "spikectl dev".
	IsDevelopmentCluster bool
	// LogLevel is debug, info, warn or error.
	LogLevel string
}

const defaultMaxConnections = 256

var settingsTable = settings.Table[Config]{
	ConfigFileEnvVar: "SPIKE_KEEPER_CONFIG",
	Defaults: func() Config {
		return Config{
			ListenAddress:       ":8554",
			DefaultTrustDomains: []string{"spike.ist"},
			FirstSVIDTimeout:    identity.DefaultFirstSVIDTimeout,
			MaxConnections:      defaultMaxConnections,
			LogLevel:            "info",
		}
	},
	Settings: []settings.Setting[Config]{
		{
			FlagName: "id", EnvVars: []string{"SPIKE_KEEPER_ID"},
			Usage:        "this Keeper's `NAME`; must match its SPIFFE id",
			Example:      "keeper-1",
			FieldPointer: func(c *Config) any { return &c.ID },
		},
		{
			FlagName: "listen", EnvVars: []string{"SPIKE_KEEPER_TLS_PORT"},
			Usage:        "`ADDRESS` to serve on",
			FieldPointer: func(c *Config) any { return &c.ListenAddress },
		},
		settings.TrustDomains(func(c *Config) any { return &c.DefaultTrustDomains }),
		settings.NexusTrustDomains(func(c *Config) any { return &c.NexusTrustDomains }),
		settings.BootstrapTrustDomains(func(c *Config) any { return &c.BootstrapTrustDomains }),
		{
			FlagName: "cluster-id", EnvVars: []string{"SPIKE_KEEPER_CLUSTER_ID"},
			Usage:        "serve only the cluster with this `ID`",
			Example:      "5f0c8d1e2b3a49768897a6b5c4d3e2f1",
			FieldPointer: func(c *Config) any { return &c.AllowedClusterID },
		},
		settings.WorkloadAPISocket(func(c *Config) any { return &c.WorkloadAPISocket }),
		settings.FirstSVIDTimeout(func(c *Config) any { return &c.FirstSVIDTimeout }),
		{
			FlagName: "max-connections", EnvVars: []string{"SPIKE_KEEPER_MAX_CONNECTIONS"},
			Usage:        "maximum `NUMBER` of open connections",
			FieldPointer: func(c *Config) any { return &c.MaxConnections },
		},
		settings.MetricsListenAddress("SPIKE_KEEPER_METRICS_LISTEN", func(c *Config) any {
			return &c.MetricsListenAddress
		}),
		settings.DevelopmentMode(func(c *Config) any { return &c.IsDevelopmentCluster }),
		settings.LogLevel(func(c *Config) any { return &c.LogLevel }),
	},
}

// serverOptions checks the settings of the server.
func (c Config) serverOptions() (o ServerOptions, err error) {
	flag, names := "trust-root-nexus", c.NexusTrustDomains
	if len(names) == 0 {
		flag, names = "trust-root", c.DefaultTrustDomains
	}
	if len(names) == 0 {
		return o, settingsTable.Invalidf(&c, flag, "a Keeper needs the trust domain of its Nexus peers")
	}
	if o.Trust.NexusDomains, err = c.parseTrustDomains(flag, names); err != nil {
		return o, err
	}
	if o.Trust.BootstrapDomains, err = c.parseTrustDomains("trust-root-bootstrap",
		c.BootstrapTrustDomains); err != nil {
		return o, err
	}
	if len(o.Trust.BootstrapDomains) == 0 {
		o.Trust.BootstrapDomains = o.Trust.NexusDomains
	}
	if c.AllowedClusterID != "" {
		id, err := hex.DecodeString(strings.ReplaceAll(c.AllowedClusterID, "-", ""))
		if err != nil || len(id) != 16 {
			return o, settingsTable.Invalidf(&c,
				"cluster-id", "must be 32 hexadecimal digits, as 'spikectl status' shows them")
		}
		o.AllowedClusterID = [16]byte(id)
	}
	o.MaxConnections = c.MaxConnections
	return o, nil
}

func (c Config) parseTrustDomains(flag string, names []string) (domains []spiffeid.TrustDomain, err error) {
	for _, name := range names {
		domain, err := spiffeid.TrustDomainFromString(name)
		if err != nil {
			return nil, settingsTable.Invalidf(&c, flag, "%q is not a trust domain: %w", name, err)
		}
		domains = append(domains, domain)
	}
	return domains, nil
}
