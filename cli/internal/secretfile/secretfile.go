// Package secretfile reads and writes the files in which people keep secrets: manifests of
// Kubernetes, JSON, YAML and properties of Spring, and .env.
//
// It refuses what the usual readers of a format would read differently, and what a format cannot
// hold. Its errors name keys, and never a value or a line of a file.
package secretfile

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/magiconair/properties"
	"go.yaml.in/yaml/v3"

	"github.com/spike-ha/spike-ha/secret"
)

// Parse reads a file. Its name tells the format: *.properties, *.env, .env, .env.*, *.json, *.yaml
// and *.yml. Any other name, such as "-", means YAML, of which JSON is a part.
func Parse(name string, content []byte) (secret.Values, error) {
	base := path.Base(name)
	switch ext := path.Ext(base); {
	case ext == ".properties":
		return parseProperties(content)
	case ext == ".env", strings.HasPrefix(base, ".env."):
		return parseEnv(string(content))
	}
	if json.Valid(content) {
		return parseJSON(content)
	}
	return parseYAML(content)
}

// kubernetesSecret is a Secret of EncodeKubernetes. Other fields are ignored, and are lost.
type kubernetesSecret struct {
	APIVersion string             `json:"apiVersion" yaml:"apiVersion"`
	Kind       string             `json:"kind" yaml:"kind"`
	Metadata   kubernetesMetadata `json:"metadata" yaml:"metadata"`
	Type       string             `json:"type" yaml:"type"`
	Data       map[string]string  `json:"data" yaml:"data"`
	StringData map[string]string  `json:"stringData" yaml:"stringData,omitempty"`
}

type kubernetesMetadata struct {
	Name string `json:"name" yaml:"name"`
}

var errNotKubernetesSecret = errors.New("the manifest is not a Kubernetes Secret (kind: Secret) with base64 data")

// values returns the data. As in EncodeKubernetes, stringData overrides data.
func (m kubernetesSecret) values() (secret.Values, error) {
	if m.Kind != "Secret" {
		return nil, errNotKubernetesSecret
	}
	values := secret.Values{}
	for key, text := range m.Data {
		b, err := base64.StdEncoding.DecodeString(text)
		if err != nil {
			return nil, errNotKubernetesSecret
		}
		values[key] = secret.Text(string(b))
	}
	for key, text := range m.StringData {
		values[key] = secret.Text(text)
	}
	return values, nil
}

func parseJSON(content []byte) (secret.Values, error) {
	values, err := secret.ParseValues(content, nil)
	_, version := values["apiVersion"]
	_, kind := values["kind"]
	if err != nil || !version || !kind {
		return values, err
	}
	var m kubernetesSecret
	if json.Unmarshal(content, &m) != nil {
		return nil, errNotKubernetesSecret
	}
	return m.values()
}

// parseYAML reads a manifest, or a configuration of Spring. As in Spring, the names of nested
// members are joined by dots, and elements of lists are numbered: "servers[0].name".
func parseYAML(content []byte) (secret.Values, error) {
	decoder := yaml.NewDecoder(bytes.NewReader(content))
	var document yaml.Node
	if err := decoder.Decode(&document); err != nil || document.Content[0].Kind != yaml.MappingNode {
		return nil, errors.New("the file is not a YAML mapping")
	}
	if err := decoder.Decode(&yaml.Node{}); err != io.EOF {
		return nil, errors.New("the file contains several YAML documents")
	}
	named := map[string]bool{}
	for i, n := range document.Content[0].Content {
		named[n.Value] = named[n.Value] || i%2 == 0
	}
	if named["apiVersion"] && named["kind"] {
		var m kubernetesSecret
		if document.Decode(&m) != nil {
			return nil, errNotKubernetesSecret
		}
		return m.values()
	}
	values := secret.Values{}
	return values, flattenYAML(values, "", document.Content[0])
}

func flattenYAML(values secret.Values, name string, n *yaml.Node) error {
	switch {
	case n.Kind == yaml.MappingNode && (len(n.Content) > 0 || name == ""):
		for i := 0; i < len(n.Content); i += 2 {
			key := n.Content[i]
			if key.Kind != yaml.ScalarNode || key.Tag == "!!merge" {
				return fmt.Errorf("line %d has a key that is not a string", key.Line)
			}
			joined := key.Value
			if name != "" {
				joined = name + "." + key.Value
			}
			if err := flattenYAML(values, joined, n.Content[i+1]); err != nil {
				return err
			}
		}
		return nil
	case n.Kind == yaml.SequenceNode && len(n.Content) > 0:
		for i, element := range n.Content {
			if err := flattenYAML(values, fmt.Sprintf("%s[%d]", name, i), element); err != nil {
				return err
			}
		}
		return nil
	case n.Kind != yaml.ScalarNode:
		return fmt.Errorf("%q is a YAML alias or is empty; spell out its values", name)
	}
	if _, twice := values[name]; twice {
		return fmt.Errorf("the key %q appears twice", name)
	}
	value, err := parseYAMLScalar(n)
	if err != nil {
		return fmt.Errorf("%q %w", name, err)
	}
	values[name] = value
	return nil
}

// ambiguousYAMLScalar are the texts that readers of YAML 1.1, such as Spring, take for something else.
var ambiguousYAMLScalar = regexp.MustCompile(`^(?i:y|yes|n|no|on|off|[-+]?[0-9][0-9_]*(:[0-5]?[0-9])+(\.[0-9_]*)?)$`)

func parseYAMLScalar(n *yaml.Node) (secret.Value, error) {
	plain := n.Style&(yaml.SingleQuotedStyle|yaml.DoubleQuotedStyle|yaml.LiteralStyle|yaml.FoldedStyle) == 0
	switch n.Tag {
	case "!!binary":
		b, err := base64.StdEncoding.DecodeString(n.Value)
		if err != nil {
			return secret.Value{}, errors.New("is not base64")
		}
		return secret.Bytes(b), nil
	case "!!null":
		return secret.JSON([]byte("null"))
	case "!!str":
		if !plain || !ambiguousYAMLScalar.MatchString(n.Value) {
			return secret.Text(n.Value), nil
		}
	case "!!int", "!!float", "!!bool":
		if value, err := secret.JSON([]byte(n.Value)); err == nil && !value.IsText() {
			return value, nil
		}
	case "!!timestamp":
		return secret.Text(n.Value), nil
	}
	return secret.Value{}, errors.New("has a value that YAML parsers interpret differently: put the value in quotes")
}

// parseProperties reads properties as Java does. Java takes a file for Latin-1, and its authors
// often write UTF-8, so that other characters than ASCII must be escapes.
func parseProperties(content []byte) (secret.Values, error) {
	var read [2]map[string]string
	for i, encoding := range []properties.Encoding{properties.UTF8, properties.ISO_8859_1} {
		loader := properties.Loader{Encoding: encoding, DisableExpansion: true}
		p, err := loader.LoadBytes(content)
		if err != nil {
			return nil, errors.New("the file is not a valid properties file")
		}
		read[i] = p.Map()
	}
	if !maps.Equal(read[0], read[1]) || strings.Contains(fmt.Sprint(read[0]), "\ufffd") {
		return nil, errors.New("the file contains non-ASCII characters, which Java reads as Latin-1: " +
			"write them as \\u escapes, such as \\u00e9")
	}
	return secret.Texts(read[0]), nil
}

var (
	envLineEndPattern  = `(?:[ \t]+#[^\n]*|[ \t]*)(?:\n|\z)`
	envBlankLineRegexp = regexp.MustCompile(`^[ \t]*(?:#[^\n]*)?\n`)
	envEntryRegexp     = regexp.MustCompile("^[ \\t]*(?:export[ " +
		"\\t]+)?([A-Za-z_][A-Za-z0-9_]*)=(?:'([^']*)'|\"([^\"$`\\\\]*)\"|" +
		"([^\\s'\"$`\\\\#](?:[^\\n'\"$`\\\\#]*[^\\s'\"$`\\\\#])?)?)" + envLineEndPattern)
	envNameRegexp     = regexp.MustCompile(`^[ \t]*(?:export[ \t]+)?([A-Za-z_][A-Za-z0-9_]*)=`)
	envUnquotedRegexp = regexp.MustCompile(`^[A-Za-z0-9_./:@%+,=-]*$`)
)

// parseEnv reads the part of the format that all libraries for .env files read alike: simple
// values, and values in quotes without escapes and without variables.
func parseEnv(content string) (secret.Values, error) {
	values := secret.Values{}
	whole := strings.TrimPrefix(strings.ReplaceAll(content, "\r\n", "\n"), "\ufeff") + "\n"
	for rest := whole; rest != ""; {
		if blank := envBlankLineRegexp.FindString(rest); blank != "" {
			rest = rest[len(blank):]
			continue
		}
		m := envEntryRegexp.FindStringSubmatch(rest)
		if m == nil || !canSingleQuote(m[2]) {
			if m = envNameRegexp.FindStringSubmatch(rest); m != nil {
				return nil, fmt.Errorf("%s has a value that .env parsers interpret differently: "+
					"put it in 'single quotes', without escapes", m[1])
			}
			return nil, fmt.Errorf("line %d is not in the form NAME=VALUE",
				strings.Count(whole[:len(whole)-len(rest)], "\n")+1)
		}
		if _, twice := values[m[1]]; twice {
			return nil, fmt.Errorf("the variable %s appears twice", m[1])
		}
		values[m[1]] = secret.Text(m[2] + m[3] + m[4]) // two of them are empty
		rest = rest[len(m[0]):]
	}
	return values, nil
}

// canSingleQuote reports whether all readers take a text in single quotes for itself. Some of them know
// the escapes \\ and \'.
func canSingleQuote(text string) bool {
	return !strings.Contains(text, "'") && !strings.Contains(text, `\\`) && !strings.HasSuffix(text, `\`)
}

// EncodeEnv returns the values as an .env file.
func EncodeEnv(values secret.Values) ([]byte, error) {
	if err := rejectBinaryValues(values, "an .env file"); err != nil {
		return nil, err
	}
	var b bytes.Buffer
	for _, key := range slices.Sorted(maps.Keys(values)) {
		text, quote := values[key].Text(), ""
		switch name := envNameRegexp.FindStringSubmatch(key + "="); {
		case name == nil || name[1] != key:
			return nil, fmt.Errorf("%q is not a valid environment variable name", key)
		case envUnquotedRegexp.MatchString(text):
		case canSingleQuote(text) && !strings.Contains(text, "\r"):
			quote = "'"
		case !strings.ContainsAny(text, "\"$`\\!\r"):
			quote = `"`
		default:
			return nil, fmt.Errorf("the value of %q cannot be written unambiguously in an .env file", key)
		}
		fmt.Fprintf(&b, "%s=%s%s%s\n", key, quote, text, quote)
	}
	return b.Bytes(), nil
}

// EncodeProperties returns the values as a properties file of Java.
func EncodeProperties(values secret.Values) ([]byte, error) {
	if err := rejectBinaryValues(values, "a properties file"); err != nil {
		return nil, err
	}
	var file []byte
	for _, key := range slices.Sorted(maps.Keys(values)) {
		line, ok := encodeProperty(key, values[key].Text())
		if !ok {
			return nil, fmt.Errorf("%q has a character that a properties file cannot hold", key)
		}
		file = append(file, line...)
	}
	return file, nil
}

// encodeProperty returns one line of a properties file, and whether it is read back as it was given.
func encodeProperty(key, text string) (line []byte, ok bool) {
	p := properties.NewProperties()
	p.DisableExpansion, p.WriteSeparator = true, "="
	if _, _, err := p.Set(key, text); err != nil {
		return nil, false
	}
	var written strings.Builder
	if _, err := p.Write(&written, properties.UTF8); err != nil {
		return nil, false
	}
	for _, r := range written.String() {
		if r < utf8.RuneSelf {
			line = append(line, byte(r))
		} else {
			line = fmt.Appendf(line, `\u%04x`, r)
		}
	}
	read, err := parseProperties(line)
	return line, err == nil && maps.Equal(read.Texts(), map[string]string{key: text})
}

// EncodeYAML returns the values as a YAML mapping, which Spring reads, too.
func EncodeYAML(values secret.Values) ([]byte, error) {
	if err := rejectBinaryValues(values, "a configuration"); err != nil {
		return nil, err
	}
	members := map[yamlKey]*yaml.Node{}
	for key, value := range values {
		members[yamlKey(key)] = &yaml.Node{
			Kind:  yaml.ScalarNode,
			Tag:   "!!str",
			Style: yaml.DoubleQuotedStyle,
			Value: value.Text(),
		}
		if !value.IsText() {
			var document yaml.Node // JSON is YAML, and stays as it is
			if err := yaml.Unmarshal(value.JSON(), &document); err != nil {
				return nil, fmt.Errorf("%q cannot be written as YAML", key)
			}
			members[yamlKey(key)] = document.Content[0]
		}
	}
	return marshalYAML(members)
}

// yamlKey is a key of a YAML mapping. The library quotes each key that needs it, except "<<".
// Without quotes, that key merges two mappings.
type yamlKey string

// MarshalYAML implements yaml.Marshaler.
func (k yamlKey) MarshalYAML() (any, error) {
	if k == "<<" {
		return &yaml.Node{Kind: yaml.ScalarNode, Style: yaml.DoubleQuotedStyle, Value: string(k)}, nil
	}
	return string(k), nil
}

// EncodeJSON returns the values as a JSON object.
func EncodeJSON(values secret.Values) ([]byte, error) {
	if err := rejectBinaryValues(values, "a JSON object"); err != nil {
		return nil, err
	}
	raw, err := values.MarshalJSON()
	if err != nil {
		return nil, err
	}
	var b bytes.Buffer
	err = json.Indent(&b, append(raw, '\n'), "", "  ")
	return b.Bytes(), err
}

// rejectBinaryValues returns an error if a value is binary.
func rejectBinaryValues(values secret.Values, what string) error {
	if keys := values.BinaryKeys(); len(keys) > 0 {
		return fmt.Errorf("%q is binary, which %s cannot hold", keys[0], what)
	}
	return nil
}

var (
	kubernetesKeyRegexp  = regexp.MustCompile(`^[-._a-zA-Z0-9]{1,253}$`)
	kubernetesNameRegexp = regexp.MustCompile(`^[a-z0-9]([-.a-z0-9]{0,251}[a-z0-9])?$`)
)

// EncodeKubernetes returns the values as the manifest of a Secret with this name.
func EncodeKubernetes(name string, values secret.Values) ([]byte, error) {
	if !kubernetesNameRegexp.MatchString(name) {
		return nil, fmt.Errorf("%q is not a valid name for a Kubernetes Secret", name)
	}
	m := kubernetesSecret{
		APIVersion: "v1",
		Kind:       "Secret",
		Metadata:   kubernetesMetadata{name},
		Type:       "Opaque",
		Data:       map[string]string{},
	}
	for key, value := range values {
		if !kubernetesKeyRegexp.MatchString(key) {
			return nil, fmt.Errorf("%q is not a valid key for a Kubernetes Secret", key)
		}
		m.Data[key] = base64.StdEncoding.EncodeToString(value.Bytes())
	}
	_, certificate := values["tls.crt"]
	_, key := values["tls.key"]
	_, docker := values[".dockerconfigjson"]
	switch {
	case certificate && key:
		m.Type = "kubernetes.io/tls"
	case docker:
		m.Type = "kubernetes.io/dockerconfigjson"
	}
	return marshalYAML(m)
}

func marshalYAML(v any) ([]byte, error) {
	var b bytes.Buffer
	encoder := yaml.NewEncoder(&b)
	encoder.SetIndent(2)
	err := encoder.Encode(v)
	return b.Bytes(), err
}
