package gateway

import (
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/identity"
)

// Config has all settings of a gateway. App names their flags and defaults. What is secret comes from
// the Nexus cluster: see package nexuscache.
type Config struct {
	NexusAddresses []string // API addresses of the Nexus peers
	TrustDomains   []string // trust domains of Nexus peers, operators and workloads
	Socket         string   // address of the SPIFFE Workload API
	SecretPrefix   string   // beginning of the paths of the gateway's secrets
	DataDir        string   // directory for the audit log, and for the catalogue unless it is in PostgreSQL

	Listen                   string // address for S3 clients
	CertificateFile, KeyFile string // certificate and private key for S3 clients, in PEM
	Region                   string // region that S3 clients sign for
	ControlListen            string // address for spikectl
	MetricsListen            string // address for metrics and probes; none if empty

	BufferMiB          int64                  // MiB of buffers for uploads and repairs
	RepairMiBPerSecond int64                  // MiB of blobs that are repaired in a second
	DailyVerifySamples int                    // random blobs whose copies are verified in a day
	Restore            bool                   // whether an empty catalogue is filled from its backup
	AbandonedLocks     []placement.RegionLock // region locks whose buckets a restore leaves out
	LogLevel           string
}

// App returns the program. It reads flags and environment into a Config, and calls Run.
func App(stderr io.Writer) *cli.App {
	var c Config
	env := func(flag string) []string {
		return []string{"SPIKE_GATEWAY_" + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))}
	}
	text := func(into *string, flag, value, usage string) cli.Flag {
		return &cli.StringFlag{Destination: into, Name: flag, EnvVars: env(flag), Value: value, Usage: usage}
	}
	return &cli.App{
		Name:            "spike-gateway",
		Usage:           "serve S3 from several stores that see only ciphertext",
		Version:         version.Release,
		HideHelpCommand: true,
		ArgsUsage:       " ",
		Flags: []cli.Flag{
			&cli.StringSliceFlag{Name: "address", EnvVars: []string{"SPIKE_NEXUS_API_URLS", "SPIKE_NEXUS_API_URL"}, Usage: "API `ADDRESSES` of Nexus peers"},
			&cli.StringSliceFlag{Name: "trust-root", EnvVars: []string{"SPIKE_TRUST_ROOT"}, Value: cli.NewStringSlice("spike.ist"),
				Usage: "trust `DOMAINS` of Nexus peers, operators and workloads"},
			&cli.StringFlag{Destination: &c.Socket, Name: "socket", EnvVars: []string{identity.SocketEnv}, Usage: "SPIFFE Workload API `ADDRESS`"},
			text(&c.SecretPrefix, "prefix", "objects", "`PATH` prefix of the gateway's secrets"),
			text(&c.DataDir, "data-dir", "", "`DIRECTORY` for the audit log, and for the catalogue unless it is in PostgreSQL"),
			text(&c.Listen, "listen", ":8443", "`ADDRESS` for S3 clients"),
			text(&c.CertificateFile, "tls-cert", "", "`FILE` with the certificate for S3 clients; read again every minute"),
			text(&c.KeyFile, "tls-key", "", "`FILE` with the private key for --tls-cert"),
			text(&c.Region, "region", "us-east-1", "`REGION` that S3 clients sign for"),
			text(&c.ControlListen, "control-listen", ":8444", "`ADDRESS` for spikectl object, with mutual TLS"),
			text(&c.MetricsListen, "metrics-listen", "", "`ADDRESS` for /metrics, /livez and /readyz, in plain HTTP"),
			&cli.Int64Flag{Destination: &c.BufferMiB, Name: "memory", EnvVars: env("memory"), Value: 192, Usage: "`MIB` of buffers for uploads and repairs"},
			&cli.Int64Flag{Destination: &c.RepairMiBPerSecond, Name: "repair-budget", EnvVars: env("repair-budget"), Value: 32, Usage: "`MIB` of blobs to repair or move in a second"},
			&cli.IntFlag{Destination: &c.DailyVerifySamples, Name: "samples", EnvVars: env("samples"), Value: 100, Usage: "`NUMBER` of random blobs whose copies are verified in a day"},
			&cli.BoolFlag{Destination: &c.Restore, Name: "restore", Usage: "if the catalog is empty, rebuild it from its backup in the stores, and stop the gateways that use the previous catalog"},
			&cli.StringSliceFlag{Name: "abandon", Usage: "with --restore: lose all buckets with this region `LOCK`, such as CH+DE, because their stores are lost"},
			&cli.StringFlag{Destination: &c.LogLevel, Name: "log-level", EnvVars: []string{"SPIKE_SYSTEM_LOG_LEVEL"}, Value: "info", Usage: "`LEVEL`: debug, info, warn or error"},
		},
		ErrWriter:      stderr,
		ExitErrHandler: func(*cli.Context, error) {}, // main handles the error
		Action: func(line *cli.Context) error {
			if line.NArg() > 0 {
				return fmt.Errorf("unexpected argument %q; every setting is a flag", line.Args().First())
			}
			c.NexusAddresses, c.TrustDomains = line.StringSlice("address"), line.StringSlice("trust-root")
			for _, countries := range line.StringSlice("abandon") {
				lock, err := placement.ParseRegionLock(strings.ReplaceAll(countries, "+", ","))
				if err != nil || lock == "" {
					return errors.New("--abandon takes the countries of one region lock, such as CH+DE")
				}
				c.AbandonedLocks = append(c.AbandonedLocks, lock)
			}
			return Run(line.Context, c, stderr)
		},
	}
}

func (c Config) validate() error {
	switch {
	case c.DataDir == "" || c.CertificateFile == "" || c.KeyFile == "":
		return errors.New("--data-dir, --tls-cert and --tls-key are required")
	case strings.Trim(c.SecretPrefix, "/") == "":
		return errors.New("--prefix must not be empty")
	case c.BufferMiB < 32 || c.RepairMiBPerSecond < 1:
		return errors.New("--memory must be 32 or more, and --repair-budget 1 or more")
	}
	return nil
}
