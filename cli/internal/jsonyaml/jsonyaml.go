// Package jsonyaml converts JSON to YAML that means the same to parsers of YAML 1.1 and of YAML 1.2.
//
// The YAML library alone does not guarantee that. It quotes only what it would misread itself, and it
// rejects or changes some strings when it reads JSON as YAML.
package jsonyaml

import (
	"bytes"
	"encoding/json"
	"fmt"
	"regexp"
	"strings"

	"go.yaml.in/yaml/v3"
)

// Marshal returns the document of json.Marshal as YAML. Members keep their order.
func Marshal(v any) ([]byte, error) {
	raw, err := json.Marshal(v)
	if err != nil {
		return nil, err
	}
	document, err := Parse(raw)
	if err != nil {
		return nil, err
	}
	var b bytes.Buffer
	encoder := yaml.NewEncoder(&b)
	encoder.SetIndent(2)
	if err := encoder.Encode(document); err != nil {
		return nil, err
	}
	err = encoder.Close()
	return b.Bytes(), err
}

// Parse returns a valid JSON text as a YAML node.
func Parse(text []byte) (*yaml.Node, error) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	return readNode(decoder)
}

func readNode(decoder *json.Decoder) (*yaml.Node, error) {
	token, err := decoder.Token()
	if err != nil {
		return nil, err
	}
	n := &yaml.Node{Kind: yaml.ScalarNode}
	switch token := token.(type) {
	case nil:
		n.Tag, n.Value = "!!null", "null"
	case bool:
		n.Value = fmt.Sprint(token)
	case json.Number:
		n.Value = formatNumber(string(token))
	case string:
		n.Tag, n.Value = "!!str", token
		if !plainScalarRegexp.MatchString(token) || yamlKeywordRegexp.MatchString(token) {
			n.Style = yaml.DoubleQuotedStyle
		}
	case json.Delim:
		n.Kind = yaml.SequenceNode
		if token == '{' {
			n.Kind = yaml.MappingNode
		}
		for decoder.More() {
			child, err := readNode(decoder)
			if err != nil {
				return nil, err
			}
			n.Content = append(n.Content, child)
		}
		_, err = decoder.Token() // the closing bracket
	}
	return n, err
}

var (
	// plainScalarRegexp matches strings that no parser takes for a number or a date. The library adds the quotes
	// that the syntax requires.
	plainScalarRegexp = regexp.MustCompile(`^[A-Za-z/][ -~]*$`)
	yamlKeywordRegexp = regexp.MustCompile(`^(?i:y|n|yes|no|on|off|true|false|null|e[-+]?\d+)$`)
)

// formatNumber writes 1e3 as 1.0e+3. YAML 1.1 takes an exponent without a dot or a sign for a string.
func formatNumber(number string) string {
	mantissa, exponent, ok := strings.Cut(strings.ToLower(number), "e")
	if !ok {
		return number
	}
	if !strings.Contains(mantissa, ".") {
		mantissa += ".0"
	}
	if exponent[0] != '-' && exponent[0] != '+' {
		exponent = "+" + exponent
	}
	return mantissa + "e" + exponent
}
