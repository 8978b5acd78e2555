package keeper

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net"
	"path"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/internal/daemon/logs"
	"github.com/spike-ha/spike-ha/internal/daemon/settings"
	"github.com/spike-ha/spike-ha/internal/daemon/systemd"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/metrics"
	"github.com/spike-ha/spike-ha/seal"
)

// Config has all settings of a Keeper. A flag overrides the environment, which overrides the
// default.
type Config struct {
	// ID is the Keeper's name, the last segment of its SPIFFE id: /spike/keeper/<ID>. If empty, the
	// name comes from the SVID. If set, it must match the SVID, so that mixed-up SPIRE entries are
	// noticed at the start. Flag --id, SPIKE_KEEPER_ID.
	ID string
	// Listen is the address to serve on, host:port or :port.
	// Flag --listen, SPIKE_KEEPER_TLS_PORT; default :8554.
	Listen string
	// TrustDomains are the trust domains of the admitted Nexus peers, separated by commas. Flag
	// --trust-domain, SPIKE_TRUST_ROOT_NEXUS, then SPIKE_TRUST_ROOT; default spike.ist.
	TrustDomains []string
	// BootstrapTrustDomains are the trust domains of the admitted Bootstrap, which may use SPIKE's
	// contribution route only. Flag --trust-root-bootstrap, SPIKE_TRUST_ROOT_BOOTSTRAP; default:
	// TrustDomains.
	BootstrapTrustDomains []string
	// ClusterID restricts the Keeper to one cluster, 32 hex digits. If empty, the first cluster
	// that places a share restricts the Keeper to itself until a restart. Flag --cluster-id,
	// SPIKE_KEEPER_CLUSTER_ID.
	ClusterID string
	// Socket is the address of the SPIFFE Workload API. Flag --endpoint-socket, SPIFFE_ENDPOINT_SOCKET.
	Socket string
	// SourceTimeout bounds the wait for the first SVID.
	// Flag --svid-timeout, SPIKE_SPIFFE_SOURCE_TIMEOUT; default 30s.
	SourceTimeout time.Duration
	// MaxConnections is the number of connections that are open at once; default 256. A further one
	// ends the longest idle one. Flag --max-connections, SPIKE_KEEPER_MAX_CONNECTIONS.
	MaxConnections int
	// MetricsListen is the address of metrics and probes, in plain HTTP. If it is empty, there are
	// none. Flag --metrics-listen, SPIKE_KEEPER_METRICS_LISTEN.
	MetricsListen string
	// Development says that the Keeper belongs to a development cluster. Anywhere else it warns when
	// its identity is from the authority of "spikectl dev".
	// Flag --development, SPIKE_DEVELOPMENT.
	Development bool
	// LogLevel is debug, info, warn or error.
	// Flag --log-level, SPIKE_SYSTEM_LOG_LEVEL; default info.
	LogLevel string
}

// App returns the keeper program. It reads flags and environment into a Config, and calls Run until
// ctx ends.
func App(stderr io.Writer) *cli.App {
	return &cli.App{
		Name:            "keeper",
		Usage:           "hold one share of a SPIKE HA root key in memory",
		Version:         version.Release,
		HideHelpCommand: true,
		ArgsUsage:       " ",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "id", EnvVars: []string{"SPIKE_KEEPER_ID"}, Usage: "this Keeper's `NAME`; must agree with its SPIFFE id"},
			&cli.StringFlag{Name: "listen", EnvVars: []string{"SPIKE_KEEPER_TLS_PORT"}, Value: ":8554", Usage: "`ADDRESS` to serve on"},
			&cli.StringSliceFlag{Name: "trust-root", Aliases: []string{"trust-root-nexus", "trust-domain"}, EnvVars: []string{"SPIKE_TRUST_ROOT_NEXUS", "SPIKE_TRUST_ROOT"}, Value: cli.NewStringSlice("spike.ist"), Usage: "trust `DOMAINS` of Nexus peers"},
			&cli.StringSliceFlag{Name: "trust-root-bootstrap", Aliases: []string{"bootstrap-trust-domain"}, EnvVars: []string{"SPIKE_TRUST_ROOT_BOOTSTRAP"}, Usage: "trust `DOMAINS` of Bootstrap (default: those of Nexus)"},
			&cli.StringFlag{Name: "cluster-id", EnvVars: []string{"SPIKE_KEEPER_CLUSTER_ID"}, Usage: "serve only the cluster with this `ID`"},
			&cli.StringFlag{Name: "endpoint-socket", Aliases: []string{"socket"}, EnvVars: []string{identity.SocketEnv}, Usage: "SPIFFE Workload API `ADDRESS`"},
			&cli.DurationFlag{Name: "svid-timeout", Aliases: []string{"source-timeout"}, EnvVars: []string{"SPIKE_SPIFFE_SOURCE_TIMEOUT"}, Value: identity.DefaultTimeout, Usage: "how long to wait for the first SVID"},
			&cli.IntFlag{Name: "max-connections", EnvVars: []string{"SPIKE_KEEPER_MAX_CONNECTIONS"}, Value: 256, Usage: "`NUMBER` of open connections"},
			&cli.StringFlag{Name: "metrics-listen", EnvVars: []string{"SPIKE_KEEPER_METRICS_LISTEN"}, Usage: "`ADDRESS` of metrics and probes (plain HTTP, no data); off when empty"},
			&cli.BoolFlag{Name: "development", EnvVars: []string{"SPIKE_DEVELOPMENT"}, Usage: "accept the authority of \"spikectl dev\" without a warning"},
			&cli.StringFlag{Name: "log-level", EnvVars: []string{"SPIKE_SYSTEM_LOG_LEVEL"}, Value: "info", Usage: "`LEVEL`: debug, info, warn or error"},
		},
		ErrWriter:      stderr,
		ExitErrHandler: func(*cli.Context, error) {}, // main handles the error
		Action: func(c *cli.Context) error {
			if c.NArg() > 0 {
				return fmt.Errorf("unexpected argument %q; every setting is a flag", c.Args().First())
			}
			return Run(c.Context, Config{
				ID:                    c.String("id"),
				Listen:                c.String("listen"),
				TrustDomains:          c.StringSlice("trust-root"),
				BootstrapTrustDomains: c.StringSlice("trust-root-bootstrap"),
				ClusterID:             c.String("cluster-id"),
				Socket:                c.String("endpoint-socket"),
				SourceTimeout:         c.Duration("svid-timeout"),
				MaxConnections:        c.Int("max-connections"),
				MetricsListen:         c.String("metrics-listen"),
				Development:           c.Bool("development"),
				LogLevel:              c.String("log-level"),
			}, stderr)
		},
	}
}

// Run runs a Keeper: it gets its identity, listens, and serves until ctx ends. It logs to stderr.
// The line "keeper ready" has the address and means that the Keeper serves.
func Run(ctx context.Context, c Config, stderr io.Writer) error {
	log, err := logs.New(stderr, c.LogLevel)
	if err != nil {
		return settings.InvalidFlag("log-level", "SPIKE_SYSTEM_LOG_LEVEL", c.LogLevel, "info", err)
	}
	o, err := c.serverOptions()
	if err != nil {
		return err
	}
	o.Logger = log
	if err := seal.ProtectProcess(); err != nil {
		log.Warn("failed to enable all memory protections for the key shares", "error", err)
	}
	source, err := identity.Open(ctx, identity.Options{Socket: c.Socket, Timeout: c.SourceTimeout, Logger: log, IsOwnID: c.isOwnID})
	switch {
	case err != nil && ctx.Err() != nil:
		log.Info("Keeper stopped on request while waiting for its SVID")
		return nil
	case err != nil:
		return fmt.Errorf("this Keeper must be %s: %w", path.Join(spiffePathPrefix, cmp.Or(c.ID, "<name>")), err)
	}
	defer source.Close()
	if source.IsDevelopment() && !c.Development {
		log.Warn("ALARM: this Keeper has its identity from the authority of a development cluster, which gives every program the identity that it asks for: use SPIRE, or start development clusters with --development")
	}
	l, err := net.Listen("tcp", c.Listen)
	if err != nil {
		return fmt.Errorf("cannot listen on %s: %w; choose another --listen", c.Listen, err)
	}
	server := NewServer(o)
	ready := func() error { return source.Check(time.Now()) }
	if c.MetricsListen != "" {
		port, err := metrics.Listen(c.MetricsListen, metrics.Config{Live: checkAlive, Ready: ready, Logger: log, Collect: collector{server, source, !c.Development}.collect})
		if err != nil {
			return errors.Join(err, l.Close())
		}
		defer port.Close()
		go port.Serve()
	}
	go systemd.RunNotifier(ctx, checkAlive, func() string {
		if err := ready(); err != nil {
			return err.Error()
		}
		return fmt.Sprintf("shares held: %d", len(server.HeldShares()))
	})
	log.Info("keeper ready", "address", l.Addr().String(), "spiffe_id", source.ID().String())
	if err := server.Serve(ctx, l, source); err != nil {
		return err
	}
	log.Info("keeper stopped; its shares are wiped")
	return nil
}

func (c Config) serverOptions() (o ServerOptions, err error) {
	if o.Trust.Nexus, err = parseTrustDomains("trust-root", "SPIKE_TRUST_ROOT_NEXUS", c.TrustDomains); err != nil {
		return o, err
	}
	if o.Trust.Bootstrap, err = parseTrustDomains("trust-root-bootstrap", "SPIKE_TRUST_ROOT_BOOTSTRAP", c.BootstrapTrustDomains); err != nil {
		return o, err
	}
	if len(o.Trust.Nexus) == 0 {
		return o, settings.InvalidFlag("trust-root", "SPIKE_TRUST_ROOT_NEXUS", "", exampleDomain, errors.New("a Keeper serves the peers of a trust domain"))
	}
	if len(o.Trust.Bootstrap) == 0 {
		o.Trust.Bootstrap = o.Trust.Nexus
	}
	if c.ClusterID != "" {
		id, err := hex.DecodeString(strings.ReplaceAll(c.ClusterID, "-", ""))
		if err != nil || len(id) != 16 {
			return o, settings.InvalidFlag("cluster-id", "SPIKE_KEEPER_CLUSTER_ID", c.ClusterID, "5f0c8d1e2b3a49768897a6b5c4d3e2f1", errors.New("it is not 32 hexadecimal digits, as 'spikectl status' shows them"))
		}
		o.ClusterID = [16]byte(id)
	}
	o.MaxConnections = c.MaxConnections
	return o, nil
}

// spiffePathPrefix begins the path of every Keeper's SPIFFE id.
const spiffePathPrefix = "/spike/keeper"

// isOwnID reports whether id is a Keeper's, and that of the configured one.
func (c Config) isOwnID(id spiffeid.ID) bool {
	name, ok := strings.CutPrefix(id.Path(), spiffePathPrefix+"/")
	return (ok || id.Path() == spiffePathPrefix) && !strings.Contains(name, "/") && (c.ID == "" || name == c.ID)
}

const exampleDomain = "spike.ist"

// parseTrustDomains returns the trust domains in the value of a setting.
func parseTrustDomains(flag, env string, names []string) ([]spiffeid.TrustDomain, error) {
	var out []spiffeid.TrustDomain
	for _, list := range names {
		for name := range strings.SplitSeq(list, ",") {
			if name = strings.TrimSpace(name); name == "" {
				continue
			}
			td, err := spiffeid.TrustDomainFromString(name)
			if err != nil {
				return nil, settings.InvalidFlag(flag, env, name, exampleDomain, err)
			}
			out = append(out, td)
		}
	}
	return out, nil
}
