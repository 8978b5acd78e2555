package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli/internal/jsonyaml"
)

func checkOutputFormat(c *cli.Context) error {
	switch c.String("format") {
	case "table", "json", "yaml":
		return nil
	}
	return usageErrorf("--format %q is not one of table, json, yaml", c.String("format"))
}

// printResult prints value in the selected format. table prints it for people.
func printResult(c *cli.Context, value any, table func(io.Writer)) error {
	switch c.String("format") {
	case "json":
		return printJSON(c.App.Writer, value)
	case "yaml":
		return printYAML(c.App.Writer, value)
	}
	table(c.App.Writer)
	return nil
}

func printJSON(w io.Writer, value any) error {
	encoder := json.NewEncoder(w)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", "  ")
	return encoder.Encode(value)
}

// printYAML prints the same document as printJSON. Fields have the same names and the same
// order.
func printYAML(w io.Writer, value any) error {
	document, err := jsonyaml.Marshal(value)
	if err != nil {
		return err
	}
	_, err = w.Write(document)
	return err
}

// printTable writes rows in columns.
func printTable(w io.Writer, rows ...[]string) {
	var b bytes.Buffer
	t := tabwriter.NewWriter(&b, 0, 4, 2, ' ', 0)
	for _, row := range rows {
		fmt.Fprintln(t, strings.Join(row, "\t"))
	}
	t.Flush()
	for line := range strings.Lines(b.String()) {
		fmt.Fprintln(w, strings.TrimRight(line, " \n"))
	}
}

func formatTime(t time.Time) string {
	if t.IsZero() {
		return "-"
	}
	return t.UTC().Format("2006-01-02 15:04:05Z")
}

func formatBytes(n uint64) string {
	switch {
	case n >= 1<<30:
		return fmt.Sprintf("%.1f GiB", float64(n)/(1<<30))
	case n >= 1<<20:
		return fmt.Sprintf("%.1f MiB", float64(n)/(1<<20))
	case n >= 1<<10:
		return fmt.Sprintf("%.1f KiB", float64(n)/(1<<10))
	}
	return fmt.Sprintf("%d B", n)
}
