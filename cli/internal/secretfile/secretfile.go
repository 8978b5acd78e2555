// Package secretfile reads and writes the files in which people keep secrets: manifests of
// Kubernetes, JSON, YAML and properties of Spring, and .env.
//
// It reads a file as the real readers of the format do, and the TestInterop tests compare it with
// them. It refuses what these readers would read differently, and what a format cannot hold. Its
// errors name keys and line numbers, and never a value.
package secretfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/spike-ha/spike-ha/secret"
)

// File is what Parse has read.
type File struct {
	Values secret.Values
	// KubernetesType is the type of a Kubernetes Secret, such as "Opaque". It is empty for other files.
	KubernetesType string
}

// Formats lists the names of the formats, for messages.
const Formats = "kubernetes, yaml, json, properties, env, dotenv, docker-env"

// FormatOf returns the format that the name of a file implies, or "" if it implies none.
func FormatOf(name string) string {
	base := strings.ToLower(path.Base(name))
	switch ext := path.Ext(base); {
	case ext == ".yaml", ext == ".yml":
		return "yaml"
	case ext == ".json", ext == ".properties", ext == ".env":
		return ext[1:]
	case strings.Contains(base, ".env."):
		return "env"
	}
	return ""
}

// Parse reads a file in one of the Formats. If format is empty, the content has to show it. A file in
// YAML or JSON with the members apiVersion and kind is a manifest of Kubernetes.
func Parse(format string, content []byte) (file File, err error) {
	switch format {
	case "":
		return detectFormatAndParse(content)
	case "kubernetes":
		if file, err = detectFormatAndParse(content); err == nil && file.KubernetesType == "" {
			return File{}, errNoKubernetesSecret
		}
	case "yaml":
		return parseYAML(content)
	case "json":
		return parseJSON(content)
	case "properties":
		file.Values, err = parseProperties(content)
	case "env", "dotenv":
		file.Values, err = parseDotenv(content)
	case "docker-env":
		file.Values, err = parseDockerEnv(content)
	default:
		err = fmt.Errorf("the format %q is not one of %s", format, Formats)
	}
	return file, err
}

var (
	// assignmentRegexp matches a file that begins with NAME=, after any comments.
	assignmentRegexp = regexp.MustCompile(`^(?:\s|[#!][^\r\n]*[\r\n])*(?:export[ \t]+)?[^\s=:"'{#]+[ \t]*=`)
	errUnknownFormat = errors.New("cannot detect the file's format from its content: " +
		"name it with --from-format, such as dotenv, docker-env or properties")
)

// detectFormatAndParse reads JSON, YAML, or lines NAME=VALUE that mean the same in .env and in properties.
func detectFormatAndParse(content []byte) (File, error) {
	text, err := decodeUTF8OrUTF16(content)
	switch {
	case strings.HasPrefix(strings.TrimSpace(text), "{"):
		return parseJSON(content)
	case !assignmentRegexp.MatchString(text) && err == nil:
		return parseYAML(content)
	}
	variables, envErr := parseDotenv(content)
	if properties, err := parseProperties(content); err != nil || envErr != nil || !maps.Equal(variables, properties) {
		return File{}, errUnknownFormat
	}
	return File{Values: variables}, nil
}

const byteOrderMark = "\ufeff"

var errNotUTF8 = errors.New("the file is not text in UTF-8: convert it, for example with iconv")

// decodeUTF8 returns a text without its byte order mark.
func decodeUTF8(content []byte) (string, error) {
	if !utf8.Valid(content) || bytes.IndexByte(content, 0) >= 0 {
		return "", errNotUTF8
	}
	return strings.TrimPrefix(string(content), byteOrderMark), nil
}

// decodeUTF8OrUTF16 is decodeUTF8 that also accepts UTF-16 with a byte order mark, as PowerShell writes it.
func decodeUTF8OrUTF16(content []byte) (string, error) {
	for _, order := range []binary.ByteOrder{binary.LittleEndian, binary.BigEndian} {
		if len(content) == 0 || len(content)%2 != 0 || order.Uint16(content) != 0xfeff {
			continue
		}
		var units []uint16
		for pair := range slices.Chunk(content, 2) {
			units = append(units, order.Uint16(pair))
		}
		text, ok := decodeUTF16(units)
		if !ok {
			return "", errNotUTF8
		}
		return decodeUTF8([]byte(text))
	}
	return decodeUTF8(content)
}

// decodeUTF16 returns a text, and false if the text has half a surrogate pair.
func decodeUTF16(units []uint16) (string, bool) {
	runes := utf16.Decode(units)
	return string(runes), slices.Equal(utf16.Encode(runes), units)
}

// lineEndNormalizer replaces the line ends of all systems by "\n".
var lineEndNormalizer = strings.NewReplacer("\r\n", "\n", "\r", "\n")

// TrimLineEnd removes the line end from a text of one line, such as the output of echo. It does not
// change other input: a key in PEM needs its last newline.
func TrimLineEnd(input string) string {
	line, ok := strings.CutSuffix(input, "\n")
	line = strings.TrimSuffix(line, "\r")
	if !ok || !utf8.ValidString(line) || strings.ContainsAny(line, "\r\n\x00") {
		return input
	}
	return line
}

// rejectBinary returns an error if a value is binary.
func rejectBinary(values secret.Values, formatName string) error {
	if keys := values.BinaryKeys(); len(keys) > 0 {
		return fmt.Errorf("%q is binary, which %s cannot hold", keys[0], formatName)
	}
	return nil
}

// encodeLines returns a file with one entry for each value, sorted by key. what names the format in errors.
func encodeLines(
	values secret.Values, formatName string, encode func(key, text string) (string, error),
) ([]byte, error) {
	if err := rejectBinary(values, formatName); err != nil {
		return nil, err
	}
	var file []byte
	for _, key := range slices.Sorted(maps.Keys(values)) {
		line, err := encode(key, string(values[key].Bytes()))
		if err != nil {
			return nil, err
		}
		file = append(append(file, line...), '\n')
	}
	return file, nil
}
