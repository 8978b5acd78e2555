package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/tests/jepsen/report"
)

// defect is a defect that planted/build puts into the programs, with the attack that must find it.
type defect struct {
	name             string // name of the patch
	nemesis          string
	violationPattern *regexp.Regexp // text that the violation must contain
	opTimeout        time.Duration  // limit for one operation in the run
}

// orderViolationPattern matches violations by answers that contradict each other.
var orderViolationPattern = regexp.MustCompile("linearizable|append-only|was not done")

// floodViolationPattern matches violations by honest requests that a flood kept out.
var floodViolationPattern = regexp.MustCompile("honest .* only .* were answered")

// defects lists all planted defects.
var defects = []defect{
	{"read-without-round", "partition-leader-learner", orderViolationPattern, 0},
	{"leader-unasked", "slow-clock-leader", orderViolationPattern, 0},
	{"verify-leader", "slow-clock-leader", orderViolationPattern, 0},
	{heartbeatFastPath, inProcess, regexp.MustCompile("lets entries be forged"), 0},
	{"cached-decision", "none", regexp.MustCompile("grants and revocations"), 0},
	{"older-policies", "none", regexp.MustCompile("grants and revocations"), 0},
	// Enough for a second attempt after an election.
	{"no-write-ids", "kill-leader", orderViolationPattern, 5 * time.Second},
	{"lost-write", "none", orderViolationPattern, 0},
	{"keys-stay", "seal", regexp.MustCompile("while the cluster was sealed"), 0},
	{"own-clock", "clock-jump", regexp.MustCompile("deleted before its deadline"), 0},
	{"refused-later", "freeze-asked", regexp.MustCompile("made later"), 0},
	{"no-fsync", "power-loss-all", regexp.MustCompile("sets: "), 0},
	{"names-believed", "archive-forged", regexp.MustCompile("a drill on"), 0},
	{"removal-unchecked", "former-member", regexp.MustCompile("answers Raft's messages of the removed"), 0},
	{"roster-shared", "former-member", regexp.MustCompile("gives its share to the removed"), 0},
	{"handshakes-kept", "flood", floodViolationPattern, 0},
	{"bodies-hold-places", "flood", floodViolationPattern, 0},
	{"committed-deleted", "disk-forged", regexp.MustCompile("follows the forged leader"), 0},
}

const heartbeatFastPath = "heartbeat-fast-path"

// inProcess selects package forged instead of a nemesis. It attacks the product's transport without
// a cluster of processes.
const inProcess = "-forged"

// maxRunsPerDefect is the number of runs in which a defect must be found. Each run meets other interleavings,
// by chance.
const maxRunsPerDefect = 8

// mustFail runs the builds with a defect, which are in directories below binaries. It fails unless
// each defect is found, with the expected violation.
func mustFail(ctx context.Context, only string, seed uint64, common RunSpec, binaries, out string) int {
	list := defects
	if only != "" {
		list = nil
		for _, name := range strings.Split(only, ",") {
			i := slices.IndexFunc(defects, func(d defect) bool { return d.name == name })
			if i < 0 {
				fmt.Fprintf(os.Stderr, "there is no defect %q\n", name)
				return 3
			}
			list = append(list, defects[i])
		}
	}
	worst := 0
	for i, d := range list {
		caught := false
		if d.nemesis == inProcess {
			said, err := runForgedSuite(ctx, filepath.Join(binaries, d.name), out)
			if err != nil {
				fmt.Fprintf(os.Stderr, "%s: %v\n%s", d.name, err, said)
				return 3
			}
			if !d.violationPattern.MatchString(said) {
				worst = 1
			}
			fmt.Printf("%-20s %s\n", d.name, said)
			continue
		}
		for try := range maxRunsPerDefect {
			cell := common
			cell.Nemesis, cell.Seed, cell.Defect, cell.OpTimeout = d.nemesis, seed+
				uint64(i*maxRunsPerDefect+try), d.name, d.opTimeout
			r, err := execute(ctx, cell, filepath.Join(binaries, d.name), filepath.Join(out, "must-fail"))
			if err != nil {
				fmt.Fprintf(os.Stderr, "%s: %v\n", d.name, err)
				return 3
			}
			if err := r.Save(filepath.Join(out, "must-fail")); err != nil {
				fmt.Fprintln(os.Stderr, err)
				return 3
			}
			if caught = r.Verdict == report.Violated &&
				d.violationPattern.MatchString(strings.Join(r.Violations, "\n")); caught {
				fmt.Printf("%-20s caught by %s, seed %d, run %d: %.150s\n",
					d.name, cell.Nemesis, cell.Seed, try+1, r.Violations[0])
				break
			}
			fmt.Printf("%-20s not caught by %s, seed %d, run %d: %s %v %v\n",
				d.name, cell.Nemesis, cell.Seed, try+1, r.Verdict, r.Violations, r.Invalid)
		}
		if !caught {
			worst = 1
		}
	}
	return worst
}

// runForgedSuite runs the suite that was built with a defect, with the flag -forged. It returns the last
// line of the output, which has the violation. An error means that the suite did not run.
func runForgedSuite(ctx context.Context, binaries, out string) (said string, err error) {
	cmd := exec.CommandContext(ctx, filepath.Join(binaries, "jepsen"),
		"-forged", "-out", filepath.Join(out, "must-fail"))
	raw, err := cmd.CombinedOutput()
	if exit := (*exec.ExitError)(nil); errors.As(err, &exit) && exit.ExitCode() <= 1 {
		err = nil
	}
	lines := strings.Split(strings.TrimSpace(string(raw)), "\n")
	return lines[len(lines)-1], err
}
