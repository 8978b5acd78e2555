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
	// Listen is the address to serve on, host:port or :port.
	Listen string
	// TrustRoot is the default for TrustRootNexus.
	TrustRoot []string
	// TrustRootNexus lists the trust domains of the admitted Nexus peers.
	TrustRootNexus []string
	// TrustRootBootstrap lists the trust domains of the admitted Bootstrap, which may use SPIKE's
	// contribution route only. The default is those of the Nexus peers.
	TrustRootBootstrap []string
	// ClusterID restricts the Keeper to one cluster, 32 hex digits. If empty, the first cluster
	// that places a share restricts the Keeper to itself until a restart.
	ClusterID string
	// EndpointSocket is the address of the SPIFFE Workload API.
	EndpointSocket string
	// SVIDTimeout is the longest wait for the first SVID.
	SVIDTimeout time.Duration
	// MaxConnections is the number of connections that are open at once. A further one closes the one
	// that has been idle longest.
	MaxConnections int
	// MetricsListen is the address of metrics and probes, in plain HTTP. If it is empty, there are none.
	MetricsListen string
	// Development marks a Keeper of a development cluster. Any other Keeper warns when its identity is
	// from the authority of "spikectl dev".
	Development bool
	// LogLevel is debug, info, warn or error.
	LogLevel string
}

const defaultMaxConnections = 256

var settingsTable = settings.Table[Config]{
	ConfigEnv: "SPIKE_KEEPER_CONFIG",
	Defaults: func() Config {
		return Config{
			Listen: ":8554", TrustRoot: []string{"spike.ist"}, SVIDTimeout: identity.DefaultTimeout,
			MaxConnections: defaultMaxConnections, LogLevel: "info",
		}
	},
	Settings: []settings.Setting[Config]{
		{
			Flag: "id", EnvVars: []string{"SPIKE_KEEPER_ID"},
			Usage:   "this Keeper's `NAME`; must match its SPIFFE id",
			Example: "keeper-1",
			Field:   func(c *Config) any { return &c.ID },
		},
		{
			Flag: "listen", EnvVars: []string{"SPIKE_KEEPER_TLS_PORT"},
			Usage: "`ADDRESS` to serve on",
			Field: func(c *Config) any { return &c.Listen },
		},
		settings.TrustDomains(func(c *Config) any { return &c.TrustRoot }),
		settings.NexusTrustDomains(func(c *Config) any { return &c.TrustRootNexus }),
		settings.BootstrapTrustDomains(func(c *Config) any { return &c.TrustRootBootstrap }),
		{
			Flag: "cluster-id", EnvVars: []string{"SPIKE_KEEPER_CLUSTER_ID"},
			Usage:   "serve only the cluster with this `ID`",
			Example: "5f0c8d1e2b3a49768897a6b5c4d3e2f1",
			Field:   func(c *Config) any { return &c.ClusterID },
		},
		settings.EndpointSocket(func(c *Config) any { return &c.EndpointSocket }),
		settings.SVIDTimeout(func(c *Config) any { return &c.SVIDTimeout }),
		{
			Flag: "max-connections", EnvVars: []string{"SPIKE_KEEPER_MAX_CONNECTIONS"},
			Usage: "maximum `NUMBER` of open connections",
			Field: func(c *Config) any { return &c.MaxConnections },
		},
		settings.MetricsListen("SPIKE_KEEPER_METRICS_LISTEN", func(c *Config) any { return &c.MetricsListen }),
		settings.DevelopmentMode(func(c *Config) any { return &c.Development }),
		settings.LogLevel(func(c *Config) any { return &c.LogLevel }),
	},
}

// serverOptions checks the settings of the server.
func (c Config) serverOptions() (o ServerOptions, err error) {
	flag, names := "trust-root-nexus", c.TrustRootNexus
	if len(names) == 0 {
		flag, names = "trust-root", c.TrustRoot
	}
	if len(names) == 0 {
		return o, settingsTable.Invalidf(&c, flag, "a Keeper needs the trust domain of its Nexus peers")
	}
	if o.Trust.Nexus, err = c.parseTrustDomains(flag, names); err != nil {
		return o, err
	}
	if o.Trust.Bootstrap, err = c.parseTrustDomains("trust-root-bootstrap", c.TrustRootBootstrap); err != nil {
		return o, err
	}
	if len(o.Trust.Bootstrap) == 0 {
		o.Trust.Bootstrap = o.Trust.Nexus
	}
	if c.ClusterID != "" {
		id, err := hex.DecodeString(strings.ReplaceAll(c.ClusterID, "-", ""))
		if err != nil || len(id) != 16 {
			return o, settingsTable.Invalidf(&c,
				"cluster-id", "must be 32 hexadecimal digits, as 'spikectl status' shows them")
		}
		o.ClusterID = [16]byte(id)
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
