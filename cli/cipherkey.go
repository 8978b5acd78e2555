package cli

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
)

const (
	maxNamedKeyPlaintextBytes = 512 << 10
	namedKeyCiphertextPrefix  = "vault:v"
)

func namedKeyFlags(more ...cli.Flag) []cli.Flag {
	return append(more,
		&cli.StringFlag{Name: "key-name", Usage: "use the named key `NAME`"},
		&cli.StringFlag{Name: "key-context", Usage: "with --key-name: bind the ciphertext to `TEXT`, such as a tenant"},
		&cli.StringFlag{Name: "associated-data", Usage: "with --key-name: also bind it to `TEXT`, such as a row's id"},
	)
}

func cipherKeyCommand() *cli.Command {
	return &cli.Command{Name: "key", Usage: "manage named keys", Subcommands: []*cli.Command{
		{
			Name:      "create",
			Usage:     "create a named key, unless it exists",
			ArgsUsage: "NAME",
			Action:    withClient(changeNamedKey((*client.Client).CreateTransitKey)),
		},
		{
			Name:      "rotate",
			Usage:     "add a version, which encrypts from now on",
			ArgsUsage: "NAME",
			Action:    withClient(changeNamedKey((*client.Client).RotateTransitKey)),
		},
		{
			Name:      "configure",
			Usage:     "set the oldest version that decrypts",
			ArgsUsage: "NAME",
			Flags: []cli.Flag{&cli.IntFlag{
				Name:        "min-decryption-version",
				Usage:       "refuse the ciphertexts of versions below `VERSION`; it can be lowered again",
				DefaultText: "none",
			}},
			Action: withClient(configureNamedKey),
		},
		{Name: "list", Usage: "list the named keys", Action: withClient(listNamedKeys)},
		{
			Name:      "delete",
			Usage:     "delete a named key; a new key of the same name decrypts its ciphertexts again",
			ArgsUsage: "NAME",
			Action:    withClient(deleteNamedKey),
		},
	}}
}

func changeNamedKey(change func(*client.Client, context.Context, string) (types.TransitKey, error)) clientAction {
	return func(c *cli.Context, dial clientDialer) error {
		if err := checkArgCount(c, 1, 1); err != nil {
			return err
		}
		cl, ctx, err := dial()
		if err != nil {
			return err
		}
		key, err := change(cl, ctx, c.Args().First())
		if err != nil {
			return err
		}
		return printResult(c, key, func(w io.Writer) { printNamedKeys(w, key) })
	}
}

func configureNamedKey(c *cli.Context, dial clientDialer) error {
	if err := requireFlags(c, "min-decryption-version"); err != nil {
		return err
	}
	return changeNamedKey(func(cl *client.Client, ctx context.Context, name string) (types.TransitKey, error) {
		return cl.ConfigureTransitKey(ctx,
			types.TransitKeyConfigureRequest{Name: name, MinDecryptionVersion: c.Int("min-decryption-version")})
	})(c, dial)
}

func listNamedKeys(c *cli.Context, dial clientDialer) error {
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	keys, err := cl.ListTransitKeys(ctx)
	if err != nil {
		return err
	}
	return printResult(c, types.TransitKeysResponse{Keys: keys}, func(w io.Writer) { printNamedKeys(w, keys...) })
}

func printNamedKeys(w io.Writer, keys ...types.TransitKey) {
	rows := [][]string{{"NAME", "VERSION", "DECRYPTS FROM", "VERSION CREATED"}}
	for _, key := range keys {
		version, created := len(key.VersionTimes), "-"
		if version > 0 {
			created = formatTime(key.VersionTimes[version-1])
		}
		rows = append(rows, []string{key.Name, strconv.Itoa(version), strconv.Itoa(key.MinDecryptionVersion), created})
	}
	printTable(w, rows...)
}

func deleteNamedKey(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.DeleteTransitKey(ctx, c.Args().First())
	if err != nil {
		return err
	}
	return printResult(c, response, func(w io.Writer) { fmt.Fprintf(w, "deleted the key %s\n", c.Args().First()) })
}

// namedOrClusterKeyAction runs withNamedKey if --key-name is set, and otherwise withClusterKey.
func namedOrClusterKeyAction(withNamedKey clientAction, withClusterKey cli.ActionFunc) cli.ActionFunc {
	return func(c *cli.Context) error {
		switch {
		case c.IsSet("key-name") && c.Bool("stream"):
			return usageErrorf("--stream works only with the cluster's cipher key: omit it, or --key-name")
		case c.IsSet("key-name"):
			return withClient(withNamedKey)(c)
		case c.IsSet("key-context") || c.IsSet("associated-data"):
			return usageErrorf("--key-context and --associated-data need --key-name")
		}
		if _, token, _ := loadSettingsAndToken(c); token != "" && !c.Bool("stream") {
			return hintedError{
				errors.New(
					"this form of the command uses SPIKE's protocol, which does not accept the session of a login"),
				"add --key-name or --stream; to use an SVID instead, add --socket or --cert",
			}
		}
		return withClusterKey(c)
	}
}

// transitFunc is a method of the client that uses a named key.
type transitFunc func(*client.Client, context.Context, types.TransitRequest) (types.TransitResponse, error)

// useNamedKey completes a request with the flags, and prints the response. format returns it as --out gets it.
func useNamedKey(
	c *cli.Context, dial clientDialer, use transitFunc, request types.TransitRequest,
	format func(types.TransitResponse) []byte,
) error {
	request.Key = c.String("key-name")
	request.Context, request.AssociatedData = []byte(c.String("key-context")), []byte(c.String("associated-data"))
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := use(cl, ctx, request)
	if err != nil {
		return fmt.Errorf("key %s: %w", request.Key, err)
	}
	if c.String("format") != "table" {
		return printResult(c, response, nil)
	}
	return writeOutput(c, format(response))
}

func formatCiphertext(r types.TransitResponse) []byte { return []byte(r.Ciphertext + "\n") }

func encryptWithNamedKey(c *cli.Context, dial clientDialer) error {
	plaintext, err := readCipherInput(c, maxNamedKeyPlaintextBytes)
	if err != nil {
		return err
	}
	return useNamedKey(c, dial, (*client.Client).TransitEncrypt, types.TransitRequest{Plaintext: plaintext},
		formatCiphertext)
}

// withNamedKeyCiphertext returns an action whose input is the ciphertext of a named key.
func withNamedKeyCiphertext(use transitFunc, format func(types.TransitResponse) []byte) clientAction {
	return func(c *cli.Context, dial clientDialer) error {
		if err := requireFlags(c, "key-name"); err != nil {
			return err
		}
		input, err := readCipherInput(c, 2*maxNamedKeyPlaintextBytes)
		if err != nil {
			return err
		}
		ciphertext := strings.TrimSpace(string(input))
		if !strings.HasPrefix(ciphertext, namedKeyCiphertextPrefix) || strings.ContainsAny(ciphertext, "\r\n") {
			return usageErrorf(
				"the input is not one ciphertext of a named key, which has the form vault:vVERSION:BASE64")
		}
		return useNamedKey(c, dial, use, types.TransitRequest{Ciphertext: ciphertext}, format)
	}
}

var (
	decryptWithNamedKey = withNamedKeyCiphertext((*client.Client).TransitDecrypt,
		func(r types.TransitResponse) []byte { return r.Plaintext })
	rewrapWithNamedKey = withNamedKeyCiphertext((*client.Client).TransitRewrap, formatCiphertext)
)

func createDataKey(c *cli.Context, dial clientDialer) error {
	if err := requireFlags(c, "key-name"); err != nil {
		return err
	}
	if c.Int("bits") == 0 { // the cluster would take it for the default
		return usageErrorf("--bits must be 128, 256 or 512")
	}
	return useNamedKey(c, dial, (*client.Client).TransitDataKey, types.TransitRequest{Bits: c.Int("bits")},
		func(r types.TransitResponse) []byte {
			return fmt.Appendf(nil, "plaintext:   %s\nciphertext:  %s\n",
				base64.StdEncoding.EncodeToString(r.Plaintext), r.Ciphertext)
		})
}
