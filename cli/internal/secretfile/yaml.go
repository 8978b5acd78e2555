package secretfile

import (
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/spike-ha/spike-ha/cli/internal/jsonyaml"
	"github.com/spike-ha/spike-ha/secret"
)

// yamlErrorLineRegexp finds the place in an error of the library. The rest of the error may quote a value.
var yamlErrorLineRegexp = regexp.MustCompile(`^yaml: line (\d+):`)

// parseYAML reads manifests, or a configuration of Spring. It skips empty documents.
func parseYAML(content []byte) (File, error) {
	text, err := decodeUTF8OrUTF16(content)
	if err != nil {
		return File{}, err
	}
	var documents []*yaml.Node
	for decoder, expander := yaml.NewDecoder(strings.NewReader(text)), new(aliasExpander); ; {
		var document yaml.Node
		if err := decoder.Decode(&document); err == io.EOF {
			break
		} else if err != nil {
			if m := yamlErrorLineRegexp.FindStringSubmatch(err.Error()); m != nil {
				return File{}, fmt.Errorf("the file is not valid YAML near line %s", m[1])
			}
			return File{}, errors.New("the file is not valid YAML")
		}
		root, err := expander.expand(document.Content[0], 0)
		if err != nil {
			return File{}, err
		}
		if root.Tag != "!!null" {
			documents = append(documents, root)
		}
	}
	switch {
	case len(documents) == 0 || documents[0].Kind != yaml.MappingNode:
		return File{}, errors.New("the file is not a YAML mapping; --from-format names another format")
	case isManifest(documents[0]):
		return parseManifests(documents)
	case len(documents) > 1:
		return File{}, errors.New("the file contains several YAML documents: put each into a secret of its own")
	}
	values := secret.Values{}
	return File{Values: values}, flattenYAML(values, "", documents[0])
}

// Limits of a file after its aliases are expanded. A small file can have endless or exponential expansions.
const (
	maxYAMLDepth         = 64
	maxExpandedYAMLBytes = 8 << 20
)

// aliasExpander replaces aliases and merge keys by what they stand for.
type aliasExpander struct {
	expandedBytes int // estimated size of the result so far
}

// expand returns a copy of n without aliases and merge keys. The keys of each mapping are unique scalars.
func (e *aliasExpander) expand(n *yaml.Node, depth int) (*yaml.Node, error) {
	if e.expandedBytes += 64 + len(n.Value); e.expandedBytes > maxExpandedYAMLBytes || depth > maxYAMLDepth {
		return nil, errors.New("the file is too large or nested too deeply, with its YAML aliases expanded")
	}
	switch {
	case n.Kind == yaml.AliasNode:
		return e.expand(n.Alias, depth+1)
	case n.Kind == yaml.ScalarNode:
		return n, nil
	case n.Tag != "!!map" && n.Tag != "!!seq":
		return nil, fmt.Errorf("line %d has a YAML tag that is not supported", n.Line)
	}
	expanded := &yaml.Node{Kind: n.Kind, Tag: n.Tag, Line: n.Line}
	for _, child := range n.Content {
		if n.Style&yaml.FlowStyle != 0 && child.Style == 0 && strings.HasSuffix(child.Value, ":") {
			return nil, fmt.Errorf("line %d has a colon that YAML parsers interpret differently: use quotes",
				child.Line)
		}
		child, err := e.expand(child, depth+1)
		if err != nil {
			return nil, err
		}
		expanded.Content = append(expanded.Content, child)
	}
	if n.Kind == yaml.MappingNode {
		return expanded, mergeMappings(expanded)
	}
	return expanded, nil
}

// mergeMappings applies the key "<<" of n. The keys of n override merged ones, and earlier mappings
// override later ones: https://yaml.org/type/merge.html.
func mergeMappings(n *yaml.Node) error {
	var members, sources []*yaml.Node
	seen := map[[2]string]bool{}
	isNew := func(key *yaml.Node) bool {
		id := [2]string{key.Tag, key.Value}
		if key.Tag == "!!bool" {
			id[1] = strings.ToLower(key.Value)
		}
		defer func() { seen[id] = true }()
		return !seen[id]
	}
	for i := 0; i < len(n.Content); i += 2 {
		switch key, value := n.Content[i], n.Content[i+1]; {
		case key.Kind != yaml.ScalarNode:
			return fmt.Errorf("line %d has a key that is not a string", key.Line)
		case !isNew(key):
			return fmt.Errorf("the key in line %d appears twice", key.Line)
		case key.Tag != "!!merge":
			members = append(members, key, value)
		case value.Kind == yaml.SequenceNode:
			sources = value.Content
		default:
			sources = []*yaml.Node{value}
		}
	}
	for _, source := range sources {
		if source.Kind != yaml.MappingNode {
			return fmt.Errorf("line %d is merged with <<, but is not a mapping", source.Line)
		}
		for i := 0; i < len(source.Content); i += 2 {
			if isNew(source.Content[i]) {
				members = append(members, source.Content[i], source.Content[i+1])
			}
		}
	}
	n.Content = members
	return nil
}

// flattenYAML names the values as Spring does: "servers[0].name". An empty list is the empty text, and an
// empty mapping has no value.
func flattenYAML(values secret.Values, name string, n *yaml.Node) error {
	switch {
	case len(name) > secret.MaxKeyBytes:
		return fmt.Errorf("the key in line %d is longer than %d bytes", n.Line, secret.MaxKeyBytes)
	case n.Kind == yaml.MappingNode:
		for i := 0; i < len(n.Content); i += 2 {
			joined, err := joinYAMLKey(name, n.Content[i])
			if err != nil {
				return err
			}
			if err := flattenYAML(values, joined, n.Content[i+1]); err != nil {
				return err
			}
		}
		return nil
	case len(n.Content) > 0:
		for i, element := range n.Content {
			if err := flattenYAML(values, fmt.Sprintf("%s[%d]", name, i), element); err != nil {
				return err
			}
		}
		return nil
	}
	if _, twice := values[name]; twice {
		return fmt.Errorf("the key %q appears twice", name)
	}
	value, ok := parseYAMLScalar(n)
	if !ok {
		return fmt.Errorf("%q has a value that YAML parsers interpret differently: put the value in quotes", name)
	}
	values[name] = value
	return nil
}

// joinYAMLKey returns the name of a member. As in Spring, a number or a boolean is an index: "errors[404]".
func joinYAMLKey(parent string, n *yaml.Node) (string, error) {
	value, ok := parseYAMLScalar(n)
	key := value.Text()
	isFloat := !value.IsText() && strings.Contains(key, ".")
	isBelowBlank := parent != "" && strings.TrimSpace(parent) == "" // Spring would drop the parent
	if !ok || key == "" || isFloat || isBelowBlank || value.IsBinary() {
		return "", fmt.Errorf("line %d has a key that is empty, or that YAML parsers interpret differently: "+
			"put the key in quotes", n.Line)
	}
	if !value.IsText() {
		key = "[" + key + "]"
	}
	switch {
	case parent == "":
		return key, nil
	case key[0] == '[':
		return parent + key, nil
	}
	return parent + "." + key, nil
}

var (
	yamlNullRegexp    = regexp.MustCompile(`^(?:|~|null|Null|NULL)$`)
	yamlDecimalRegexp = regexp.MustCompile(`^(-?(?:0|[1-9]\d*)\.\d+?)0*$`)
	// yamlPortableLiteralRegexp matches the other booleans and numbers that all parsers read alike.
	yamlPortableLiteralRegexp = regexp.MustCompile(
		`^(?:true|True|TRUE|false|False|FALSE|0|-?[1-9]\d*|-?(?:0|[1-9]\d*)\.\d+[eE][-+]\d+)$`)
	// yamlAmbiguousRegexp matches what is not a text in YAML 1.1 or in YAML 1.2.
	yamlAmbiguousRegexp = regexp.MustCompile(`^(?:yes|Yes|YES|no|No|NO|on|On|ON|off|Off|OFF|<<|[-+]?(?:` +
		`0b[01_]+|0o[0-7]+|0x[\da-fA-F_]+|\d[\d_]*(?::[0-5]?\d)+(?:\.[\d_]*)?|` +
		`(?:\d[\d_]*(?:\.[\d_]*)?|\.[\d_]+)(?:[eE][-+]?\d+)?|\.(?:inf|Inf|INF|nan|NaN|NAN)))$`)
)

// parseYAMLScalar returns the value of a scalar or of an empty list. As in Spring Boot, null is the empty
// text, and a date is a text. ok is false if parsers disagree about the value.
func parseYAMLScalar(n *yaml.Node) (_ secret.Value, ok bool) {
	text := n.Value
	switch {
	case n.Kind != yaml.ScalarNode:
		return secret.Text(""), len(n.Content) == 0
	case n.Tag == "!!binary":
		b, err := base64.StdEncoding.DecodeString(strings.Join(strings.Fields(text), ""))
		return secret.Bytes(b), err == nil
	case n.Style != 0: // quotes, a block, or a tag
		return secret.Text(text), n.Tag == "!!str"
	case yamlNullRegexp.MatchString(text):
		return secret.Text(""), true
	case yamlDecimalRegexp.MatchString(text): // programs get 2.5 for 2.50, and lose digits beyond a float64
		text = yamlDecimalRegexp.FindStringSubmatch(text)[1]
		number, _ := strconv.ParseFloat(text, 64) // an overflow fails the comparison
		ok = strconv.FormatFloat(number, 'f', -1, 64) == strings.TrimSuffix(text, ".0")
	case yamlPortableLiteralRegexp.MatchString(text):
		text = strings.ToLower(text)
		_, err := strconv.ParseFloat(text, 64)
		ok = !errors.Is(err, strconv.ErrRange)
	default:
		return secret.Text(text), !yamlAmbiguousRegexp.MatchString(text)
	}
	value, err := secret.JSON([]byte(text))
	return value, ok && err == nil
}

// EncodeYAML returns the values as a YAML mapping, which Spring reads, too.
func EncodeYAML(values secret.Values) ([]byte, error) {
	if err := rejectBinary(values, "a configuration"); err != nil {
		return nil, err
	}
	return jsonyaml.Marshal(values)
}
