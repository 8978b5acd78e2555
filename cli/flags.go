package cli

import (
	"strings"

	"github.com/urfave/cli/v2"
)

// reorderFlags allows flags at any position, as in "secret get PATH --version 2" and "status
// --format json". The library expects the flags of each command directly after its name. A flag
// belongs to the innermost command that knows it. Everything after "--" is an argument.
//
// It returns a usage error if a flag for one value gets different ones, because the library would
// silently use the last. For --help, it returns a helpRequest.
func reorderFlags(app *cli.App, args []string) ([]string, error) {
	if len(args) > 0 && args[len(args)-1] == "--generate-bash-completion" {
		return args, nil // the library looks for it at the end
	}
	levels := []commandLevel{{flags: append([]cli.Flag{cli.HelpFlag}, app.Flags...)}}
	commands := app.Commands
	var arguments []string
	wantsHelp := false
	values := map[cli.Flag]string{}
	for i := 0; i < len(args); i++ {
		arg := args[i]
		if arg == "--" {
			arguments = append(arguments, args[i+1:]...)
			break
		}
		if len(arg) < 2 || arg[0] != '-' {
			if next := findCommand(commands, arg); next != nil && len(arguments) == 0 {
				levels = append(levels, commandLevel{name: arg, flags: append([]cli.Flag{cli.HelpFlag}, next.Flags...)})
				commands = next.Subcommands
			} else {
				arguments = append(arguments, arg)
			}
			continue
		}
		name, value, hasValue := strings.Cut(strings.TrimLeft(arg, "-"), "=")
		at := len(levels) - 1
		var flag cli.Flag
		for k := at; k >= 0 && flag == nil; k-- {
			if flag = findFlag(levels[k].flags, name); flag != nil {
				at = k
			}
		}
		wantsHelp = wantsHelp || flag == cli.HelpFlag
		levels[at].given = append(levels[at].given, arg) // the library refuses an unknown flag there
		if _, boolean := flag.(*cli.BoolFlag); flag != nil && !boolean && !hasValue && i+1 < len(args) {
			i++
			levels[at].given = append(levels[at].given, args[i])
			value, hasValue = args[i], true
		}
		if hasValue && takesOneValue(flag) {
			if earlier, given := values[flag]; given && earlier != value {
				return nil, usageErrorf("--%s accepts only one value, but was given several", flag.Names()[0])
			}
			values[flag] = value
		}
	}
	if wantsHelp {
		return nil, newHelpRequest(levels)
	}
	return joinLevels(levels, arguments), nil
}

// helpRequest has the names of the command whose help was asked for.
type helpRequest []string

func (helpRequest) Error() string { return "help was requested" }

func newHelpRequest(levels []commandLevel) (names helpRequest) {
	for _, level := range levels[1:] {
		names = append(names, level.name)
	}
	return names
}

// commandLevel is one command of a command line, with the flags that it knows and the words that it gets.
type commandLevel struct {
	name  string
	flags []cli.Flag
	given []string
}

// joinLevels returns a command line in which each command is followed by its flags.
func joinLevels(levels []commandLevel, arguments []string) []string {
	var out []string
	for k, l := range levels {
		if k > 0 {
			out = append(out, l.name)
		}
		out = append(out, l.given...)
	}
	if len(arguments) > 0 {
		out = append(append(out, "--"), arguments...)
	}
	return out
}

// takesOneValue reports whether a second value of the flag would replace the first.
func takesOneValue(flag cli.Flag) bool {
	switch flag.(type) {
	case nil, *cli.StringSliceFlag, *cli.GenericFlag:
		return false
	}
	return true
}

func findCommand(commands []*cli.Command, name string) *cli.Command {
	for _, c := range commands {
		if c.HasName(name) {
			return c
		}
	}
	return nil
}

func findFlag(flags []cli.Flag, name string) cli.Flag {
	for _, f := range flags {
		for _, n := range f.Names() {
			if n == name {
				return f
			}
		}
	}
	return nil
}
