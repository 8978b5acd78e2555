package cli

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

func objectBackendCommand() *cli.Command {
	return &cli.Command{
		Name:  "store",
		Usage: "manage the S3 backends (stores) that hold the copies of objects",
		Subcommands: []*cli.Command{
			{
				Name:      "add",
				Usage:     "probe a store and use it, or replace its credentials",
				ArgsUsage: "NAME",
				Action:    addBackend,
				Flags: []cli.Flag{
					gatewayFlag(),
					&cli.StringFlag{Name: "endpoint", Usage: "`URL` of the store, https://host[:port]"},
					&cli.StringFlag{Name: "bucket", Usage: "existing `BUCKET`; without it, the gateway creates one"},
					&cli.StringFlag{Name: "access", Usage: "access key `ID` at the store"},
					&cli.StringFlag{Name: "secret-file", Usage: "`FILE` with the secret key; - is standard input"},
					&cli.StringFlag{
						Name:  "authorities",
						Usage: "PEM `FILE` with the store's CA certificates (default: the system's)",
					},
					&cli.StringFlag{Name: "signing-region", Usage: "`REGION` in signatures, if not us-east-1"},
					&cli.StringFlag{Name: "provider", Usage: "`NAME` of the company that runs the store"},
					&cli.StringFlag{Name: "region", Usage: "`NAME` of the store's region"},
					&cli.StringFlag{Name: "country", Usage: "`CODE` of the store's country, such as DE"},
				},
			},
			{
				Name:      "drain",
				Usage:     "move all copies away from a store",
				ArgsUsage: "NAME",
				Action:    drainBackend,
				Flags: []cli.Flag{
					gatewayFlag(),
					&cli.BoolFlag{
						Name:  "cancel",
						Usage: "cancel the drain, so that the store accepts new copies again",
					},
					&cli.BoolFlag{Name: "wait", Usage: "show the progress until the store is drained"},
				},
			},
			{
				Name:      "remove",
				Usage:     "remove a drained store",
				ArgsUsage: "NAME",
				Action:    removeBackend,
				Flags: []cli.Flag{
					gatewayFlag(),
					&cli.BoolFlag{
						Name:  "force",
						Usage: "remove the store even if it still holds copies, which are abandoned",
					},
					&cli.BoolFlag{Name: "yes", Aliases: []string{"y"}, Usage: "skip the confirmation prompt"},
				},
			},
			{
				Name:   "status",
				Usage:  "show the stores, the repairs and the alarms",
				Action: showBackendStatus,
				Flags:  []cli.Flag{gatewayFlag()},
			},
			verifyBackendsCommand(),
		},
	}
}

func showBackendStatus(c *cli.Context) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	return showBackends(c, func(ctx context.Context, gateway *objects.Client) (objects.Status, error) {
		return gateway.Status(ctx)
	})
}

func addBackend(c *cli.Context) error {
	missing := requireFlags(c, "endpoint", "access", "secret-file", "provider", "region", "country")
	if err := errors.Join(checkArgCount(c, 1, 1), missing); err != nil {
		return err
	}
	key, err := readSecretInput(c, "secret-file")
	if err != nil {
		return err
	}
	r := objects.AddRequest{
		Name:          c.Args().First(),
		Endpoint:      c.String("endpoint"),
		Bucket:        c.String("bucket"),
		AccessKey:     c.String("access"),
		SecretKey:     strings.TrimSpace(string(key)),
		SigningRegion: c.String("signing-region"),
		Provider:      c.String("provider"),
		Region:        c.String("region"),
		Country:       c.String("country"),
	}
	if r.SecretKey == "" || !secret.IsPrintable(r.SecretKey) {
		return usageErrorf("--secret-file must hold the secret key, on one line")
	}
	if name := c.String("authorities"); name != "" {
		pem, err := readInput(c, name)
		if err != nil {
			return err
		}
		if !x509.NewCertPool().AppendCertsFromPEM(pem) {
			return usageErrorf("--authorities %s contains no PEM certificate", name)
		}
		r.CACertificates = string(pem)
	}
	return showBackends(c, func(ctx context.Context, gateway *objects.Client) (objects.Status, error) {
		return gateway.Add(ctx, r)
	})
}

func drainBackend(c *cli.Context) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	if c.Bool("cancel") && c.Bool("wait") {
		return usageErrorf("--wait cannot be combined with --cancel")
	}
	r := objects.DrainRequest{Name: c.Args().First(), Cancel: c.Bool("cancel")}
	return showBackends(c, func(ctx context.Context, gateway *objects.Client) (objects.Status, error) {
		status, err := gateway.Drain(ctx, r)
		if err != nil || !c.Bool("wait") {
			return status, err
		}
		return awaitDrain(c, gateway, r.Name, status)
	})
}

// awaitDrain prints each change of the progress until the store is drained. A drain may take days,
// so --timeout bounds only each request, and the wait outlasts a restart of the gateway.
func awaitDrain(c *cli.Context, gateway *objects.Client, name string, status objects.Status) (objects.Status, error) {
	var previous, failures []string
	for {
		at := slices.IndexFunc(status.Backends, func(s objects.Backend) bool { return s.Name == name })
		if at < 0 || status.Backends[at].State == "active" {
			return status, secret.Errorf(secret.CodeConflict,
				"the drain of %s was canceled, or the store was removed; see 'spikectl object store status'", name)
		}
		s := status.Backends[at]
		if s.State == "drained" {
			return status, nil
		}
		progress := fmt.Sprintf("%s: copies left: %d (%s)", name, s.Blobs, formatBytes(uint64(s.Bytes)))
		lines := slices.Concat([]string{progress}, status.Alarms, failures)
		for _, line := range lines {
			if !slices.Contains(previous, line) {
				fmt.Fprintln(c.App.ErrWriter, line)
			}
		}
		previous = lines
		if !wait.Sleep(c.Context, waitRetryInterval) {
			return status, usageErrorf("interrupted; the drain of %s continues", name)
		}
		ctx, cancel := context.WithTimeout(c.Context, c.Duration("timeout"))
		next, err := gateway.Status(ctx)
		cancel()
		switch {
		case err == nil:
			status, failures = next, nil
		case isTransientError(err):
			failures = []string{err.Error() + "; retrying"}
		default:
			return status, err
		}
	}
}

func removeBackend(c *cli.Context) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	r := objects.RemoveRequest{Name: c.Args().First(), Force: c.Bool("force")}
	question := fmt.Sprintf("Remove the store %s?", r.Name)
	if r.Force {
		question += " Its copies are abandoned, and an object without another good copy is lost."
	}
	if err := confirmIrreversible(c, question); err != nil {
		return err
	}
	return showBackends(c, func(ctx context.Context, gateway *objects.Client) (objects.Status, error) {
		return gateway.Remove(ctx, r)
	})
}

// showBackends prints the status that a call to the gateway returns.
func showBackends(c *cli.Context, call func(context.Context, *objects.Client) (objects.Status, error)) error {
	return withGatewayClient(c, func(ctx context.Context, gateway *objects.Client) error {
		status, err := call(ctx, gateway)
		if err != nil {
			return err
		}
		return printResult(c, status, func(w io.Writer) { printBackends(w, status) })
	})
}

func printBackends(w io.Writer, status objects.Status) {
	rows := [][]string{{"STORE", "STATE", "HEALTH", "PROVIDER", "REGION", "COUNTRY", "COPIES", "SIZE"}}
	for _, s := range status.Backends {
		rows = append(rows, []string{
			s.Name, s.State, s.Health, s.Provider, s.Region, s.Country,
			fmt.Sprint(s.Blobs), formatBytes(uint64(s.Bytes)),
		})
	}
	printTable(w, rows...)
	fmt.Fprintln(w, "\nProviders, regions and countries are as declared; the gateway cannot verify them.")
	fmt.Fprintln(w, "Blobs due for a repair or a move:", status.PendingRepairs)
	if status.IsRehearsal {
		fmt.Fprintln(w,
			"This gateway rehearses a restore: it serves reads from a scratch catalog, and changes nothing.")
	} else if !status.LastBackupDrill.IsZero() {
		fmt.Fprintf(w, "All blobs compared with the stores' lists: %s. All copies hashed: %s.\n",
			formatTime(status.LastListComparison), formatTime(status.LastHashPass))
		fmt.Fprintf(w, "Backup of the catalog: has every change: %s. Begun or last drilled: %s.\n",
			formatYesNo(status.IsBackupCurrent), formatTime(status.LastBackupDrill))
	}
	for _, alarm := range status.Alarms {
		fmt.Fprintln(w, "ALARM:", alarm)
	}
}
