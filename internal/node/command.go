package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime/debug"
	"time"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/internal/daemon/logs"
	"github.com/spike-ha/spike-ha/internal/daemon/systemd"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/seal"
)

// stopTimeout is the longest time for a graceful stop after the peer is drained.
const stopTimeout = 15 * time.Second

// NewApp returns the nexus program. It reads the settings into a Config, and runs the peer until
// its context ends.
func NewApp(stderr io.Writer) *cli.App {
	return &cli.App{
		Name:    "nexus",
		Usage:   "one peer of a SPIKE HA secrets cluster",
		Version: version.Release,
		Description: fmt.Sprintf(
			"Exit statuses: 0 stopped on request; %d invalid settings or a fatal error (the last log line says why);\n"+
				"%d the data is damaged, belongs to another peer, or has a newer format: restarting does not help;\n"+
				"%d restart the peer: Raft made no progress (after a minute of uptime it restarts itself), or the "+
				"disk hung.", ExitFailed, ExitUnusableData, ExitRestart),
		HideHelpCommand: true,
		Flags:           Settings.Flags(),
		ErrWriter:       stderr,
		ExitErrHandler:  func(*cli.Context, error) {}, // main handles the error
		Action: func(c *cli.Context) error {
			var cfg Config
			if err := parseConfigAction(&cfg)(c); err != nil {
				return err
			}
			return Run(c.Context, cfg, stderr)
		},
	}
}

// parseConfigAction returns an action that reads the command line into cfg.
func parseConfigAction(cfg *Config) cli.ActionFunc {
	return func(c *cli.Context) (err error) {
		*cfg, err = loadConfig(c)
		cfg.MemoryLimitBytes = detectMemoryLimit(cfg.IsDevelopmentCluster)
		return err
	}
}

// Run runs a peer until ctx ends, or until the peer cannot continue. It returns nil if ctx
// ended and the stop succeeded.
func Run(ctx context.Context, cfg Config, stderr io.Writer) error {
	log, err := logs.New(stderr, cfg.LogLevel)
	if err != nil {
		return err
	}
	for _, typo := range Settings.FindTypos(os.Environ()) {
		log.Warn("unknown environment variable: is it mistyped?",
			"variable", typo.Variable, "setting", typo.IntendedName)
	}
	if os.Getenv("GOGC") == "" {
		// The state stays on the heap for the life of the process. A lower GC target saves a
		// quarter of the memory, and costs a few percent of speed.
		debug.SetGCPercent(50)
	}
	if _, err := memlimit.Set(); err != nil { // 90 % of the cgroup's limit, unless GOMEMLIMIT is set
		log.Debug("failed to set the garbage collector's memory limit", "error", err)
	}
	if err := seal.ProtectProcessMemory(); err != nil {
		log.Warn("failed to enable all protections for keys in memory (against core dumps and debuggers)", "error", err)
	}
	n, err := Start(ctx, cfg, log)
	switch {
	case err != nil && ctx.Err() != nil:
		log.Info("this peer stopped on request before startup finished", "error", err)
		return nil
	case err != nil:
		return err
	}
	go systemd.RunNotifier(ctx, n.checkLiveness, n.readinessText)
	select {
	case <-ctx.Done():
	case <-n.Done():
		err = fmt.Errorf("this peer stopped after a fatal error: %w", n.Err())
	}
	if err == nil {
		n.PrepareShutdown(context.WithoutCancel(ctx))
	}
	stop, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopTimeout)
	defer cancel()
	stopped := make(chan error, 1)
	go func() { stopped <- n.Stop(stop) }()
	select {
	case stopErr := <-stopped:
		return errors.Join(err, stopErr)
	case <-time.After(2 * stopTimeout): // a wait for the disk ignores contexts
		return errors.Join(err, errors.New("timed out waiting for this peer to stop; check whether its disk hangs"))
	}
}
