package cli

import (
	"cmp"
	_ "embed"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/urfave/cli/v2"
)

// helpWidth is the longest line of the help. It fits a terminal of 80 columns.
const helpWidth = 79

// commandGroups orders the commands in the overview. Two summaries share a line, so that it fits 24 lines.
var commandGroups = []struct {
	title     string
	summaries []string // "NAME summary"
}{
	{"Use secrets", []string{
		"secret read and write secrets", "run give them to a program", "template render them into files",
		"cipher encrypt and decrypt data", "object the S3 gateway", "import from Vault, SPIKE, a file",
		"export to an encrypted file",
	}},
	{"Control access", []string{
		"policy who may do what", "quota limits of a path", "whoami your identity and role",
		"can-i check a permission", "audit search and verify the log", "spire register identities",
		"login start a session", "logout end your session",
	}},
	{"Operate a cluster", []string{
		"status health of the cluster", "doctor check a peer's machine", "bootstrap create the root key",
		"cluster members and settings", "snapshot back up and restore", "key rotate keys, rekey",
		"keeper check the Keepers", "operator seal, recovery shares",
	}},
	{"Other", []string{
		"context switch between clusters", "dev a cluster on this machine", "completion shell completion",
		"version print the version",
	}},
}

//go:embed examples.txt
var examplesText string

// examplesOf returns the example lines of the command with this path, such as "secret put".
func examplesOf(commands []*cli.Command, path []string) (lines []string) {
	matches := false
	for line := range strings.Lines(examplesText) {
		if !strings.HasPrefix(line, " ") {
			words, isExample := strings.CutPrefix(line, "spikectl ")
			found, _ := resolveCommand(commands, strings.Fields(words))
			matches = isExample && slices.Equal(found, path)
		}
		if matches {
			lines = append(lines, strings.TrimSuffix(line, "\n"))
		}
	}
	return lines
}

// resolveCommand follows words for as long as they name commands. It returns their full names, and the last command.
func resolveCommand(commands []*cli.Command, words []string) (path []string, last *cli.Command) {
	for _, word := range words {
		next := findCommand(commands, word)
		if next == nil {
			break
		}
		path, last, commands = append(path, next.Name), next, next.Subcommands
	}
	return path, last
}

// printHelp prints the help of the command that words name, or the overview.
func printHelp(app *cli.App, words []string) error {
	var b strings.Builder
	path, command := resolveCommand(app.Commands, words)
	switch {
	case command != nil:
		writeCommandHelp(&b, command, path, examplesOf(app.Commands, path))
	case len(words) == 0:
		writeOverview(&b)
	case words[0] == "flags":
		writeFlags(&b, "Flags of all commands", app.Flags)
	default:
		return unknownCommandError(app.Commands, words[0], "spikectl")
	}
	_, err := io.WriteString(app.Writer, strings.TrimPrefix(b.String(), "\n"))
	return err
}

func writeOverview(b *strings.Builder) {
	b.WriteString("Usage: spikectl COMMAND [ARGUMENTS] [FLAGS]\n\n")
	for _, group := range commandGroups {
		fmt.Fprintf(b, "%s:\n", group.title)
		for pair := range slices.Chunk(group.summaries, 2) {
			line := ""
			for _, entry := range pair {
				name, summary, _ := strings.Cut(entry, " ")
				line += fmt.Sprintf("  %-10s %-26s", name, summary)
			}
			b.WriteString(strings.TrimRight(line, " ") + "\n")
		}
	}
	b.WriteString("\nMore: spikectl help COMMAND. The flags of all commands: spikectl help flags\n")
}

func writeCommandHelp(b *strings.Builder, c *cli.Command, path, examples []string) {
	name := "spikectl " + strings.Join(path, " ")
	writeWrapped(b, name+": ", 2, c.Usage)
	arguments := c.ArgsUsage
	if len(c.Subcommands) > 0 {
		arguments = cmp.Or(arguments, "COMMAND")
	}
	b.WriteString("\n")
	writeWrapped(b, "Usage: ", 9, name+" "+arguments)
	if len(c.Aliases) > 0 {
		fmt.Fprintf(b, "Alias: %s\n", strings.Join(c.Aliases, ", "))
	}
	if c.Description != "" {
		b.WriteString("\n")
		writeDescription(b, c.Description)
	}
	if subcommands := c.VisibleCommands(); len(subcommands) > 0 {
		b.WriteString("\nCommands:\n")
		for _, sub := range subcommands {
			writeWrapped(b, fmt.Sprintf("  %-11s ", strings.Join(sub.Names(), ", ")), 14, sub.Usage)
		}
	}
	writeFlags(b, "Flags", c.VisibleFlags())
	if len(examples) > 0 {
		b.WriteString("\nExample:\n  " + strings.Join(examples, "\n  ") + "\n")
	}
}

// writeDescription fills paragraphs. A line that is indented, or has columns, keeps its own line.
func writeDescription(b *strings.Builder, text string) {
	paragraph := ""
	flush := func() {
		if paragraph != "" {
			writeWrapped(b, "", 0, paragraph)
		}
		paragraph = ""
	}
	for line := range strings.SplitSeq(text, "\n") {
		rest := strings.TrimLeft(line, " ")
		if gap := strings.Index(rest, "  "); gap >= 0 {
			rest = strings.TrimLeft(rest[gap:], " ")
		}
		head := line[:len(line)-len(rest)]
		if head == "" && rest != "" && !strings.ContainsAny(rest[:1], "{]") {
			paragraph += " " + rest
			continue
		}
		flush()
		writeWrapped(b, head, min(len(head), 28), rest)
	}
	flush()
}

func writeFlags(b *strings.Builder, title string, flags []cli.Flag) {
	const column = 26
	flags = slices.DeleteFunc(slices.Clone(flags), func(f cli.Flag) bool { return f == cli.HelpFlag })
	if len(flags) > 0 {
		fmt.Fprintf(b, "\n%s:\n", title)
	}
	for _, flag := range flags {
		names, usage, _ := strings.Cut(flag.String(), "\t")
		usage = strings.Replace(usage, ") (default: 0)", ")", 1) // the usage has named the default
		names, _, isRepeatable := strings.Cut(names, " [ ")
		if isRepeatable && !strings.Contains(usage, "repeat") {
			usage += " (repeatable)"
		}
		// The library repeats the placeholder after each name.
		if _, placeholder, ok := strings.Cut(strings.Split(names, ", ")[0], " "); ok {
			names = strings.ReplaceAll(names, " "+placeholder+",", ",")
		}
		if len(names) > column-4 {
			fmt.Fprintf(b, "  %s\n", names)
			names = ""
		}
		writeWrapped(b, fmt.Sprintf("  %-*s", column-2, names), column, usage)
	}
}

// writeWrapped writes head and then the words of text. Further lines are indented.
func writeWrapped(b *strings.Builder, head string, indent int, text string) {
	line, separator := head, ""
	for _, word := range strings.Fields(text) {
		if separator != "" && utf8.RuneCountInString(line+separator+word) > helpWidth {
			b.WriteString(line + "\n")
			line, separator = strings.Repeat(" ", indent), ""
		}
		line, separator = line+separator+word, " "
	}
	b.WriteString(line + "\n")
}
