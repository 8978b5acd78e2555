package nemesis

import (
	"context"
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// archiveBackendNemeses are faults of the S3 store that has the archive. Writes must continue without the store.
// When it works again, the archive must become complete.
func archiveBackendNemeses() []Nemesis {
	sick := func(name, about string, rules ...s3server.Rule) Nemesis {
		return Nemesis{
			Name:        name,
			About:       about,
			MinDuration: 6 * time.Second,
			Prepare: func(o *harness.Options) {
				o.S3Archive = true
				o.Args = append(o.Args, "--archive-snapshot-every", "5s")
			},
			Inject: func(_ context.Context, t *Target) (Fault, error) { return t.injectS3Fault(about, rules), nil },
		}
	}
	return []Nemesis{
		sick("store-down", "nobody gets through to the store", s3server.Rule{Fault: s3server.ResetBefore}),
		sick("store-slow", "the store answers late, or never, also when it was done",
			s3server.Rule{Fault: s3server.Hang, Chance: 0.1},
			s3server.Rule{Fault: s3server.HangAfter, Chance: 0.1},
			s3server.Rule{Fault: s3server.DelayedResponse}),
		sick("store-fails", "the store answers with errors or not at all, also when it was done",
			s3server.Rule{Fault: s3server.SlowDown, Chance: 0.1},
			s3server.Rule{Fault: s3server.Internal, Chance: 0.1},
			s3server.Rule{Fault: s3server.ResetBefore, Chance: 0.1},
			s3server.Rule{Fault: s3server.ResetAfter, Chance: 0.2},
			s3server.Rule{Fault: s3server.FailedAfter, Chance: 0.3},
			s3server.Rule{Fault: s3server.Conflict, Chance: 0.2, Method: "PUT"},
			s3server.Rule{Fault: s3server.PreconditionFailedAfter, Chance: 0.4, Method: "PUT"}),
		sick("store-lies", "what is read from the store is not what is there, and its lists are old",
			s3server.Rule{Fault: s3server.StaleList, Chance: 0.5, Method: "LIST"},
			s3server.Rule{Fault: s3server.ShortBody, Chance: 0.3, Method: "LIST"},
			s3server.Rule{Fault: s3server.FlippedBit, Chance: 0.4, Method: "GET"},
			s3server.Rule{Fault: s3server.ShortBody, Chance: 0.4, Method: "GET"},
			s3server.Rule{Fault: s3server.TruncatedBody, Chance: 0.4, Method: "GET"}),
	}
}

// injectS3Fault makes the store behave as the rules say. Usually the store gets few requests, and most of
// them are writes. So sicken also moves leadership, which restarts the shipping, and starts drills,
// which may fail.
func (t *Target) injectS3Fault(what string, rules []s3server.Rule) Fault {
	end, hit := t.S3Proxy.AddRules(t.Random.Uint64(), rules...)
	harm := t.repeatUntilUndone(what, 0, 3*time.Second, func(ctx context.Context, i int) bool {
		if i%4 == 0 {
			_ = t.Operator.TransferLeadership(ctx, harness.PeerName(i/4%t.Voters))
		} else {
			_, _ = t.Operator.DrillArchive(ctx)
		}
		wait.Sleep(ctx, 500*time.Millisecond)
		return true
	})
	quiet := harm.Undo
	harm.Undo = func(ctx context.Context) error {
		// After a timeout, the run is invalid.
		limit, cancel := context.WithTimeout(ctx, 30*time.Second)
		defer cancel()
		_ = harness.Poll(limit, func() error { return harm.VerifyEffect(limit) })
		end()
		return quiet(ctx)
	}
	harm.Running = t.peers()
	harm.VerifyEffect = func(context.Context) error {
		if n := hit(); n < 3 {
			return fmt.Errorf("%s: only %d requests met that", what, n)
		}
		return nil
	}
	harm.CheckAfter = t.awaitArchived
	return harm
}

// awaitArchived waits until a peer reports that all changes applied now are in the archive. Then it runs
// a drill, which proves this.
func (t *Target) awaitArchived(ctx context.Context) error {
	want := uint64(0)
	if err := harness.Poll(ctx, func() error {
		s, err := t.Operator.Status(ctx)
		if err != nil {
			return err
		}
		if want == 0 {
			for _, p := range s.Peers {
				want = max(want, p.AppliedIndex)
			}
		}
		return checkShipped(s, want)
	}); err != nil {
		return err
	}
	var drill types.DrillResponse
	if err := harness.Poll(ctx, func() (err error) {
		drill, err = t.Operator.DrillArchive(ctx)
		return err
	}); err != nil {
		return fmt.Errorf("a drill of the archive could not be done: %w", err)
	}
	if !drill.OK || drill.Index < want {
		return fmt.Errorf(
			"the archive is said to go up to index %d, and a drill on %s came from a snapshot at %d to %d: %s",
			want, drill.Peer, drill.SnapshotIndex, drill.Index, drill.Reason)
	}
	return nil
}

// checkShipped returns nil when a peer ships without an error, and reports that the archive reaches the
// index.
func checkShipped(s types.Status, index uint64) error {
	failed := fmt.Errorf("nobody ships to the archive")
	for _, p := range s.Peers {
		if a := p.Archive; a != nil && a.IsShipping {
			if a.Error == "" && a.ShippedIndex >= index {
				return nil
			}
			failed = fmt.Errorf("%s has shipped up to index %d of %d: %s", p.ID, a.ShippedIndex, index, a.Error)
		}
	}
	return failed
}
