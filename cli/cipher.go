package cli

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"fmt"
	"io"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
)

// Format of SPIKE's cipher streams. Files use it too.
const (
	cipherVersion       = 1
	cipherStreamVersion = 2 // first byte of the output of --stream
	cipherNonceSize     = 12
	maxCipherInputBytes = 65536
)

func cipherCommand() *cli.Command {
	file := &cli.StringFlag{Name: "file", Usage: "read `FILE` instead of standard input (-)"}
	out := &cli.StringFlag{
		Name:  "out",
		Usage: "write `FILE` (mode 0600) instead of standard output (-)",
	}
	stream := &cli.BoolFlag{Name: "stream", Usage: "process input of any length as a stream of raw bytes"}
	return &cli.Command{
		Name:  "cipher",
		Usage: "encrypt and decrypt data without storing it",
		Subcommands: []*cli.Command{
			{
				Name:        "encrypt",
				Usage:       "encrypt under the cluster's cipher key: up to 64 KiB, or any length with --stream",
				Flags:       namedKeyFlags(file, out, stream),
				Description: "With --key-name it encrypts up to 512 KiB under a named key.",
				Action: namedOrClusterKeyAction(encryptWithNamedKey,
					bufferedOrStreamAction(encrypt, (*client.Client).EncryptStream)),
			},
			{
				Name:  "decrypt",
				Usage: "decrypt the output of 'cipher encrypt'",
				Flags: namedKeyFlags(file, out, stream),
				Action: namedOrClusterKeyAction(decryptWithNamedKey,
					bufferedOrStreamAction(decrypt, (*client.Client).DecryptStream)),
			},
			{
				Name:   "rewrap",
				Usage:  "encrypt a ciphertext again under the newest version of its named key",
				Flags:  namedKeyFlags(file, out),
				Action: withClient(rewrapWithNamedKey),
			},
			{
				Name:  "datakey",
				Usage: "print a new random key, as base64 and encrypted under a named key",
				Flags: namedKeyFlags(&cli.IntFlag{
					Name:  "bits",
					Value: 256,
					Usage: "`SIZE` of the key: 128, 256 or 512",
				}),
				Action: withClient(createDataKey),
			},
			cipherKeyCommand(),
		},
	}
}

func encrypt(c *cli.Context, dial clientDialer) error {
	plain, err := readCipherInput(c, maxCipherInputBytes)
	if err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	var response struct {
		Nonce      []byte `json:"nonce"`
		Ciphertext []byte `json:"ciphertext"`
	}
	if err := cl.CallSpike(ctx, types.SpikeRouteEncrypt, "", map[string][]byte{"plaintext": plain},
		&response); err != nil {
		return err
	}
	framed := append(append([]byte{cipherVersion}, response.Nonce...), response.Ciphertext...)
	if c.String("format") != "table" {
		return printResult(c, map[string]any{
			"version":    cipherVersion,
			"nonce":      response.Nonce,
			"ciphertext": response.Ciphertext,
		}, nil)
	}
	if c.IsSet("out") {
		if err := refuseBinaryOnTerminal(c); err != nil {
			return err
		}
		return writeOutput(c, framed)
	}
	fmt.Fprintln(c.App.Writer, base64.StdEncoding.EncodeToString(framed))
	return nil
}

func decrypt(c *cli.Context, dial clientDialer) error {
	input, err := readCipherInput(c, 2*maxCipherInputBytes) // base64 and the overhead of encryption make it longer
	if err != nil {
		return err
	}
	if bytes.HasPrefix(input, []byte(namedKeyCiphertextPrefix)) {
		return usageErrorf("the input was encrypted under a named key: add --key-name")
	}
	framed := input
	if decoded, err := base64.StdEncoding.DecodeString(string(bytes.TrimSpace(input))); err == nil {
		framed = decoded
	}
	if len(framed) > 0 && framed[0] == cipherStreamVersion {
		return usageErrorf("the input was encrypted as a stream: add --stream")
	}
	if len(framed) < 1+cipherNonceSize || framed[0] != cipherVersion {
		return usageErrorf("the input is not a ciphertext from 'spikectl cipher encrypt'")
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	var response struct {
		Plaintext []byte `json:"plaintext"`
	}
	if err := cl.CallSpike(ctx, types.SpikeRouteDecrypt, "", map[string]any{
		"version":    cipherVersion,
		"nonce":      framed[1 : 1+cipherNonceSize],
		"ciphertext": framed[1+cipherNonceSize:],
	}, &response); err != nil {
		return err
	}
	if c.String("format") != "table" {
		return printResult(c, map[string]any{"plaintext": response.Plaintext}, nil)
	}
	return writeOutput(c, response.Plaintext)
}

func readCipherInput(c *cli.Context, limit int64) ([]byte, error) {
	if err := checkArgCount(c, 0, 0); err != nil {
		return nil, err
	}
	if c.IsSet("out") && c.String("format") != "table" {
		return nil, usageErrorf("--out writes raw bytes: omit --format (SPIKE_FORMAT)")
	}
	in, err := openInput(c, cmp.Or(c.String("file"), "-"))
	if err != nil {
		return nil, err
	}
	defer in.Close()
	b, err := io.ReadAll(io.LimitReader(in, limit+1))
	if err == nil && int64(len(b)) > limit {
		err = usageErrorf("the input exceeds the 64 KiB limit for a single request: add --stream")
		if c.IsSet("key-name") {
			err = usageErrorf("the input exceeds the 512 KiB limit of a named key: encrypt it with a data key")
		}
	}
	return b, err
}
