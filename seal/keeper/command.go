package keeper

import (
	"cmp"
	"context"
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
	"github.com/spike-ha/spike-ha/internal/daemon/systemd"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/metrics"
	"github.com/spike-ha/spike-ha/seal"
)

// App returns the keeper program. It reads the settings into a Config, and calls Run until its context ends.
func App(stderr io.Writer) *cli.App {
	return &cli.App{
		Name:            "keeper",
		Usage:           "hold one share of a SPIKE HA root key in memory",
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

// Run runs a Keeper: it gets its identity, listens, and serves until ctx ends. It logs to stderr.
// The line "keeper ready" has the address and means that the Keeper serves.
func Run(ctx context.Context, c Config, stderr io.Writer) error {
	log, err := logs.New(stderr, c.LogLevel)
	if err != nil {
		return settingsTable.Invalidf(&c, "log-level", "%w", err)
	}
	o, err := c.serverOptions()
	if err != nil {
		return err
	}
	o.Logger = log
	if err := seal.ProtectProcessMemory(); err != nil {
		log.Warn("failed to enable all memory protections for the key shares", "error", err)
	}
	source, err := identity.Open(ctx, identity.Options{
		WorkloadAPISocket: c.WorkloadAPISocket,
		FirstSVIDTimeout:  c.FirstSVIDTimeout,
		Logger:            log,
		IsOwnID:           c.isOwnID,
	})
	switch {
	case err != nil && ctx.Err() != nil:
		log.Info("Keeper stopped on request while waiting for its SVID")
		return nil
	case err != nil:
		return fmt.Errorf("this Keeper needs an SVID with the SPIFFE ID path %s: %w",
			path.Join(spiffePathPrefix, cmp.Or(c.ID, "<name>")), err)
	}
	defer source.Close()
	if source.IsDevelopment() && !c.IsDevelopmentCluster {
		log.Warn("ALARM: this Keeper has its identity from the authority of a development cluster, which gives every " +
			"program the identity that it asks for: use SPIRE, or start development clusters with --development")
	}
	l, err := net.Listen("tcp", c.ListenAddress)
	if err != nil {
		return fmt.Errorf("cannot listen on %s: %w; choose another --listen", c.ListenAddress, err)
	}
	server := NewServer(o)
	ready := func() error { return source.CheckSVIDValid(time.Now()) }
	if c.MetricsListenAddress != "" {
		port, err := metrics.Listen(c.MetricsListenAddress, metrics.Config{
			CheckLiveness:  checkAlive,
			CheckReadiness: ready,
			Logger:         log,
			Collect:        metricsCollector{server, source, !c.IsDevelopmentCluster}.collect,
		})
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

// spiffePathPrefix begins the path of every Keeper's SPIFFE id.
const spiffePathPrefix = "/spike/keeper"

// isOwnID reports whether id is a Keeper's, and that of the configured one.
func (c Config) isOwnID(id spiffeid.ID) bool {
	name, ok := strings.CutPrefix(id.Path(), spiffePathPrefix+"/")
	return (ok || id.Path() == spiffePathPrefix) && !strings.Contains(name, "/") && (c.ID == "" || name == c.ID)
}
