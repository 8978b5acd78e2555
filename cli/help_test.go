package cli

import (
	"bytes"
	"io"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/urfave/cli/v2"
)

func helpText(t *testing.T, args ...string) string {
	t.Helper()
	var out bytes.Buffer
	if status := Main(t.Context(), args, nil, &out, &out); status != ExitOK {
		t.Fatalf("spikectl %v: status %d: %s", args, status, &out)
	}
	for line := range strings.Lines(out.String()) {
		if utf8.RuneCountInString(line) > 80 {
			t.Errorf("spikectl %v has a line that is too long: %s", args, line)
		}
	}
	return out.String()
}

func forEachVisibleCommand(commands []*cli.Command, parent []string, do func(path []string, c *cli.Command)) {
	for _, c := range commands {
		if path := append(slices.Clone(parent), c.Name); !c.Hidden {
			do(path, c)
			forEachVisibleCommand(c.Subcommands, path, do)
		}
	}
}

func TestOverviewFitsASmallTerminal(t *testing.T) {
	t.Parallel()
	overview := helpText(t)
	if n := strings.Count(overview, "\n"); n > 23 {
		t.Errorf("the overview has %d lines", n)
	}
	var listed, existing []string
	for _, group := range commandGroups {
		for _, summary := range group.summaries {
			listed = append(listed, strings.Fields(summary)[0])
		}
	}
	for _, c := range newApp(nil, io.Discard, io.Discard).Commands {
		existing = append(existing, c.Name)
	}
	if slices.Sort(listed); !slices.Equal(listed, slices.Sorted(slices.Values(existing))) {
		t.Errorf("the overview lists %v, but there are %v", listed, existing)
	}
	if flags := helpText(t, "help", "flags"); !strings.Contains(flags, "--format, -o") {
		t.Errorf("the flags of all commands: %s", flags)
	}
}

func TestEveryCommandHasAnExampleWithItsOwnFlags(t *testing.T) {
	t.Parallel()
	app := newApp(nil, io.Discard, io.Discard)
	forEachVisibleCommand(app.Commands, nil, func(path []string, c *cli.Command) {
		text := helpText(t, append(path, "--help")...)
		if other := helpText(t, append([]string{"help"}, path...)...); other != text {
			t.Errorf("help %v differs from --help", path)
		}
		if findFlag(c.Flags, "o") != nil {
			t.Errorf("%v hides -o, the output format", path)
		}
		_, example, ok := strings.Cut(text, "\nExample:\n")
		if !ok && len(c.Subcommands) == 0 {
			t.Errorf("%v has no example", path)
		}
		for command := range strings.SplitSeq(strings.ReplaceAll(example, "\\\n", " "), "\n") {
			command, _, _ = strings.Cut(command, " -- ")
			_, command, _ = strings.Cut(command, "spikectl "+strings.Join(path, " "))
			for _, word := range strings.Fields(command) {
				name, _, _ := strings.Cut(strings.TrimLeft(word, "-"), "=")
				if word[0] == '-' && name != "" && findFlag(slices.Concat(c.Flags, app.Flags), name) == nil {
					t.Errorf("the example of %v has the unknown flag %s", path, word)
				}
			}
		}
	})
	for path := range progressLabelByCommand {
		if found, _ := resolveCommand(app.Commands, strings.Fields(path)); strings.Join(found, " ") != path {
			t.Errorf("there is a progress label for %q, which is no command", path)
		}
	}
}
