package cli

import (
	"slices"
	"strings"

	"github.com/urfave/cli/v2"
)

// reorderFlags allows flags at any position, as in "secret get PATH --version 2" and "status
// --format json". The library expects the flags of each command directly after its name. A flag
// belongs to the innermost command that knows it. Everything after "--" is an argument.
//
// It returns a usage error if a flag for one value gets different ones, because the library would
// silently use the last. For --help, it returns a helpRequest.
// See checkFlagValue and errKeyValueAsPath for the other errors.
func reorderFlags(app *cli.App, args []string) ([]string, error) {
	if len(args) > 0 && args[len(args)-1] == "--generate-bash-completion" && !slices.Contains(args, "--") {
		return args, nil // the library looks for it at the end
	}
	levels := []commandLevel{{flags: append([]cli.Flag{cli.HelpFlag}, app.Flags...)}}
	command := &cli.Command{Subcommands: app.Commands}
	var arguments, literal []string // before and after "--"
	wantsHelp := false
	values := map[cli.Flag]string{}
	for i := 0; i < len(args); i++ {
		arg := args[i]
		if arg == "--" {
			literal = args[i+1:]
			break
		}
		if len(arg) < 2 || arg[0] != '-' {
			if next := findCommand(command.Subcommands, arg); next != nil && len(arguments) == 0 {
				levels = append(levels, commandLevel{name: arg, flags: append([]cli.Flag{cli.HelpFlag}, next.Flags...)})
				command = next
			} else {
				arguments = append(arguments, arg)
			}
			continue
		}
		name, value, hasValue := strings.Cut(strings.TrimLeft(arg, "-"), "=")
		flag, at := findInnermostFlag(levels, name)
		wantsHelp = wantsHelp || flag == cli.HelpFlag
		levels[at].givenFlags = append(levels[at].givenFlags, arg) // the library refuses an unknown flag there
		if _, boolean := flag.(*cli.BoolFlag); flag != nil && !boolean && !hasValue && i+1 < len(args) {
			i++
			levels[at].givenFlags = append(levels[at].givenFlags, args[i])
			value, hasValue = args[i], true
		}
		if !hasValue || flag == nil {
			continue
		}
		if earlier, given := values[flag]; given && earlier != value && takesOneValue(flag) {
			return nil, usageErrorf("--%s accepts only one value, but was given several", flag.Names()[0])
		}
		values[flag] = value
		if err := checkFlagValue(flag, value); err != nil && at > 0 { // an empty global flag overrides its variable
			return nil, err
		}
	}
	if wantsHelp {
		return nil, newHelpRequest(levels)
	}
	return finishCommandLine(levels, command, arguments, literal)
}

// findInnermostFlag returns the flag with this name, and its level. An unknown flag is nil, at the last level.
func findInnermostFlag(levels []commandLevel, name string) (flag cli.Flag, levelIndex int) {
	for levelIndex, level := range slices.Backward(levels) {
		if flag := findFlag(level.flags, name); flag != nil {
			return flag, levelIndex
		}
	}
	return nil, len(levels) - 1
}

// checkFlagValue refuses values that a command would take for something else. An empty value, which is usually an
// unset variable, would select the default. "-" is no name of a directory, unless the flag's usage explains it.
// The library reads the number 010 as 8.
func checkFlagValue(flag cli.Flag, value string) error {
	usage := ""
	if documented, ok := flag.(cli.DocGenerationFlag); ok {
		usage = documented.GetUsage()
	}
	switch name := flag.Names()[0]; {
	case value == "":
		return usageErrorf("--%s is empty: give it a value, or omit it", name)
	case value == "-" && strings.Contains(usage, "`DIRECTORY`") && !strings.Contains(usage, " - "):
		return usageErrorf("--%s needs a directory, and cannot use standard input or output", name)
	case takesNumber(flag) && len(value) > 1 && value[0] == '0':
		return usageErrorf("--%s needs a decimal number without a leading zero", name)
	}
	return nil
}

func takesNumber(flag cli.Flag) bool {
	switch flag.(type) {
	case *cli.IntFlag, *cli.UintFlag, *cli.Uint64Flag:
		return true
	}
	return false
}

// finishCommandLine returns the whole command line. literal are the arguments after "--", which are never taken for
// a pair or a subcommand.
func finishCommandLine(levels []commandLevel, command *cli.Command, arguments, literal []string) ([]string, error) {
	switch {
	case len(arguments) > 0 && takesKeyValuePairs(command) && looksLikeKeyValue(arguments[0]):
		return nil, errKeyValueAsPath
	case len(literal) > 0 && command.ArgsUsage != "" && findCommand(command.Subcommands, "get") != nil:
		levels = append(levels, commandLevel{name: "get"}) // "metadata -- set" shows the secret named set
	}
	return joinCommandLevels(levels, append(arguments, literal...)), nil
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
	name       string
	flags      []cli.Flag
	givenFlags []string
}

// joinCommandLevels returns a command line in which each command is followed by its flags.
func joinCommandLevels(levels []commandLevel, arguments []string) []string {
	var out []string
	for k, l := range levels {
		if k > 0 {
			out = append(out, l.name)
		}
		out = append(out, l.givenFlags...)
	}
	if len(arguments) > 0 {
		out = append(append(out, "--"), arguments...)
	}
	return out
}

// takesOneValue reports whether a second value of the flag would replace the first.
func takesOneValue(flag cli.Flag) bool {
	switch flag.(type) {
	case *cli.StringSliceFlag, *cli.GenericFlag:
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
