// Package nemesis causes faults in a cluster, and undoes them. A nemesis names the peers that its
// fault must silence. So a run in which the fault had no effect is noticed.
package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// Target is the cluster that is attacked.
type Target struct {
	*harness.Cluster
	Operator      *client.Client // client that asks any peer
	Voters        int            // number of voters, which are the first peers; the others are learners
	Random        *rand.Rand
	Recorder      *history.Recorder // records the operations of operators that a checker needs
	LostAuditLogs map[int]bool      // peers whose audit logs were removed or damaged

	// Number of places used so far, for a nemesis that has a list of them.
	nextCase    int
	lastRestore struct{ from, at uint64 } // last restore, which removed all changes after from, up to at
}

// record makes an operation of an operator until it succeeds, and records each attempt.
func (t *Target) record(ctx context.Context, f string, do func(context.Context) error) error {
	return harness.Poll(ctx, func() (err error) { return t.attempt(ctx, f, do) })
}

// attempt makes an operation of an operator once, and records it.
func (t *Target) attempt(ctx context.Context, f string, do func(context.Context) error) (err error) {
	t.Recorder.Do(history.Op{Workload: OperatorWorkload, F: f, Peer: history.AnyPeer}, func(op *history.Op) {
		limit, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		if err = do(limit); err == nil {
			op.Outcome = history.OK
		} else {
			op.Outcome, op.Error = history.Unknown, err.Error()
		}
	})
	return err
}

// OperatorWorkload is the workload name of the operations that nemeses record.
const OperatorWorkload = "operator"

// Fault describes one fault that was caused.
type Fault struct {
	Description string
	// Silenced are peers that must answer no client, from shortly after the beginning until the end
	// of the fault. The run is invalid if one of them answers. Running are peers that must answer
	// meanwhile.
	Silenced, Running []int
	// MayDeny means that silenced peers may still deny requests. A repeated denial needs no disk,
	// because the audit log has the record of its series already.
	MayDeny bool
	// Excused are peers that may answer few requests during the fault.
	Excused []int
	// VerifyEffect, if set, is called after Undo. An error means that the fault had no effect, and makes the
	// run invalid.
	VerifyEffect func(context.Context) error
	// Check, if set, is called before Undo. An error is a violation.
	Check func(context.Context) error
	// Undo ends the fault.
	Undo func(context.Context) error
	// CheckAfter, if set, is called after the end of the fault, when every peer answers again. An error
	// is a violation.
	CheckAfter func(context.Context) error
}

// Nemesis causes one kind of fault.
type Nemesis struct {
	Name, About string
	// Inject causes the fault. When it returns an error and an Undo, a part of the fault was caused.
	Inject func(context.Context, *Target) (Fault, error)
	// MinDuration is the shortest duration of the fault. The default is a few seconds.
	MinDuration time.Duration
	// Faults is the number of faults in a run, however long they take. With 0, the length of the
	// run decides.
	Faults int
	// TermsPerFault is by how much Raft's term may grow during one fault. The default is 20.
	TermsPerFault int
	// Prepare, if set, changes the options of the cluster as the fault requires.
	Prepare func(*harness.Options)
	// NeedsRoot means that the nemesis needs root.
	NeedsRoot bool
	// Exclusive means that no other run may share the machine. One process carries the packets and serves
	// the disks of all runs. So other runs add to a delay, and stall disks that have no fault.
	Exclusive bool
	// Workloads are the only workloads that are possible during the fault. nil means all usual
	// ones.
	Workloads []string
}

// All returns the nemeses that can be combined with each other.
func All() []Nemesis {
	return slices.Concat([]Nemesis{
		{Name: "none", About: "no fault", Inject: func(context.Context, *Target) (Fault, error) {
			return Fault{Description: "nothing"}, nil
		}},
	}, partitionNemeses(), linkNemeses(), processNemeses(), operatorNemeses(), membershipNemeses(), keeperNemeses(),
		diskNemeses(), fileDamageNemeses(), failpointNemeses(), snapshotNemeses(), identityNemeses(),
		hostileClientNemeses(), archiveBackendNemeses(), forgeryNemeses(), limitNemeses(), idleClientNemeses())
}

// Find returns the nemesis with the given name. The name "a+b" means a, with b on top of it. drawn
// means that the pair was chosen at random. Then one of the two may keep the other from having an
// effect, and the combined effect is not known.
func Find(name string, drawn bool) (Nemesis, error) {
	first, second, both := strings.Cut(name, "+")
	for _, n := range slices.Concat(All(), clockRateNemeses(), clockJumpNemeses(), floodNemeses(), upgradeNemeses(),
		restoreNemeses(), formerMemberNemeses()) {
		if n.Name != first {
			continue
		}
		if !both {
			return n, nil
		}
		other, err := Find(second, drawn)
		if err != nil {
			return Nemesis{}, err
		}
		return overlap(n, other, drawn), nil
	}
	return Nemesis{}, fmt.Errorf("there is no nemesis %q", first)
}

// overlap returns a nemesis that causes fault a, and then fault b on top of it. Together they may
// cost the cluster its quorum, so no peer has to answer. In a drawn pair, b may have no target, for
// example no leader. Then only one of the two must have an effect.
func overlap(a, b Nemesis, drawn bool) Nemesis {
	return Nemesis{
		Name:          a.Name + "+" + b.Name,
		About:         a.About + "; and " + b.About,
		MinDuration:   max(a.MinDuration, b.MinDuration),
		Faults:        min(a.Faults, b.Faults),
		TermsPerFault: a.terms() + b.terms(),
		NeedsRoot:     a.NeedsRoot || b.NeedsRoot,
		Workloads:     slices.Concat(a.Workloads, b.Workloads),
		Exclusive:     a.Exclusive || b.Exclusive,
		Prepare: func(o *harness.Options) {
			for _, n := range []Nemesis{a, b} {
				if n.Prepare != nil {
					n.Prepare(o)
				}
			}
		},
		Inject: func(ctx context.Context, t *Target) (Fault, error) {
			lower, err := a.Inject(ctx, t)
			if err != nil {
				return lower, err
			}
			limit, cancel := context.WithTimeout(ctx, 8*time.Second)
			defer cancel()
			upper, err := b.Inject(limit, t)
			both := Fault{
				Description: lower.Description + "; " + upper.Description,
				Undo: func(ctx context.Context) error {
					// Both end in parallel, because one may need the end of the other.
					done := make(chan error)
					go func() { done <- upper.undo(ctx) }()
					return errors.Join(lower.undo(ctx), <-done)
				},
				VerifyEffect: func(ctx context.Context) error {
					return errors.Join(lower.verifyEffect(ctx), upper.verifyEffect(ctx))
				},
				CheckAfter: func(ctx context.Context) error {
					return errors.Join(lower.after(ctx), upper.after(ctx))
				},
			}
			silenced := slices.Concat(lower.Silenced, upper.Silenced)
			if !drawn {
				both.Silenced, both.MayDeny = silenced, lower.MayDeny || upper.MayDeny
				return both, err
			}
			both.Excused = silenced
			if err != nil {
				both.Description = lower.Description + "; not done: " + err.Error()
				undo := both.Undo
				both.Undo = func(ctx context.Context) error { return errors.Join(undo(ctx), t.Revive()) }
			}
			both.VerifyEffect = func(ctx context.Context) error {
				first, second := lower.verifyEffect(ctx), err
				if second == nil {
					second = upper.verifyEffect(ctx)
				}
				if first == nil || second == nil {
					return nil
				}
				return errors.Join(first, second)
			}
			return both, nil
		},
	}
}

func (n Nemesis) terms() int {
	if n.TermsPerFault == 0 {
		return 20
	}
	return n.TermsPerFault
}

// MaxTerms returns by how much the term may grow in a run with the given number of faults. Some
// growth is allowed without a fault, because the machine may be busy.
func (n Nemesis) MaxTerms(faults int) uint64 { return uint64((faults + 1) * n.terms()) }

func (h Fault) verifyEffect(ctx context.Context) error {
	if h.VerifyEffect == nil {
		return nil
	}
	return h.VerifyEffect(ctx)
}

func (h Fault) after(ctx context.Context) error {
	if h.CheckAfter == nil {
		return nil
	}
	return h.CheckAfter(ctx)
}

func (h Fault) undo(ctx context.Context) error {
	if h.Undo == nil {
		return nil
	}
	return h.Undo(ctx)
}

// Leader waits until a peer reports that it is the leader, and returns that peer.
func (t *Target) Leader(ctx context.Context) (leader int, err error) {
	err = harness.Poll(ctx, func() error {
		limit, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		s, err := t.Operator.Status(limit)
		if err != nil {
			return err
		}
		for i := range t.Peers() {
			for _, p := range s.Peers {
				if p.ID == s.Leader && p.ID == harness.PeerName(i) && p.Reachable && p.State == "leader" {
					leader = i
					return nil
				}
			}
		}
		return errors.New("nobody leads")
	})
	return leader, err
}

// withLeader returns a function that finds the leader, and then causes a fault with do.
func withLeader(
	do func(ctx context.Context, t *Target, leader int) (Fault, error),
) func(context.Context, *Target) (Fault, error) {
	return func(ctx context.Context, t *Target) (Fault, error) {
		leader, err := t.Leader(ctx)
		if err != nil {
			return Fault{}, err
		}
		return do(ctx, t, leader)
	}
}

// repeatUntilUndone returns a fault that repeats do until it is undone, and until do has succeeded least times. If
// that takes too long, the fault had no effect.
func (t *Target) repeatUntilUndone(
	what string, least int64, attempt time.Duration, do func(ctx context.Context, i int) bool,
) Fault {
	run, end := context.WithCancel(context.Background())
	var wait sync.WaitGroup
	var done atomic.Int64
	wait.Go(func() {
		for i := 0; run.Err() == nil; i++ {
			limit, cancel := context.WithTimeout(run, attempt)
			if do(limit, i) {
				done.Add(1)
			}
			cancel()
		}
	})
	return Fault{Description: what, VerifyEffect: func(context.Context) error {
		if n := done.Load(); n < least {
			return fmt.Errorf("%s: only %d times", what, n)
		}
		return nil
	}, Undo: func(ctx context.Context) error {
		limit, cancel := context.WithTimeout(ctx, 30*time.Second)
		defer cancel()
		_ = harness.Poll(limit, func() error { // on a busy machine, do takes longer than the fault
			if done.Load() < least {
				return errors.New(what)
			}
			return nil
		})
		end()
		wait.Wait()
		return nil
	}}
}

// voters returns the voters in random order, without those in but.
func (t *Target) voters(but ...int) (list []int) {
	for _, i := range t.Random.Perm(t.Voters) {
		if !slices.Contains(but, i) {
			list = append(list, i)
		}
	}
	return list
}

func (t *Target) peers(but ...int) (list []int) {
	for i := range t.Peers() {
		if !slices.Contains(but, i) {
			list = append(list, i)
		}
	}
	return list
}

func peerNames(list []int) (s []string) {
	for _, i := range list {
		s = append(s, harness.PeerName(i))
	}
	return s
}
