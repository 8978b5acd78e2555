package settings

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/xrash/smetrics"
	"go.yaml.in/yaml/v3"
)

// decodeFile reads a configuration file, which maps names to single values, into config.
func (t Table[C]) decodeFile(text []byte, config *C) error {
	var file map[string]yaml.Node
	if err := yaml.Unmarshal(text, &file); err != nil {
		return fmt.Errorf("write one setting per line, such as log_level: info: %w", err)
	}
	byLine := func(a, b string) int { return cmp.Compare(file[a].Line, file[b].Line) }
	for _, name := range slices.SortedFunc(maps.Keys(file), byLine) {
		value := file[name]
		s, err := t.settingByFileKey(name)
		if err == nil {
			err = t.decodeValue(s, config, value)
		}
		if err != nil {
			return fmt.Errorf("line %d: %w", value.Line, err)
		}
	}
	return nil
}

// settingByFileKey returns the setting that has this name in the file. Its error suggests the most similar name.
func (t Table[C]) settingByFileKey(name string) (Setting[C], error) {
	suggestion, best := "", 0.0
	for _, s := range t.Settings {
		known := strings.ReplaceAll(s.FlagName, "-", "_")
		if known == name && len(s.EnvVars) == 0 {
			return s, fmt.Errorf("--%s is allowed only on the command line", s.FlagName)
		}
		if known == name {
			return s, nil
		}
		if similarity := smetrics.JaroWinkler(known, name, 0.7, 4); similarity > best {
			suggestion, best = known, similarity
		}
	}
	return Setting[C]{}, fmt.Errorf("unknown setting %q; did you mean %q?", name, suggestion)
}

// decodeValue sets the field of s. YAML has more ways to write numbers, and true and false, than a
// command line.
func (t Table[C]) decodeValue(s Setting[C], config *C, value yaml.Node) error {
	for value.Kind == yaml.AliasNode {
		value = *value.Alias
	}
	if value.Kind != yaml.ScalarNode {
		return t.invalidValueError(s,
			"…", errors.New("must be a single text, number or duration; separate list items by commas"))
	}
	if value.Tag == "!!null" {
		return nil
	}
	switch field := s.FieldPointer(config).(type) {
	case *string, *[]string, *time.Duration:
	default:
		if value.Decode(field) == nil {
			return nil
		}
	}
	return t.parseValue(s, config, value.Value)
}
