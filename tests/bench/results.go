package main

import (
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"html/template"
	"os"
	"slices"
	"strings"
	"time"
)

// results is what a run found.
type results struct {
	When   time.Time `json:"when"`
	Rows   []row     `json:"rows"`
	Series []series  `json:"series"`
}

// row is one line of the table.
type row struct {
	What  string  `json:"what"`
	Value float64 `json:"value"`
	Unit  string  `json:"unit"`
	// Aim is what we want to reach. Most means that Value should be no more than that, not less.
	Aim  float64 `json:"aim,omitempty"`
	Most bool    `json:"most,omitempty"`
}

// series has one figure of each round.
type series struct {
	Name   string    `json:"name"`
	Unit   string    `json:"unit"`
	Values []float64 `json:"values"`
}

func (r *results) add(what string, value float64, unit string) {
	r.Rows = append(r.Rows, row{What: what, Value: value, Unit: unit})
}

func (r *results) addWithMax(what string, value float64, unit string, aim float64) {
	r.Rows = append(r.Rows, row{what, value, unit, aim, true})
}

func (r *results) addWithMin(what string, value float64, unit string, aim float64) {
	r.Rows = append(r.Rows, row{what, value, unit, aim, false})
}

// Target returns the aim of a row in words.
func (r row) Target() string {
	switch {
	case r.Aim == 0 && r.Most:
		return "0"
	case r.Aim == 0:
		return ""
	case r.Most:
		return "≤ " + formatValue(r.Aim)
	}
	return "≥ " + formatValue(r.Aim)
}

// missedTargets returns an error that names the rows which miss their aim.
func (r *results) missedTargets() (err error) {
	for _, row := range r.Rows {
		if row.Most && row.Value > row.Aim || !row.Most && row.Aim != 0 && row.Value < row.Aim {
			err = errors.Join(err, fmt.Errorf("%s: %s, and not %s", row.What, row.Figure(), row.Target()))
		}
	}
	return err
}

// Figure returns the value with its unit.
func (r row) Figure() string { return strings.TrimSpace(formatValue(r.Value) + " " + r.Unit) }

func formatValue(v float64) string {
	if v >= 100 {
		return fmt.Sprintf("%.0f", v)
	}
	return fmt.Sprintf("%.3g", v)
}

// table returns the rows as Markdown.
func (r *results) table() string {
	var b strings.Builder
	b.WriteString("| what | measured | aim |\n|---|---|---|\n")
	for _, row := range r.Rows {
		fmt.Fprintf(&b, "| %s | %s | %s |\n", row.What, row.Figure(), row.Target())
	}
	return b.String()
}

//go:embed page.html
var page string

// Points returns the series as the points of a line in a picture of 100 by 40.
func (s series) Points() string {
	var b strings.Builder
	for i, v := range s.Values {
		fmt.Fprintf(&b, "%.1f,%.1f ", 100*float64(i)/float64(max(1, len(s.Values)-1)), 40-38*v/slices.Max(s.Values))
	}
	return b.String()
}

// Range returns the least and the greatest figure of the series.
func (s series) Range() string {
	return formatValue(slices.Min(s.Values)) + " to " + formatValue(slices.Max(s.Values)) + " " + s.Unit
}

// write writes NAME.json and NAME.html.
func (r *results) write(name string) error {
	raw, err := json.MarshalIndent(r, "", "\t")
	if err != nil {
		return err
	}
	if err := os.WriteFile(name+".json", append(raw, '\n'), 0o644); err != nil {
		return err
	}
	var b strings.Builder
	if err := template.Must(template.New("").Parse(page)).Execute(&b, r); err != nil {
		return err
	}
	return os.WriteFile(name+".html", []byte(b.String()), 0o644)
}

func median(values []float64) float64 {
	values = slices.Sorted(slices.Values(values))
	return values[len(values)/2]
}
