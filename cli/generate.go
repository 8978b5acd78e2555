package cli

import (
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"strconv"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli/internal/secretfile"
	"github.com/spike-ha/spike-ha/secret"
)

const generateFlagHelp = `--generate makes a random value, and does not print it:
  KEY             32 letters and digits
  KEY=N           N letters and digits; N is from 8 to 4096
  KEY=hex:N       N bytes, in hexadecimal
  KEY=base64:N    N bytes, in base64`

// Lengths of generated values, in characters or bytes.
const (
	defaultGeneratedLength = 32 // 190 bits
	minGeneratedLength     = 8
	maxGeneratedLength     = 4096
)

func generateFlag() cli.Flag {
	return &cli.StringSliceFlag{Name: "generate", Usage: "give `KEY[=LENGTH]` a random value; may be repeated"}
}

// valuesToWrite returns the values of --from, of the arguments, and of --generate.
func valuesToWrite(c *cli.Context) (input secretfile.File, err error) {
	input.Values = secret.Values{}
	if c.NArg() != 1 || c.IsSet("from") || !c.IsSet("generate") {
		if input, err = valuesFromArgs(c); err != nil {
			return input, err
		}
	}
	for _, item := range c.StringSlice("generate") {
		key, text, err := generateValue(item)
		if err != nil {
			return input, err
		}
		if _, twice := input.Values[key]; twice {
			return input, usageErrorf("the key %q is given twice", key)
		}
		input.Values[key] = secret.Text(text)
	}
	return input, nil
}

// generateValue returns the key and a new value for one --generate. Its error does not repeat the input.
func generateValue(item string) (key, text string, err error) {
	key, form, ok := strings.Cut(item, "=")
	if !ok {
		form = strconv.Itoa(defaultGeneratedLength)
	}
	at := strings.IndexByte(form, ':') + 1
	generate := map[string]func(int) string{
		"":        randomAlphanumeric,
		"hex:":    func(n int) string { return hex.EncodeToString(randomBytes(n)) },
		"base64:": func(n int) string { return base64.StdEncoding.EncodeToString(randomBytes(n)) },
	}[form[:at]]
	n, err := strconv.Atoi(form[at:])
	if key == "" || generate == nil || err != nil || n < minGeneratedLength || n > maxGeneratedLength {
		return "", "", usageErrorf("--generate must be KEY, KEY=N, KEY=hex:N or KEY=base64:N, with N from %d to %d",
			minGeneratedLength, maxGeneratedLength)
	}
	return key, generate(n), nil
}

func randomBytes(n int) []byte {
	b := make([]byte, n)
	rand.Read(b) // never fails
	return b
}

// randomAlphanumeric returns n letters and digits, each equally likely. They need no quoting in a URL or a shell.
func randomAlphanumeric(n int) string {
	const alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"
	var text []byte
	for len(text) < n {
		for _, b := range randomBytes(n - len(text)) {
			if i := int(b % 64); i < len(alphabet) {
				text = append(text, alphabet[i])
			}
		}
	}
	return string(text)
}
