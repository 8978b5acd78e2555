// Package settings reads the configuration of a server. Each server describes its settings in one
// Table, and gets flags, environment variables and a YAML file from it.
//
// A flag overrides an environment variable, which overrides the file, which overrides the default.
// An error about a setting names the flag, the value and the reason, and gives a valid example.
package settings

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"
	"github.com/xrash/smetrics"
)

// Setting describes one field of the configuration C.
type Setting[C any] struct {
	// FlagName is the name on the command line. In the file, the name has underscores: data_dir.
	FlagName string
	// EnvVars lists the environment variables, the preferred one first. A setting without any is a one-time
	// action. It exists only on the command line, so that it cannot stay on by mistake.
	EnvVars []string
	Usage   string
	// FieldPointer returns a *string, *[]string, *bool, *int, *int64 or *time.Duration.
	FieldPointer func(*C) any
	// Example is a valid value for error messages. The default serves if it is empty.
	Example string
	// IsSensitive keeps the value out of error messages.
	IsSensitive bool
}

// Table describes all settings of one server.
type Table[C any] struct {
	ConfigFileEnvVar string // environment variable for --config
	Defaults         func() C
	Settings         []Setting[C] // in the order of the manual
}

// Flags returns the flag "config" for the file, and one flag for each setting.
func (t Table[C]) Flags() []cli.Flag {
	flags := []cli.Flag{&cli.StringFlag{
		Name:    "config",
		EnvVars: []string{t.ConfigFileEnvVar},
		Usage:   "YAML `FILE` with settings",
	}}
	defaults := t.Defaults()
	for _, s := range t.Settings {
		switch field := s.FieldPointer(&defaults).(type) {
		case *bool:
			flags = append(flags, &cli.BoolFlag{Name: s.FlagName, EnvVars: s.EnvVars, Usage: s.Usage, Value: *field})
		case *[]string:
			flags = append(flags, &cli.StringSliceFlag{
				Name:    s.FlagName,
				EnvVars: s.EnvVars,
				Usage:   s.Usage,
				Value:   cli.NewStringSlice(*field...),
			})
		default: // parsed by this package, so that all errors have one form
			flags = append(flags, &cli.StringFlag{
				Name:    s.FlagName,
				EnvVars: s.EnvVars,
				Usage:   s.Usage,
				Value:   formatField(field),
			})
		}
	}
	return flags
}

// Load returns the configuration of a program whose flags came from Flags. It checks only the types of
// the values.
func (t Table[C]) Load(cliContext *cli.Context) (C, error) {
	config := t.Defaults()
	if cliContext.NArg() > 0 {
		return config, fmt.Errorf("unexpected argument %q; every setting is a flag", cliContext.Args().First())
	}
	if file := cliContext.String("config"); file != "" {
		text, err := os.ReadFile(file)
		if err != nil {
			return config, fmt.Errorf("failed to read the configuration file: %w", err)
		}
		if err := t.decodeFile(text, &config); err != nil {
			return config, fmt.Errorf("configuration file %s: %w", file, err)
		}
	}
	for _, s := range t.Settings {
		if !cliContext.IsSet(s.FlagName) {
			continue
		}
		switch field := s.FieldPointer(&config).(type) {
		case *bool:
			*field = cliContext.Bool(s.FlagName)
		case *[]string:
			*field = splitList(strings.Join(cliContext.StringSlice(s.FlagName), ","))
		default:
			if err := t.parseValue(s, &config, cliContext.String(s.FlagName)); err != nil {
				return config, err
			}
		}
	}
	return config, nil
}

// Invalidf returns an error about the value that the setting flag has in config. It panics if the table
// has no such setting.
func (t Table[C]) Invalidf(config *C, flag, reason string, args ...any) error {
	for _, s := range t.Settings {
		if s.FlagName == flag {
			return t.invalidValueError(s, formatField(s.FieldPointer(config)), fmt.Errorf(reason, args...))
		}
	}
	panic("settings: unknown setting " + flag)
}

// ExampleValue returns a valid value of the setting s.
func (t Table[C]) ExampleValue(s Setting[C]) string {
	defaults := t.Defaults()
	return cmp.Or(s.Example, formatField(s.FieldPointer(&defaults)))
}

func (t Table[C]) invalidValueError(s Setting[C], value string, reason error) error {
	name := "--" + s.FlagName
	if len(s.EnvVars) > 0 {
		name += " (" + strings.Join(s.EnvVars, ", ") + ")"
	}
	switch {
	case value == "":
		value = "no value"
	case s.IsSensitive:
		value = `"…"`
	default:
		value = strconv.Quote(value)
	}
	separator := " "
	if _, isBool := s.FieldPointer(new(C)).(*bool); isBool {
		separator = "="
	}
	return fmt.Errorf("%s: %s: %w; for example: --%s%s%s",
		name, value, reason, s.FlagName, separator, t.ExampleValue(s))
}

// EnvVarTypo is an environment variable whose name is almost that of a setting.
type EnvVarTypo struct{ Variable, IntendedName string }

// FindTypos returns the variables of environ that are probably mistyped. They are no error, because other
// programs may read them.
func (t Table[C]) FindTypos(environ []string) (typos []EnvVarTypo) {
	var known []string
	for _, s := range t.Settings {
		known = append(known, s.EnvVars...)
	}
	for _, variable := range environ {
		name, _, _ := strings.Cut(variable, "=")
		if !strings.HasPrefix(name, "SPIKE_") || slices.Contains(known, name) {
			continue
		}
		isSimilar := func(other string) bool { return smetrics.WagnerFischer(name, other, 1, 1, 1) <= 2 }
		if i := slices.IndexFunc(known, isSimilar); i >= 0 {
			typos = append(typos, EnvVarTypo{name, known[i]})
		}
	}
	return typos
}

// parseValue sets the field of s from its text form.
func (t Table[C]) parseValue(s Setting[C], config *C, value string) (err error) {
	kind := ""
	switch field := s.FieldPointer(config).(type) {
	case *string:
		*field = value
	case *[]string:
		*field = splitList(value)
	case *bool:
		kind = "true or false"
		*field, err = strconv.ParseBool(value)
	case *int:
		kind = "a whole number"
		*field, err = strconv.Atoi(value)
	case *int64:
		kind = "a whole number"
		*field, err = strconv.ParseInt(value, 10, 64)
	case *time.Duration:
		kind = "a duration"
		*field, err = time.ParseDuration(value)
	}
	if err != nil {
		return t.invalidValueError(s, value, errors.New("the value must be "+kind))
	}
	return nil
}

// splitList returns the comma-separated items of text, without empty ones.
func splitList(text string) (items []string) {
	for item := range strings.SplitSeq(text, ",") {
		if item = strings.TrimSpace(item); item != "" {
			items = append(items, item)
		}
	}
	return items
}

// formatField returns the text form of a field.
func formatField(field any) string {
	switch f := field.(type) {
	case *string:
		return *f
	case *[]string:
		return strings.Join(*f, ",")
	case *bool:
		return strconv.FormatBool(*f)
	case *int:
		return strconv.Itoa(*f)
	case *int64:
		return strconv.FormatInt(*f, 10)
	case *time.Duration:
		return f.String()
	}
	panic(fmt.Sprintf("settings: unsupported field type %T", field))
}
