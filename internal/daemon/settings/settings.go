// Package settings words what is wrong with a setting, in the same way for every program.
package settings

import (
	"fmt"
	"strconv"
)

// InvalidFlag returns an error about the value of a setting, which is a flag and one or more environment
// variables. It says why the value cannot be used, and gives an example of one that can.
func InvalidFlag(flag, env, value, example string, why error) error {
	if value == "" {
		value = "no value"
	} else {
		value = strconv.Quote(value)
	}
	separator := " "
	if example == "true" || example == "false" { // a flag that is true without a value
		separator = "="
	}
	return fmt.Errorf("--%s (%s): %s: %w; for example: --%s%s%s", flag, env, value, why, flag, separator, example)
}
