package cli

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sort"
	"strings"
	"time"

	"filippo.io/age"
	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/outfile"
	"github.com/spike-ha/spike-ha/cli/internal/share"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/durable"
	"github.com/spike-ha/spike-ha/seal/recoveryfile"
	"github.com/spike-ha/spike-ha/secret"
)

func operatorCommand() *cli.Command {
	return &cli.Command{
		Name:  "operator",
		Usage: "seal or unseal the cluster, and perform break-glass recovery",
		Subcommands: []*cli.Command{
			sealCommand(), unsealCommand(),
			{
				Name:  "keygen",
				Usage: "generate a key pair for encrypting recovery shares",
				Description: "The private key goes into FILE, mode 0600; the public key, the recipient, is printed. " +
					"Both have the form of age\n(https://age-encryption.org), whose tools read them. " +
					"Keep FILE and a copy of it away from the cluster.",
				Flags: []cli.Flag{
					&cli.StringFlag{
						Name:     "out",
						Required: true,
						Usage:    "`FILE` for the private key; it must not exist; - is standard output",
					},
					&cli.BoolFlag{
						Name:  "x25519",
						Usage: "generate a plain X25519 key, for tools that do not support the post-quantum hybrid",
					},
				},
				Action: generateRecoveryKey,
			},
			operatorRecoverCommand(),
			{
				Name: "restore",
				Usage: "submit one recovery share (role restore); repeat with other shares until the cluster is " +
					"restored",
				ArgsUsage: "[FILE]",
				Description: "FILE is a recovery file, or holds a share in SPIKE's format; " +
					"the default is standard input. The share\n" +
					"is decrypted locally, verified individually by the cluster, and collected in memory by the " +
					"leader.",
				Flags: []cli.Flag{
					&cli.StringSliceFlag{
						Name:    "identity",
						Aliases: []string{"i"},
						Usage:   "`FILE` of the private key that the share is encrypted to; may be repeated",
					},
					passphraseFileFlag("for a share that is encrypted with a passphrase"),
				},
				Action: withClient(submitRecoveryShare),
			},
		},
	}
}

func operatorRecoverCommand() *cli.Command {
	return &cli.Command{
		Name:  "recover",
		Usage: "export recovery shares as files, each encrypted to one recipient (role recover)",
		Description: "With fewer recipients than shares, shares are assigned round-robin. " +
			"Each file names its cluster and share set\nin plain text. " +
			"After a rekey the files no longer unseal the cluster, so export new ones.",
		Flags: []cli.Flag{
			&cli.StringFlag{
				Name:    "out",
				EnvVars: []string{"SPIKE_PILOT_RECOVERY_DIR"},
				Usage:   "`DIRECTORY` for the files (default: ~/.spike/recover)",
			},
			&cli.StringSliceFlag{
				Name:    "recipient",
				Aliases: []string{"r"},
				Usage:   "public `KEY` of an operator, age1…; may be repeated",
			},
			&cli.StringFlag{Name: "recipients-file", Usage: "`FILE` of public keys, one per line"},
			&cli.BoolFlag{
				Name:  "one-holder",
				Usage: "allow one recipient or passphrase to hold enough shares to rebuild the root key",
			},
			&cli.BoolFlag{
				Name: "passphrase",
				Usage: "encrypt each share with its own passphrase instead of a key; " +
					"prompted for, or read from --passphrase-file",
			},
			passphraseFileFlag("one line for each share"),
			&cli.BoolFlag{
				Name: "plaintext",
				Usage: "write unencrypted shares in SPIKE's format, spike:NUMBER:HEX; " +
					"requires the setting 'wire_recovery'",
			},
		},
		Action: withClient(exportRecoveryShares),
	}
}

func generateRecoveryKey(c *cli.Context) error {
	if err := errors.Join(checkOutputFormat(c), checkArgCount(c, 0, 0)); err != nil {
		return err
	}
	var identity, recipient string
	if c.Bool("x25519") {
		key, err := age.GenerateX25519Identity()
		if err != nil {
			return err
		}
		identity, recipient = key.String(), key.Recipient().String()
	} else {
		key, err := age.GenerateHybridIdentity()
		if err != nil {
			return err
		}
		identity, recipient = key.String(), key.Recipient().String()
	}
	text := fmt.Sprintf("# created: %s\n# public key: %s\n%s\n",
		time.Now().UTC().Format(time.RFC3339), recipient, identity)
	var err error
	if isOutStdout(c) || outfile.IsWrittenInPlace(c.String("out")) {
		err = writeOutput(c, []byte(text))
	} else {
		err = durable.Create(c.String("out"), []byte(text))
	}
	if err != nil {
		return err
	}
	if isOutStdout(c) {
		fmt.Fprintln(c.App.ErrWriter, "public key:", recipient)
		return nil
	}
	return printResult(c, map[string]string{"recipient": recipient, "file": c.String("out")}, func(w io.Writer) {
		fmt.Fprintln(w, recipient)
	})
}

func exportRecoveryShares(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	recipients, err := recipientsFromFlags(c)
	if err != nil {
		return err
	}
	ways := 0
	for _, chosen := range []bool{len(recipients) > 0, c.Bool("passphrase"), c.Bool("plaintext")} {
		if chosen {
			ways++
		}
	}
	if ways != 1 {
		return usageErrorf("choose how to encrypt the shares: --recipient (see " +
			"'spikectl operator keygen --out FILE') for each of several people, else --passphrase, or --plaintext " +
			"for shares that every reader of the files can use")
	}
	dir, err := recoveryShareDir(c)
	if err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	var files []string
	var set string
	if c.Bool("plaintext") {
		files, err = exportPlaintextShares(ctx, cl, dir)
	} else {
		files, set, err = exportEncryptedShares(ctx, c, cl, dir, recipients)
	}
	if c.Bool("plaintext") && secret.CodeOf(err) == secret.CodeDenied { // SPIKE's protocol does not say why
		return hintedError{err, "plaintext shares need the role recover, and a setting that is off by default: " +
			"'spikectl cluster settings set wire_recovery=on' (role superuser). --recipient needs no setting"}
	}
	if err != nil {
		return withRoleHint(err, "recover")
	}
	sort.Strings(files)
	err = printResult(c, map[string][]string{"files": files}, func(w io.Writer) {
		for _, name := range files {
			fmt.Fprintln(w, name)
		}
		if c.Bool("plaintext") {
			fmt.Fprintln(c.App.ErrWriter,
				"WARNING: these files can unseal the cluster and are not encrypted. "+
					"Give each to a different person on a separate medium, then delete them here.")
			return
		}
		fmt.Fprintln(c.App.ErrWriter,
			"give each file to its recipient and store the files separately: "+
				"no single person may hold enough to unseal. See docs/keys.md for how to test them")
	})
	if err != nil || set == "" {
		return err
	}
	// Only now is each file complete and on disk, and can be opened by its person.
	if err := cl.ConfirmRecoverySharesWritten(ctx, set); err != nil {
		return hintedError{
			fmt.Errorf("the recovery files were written, but the cluster failed to record the export: %w", err),
			"keep the files; the alarm 'recovery-missing' stays active until " +
				"'spikectl operator recover --recipients-file FILE' succeeds with another directory (--out)",
		}
	}
	return nil
}

// recoveryShareDir returns the directory for the files. It must not hold recovery files yet.
func recoveryShareDir(c *cli.Context) (string, error) {
	dir := c.String("out")
	if dir == "" {
		home, err := os.UserHomeDir()
		if err != nil {
			return "", err
		}
		dir = filepath.Join(home, ".spike", "recover")
	}
	plain, _ := share.ListFiles(dir)
	encrypted, _ := fs.Glob(os.DirFS(dir), "spike-ha-recovery-*.age")
	if len(plain)+len(encrypted) > 0 {
		return "", usageErrorf("%s already contains recovery files; move them away first", dir)
	}
	return dir, durable.MkdirAll(dir)
}

func recipientsFromFlags(c *cli.Context) ([]string, error) {
	list := splitCommaList(c.StringSlice("recipient"))
	if name := c.String("recipients-file"); name != "" {
		raw, err := readInput(c, name)
		if err != nil {
			return nil, err
		}
		for line := range strings.Lines(string(raw)) {
			if line = strings.TrimSpace(line); line != "" && line[0] != '#' {
				list = append(list, line)
			}
		}
		if len(list) == 0 {
			return nil, usageErrorf("%s contains no recipients (public keys to encrypt to)", name)
		}
	}
	for i, r := range list {
		if _, err := recoveryfile.ParseRecipient(r); err != nil {
			return nil, usageErrorf("recipient %d: %v", i+1, err)
		}
	}
	return list, nil
}

func exportPlaintextShares(ctx context.Context, cl *client.Client, dir string) (files []string, err error) {
	var response share.ExportResponse
	if err := cl.CallSpike(ctx, types.SpikeRouteRecover, "", struct{}{}, &response); err != nil {
		return nil, err
	}
	for id, shard := range response.Shards {
		name, err := share.Write(dir, id, shard, false)
		if err != nil {
			return nil, err
		}
		files = append(files, name)
	}
	return files, nil
}

// exportEncryptedShares makes the cluster encrypt the shares, so that none travels in plaintext. For
// passphrases, the cluster encrypts them to a temporary key, and this process encrypts them
// again.
func exportEncryptedShares(
	ctx context.Context, c *cli.Context, cl *client.Client, dir string, recipients []string,
) (names []string, set string, err error) {
	request := types.RecoverRequest{Recipients: recipients, AllowSingleHolder: c.Bool("one-holder")}
	again := func(f *recoveryfile.File, content []byte) ([]byte, error) { return content, nil }
	if c.Bool("passphrase") {
		key, err := age.GenerateHybridIdentity()
		if err != nil {
			return nil, "", err
		}
		request = types.RecoverRequest{Recipients: []string{key.Recipient().String()}, AllowSingleHolder: true}
		ask := newPassphraseReader(c)
		shares := map[string]int{} // number of shares per passphrase
		again = func(f *recoveryfile.File, _ []byte) ([]byte, error) {
			passphrase, err := ask.nextPassphrase(fmt.Sprintf("Passphrase for share %d of %d",
				f.ShareIndex, f.ShareCount), true)
			if err != nil {
				return nil, err
			}
			to, err := recoveryfile.NewPassphraseRecipient(passphrase)
			if err != nil {
				return nil, usageErrorf("share %d: %v", f.ShareIndex, err)
			}
			if shares[passphrase]++; shares[passphrase] >= f.Threshold && !c.Bool("one-holder") {
				return nil, usageErrorf("share %d: one passphrase would open %d of %d shares, and %d are enough for "+
					"the root key; give each share its own, or allow one holder (--one-holder)",
					f.ShareIndex, shares[passphrase], f.ShareCount, f.Threshold)
			}
			secret, err := f.DecryptShare(key)
			if err != nil {
				return nil, err
			}
			defer clear(secret)
			return recoveryfile.Encode(f.Header, secret, to)
		}
	}
	files, err := cl.Recover(ctx, request)
	if err != nil {
		return nil, "", err
	}
	contents := make([][]byte, len(files))
	for i, f := range files { // prepare all files before the first is written
		file, err := recoveryfile.Parse([]byte(f.Content))
		if err != nil {
			return nil, "", fmt.Errorf("invalid recovery file in the cluster's response: %w", err)
		}
		if contents[i], err = again(file, []byte(f.Content)); err != nil {
			return nil, "", err
		}
		set = hex.EncodeToString(file.ShareSetID[:])
		names = append(names, filepath.Join(dir, file.FileName()))
	}
	for i, name := range names {
		if err := durable.Create(name, contents[i]); err != nil {
			for _, written := range names[:i] { // write all files or none
				os.Remove(written)
			}
			return nil, "", err
		}
	}
	return names, set, nil
}

func submitRecoveryShare(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 1); err != nil {
		return err
	}
	request, err := readRecoveryShare(c, cmp.Or(c.Args().First(), "-"), newPassphraseReader(c))
	if err != nil {
		return err
	}
	defer clear(request.Share)
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.Restore(ctx, request)
	if err != nil {
		return withRoleHint(explainShareRejection(err), "restore")
	}
	return printResult(c, response, func(io.Writer) {
		if response.Restored {
			fmt.Fprintln(c.App.ErrWriter, "restored: the cluster is unsealing and refills its Keepers")
			return
		}
		given := slices.Collect(func(yield func(string) bool) {
			for _, n := range response.Submitted {
				if !yield(fmt.Sprint(n)) {
					return
				}
			}
		})
		fmt.Fprintf(c.App.ErrWriter, "%s collected (%s), %d more needed\n",
			pluralize(response.Collected, "share"), strings.Join(given, ", "), response.Remaining)
	})
}

// readRecoveryShare reads a recovery file, or a share in SPIKE's form. It reads the named file, or
// standard input. Its errors name the file, because users have several.
func readRecoveryShare(
	c *cli.Context, name string, passphrases *passphraseReader,
) (r types.SubmitShareRequest, err error) {
	defer func() {
		if err != nil && name != "-" && !errors.As(err, new(*fs.PathError)) {
			err = fmt.Errorf("%s: %w", name, err)
		}
	}()
	source, err := openInput(c, name)
	if err != nil {
		return r, err
	}
	defer source.Close()
	in := bufio.NewReader(source)
	if start, _ := in.Peek(6); string(start) == "spike:" {
		end := byte(0) // read all, so that a second share is refused and not ignored
		if name == "-" && isStdinTerminal(c) {
			end = '\n'
		}
		text, err := in.ReadString(end)
		if err != nil && err != io.EOF {
			return r, err
		}
		plain, err := share.Parse(text)
		return types.SubmitShareRequest{Index: plain.ID, Share: plain.Shard[:]}, err
	}
	raw, err := io.ReadAll(io.LimitReader(in, recoveryfile.MaxFileBytes+1))
	if err != nil {
		return r, err
	}
	file, err := recoveryfile.Parse(raw)
	if err != nil {
		if _, plain := share.Parse(string(raw)); plain != nil {
			return r, fmt.Errorf("%w, nor a share in SPIKE's format (a plaintext recovery share)", err)
		}
		return r, err
	}
	identities, err := ageIdentitiesFor(c, file, passphrases)
	if err != nil {
		return r, err
	}
	r = types.SubmitShareRequest{Index: file.ShareIndex, Cluster: file.Cluster.ID[:], Set: file.ShareSetID[:]}
	r.Share, err = file.DecryptShare(identities...)
	if errors.Is(err, recoveryfile.ErrWrongIdentity) {
		err = fmt.Errorf("%w; the share is encrypted to %s", err, file.RecipientLabel)
	}
	return r, err
}

func ageIdentitiesFor(
	c *cli.Context, file *recoveryfile.File, passphrases *passphraseReader,
) (list []age.Identity, err error) {
	if file.IsPassphraseProtected() {
		passphrase, err := passphrases.nextPassphrase(fmt.Sprintf("Passphrase of share %d of %d",
			file.ShareIndex, file.ShareCount), false)
		if err != nil {
			return nil, err
		}
		identity, err := age.NewScryptIdentity(passphrase)
		if err != nil {
			return nil, usageErrorf("a passphrase is required to decrypt the share")
		}
		return []age.Identity{identity}, nil
	}
	if len(c.StringSlice("identity")) == 0 {
		return nil, usageErrorf("the share is encrypted to %s: give the private key with --identity",
			file.RecipientLabel)
	}
	return readAgeIdentities(c)
}

// readAgeIdentities returns the private keys in the files of --identity.
func readAgeIdentities(c *cli.Context) (list []age.Identity, err error) {
	for _, name := range c.StringSlice("identity") {
		raw, err := readInput(c, name)
		if err != nil {
			return nil, err
		}
		identities, err := age.ParseIdentities(bytes.NewReader(raw))
		clear(raw)
		if err != nil { // the error may quote the file
			return nil, usageErrorf("%s contains no age private key", name)
		}
		list = append(list, identities...)
	}
	return list, nil
}

// shareRejectionMessages maps the reasons for a refused share to messages.
var shareRejectionMessages = map[string]string{
	"share_wrong": "the recovery share is not valid for its number: " +
		"it was mistyped, or belongs to another root key",
	"share_given_already": "this recovery share was already submitted; submit a different one",
	"share_index_unknown": "the cluster has no recovery share with that number",
	"not_sealed":          "the cluster is not sealed; there is nothing to restore",
}

// explainShareRejection returns the message for a refused share. A refusal never affects the shares
// collected earlier.
func explainShareRejection(err error) error {
	var e *secret.Error
	if !errors.As(err, &e) || e.Code != secret.CodeInvalid {
		return err
	}
	message, ok := shareRejectionMessages[e.Reason]
	if !ok {
		message = e.Message
	}
	if e.Reason != "not_sealed" && e.Reason != "operator_sealed" { // those two mean that none were collected
		message += "; previously submitted shares still count"
	}
	return &secret.Error{Code: e.Code, Message: message, Reason: e.Reason, Cause: err}
}
