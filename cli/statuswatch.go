package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/wait"
)

// watchStatus prints the status repeatedly until it is interrupted. Errors are printed and do
// not end it, because users watch the status while peers are down.
func watchStatus(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	interval := c.Duration("interval")
	if interval <= 0 {
		return usageErrorf("--interval %s must be a positive duration", interval)
	}
	timeout := c.Duration("timeout")
	if !c.IsSet("timeout") {
		timeout, _ = time.ParseDuration(statusTimeout)
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	screen := isTerminal(c.App.Writer)
	for {
		bounded, cancel := context.WithTimeout(ctx, timeout)
		status, err := cl.Status(bounded)
		cancel()
		if ctx.Err() != nil {
			return nil
		}
		if err == nil {
			err = markLocalError(drawStatus(c, screen, status))
		} else {
			err = drawStatusError(c, screen, err)
		}
		if err != nil {
			return err
		}
		if !wait.Sleep(ctx, interval) {
			return nil
		}
	}
}

// drawStatus writes one status in a single write. On a terminal it replaces the previous one, and
// otherwise follows it.
func drawStatus(c *cli.Context, fullScreen bool, status types.Status) error {
	var look bytes.Buffer
	switch c.String("format") {
	case "json":
		encoder := json.NewEncoder(&look)
		encoder.SetEscapeHTML(false)
		if err := encoder.Encode(status); err != nil {
			return err
		}
	case "yaml":
		look.WriteString("---\n")
		if err := printYAML(&look, status); err != nil {
			return err
		}
	default:
		fmt.Fprintf(&look, "%s\n\n", formatTime(time.Now()))
		printStatus(&look, status)
		return drawScreen(c.App.Writer, fullScreen, look.String())
	}
	_, err := look.WriteTo(c.App.Writer)
	return err
}

// drawStatusError reports a failed request: on the page, or on standard error.
func drawStatusError(c *cli.Context, fullScreen bool, cause error) error {
	text := fmt.Sprintf("%s\n\nno peer responds: %v\n", formatTime(time.Now()), cause)
	if fullScreen && c.String("format") == "table" {
		return markLocalError(drawScreen(c.App.Writer, fullScreen, text))
	}
	_, err := io.WriteString(c.App.ErrWriter, text)
	return markLocalError(err)
}

// drawScreen writes text to w. On a terminal, it replaces what is there, and cuts off what has no room.
func drawScreen(w io.Writer, fullScreen bool, text string) error {
	if !fullScreen {
		_, err := io.WriteString(w, text+"\n")
		return err
	}
	width, height := terminalSize(w)
	lines := strings.Split(strings.TrimSuffix(escapeControlChars(text), "\n"), "\n")
	if more := len(lines) - (height - 1); more > 0 {
		lines = append(lines[:height-2], fmt.Sprintf("%s more: 'spikectl status' shows all", pluralize(more+1, "line")))
	}
	var out strings.Builder
	out.WriteString("\x1b[H") // to the top
	for _, line := range lines {
		if letters := []rune(line); len(letters) > width {
			line = string(letters[:width-1]) + "…"
		}
		out.WriteString(colorizeStatusLine(line) + "\x1b[K\n") // clears the rest of the line
	}
	out.WriteString("\x1b[J") // clears all lines below
	return writeUnescaped(w, out.String())
}

// colorizeStatusLine returns the line in green if it says that the cluster serves, and in red if it reports
// trouble.
func colorizeStatusLine(line string) string {
	color := ""
	switch {
	case os.Getenv("NO_COLOR") != "":
	case strings.HasPrefix(line, "Cluster ") && strings.Contains(line, ": serving"):
		color = "32"
	case strings.HasPrefix(line, "Cluster "), strings.HasPrefix(line, "ALARM "),
		strings.HasPrefix(line, "no peer responds"), strings.Contains(line, " unreachable "):
		color = "31"
	}
	if color == "" {
		return line
	}
	return "\x1b[" + color + "m" + line + "\x1b[m"
}
