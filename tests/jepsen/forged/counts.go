package forged

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
)

// Count holds the results of one scenario with one handler.
type Count struct {
	Scenario     Scenario         `json:"scenario"`
	Handler      HeartbeatHandler `json:"handler"`
	Tries        int              `json:"tries"`
	Inconclusive int              `json:"void"`   // tries that mean nothing; Tries does not include them
	Caught       int              `json:"caught"` // tries with a violation
	Kinds        map[string]int   `json:"kinds,omitempty"`
	First        []string         `json:"first,omitempty"` // violations of the first try that found any
}

// Counts holds all results. They are kept in a file, so that a long run can resume.
type Counts struct {
	Build  string   `json:"build"`
	List   []*Count `json:"counts"`
	Stalls []Stalls `json:"stalls"`

	file string
	mu   sync.Mutex // guards the elements of List while tries run
}

// Open returns the results in the file when it resumes and they belong to the same build. Otherwise
// it begins again.
func Open(file, build string, resume bool) (*Counts, error) {
	c := &Counts{}
	raw, err := os.ReadFile(file)
	if resume && err == nil {
		err = json.Unmarshal(raw, c)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	if c.Build != build {
		c = &Counts{Build: build}
	}
	c.file = file
	return c, nil
}

func (c *Counts) save() error {
	raw, err := json.MarshalIndent(c, "", "\t")
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(c.file), 0o755); err != nil {
		return err
	}
	if err := os.WriteFile(c.file+".new", raw, 0o644); err != nil {
		return err
	}
	return os.Rename(c.file+".new", c.file) // replaces the file at once
}

// Of returns the count of a scenario with a handler.
func (c *Counts) Of(s Scenario, h HeartbeatHandler) *Count {
	for _, n := range c.List {
		if n.Scenario == s && n.Handler == h {
			return n
		}
	}
	n := &Count{Scenario: s, Handler: h, Kinds: map[string]int{}}
	c.List = append(c.List, n)
	return n
}

// minViolations is how many violations the library's handler must cause. triesMultiplier is how many tries the
// product's handler gets for each try of the library's.
const (
	minViolations   = 5
	triesMultiplier = 10
)

// Run makes tries of both scenarios. The library's handler gets tries until it has caused enough
// violations, or has had all its tries. Then the product's handler gets ten times as many. Finally,
// the disks of the followers stall under each handler.
func (c *Counts) Run(ctx context.Context, tries, parallel int) error {
	for _, s := range []Scenario{Frozen, Stalled} {
		stock := c.Of(s, LibraryHandler)
		if err := c.runTries(ctx, stock, parallel, func() bool {
			return stock.Caught >= minViolations || stock.Tries >= tries
		}); err != nil {
			return err
		}
		ours := c.Of(s, ProductHandler)
		if err := c.runTries(ctx, ours, parallel, func() bool {
			return ours.Caught > 0 || ours.Tries >= triesMultiplier*stock.Tries
		}); err != nil {
			return err
		}
		if ours.Caught > 0 {
			return nil // further tries would show nothing new
		}
	}
	if len(c.Stalls) > 0 {
		return nil
	}
	var stalls []Stalls
	for _, s := range stallSettings {
		for _, h := range []HeartbeatHandler{LibraryHandler, ProductHandler, MainLoopHandler} {
			result, err := runStallScenario(ctx, h, s, 21*time.Second)
			if err != nil {
				return err
			}
			stalls = append(stalls, result)
		}
	}
	c.Stalls = stalls
	return c.save()
}

// runTries makes tries until done returns true. It returns an error when most tries are void.
func (c *Counts) runTries(ctx context.Context, n *Count, parallel int, done func() bool) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var wait sync.WaitGroup
	for range parallel {
		wait.Go(func() {
			for {
				c.mu.Lock()
				over := done() || ctx.Err() != nil
				c.mu.Unlock()
				if over {
					return
				}
				violations, err := Try(ctx, n.Scenario, n.Handler)
				if ctx.Err() != nil {
					return
				}
				if err := c.Record(n, violations, err); err != nil {
					cancel(err)
				}
			}
		})
	}
	wait.Wait()
	return context.Cause(ctx)
}

// Record counts a try, and saves the file.
func (c *Counts) Record(n *Count, violations []string, err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case errors.Is(err, ErrInconclusive):
		if n.Inconclusive++; n.Inconclusive > 50+3*n.Tries {
			return fmt.Errorf("%s with %s: most tries do not bring it about, the last because %w",
				n.Scenario, n.Handler, err)
		}
	case err != nil:
		return err
	default:
		n.Tries++
	}
	if len(violations) > 0 {
		n.Caught++
		if n.First == nil {
			n.First = violations
		}
		for _, v := range violations {
			kind, _, _ := strings.Cut(v, ":")
			n.Kinds[kind]++
		}
	}
	return c.save()
}

// Verdict returns nil under three conditions. The library's handler caused a violation in each
// scenario. The product's handler caused none. And stalling disks cost the product no leader.
func (c *Counts) Verdict() error {
	var failed error
	for _, n := range c.List {
		switch {
		case n.Handler == ProductHandler && n.Caught > 0:
			failed = errors.Join(failed,
				fmt.Errorf("%s: the product's handler lets entries be forged: %d of %d tries",
					n.Scenario, n.Caught, n.Tries))
		case n.Handler == LibraryHandler && n.Caught == 0:
			failed = errors.Join(failed,
				fmt.Errorf("%s: %d tries did not catch the library's handler: the reproducer cannot fail",
					n.Scenario, n.Tries))
		}
	}
	for _, s := range c.Stalls {
		if s.Handler == ProductHandler && s.Changes > 0 {
			failed = errors.Join(failed, fmt.Errorf("stalling disks of followers cost %d leaders", s.Changes))
		}
	}
	return failed
}

// Table returns the results as Markdown.
func (c *Counts) Table() string {
	var b strings.Builder
	b.WriteString("| Scenario | Handler | Tries | Caught | What |\n|---|---|---|---|---|\n")
	for _, n := range c.List {
		var kinds []string
		for _, k := range slices.Sorted(maps.Keys(n.Kinds)) {
			kinds = append(kinds, fmt.Sprintf("%s: %d", k, n.Kinds[k]))
		}
		fmt.Fprintf(&b, "| %s | %s | %d | %d (%.1f %%) | %s |\n", n.Scenario, n.Handler, n.Tries, n.Caught,
			100*float64(n.Caught)/float64(max(n.Tries, 1)), strings.Join(kinds, "; "))
	}
	b.WriteString(
		"\n| Disks of both followers hang every 5 s | Handler | Leader changes | Writes/s |\n|---|---|---|---|\n")
	for _, s := range c.Stalls {
		fmt.Fprintf(&b, "| %s | %s | %d | %.0f |\n", s.Setting, s.Handler, s.Changes, s.Rate)
	}
	return b.String()
}
