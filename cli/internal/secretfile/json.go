package secretfile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/spike-ha/spike-ha/cli/internal/jsonyaml"
	"github.com/spike-ha/spike-ha/secret"
)

// ParseJSONValue reads one value of JSON, in UTF-8 or in UTF-16 with a byte order mark.
func ParseJSONValue(content []byte) (secret.Value, error) {
	text, err := decodeUTF8OrUTF16(content)
	if err != nil {
		return secret.Value{}, err
	}
	return secret.JSON([]byte(text))
}

// parseJSON reads a manifest, or an object. Each member of the object is one value.
func parseJSON(content []byte) (File, error) {
	text, err := decodeUTF8OrUTF16(content)
	if err != nil {
		return File{}, err
	}
	if syntax := (*json.SyntaxError)(nil); errors.As(json.Unmarshal([]byte(text), new(json.RawMessage)), &syntax) {
		return File{}, fmt.Errorf("line %d is not valid JSON, which has no comments and no trailing commas",
			1+strings.Count(lineEndNormalizer.Replace(text[:max(0, syntax.Offset-1)]), "\n"))
	}
	if !strings.HasPrefix(strings.TrimSpace(text), "{") {
		return File{}, errors.New("the file is not a JSON object; KEY:=@FILE stores any JSON as one value")
	}
	values, err := secret.ParseValues([]byte(text), nil)
	if err != nil {
		return File{}, err
	}
	document, err := jsonyaml.Parse([]byte(text))
	if err != nil || !isManifest(document) {
		return File{Values: values}, err
	}
	return parseManifests([]*yaml.Node{document})
}

// EncodeJSON returns the values as a JSON object.
func EncodeJSON(values secret.Values) ([]byte, error) {
	if err := rejectBinary(values, "a JSON object"); err != nil {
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
