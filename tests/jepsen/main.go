// Command jepsen attacks clusters of the real programs, and checks the answers that clients got:
// see README.md.
//
// Exit codes:
//
//   - 0: every run passed.
//   - 1: a run found a violation.
//   - 2: a run was invalid, because its faults had no effect, or because too few operations were
//     answered.
//   - 3: the suite itself failed.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"os/signal"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/tests/jepsen/forged"
	"github.com/spike-ha/spike-ha/tests/jepsen/nemesis"
	"github.com/spike-ha/spike-ha/tests/jepsen/report"
)

// smokeNemeses lists the nemeses of the short tier.
var smokeNemeses = []string{
	"partition-leader-learner",
	"partition-mute-leader", "kill-leader", "kill-all", "freeze-leader", "freeze-asked", "transfer-storm",
	"keepers-lost", "seal",
}

func main() { os.Exit(attackAll()) }

func attackAll() int {
	var (
		s    suite
		tier = flag.String("tier",
			"smoke",
			"`smoke` (5 minutes), full (every nemesis) or soak (two harms at a time, drawn, until -for is over)")
		nemeses = flag.String("nemesis",
			"", "`NAMES` of nemeses to run instead of a tier's, separated by commas; a+b does b on top of a")
		number    = flag.Int("row", 0, "`NUMBER` of a row to run instead of a tier")
		workloads = flag.String("workload", "", "`NAMES` of workloads; all when empty")
		soak      = flag.Duration("for", time.Hour, "how long a soak goes on")
		mustfail  = flag.Bool("must-fail", false,
			"run programs with defects on purpose (-binaries built by planted/build), and fail unless each is caught")
		defects = flag.String("defects", "", "`NAMES` of defects for -must-fail; all when empty")
		entries = flag.Bool("forged", false, "attack Raft alone, in this process: see package forged")
		tries   = flag.Int("tries", 300, "how many times -forged tries to catch the library's handler of heartbeats")
		procs   = flag.Bool("processes", false,
			"-forged attacks clusters of the real programs, which may have one of -defects")
		scenario = flag.String("scenario", "", "the `SCENARIO` of -processes, S1 or U1; both when empty")
		list     = flag.Bool("list", false, "list the nemeses")
		listRows = flag.Bool("rows", false, "list the rows, as Markdown")
	)
	s.declareFlags()
	flag.Parse()
	switch {
	case *list:
		for _, n := range nemesis.All() {
			fmt.Printf("%-26s %s\n", n.Name, n.About)
		}
		return 0
	case *listRows:
		fmt.Print(table())
		return 0
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := os.MkdirAll(filepath.Join(s.out, "must-fail"), 0o755); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 3
	}
	if err := s.chooseSeed(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 3
	}
	s.commonSpec.Voters, s.commonSpec.Learners, s.commonSpec.Keepers = 3, 1, 3
	if *workloads != "" {
		s.commonSpec.Workloads = strings.Split(*workloads, ",")
	}
	switch {
	case *entries && *procs:
		return forgeProcesses(ctx, forged.Scenario(*scenario), *tries, s.resume, *defects, s.binaries, s.out)
	case *entries:
		return forge(ctx, *tries, s.resume, s.out)
	case *mustfail:
		return mustFail(ctx, *defects, s.seed, s.commonSpec, s.binaries, s.out)
	}
	fmt.Printf("build %s, seed %d; %s\n", version.Release, s.seed, s.commonSpec.config())
	switch {
	case *nemeses != "":
		s.runNemeses(ctx, strings.Split(*nemeses, ","))
	case *number != 0:
		i := slices.IndexFunc(rows, func(r row) bool { return r.number == *number })
		if i < 0 {
			fmt.Fprintf(os.Stderr, "there is no row %d; -rows lists them\n", *number)
			return 3
		}
		s.runNemeses(ctx, rows[i].nemeses)
		s.runEndToEndTests(ctx, rows[i].tests)
	case *tier == "smoke":
		s.runNemeses(ctx, smokeNemeses)
	case *tier == "full":
		s.runNemeses(ctx, allRowNemeses()) // "make test-slow" runs the end-to-end tests of the rows
	default:
		s.soak(ctx, *soak)
	}
	fmt.Print(report.Table(s.runs))
	if ctx.Err() != nil {
		fmt.Fprintln(os.Stderr, "interrupted: -resume goes on")
		return 3
	}
	return s.exitCode()
}

// declareFlags declares the flags that set the fields of s.
func (s *suite) declareFlags() {
	flag.Uint64Var(&s.seed, "seed", 0, "`SEED` of everything that is drawn; 0 draws one")
	flag.DurationVar(&s.commonSpec.Duration, "length", 20*time.Second, "how long each run is attacked")
	flag.IntVar(&s.parallelism, "at-once", 1, "how many runs go on side by side")
	flag.DurationVar(&s.commonSpec.OpInterval, "pace", 8*time.Millisecond,
		"pause of each of the clients between two operations")
	flag.BoolVar(&s.commonSpec.Namespaces, "namespaces", false,
		"give each process a network of its own, instead of a proxy to the others; needs root, ip, tc and nft")
	flag.StringVar(&s.out, "out", "jepsen-results",
		"`DIRECTORY` for reports and, of runs that did not pass, data, logs and history")
	flag.StringVar(&s.binaries, "binaries", "bin", "`DIRECTORY` of nexus and keeper")
	flag.BoolVar(&s.resume, "resume", false,
		"go on with what -out has of this build: with its seed, and without the runs that have a verdict")
}

// suite runs runs in order, and several of them in parallel.
type suite struct {
	commonSpec    RunSpec // settings that all runs share
	seed          uint64
	binaries, out string
	resume        bool
	parallelism   int // number of runs that run in parallel

	mu     sync.Mutex // guards the fields below
	runs   []*report.Run
	failed int // number of runs that the suite could not make
}

// chooseSeed chooses the seed. With resume, it takes the seed of the earlier runs.
func (s *suite) chooseSeed() error {
	file := filepath.Join(s.out, "seed")
	if raw, err := os.ReadFile(file); s.seed == 0 && s.resume && err == nil {
		if s.seed, err = strconv.ParseUint(strings.TrimSpace(string(raw)), 10, 64); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
	}
	if s.seed == 0 {
		s.seed = 1 + rand.Uint64N(1<<32)
	}
	return os.WriteFile(file, fmt.Appendln(nil, s.seed), 0o644)
}

// exitCode returns the exit code.
func (s *suite) exitCode() int {
	has := func(v report.Verdict) bool {
		return slices.ContainsFunc(s.runs, func(r *report.Run) bool { return r.Verdict == v })
	}
	switch {
	case s.failed > 0:
		return 3
	case has(report.Violated):
		return 1
	case has(report.Invalid):
		return 2
	}
	return 0
}

// runNemeses attacks with each nemesis. Those that need the machine alone come last, so that none of them
// waits for a long run of another.
func (s *suite) runNemeses(ctx context.Context, names []string) {
	var wait sync.WaitGroup
	places := make(chan struct{}, s.parallelism)
	for i, name := range names {
		if needsExclusiveMachine(name) {
			continue
		}
		places <- struct{}{}
		if ctx.Err() != nil {
			break
		}
		wait.Go(func() {
			s.run(ctx, name, s.seed+uint64(i))
			<-places
		})
	}
	wait.Wait()
	for i, name := range names {
		if needsExclusiveMachine(name) && ctx.Err() == nil {
			s.run(ctx, name, s.seed+uint64(i))
		}
	}
}

// needsExclusiveMachine reports whether no other run may share the machine with this nemesis.
func needsExclusiveMachine(name string) bool {
	n, err := nemesis.Find(name, false)
	return err == nil && n.Exclusive
}

// runEndToEndTests runs end-to-end tests. Each of them is a run of its own.
func (s *suite) runEndToEndTests(ctx context.Context, list []string) {
	for _, line := range list {
		pkg, name, _ := strings.Cut(line, " ")
		r := s.previousReport(name, "")
		if r == nil {
			r = &report.Run{Name: name, Nemesis: name, Build: version.Release, When: time.Now().UTC()}
			out, err := exec.CommandContext(ctx,
				"go", "-C", "tests", "test", "-v", "-count", "1", "-timeout", "10m", "-run", "^"+name+"$",
				path.Join("github.com/spike-ha/spike-ha", pkg)).CombinedOutput()
			if ctx.Err() != nil {
				return
			}
			r.Length = time.Since(r.When)
			if err == nil &&
				(!bytes.Contains(out, []byte("--- PASS: "+name+" ")) || bytes.Contains(out, []byte("--- SKIP: "))) {
				err = errors.New("the test did not run, or skipped a part")
			}
			if err != nil {
				r.Violations = []string{fmt.Sprintf("%v; %s", err, filepath.Join(s.out, name+".log"))}
				_ = os.WriteFile(filepath.Join(s.out, name+".log"), out, 0o644)
			}
			r.Decide()
			fmt.Printf("%-36s %-8s end-to-end test, %3.0f s\n", name, r.Verdict, r.Length.Seconds())
			if err := r.Save(s.out); err != nil {
				fmt.Fprintln(os.Stderr, err)
			}
		}
		s.add(r)
	}
}

// soak attacks with random pairs of nemeses until the total time has reached long. The total
// includes the runs of an earlier start when it resumes.
func (s *suite) soak(ctx context.Context, long time.Duration) {
	var all []string
	for _, n := range nemesis.All() {
		if n.Name != "none" && !(n.NeedsRoot && os.Geteuid() != 0) {
			all = append(all, n.Name)
		}
	}
	draw := rand.New(rand.NewPCG(s.seed, 7))
	var done time.Duration
	s.commonSpec.RandomPair = true
	for i := uint64(0); done < long && ctx.Err() == nil && s.failed < 5; i++ {
		r := s.run(ctx, all[draw.IntN(len(all))]+"+"+all[draw.IntN(len(all))], s.seed+i)
		if r != nil {
			done += r.Length
		}
	}
	fmt.Printf("\nattacked for %s\n", done.Round(time.Second))
}

// run runs a run, or returns the report of an earlier run. It returns nil when the run could not
// be run.
func (s *suite) run(ctx context.Context, name string, seed uint64) *report.Run {
	cell := s.commonSpec
	cell.Nemesis, cell.Seed = name, seed
	if r := s.previousReport(cell.Name(), cell.config()); r != nil {
		s.add(r)
		return r
	}
	r, err := execute(ctx, cell, s.binaries, s.out)
	if ctx.Err() != nil {
		return nil // the run was interrupted, so its result means nothing
	}
	if err == nil {
		fmt.Print(r.Text())
		err = r.Save(s.out)
	}
	if err != nil {
		fmt.Printf("%-36s could not be run: %v\n", cell.Name(), err)
		s.mu.Lock()
		defer s.mu.Unlock()
		s.failed++
		return nil
	}
	s.add(r)
	return r
}

func (s *suite) add(r *report.Run) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.runs = append(s.runs, r)
}

// previousReport returns the report of the same run of this build, if the suite resumes and that run has a
// verdict. It also returns a violation, because a violation must be investigated, not repeated.
func (s *suite) previousReport(name, config string) *report.Run {
	var r report.Run
	b, err := os.ReadFile(filepath.Join(s.out, name+".json"))
	if !s.resume || err != nil || json.Unmarshal(b, &r) != nil || r.Build != version.Release || r.Config != config ||
		r.Verdict == report.Invalid {
		return nil
	}
	return &r
}
