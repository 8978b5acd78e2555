package cli

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli/internal/devcluster"
)

func runDevDemo(c *cli.Context, o devcluster.Options) (err error) {
	if o.PeerCount != 0 && o.PeerCount < 3 {
		return usageErrorf("the demo requires at least 3 peers, because it kills the leader")
	}
	if !c.IsSet("base-port") {
		// allows another cluster to run at the same time
		o.BasePort, o.IsBasePortTemporary = devcluster.PickFreePorts, true
	}
	if !c.IsSet("dir") {
		var scratch string
		scratch, err = os.MkdirTemp("", "spike-demo-")
		if err != nil {
			return err
		}
		o.Dir = filepath.Join(scratch, "spike")
		defer func() {
			if err == nil || c.Context.Err() != nil { // after a failure, keep the files for inspection
				os.RemoveAll(scratch)
			}
		}()
	}
	var steps []tourStep
	t := &demoTour{reportStep: func(s tourStep) {
		s.Seconds = s.duration.Seconds()
		steps = append(steps, s)
		if c.String("format") == "table" {
			printTourStep(c.App.Writer, "✓", s)
		}
	}}
	begin := time.Now()
	t.cluster, err = devcluster.Open(c.Context, o)
	if err != nil {
		return err
	}
	printDevWarnings(o.Logf, o.Dir)
	err = t.run(c.Context, begin, c.Duration("wait"))
	stopping := time.Now()
	if stopped := t.cluster.Close(notifyOnNextInterrupt()); err == nil {
		if err = stopped; err == nil {
			t.reportStep(tourStep{Description: "everything is stopped again", duration: time.Since(stopping)})
		}
	}
	if err != nil {
		if c.Context.Err() != nil {
			return usageErrorf("the demo was interrupted; everything is stopped")
		}
		return fmt.Errorf("the demo failed: %w\n  everything is stopped; data and logs are in %s", err, o.Dir)
	}
	return printResult(c, map[string]any{"steps": steps}, func(io.Writer) {})
}

// printTourStep prints a sentence, and its duration in a column on the right.
func printTourStep(w io.Writer, mark string, s tourStep) {
	const width = 100
	took := s.duration.Round(time.Millisecond).String()
	if s.duration >= time.Second {
		took = fmt.Sprintf("%.1fs", s.duration.Seconds())
	}
	space := max(2, width-utf8.RuneCountInString(s.Description)-len(took))
	fmt.Fprintf(w, "%s %s%s%s\n", mark, s.Description, strings.Repeat(" ", space), took)
}
