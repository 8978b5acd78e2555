// Package workload has the operations that clients make while a cluster is attacked. A workload
// makes operations, records them, and names the checkers that judge them. One operation may need
// several requests. Then the last answer counts.
package workload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/jepsen/check"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// ClientFactory returns a client with the identity of a SPIFFE path. The client asks one peer, or any
// peer.
type ClientFactory func(path string, peer int, with ...func(*client.Config)) (*client.Client, error)

// Process is a client that makes one operation at a time.
type Process struct {
	ID, Peer  int
	Client    *client.Client // client of a superuser
	Random    *rand.Rand
	Recorder  *history.Recorder
	Workload  string
	OpTimeout time.Duration // limit for one operation; 0 selects the usual one
	Local     bool          // its reads have the level "index"
	Final     bool          // its reads come after the end of the last fault
	count     int
}

const (
	// defaultOpTimeout is the usual limit for one operation.
	defaultOpTimeout = 1500 * time.Millisecond
	// pauseAfterUnknown is the pause after an operation of unknown outcome. Each such operation doubles the
	// work of a checker. The pause keeps their number small while no peer answers.
	pauseAfterUnknown = 300 * time.Millisecond
)

// do makes an operation and records it.
func (p *Process) do(ctx context.Context, op history.Op, do func(context.Context, *history.Op) error) history.Op {
	op.Workload, op.Process, op.Peer, op.Final = p.Workload, p.ID, p.Peer, p.Final
	op.Local = p.Local && op.F == "read"
	limit := cmp.Or(p.OpTimeout, defaultOpTimeout)
	if p.Final {
		limit = 20 * time.Second
	}
	limited, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	op = p.Recorder.Do(op, func(op *history.Op) {
		err := do(limited, op)
		switch {
		case err == nil:
			op.Outcome = history.OK
		case secret.CodeOf(err) == secret.CodeOutcomeUnknown:
			op.Outcome, op.Error, op.Codes = history.Unknown, err.Error(), errorCodes(err)
		default:
			op.Outcome, op.Error, op.Codes = history.Failed, err.Error(), errorCodes(err)
		}
	})
	if op.Outcome == history.Unknown && !p.Final {
		wait.Sleep(ctx, pauseAfterUnknown)
	}
	return op
}

// errorCodes returns the codes of an error and of all its causes, because an operation of unknown
// outcome may have been refused in the end. A timeout of the client itself is not a refusal.
func errorCodes(err error) string {
	var list []string
	var e *secret.Error
	for cause := err; errors.As(cause, &e); cause = e.Cause {
		list = append(list, string(e.Code))
	}
	if len(list) == 0 && !errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, context.Canceled) {
		list = append(list, string(secret.CodeOf(err)))
	}
	return strings.Join(slices.Compact(list), " ")
}

// uniqueValue returns a value that no other operation uses.
func (p *Process) uniqueValue() string {
	p.count++
	return fmt.Sprintf("%d-%d", p.ID, p.count)
}

// Workload is one kind of load.
type Workload struct {
	Name string
	// Kinds are the kinds of operations that must have been answered. Otherwise the workload shows
	// nothing: see check.EnoughOps.
	Kinds []string
	// Final is the function of each process's last read, or "". Each peer must answer at least one
	// such read.
	Final string
	// PerPeer is the number of processes for each peer. The same number of processes may ask any
	// peer.
	PerPeer int
	// Setup runs once, before the processes start.
	Setup func(ctx context.Context, p *Process) error
	// New returns two functions of a process. It calls step again and again, and final at the end
	// for the last read.
	New   func(p *Process, clients ClientFactory) (step, final func(context.Context), err error)
	Check []check.Checker
	// Operators means that the checkers also get the operations of operators.
	Operators bool
}

// All returns the usual workloads, which can all run at the same time.
func All() []Workload {
	return []Workload{Registers(), Lists(), Sets(), Bank(), Deletions(), Creations(), Grants(), Watches(), Sessions()}
}

// finalReadCount is how many older keys a process reads at the end.
const finalReadCount = 40

// randomPastEpoch returns the number of a random past epoch, in about one of ten steps. A later fault or
// snapshot may have damaged the keys of that epoch, and reads of the newest keys would not show it.
// It is rare, so that histories stay short.
func (p *Process) randomPastEpoch(every time.Duration) (int, bool) {
	now := epoch(p.Recorder, every)
	if now == 0 || p.Random.IntN(10) > 0 {
		return 0, false
	}
	return p.Random.IntN(now), true
}

// sampleEpochs returns random numbers below n, spread over the whole range.
func (p *Process) sampleEpochs(n int) (list []int) {
	many := min(n, finalReadCount)
	for i := range many {
		from, to := n*i/many, n*(i+1)/many
		list = append(list, from+p.Random.IntN(to-from))
	}
	return list
}

// Find returns the workloads with the given names, or the usual ones without any name.
func Find(names ...string) (list []Workload, err error) {
	if len(names) == 0 {
		return All(), nil
	}
	all := append(All(), Restored())
	for _, name := range names {
		i := slices.IndexFunc(all, func(w Workload) bool { return w.Name == name })
		if i < 0 {
			return nil, fmt.Errorf("there is no workload %q", name)
		}
		list = append(list, all[i])
	}
	return list, nil
}

// epoch returns the number of the current period. Its keys are used only during that period, so no
// key has a long history.
func epoch(r *history.Recorder, every time.Duration) int { return int(r.Now() / every) }
