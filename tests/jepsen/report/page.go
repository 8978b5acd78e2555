package report

import (
	"bytes"
	_ "embed"
	"fmt"
	"html/template"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// page returns the report as one HTML file, which loads nothing else.
func (r *Run) page() ([]byte, error) {
	var b bytes.Buffer
	shown := min(12, len(r.Violations))
	err := pageTemplate.Execute(&b, map[string]any{
		"Run":       r,
		"First":     r.Violations[:shown],
		"More":      r.Violations[shown:],
		"Charts":    r.charts(),
		"Workloads": r.workloads(),
	})
	return b.Bytes(), err
}

const (
	chartWidth  = 960.0
	chartHeight = 90.0
	slot        = 250 * time.Millisecond
)

type chart struct {
	Title string
	SVG   template.HTML
}

// charts returns the throughput and the latency of each peer over time, with the faults in the
// background.
func (r *Run) charts() (list []chart) {
	slots := int(r.Length/slot) + 1
	for peer := history.AnyPeer; peer < r.Peers; peer++ {
		ok, bad := make([]float64, slots), make([]float64, slots)
		latencies := make([][]time.Duration, slots)
		for _, op := range r.Ops {
			at := int(op.Call / slot)
			if op.Peer != peer || op.Final || at >= slots {
				continue
			}
			if op.Outcome == history.OK {
				ok[at]++
				latencies[at] = append(latencies[at], op.Return-op.Call)
			} else {
				bad[at]++
			}
		}
		slow := make([]float64, slots)
		for i, l := range latencies {
			if len(l) > 0 {
				slices.Sort(l)
				slow[i] = math.Log10(1 + float64(l[len(l)*99/100])/float64(time.Millisecond))
			}
		}
		title := "clients that ask any peer"
		if peer != history.AnyPeer {
			title = fmt.Sprintf("clients of nexus-%d alone", peer+1)
		}
		list = append(list, chart{title, r.draw(ok, bad, slow)})
	}
	return list
}

func (r *Run) draw(ok, bad, slow []float64) template.HTML {
	var b strings.Builder
	x := func(at time.Duration) float64 {
		return chartWidth * min(1, float64(at)/float64(max(r.Length, 1)))
	}
	fmt.Fprintf(&b, `<svg viewBox="0 0 %.0f %.0f" role="img">`, chartWidth, chartHeight)
	for _, f := range r.Faults {
		fmt.Fprintf(&b, `<rect class="fault" x="%.1f" width="%.1f" y="0" height="%.0f"><title>%s</title></rect>`,
			x(f.Begin), max(2, x(f.End)-x(f.Begin)), chartHeight, template.HTMLEscapeString(f.What))
		fmt.Fprintf(&b, `<rect class="healing" x="%.1f" width="%.1f" y="0" height="%.0f"/>`,
			x(f.End), max(0, x(f.Recovered)-x(f.End)), chartHeight)
	}
	line := func(class string, values []float64, top float64) {
		if top == 0 {
			return
		}
		fmt.Fprintf(&b, `<polyline class="%s" points="`, class)
		for i, v := range values {
			fmt.Fprintf(&b, "%.1f,%.1f ", x(time.Duration(i)*slot), chartHeight-(chartHeight-4)*min(1, v/top))
		}
		b.WriteString(`"/>`)
	}
	top := max(slices.Max(ok), slices.Max(bad))
	line("ok", ok, top)
	line("bad", bad, top)
	line("slow", slow, 4) // the scale ends at 10 s
	fmt.Fprintf(&b, `<text x="4" y="12">%.0f operations/s</text></svg>`, top*float64(time.Second)/float64(slot))
	return template.HTML(b.String()) // has only numbers and escaped text
}

type workloadRow struct {
	Name                string
	OK, Failed, Unknown int
}

func (r *Run) workloads() (rows []workloadRow) {
	at := map[string]int{}
	for _, op := range r.Ops {
		i, there := at[op.Workload]
		if !there {
			i = len(rows)
			at[op.Workload] = i
			rows = append(rows, workloadRow{Name: op.Workload})
		}
		switch op.Outcome {
		case history.OK:
			rows[i].OK++
		case history.Failed:
			rows[i].Failed++
		default:
			rows[i].Unknown++
		}
	}
	return rows
}

var pageTemplate = template.Must(template.New("").Parse(pageHTML))

//go:embed page.html
var pageHTML string
