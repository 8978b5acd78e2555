package cli

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/urfave/cli/v2"
	"go.yaml.in/yaml/v3"

	"github.com/spike-ha/spike-ha/cli/internal/transfer"
	"github.com/spike-ha/spike-ha/cli/internal/vaultpolicy"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/secret"
)

const importHelp = "The source is only read. Repeat the command to continue after an interruption, or to take over " +
	"what has changed. The exit status is 2 if something was not taken. --timeout bounds each request."

const vaultEnvironmentHelp = "Vault is reached with VAULT_ADDR, VAULT_TOKEN or ~/.vault-token, VAULT_NAMESPACE, " +
	"VAULT_CACERT, VAULT_CLIENT_CERT, VAULT_CLIENT_KEY and VAULT_TLS_SERVER_NAME."

func importFlags(more ...cli.Flag) []cli.Flag {
	return append(more,
		&cli.BoolFlag{Name: "dry-run", Usage: "compare and report, but write nothing"},
		&cli.BoolFlag{Name: "overwrite", Usage: "replace what differs in the cluster; a secret loses its own versions"},
		&cli.BoolFlag{Name: "newest-only", Usage: "take only the newest version of each secret, under a new number"},
		&cli.BoolFlag{
			Name:  "final",
			Usage: "remove the metadata " + transfer.MarkKey + ", by which a later import knows its own secrets",
		},
	)
}

func secretsOnlyFlag() cli.Flag {
	return &cli.BoolFlag{Name: "secrets-only", Usage: "leave out the policies"}
}

func importCommand() *cli.Command {
	return &cli.Command{
		Name:  "import",
		Usage: "copy secrets and policies into the cluster",
		Subcommands: []*cli.Command{
			{
				Name:      "vault",
				Usage:     "import KV engines of Vault or OpenBao, with versions and metadata",
				ArgsUsage: "[MOUNT[/FOLDER]]",
				Description: "Without an argument, all engines are imported. " +
					"Vault's clients find the secrets if the peers' " +
					"--vault-mounts names the folder: its default, secret=, needs --to /.\n\n" + importHelp + "\n\n" +
					vaultEnvironmentHelp,
				Flags: importFlags(&cli.StringFlag{
					Name:        "to",
					DefaultText: "the same as in Vault, with the mount",
					Usage:       "`FOLDER` for the secrets; / is the top",
				}),
				Action: withConnection(connectWithoutTimeout, importVault),
			},
			vaultPoliciesCommand(),
			{
				Name:        "spike",
				Usage:       "import the secrets and policies of SPIKE",
				ArgsUsage:   "ADDRESS",
				Description: importHelp,
				Flags: importFlags(secretsOnlyFlag(),
					&cli.StringFlag{
						Name:        "source-socket",
						DefaultText: "--socket",
						Usage:       "Workload API `ADDRESS` that provides your identity for SPIKE",
					},
					&cli.StringFlag{
						Name:        "source-trust-root",
						DefaultText: "--trust-root",
						Usage:       "trust `DOMAIN` of SPIKE",
					},
				),
				Action: withConnection(connectWithoutTimeout, importSpike),
			},
			{
				Name:        "file",
				Usage:       "import the file of an export",
				ArgsUsage:   "FILE",
				Description: importHelp,
				Flags: importFlags(secretsOnlyFlag(),
					&cli.StringSliceFlag{
						Name:  "identity",
						Usage: "`FILE` with a private key; without it, a passphrase is used",
					},
					passphraseFileFlag("one line"),
				),
				Action: withConnection(connectWithoutTimeout, importFile),
			},
		},
	}
}

// parseFolder returns what the paths in a folder begin with. "/" is the top.
func parseFolder(what, folder string) (string, error) {
	prefix := strings.TrimPrefix(strings.TrimSuffix(folder, "/")+"/", "/")
	if _, err := secret.ParsePrefix(prefix); err != nil {
		return "", usageErrorf("%s is not a folder: %v", what, err)
	}
	return prefix, nil
}

func importVault(c *cli.Context, dial clientDialer) error {
	prefix, err := parseFolder("the target", cmp.Or(c.String("to"), c.Args().First()))
	if err != nil {
		return err
	}
	vault, err := transfer.NewVaultClient(os.Getenv, c.Duration("timeout"))
	if err != nil {
		return err
	}
	defer vault.Close()
	progressBar(c).Start("listing the source")
	source, err := transfer.NewVaultSource(c.Context, vault, c.Args().First())
	if err != nil {
		return err
	}
	return runImport(c, dial, source, prefix)
}

func importSpike(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	settings, err := loadConnectionSettings(c)
	if err != nil {
		return err
	}
	domains, err := settings.trustDomains()
	if err != nil {
		return err
	}
	if c.IsSet("source-trust-root") {
		domain, err := spiffeid.TrustDomainFromString(c.String("source-trust-root"))
		if err != nil {
			return usageErrorf("--source-trust-root %q is not a trust domain", c.String("source-trust-root"))
		}
		domains = []string{domain.Name()}
	}
	socket := cmp.Or(c.String("source-socket"), settings.Socket)
	if err := checkAgentSocket(socket); err != nil {
		return err
	}
	svids, err := identity.Open(c.Context, identity.Options{
		WorkloadAPISocket:  socket,
		FirstSVIDTimeout:   c.Duration("timeout"),
		FailIfUnregistered: true,
		IsOwnID: func(id spiffeid.ID) bool {
			return c.IsSet("source-socket") || settings.SPIFFEID == "" || settings.SPIFFEID == id.String()
		},
	})
	if err != nil {
		return err
	}
	defer svids.Close()
	spike, err := client.New(client.Config{
		Addresses: []string{c.Args().First()},
		TLS:       svids.ClientTLSConfig(identity.AuthorizeNexus(domains...)),
		Timeout:   c.Duration("timeout"),
	})
	if err != nil {
		return markLocalError(err)
	}
	defer spike.Close()
	return runImport(c, dial, transfer.SpikeSource{Client: spike}, "")
}

func runImport(c *cli.Context, dial clientDialer, source transfer.Source, prefix string) error {
	cluster, ctx, err := dialForTransfer(c, dial)
	if err != nil {
		return err
	}
	report, err := transfer.Import(ctx, source, cluster, transfer.Options{
		Prefix:      prefix,
		DryRun:      c.Bool("dry-run"),
		Overwrite:   c.Bool("overwrite"),
		NewestOnly:  c.Bool("newest-only"),
		SecretsOnly: c.Bool("secrets-only"),
		Final:       c.Bool("final"),
		Progress:    func(done, total int) { progressBar(c).Set("importing secrets", int64(done), int64(total)) },
	})
	if err != nil {
		return fmt.Errorf("%w; once that is settled, the same command completes the import", err)
	}
	err = printResult(c, report, func(w io.Writer) {
		printTransferFindings(w, report)
		printCounts := func(what string, n transfer.Counts) {
			fmt.Fprintf(w, "%s: %d created, %d updated, %d unchanged\n", what, n.Created, n.Updated, n.Unchanged)
		}
		if printCounts("secrets in "+cmp.Or(prefix, "/"), report.Secrets); report.Policies != (transfer.Counts{}) {
			printCounts("policies", report.Policies)
		}
		if report.DryRun {
			fmt.Fprintln(w, "this was a dry run: nothing was written")
		}
	})
	return cmp.Or(err, problemsStatus(c, len(report.Problems)))
}

func dialForTransfer(c *cli.Context, dial clientDialer) (transfer.Cluster, context.Context, error) {
	if c.Duration("timeout") <= 0 {
		return transfer.Cluster{}, nil, usageErrorf("--timeout %s must be a positive duration", c.Duration("timeout"))
	}
	cl, ctx, err := dial()
	progressBar(c).Start("listing the source")
	return transfer.Cluster{Client: cl, Timeout: c.Duration("timeout")}, ctx, err
}

func printTransferFindings(w io.Writer, report *transfer.Report) {
	for _, f := range report.Notes {
		fmt.Fprintf(w, "note: %s %q: %s\n", f.Kind, f.Name, f.Reason)
	}
	for _, f := range report.Problems {
		fmt.Fprintf(w, "not taken: %s %q: %s\n", f.Kind, f.Name, f.Reason)
	}
}

// problemsStatus returns the error that ends a command whose report has so many problems, or nil.
func problemsStatus(c *cli.Context, problems int) error {
	if problems == 0 {
		return nil
	}
	fmt.Fprintf(c.App.ErrWriter, "Error: not everything was taken; problems in the report: %d\n", problems)
	return exitStatusError(ExitRemoteError)
}

func vaultPoliciesCommand() *cli.Command {
	return &cli.Command{
		Name:  "vault-policies",
		Usage: "translate Vault's policies into a file for \"policy apply\"",
		Description: "The cluster is not changed. A rule whose translation would grant more than Vault does is left " +
			"out, and the exit status is then 2. Map all policies that an identity has, also those that only " +
			"deny.\n\n" +
			vaultEnvironmentHelp,
		Flags: []cli.Flag{
			&cli.StringSliceFlag{
				Name:  "map",
				Usage: "`POLICY=PATTERN`: the SPIFFE ids that get a policy of Vault; may be repeated",
			},
			&cli.StringSliceFlag{
				Name:        "mount",
				DefaultText: "each KV engine, in the folder of its name",
				Usage:       "`MOUNT=FOLDER`: a KV engine, and the folder with its secrets; may be repeated",
			},
			&cli.StringFlag{Name: "out", Usage: "`FILE` for the policies"},
			&cli.BoolFlag{Name: "allow-wider-read", Usage: "accept that read includes metadata and earlier versions"},
			&cli.BoolFlag{
				Name:  "allow-wider-write",
				Usage: "accept that write includes delete, undelete, destroy, purge and changes of metadata",
			},
		},
		Action: translateVaultPolicies,
	}
}

func translateVaultPolicies(c *cli.Context) error {
	if err := cmp.Or(checkOutputFormat(c), requireFlags(c, "out"), refuseReportOnOutput(c)); err != nil {
		return err
	}
	input, err := readVaultPolicies(c)
	if err != nil {
		return err
	}
	result, err := vaultpolicy.Translate(input)
	if err != nil {
		return markLocalError(err)
	}
	var file bytes.Buffer
	for _, p := range result.Policies {
		document, err := yaml.Marshal(p)
		if err != nil {
			return err
		}
		fmt.Fprintf(&file, "---\n%s", document)
	}
	if err := writeOutput(c, file.Bytes()); err != nil {
		return err
	}
	err = printResult(c, result, func(io.Writer) {
		for _, f := range result.Widened {
			fmt.Fprintf(c.App.ErrWriter, "wider: policy %q, path %q: %s\n", f.Policy, f.Path, f.Reason)
		}
		for _, f := range result.Problems {
			fmt.Fprintf(c.App.ErrWriter, "not taken: policy %q, path %q: %s\n", f.Policy, cmp.Or(f.Path, "*"), f.Reason)
		}
		fmt.Fprintf(c.App.ErrWriter, "policies in %s: %d\n", c.String("out"), len(result.Policies))
	})
	return cmp.Or(err, problemsStatus(c, len(result.Problems)))
}

// refuseReportOnOutput returns an error if the document of --format would be mixed into the file.
func refuseReportOnOutput(c *cli.Context) error {
	if isOutStdout(c) && c.String("format") != "table" {
		return usageErrorf("--format %s prints the report to standard output, so --out must name a file",
			c.String("format"))
	}
	return nil
}

func readVaultPolicies(c *cli.Context) (in vaultpolicy.Input, err error) {
	in.AllowWiderRead, in.AllowWiderWrite = c.Bool("allow-wider-read"), c.Bool("allow-wider-write")
	in.Identities = map[string][]secret.Pattern{}
	for _, pair := range c.StringSlice("map") {
		name, text, _ := strings.Cut(pair, "=")
		id, err := parsePattern("map", text)
		if err != nil {
			return in, usageErrorf("--map must be POLICY=PATTERN, such as web=exact:spiffe://example.org/web")
		}
		in.Identities[name] = append(in.Identities[name], id)
	}
	vault, err := transfer.NewVaultClient(os.Getenv, c.Duration("timeout"))
	if err != nil {
		return in, err
	}
	defer vault.Close()
	progressBar(c).Start("reading Vault's policies")
	engines, err := vault.Mounts(c.Context)
	if err != nil {
		return in, err
	}
	if in.Mounts, err = chooseVaultMounts(engines, c.StringSlice("mount")); err != nil {
		return in, err
	}
	in.Policies, err = vault.Policies(c.Context)
	return in, err
}

// chooseVaultMounts returns the engines that pairs of MOUNT=FOLDER name. Without pairs, it returns all KV engines.
func chooseVaultMounts(engines map[string]transfer.VaultMount, pairs []string) (mounts []vaultpolicy.Mount, _ error) {
	for _, pair := range pairs {
		path, folder, hasFolder := strings.Cut(pair, "=")
		path = strings.TrimSuffix(path, "/")
		prefix, err := parseFolder("--mount", folder)
		if err != nil {
			return nil, err
		}
		version := engines[path+"/"].KVVersion()
		if !hasFolder || version == 0 {
			return nil, usageErrorf("--mount must be MOUNT=FOLDER, with a KV engine on which the token has a right")
		}
		mounts = append(mounts, vaultpolicy.Mount{
			Path:      path,
			Folder:    strings.TrimSuffix(prefix, "/"),
			KVVersion: version,
		})
	}
	for _, path := range slices.Sorted(maps.Keys(engines)) {
		if name, version := strings.TrimSuffix(path, "/"), engines[path].KVVersion(); len(pairs) == 0 && version != 0 {
			mounts = append(mounts, vaultpolicy.Mount{Path: name, Folder: name, KVVersion: version})
		}
	}
	return mounts, nil
}
