package cli

import (
	"cmp"
	"fmt"
	"io"
	"strings"
	"unicode/utf8"

	"filippo.io/age"
	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli/internal/transfer"
	"github.com/spike-ha/spike-ha/seal/recoveryfile"
)

func exportCommand() *cli.Command {
	return &cli.Command{
		Name:      "export",
		Usage:     "write secrets and policies into an encrypted file",
		ArgsUsage: "[FOLDER]",
		Description: "The file is encrypted with age, and holds lines of JSON. " +
			"\"import file\" reads it, and so " +
			"does 'age -d | jq'. With FOLDER, it has no policies. The exit status is 2 if something could not be " +
			"read. " +
			"--timeout bounds each request.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "out", Usage: "`FILE` to write; - is standard output"},
			&cli.StringSliceFlag{
				Name:    "recipient",
				Aliases: []string{"r"},
				Usage:   "public `KEY`, age1…; may be repeated",
			},
			&cli.StringFlag{Name: "recipients-file", Usage: "`FILE` of public keys, one per line"},
			&cli.BoolFlag{Name: "passphrase", Usage: "encrypt with a passphrase instead of keys"},
			passphraseFileFlag("one line"),
			secretsOnlyFlag(),
		},
		Action: withConnection(connectWithoutTimeout, exportToFile),
	}
}

func exportToFile(c *cli.Context, dial clientDialer) error {
	if err := cmp.Or(requireFlags(c, "out"), refuseBinaryOnTerminal(c), refuseReportOnOutput(c)); err != nil {
		return err
	}
	prefix, err := parseFolder("the argument", c.Args().First())
	if err != nil {
		return err
	}
	recipients, err := exportRecipients(c)
	if err != nil {
		return err
	}
	cluster, ctx, err := dialForTransfer(c, dial)
	if err != nil {
		return err
	}
	out, finish, err := openOutput(c)
	if err != nil {
		return err
	}
	plaintext, err := age.Encrypt(out, recipients...)
	if err != nil {
		return finish(err)
	}
	report, err := transfer.Export(ctx, cluster, plaintext, transfer.ExportOptions{
		Prefix:      prefix,
		SecretsOnly: c.Bool("secrets-only") || prefix != "",
		Progress:    func(done, total int) { progressBar(c).Set("exporting secrets", int64(done), int64(total)) },
	})
	if err == nil {
		err = plaintext.Close()
	}
	if err := finish(err); err != nil {
		return err
	}
	err = printResult(c, report, func(io.Writer) {
		printTransferFindings(c.App.ErrWriter, report)
		fmt.Fprintf(c.App.ErrWriter, "exported secrets: %d, policies: %d\n",
			report.Secrets.Created, report.Policies.Created)
	})
	return cmp.Or(err, problemsStatus(c, len(report.Problems)))
}

func exportRecipients(c *cli.Context) ([]age.Recipient, error) {
	keys, err := recipientsFromFlags(c)
	if err != nil {
		return nil, err
	}
	if hasPassphrase := c.Bool("passphrase") || c.IsSet("passphrase-file"); hasPassphrase == (len(keys) > 0) {
		return nil, usageErrorf(
			"choose one way to encrypt the file: --recipient (see 'spikectl operator keygen --out FILE') " +
				"or --passphrase")
	}
	if len(keys) > 0 {
		return age.ParseRecipients(strings.NewReader(strings.Join(keys, "\n")))
	}
	passphrase, err := newPassphraseReader(c).nextPassphrase("Passphrase of the file", true)
	if err != nil {
		return nil, err
	}
	if utf8.RuneCountInString(passphrase) < recoveryfile.MinPassphraseLen {
		return nil, usageErrorf("the passphrase must have at least %d characters", recoveryfile.MinPassphraseLen)
	}
	recipient, err := age.NewScryptRecipient(passphrase)
	return []age.Recipient{recipient}, err
}

func importFile(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	in, err := openInput(c, c.Args().First())
	if err != nil {
		return err
	}
	defer in.Close()
	identities, err := exportIdentities(c)
	if err != nil {
		return err
	}
	progressBar(c).Start("reading the file")
	plaintext, err := age.Decrypt(in, identities...)
	if err != nil { // the error may quote the file
		return usageErrorf(
			"the file cannot be decrypted: the key or passphrase is wrong, or it is no whole file of age")
	}
	file, err := transfer.ReadFile(plaintext)
	if err != nil {
		return usageErrorf("%v; nothing was imported", err)
	}
	return runImport(c, dial, file, "")
}

// exportIdentities returns the keys or the passphrase with which an export file is decrypted.
func exportIdentities(c *cli.Context) (list []age.Identity, err error) {
	if c.IsSet("identity") && c.IsSet("passphrase-file") {
		return nil, usageErrorf("--identity cannot be combined with --passphrase-file")
	}
	if c.IsSet("identity") {
		return readAgeIdentities(c)
	}
	passphrase, err := newPassphraseReader(c).nextPassphrase("Passphrase of the file (for a key, use --identity)",
		false)
	if err != nil {
		return nil, err
	}
	identity, err := age.NewScryptIdentity(passphrase)
	return []age.Identity{identity}, err
}
