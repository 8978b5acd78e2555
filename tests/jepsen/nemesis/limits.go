package nemesis

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// Limits of a transaction: the number of its operations, and the number of versions that they change.
// keptVersions is the number of versions that each of the secrets here keeps.
const (
	maxOperations = 64
	maxVersions   = 1000
	keptVersions  = 16
)

// limitNemeses makes the largest writes that clients may make, and checks that every peer can handle
// them.
func limitNemeses() []Nemesis {
	return []Nemesis{
		{
			Name:   "restart-limits",
			About:  "SIGKILL of all peers once they have a snapshot with the result of a transaction at its limits",
			Faults: 1,
			Prepare: func(o *harness.Options) {
				o.Args = append(o.Args, "--snapshot-bytes", "65536")
			},
			Inject: func(ctx context.Context, t *Target) (Fault, error) {
				if err := t.transactAtLimits(ctx); err != nil {
					return Fault{}, err
				}
				if err := t.snapshotEach(ctx); err != nil {
					return Fault{}, err
				}
				var all []func() error
				for _, i := range t.peers() {
					if err := killAll(t.Peer(i)); err != nil {
						return Fault{}, err
					}
					all = append(all, func() error { return startAll(t.Peer(i)) })
				}
				return Fault{
					Description: "killed after a transaction at its limits: all peers",
					Silenced:    t.peers(),
					Undo: func(context.Context) (failed error) {
						for _, start := range all {
							failed = errors.Join(failed, start())
						}
						return failed
					},
				}, nil
			},
		},
		{
			Name:   "links-narrow-values",
			About:  "a follower that lacks values of a megabyte gets 4 Mbit/s, and must catch up",
			Faults: 1,
			Inject: withLeader(largeValuesOverSlowLink),
		},
	}
}

// transactAtLimits deletes as many versions as a transaction may change. The last operation names no
// version, and deletes the newest one.
func (t *Target) transactAtLimits(ctx context.Context) error {
	place := fmt.Sprintf("limits/%d/", t.Recorder.Now())
	var puts, deletes []types.Operation
	for i, left := 0, maxVersions-1; i < maxOperations; i++ {
		o := types.Operation{Op: "delete", Path: place + strconv.Itoa(i)}
		for v := secret.Version(1); v <= keptVersions && left > 0; v++ {
			o.Versions = append(o.Versions, v)
			left--
		}
		kept := uint32(keptVersions)
		if _, err := t.Operator.PutMetadata(ctx, types.MetadataRequest{Path: o.Path, MaxVersions: &kept}); err != nil {
			return err
		}
		deletes = append(deletes, o)
		puts = append(puts, types.Operation{Op: "put", Path: o.Path, Values: secret.Values{"v": secret.Text("x")}})
	}
	for range keptVersions {
		if err := t.transact(ctx, "fill", puts); err != nil {
			return err
		}
	}
	return t.transact(ctx, "empty", deletes)
}

func (t *Target) transact(ctx context.Context, f string, list []types.Operation) (err error) {
	limit, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	t.Recorder.Do(history.Op{Workload: "limits", F: f, Peer: history.AnyPeer}, func(op *history.Op) {
		var answer types.TransactResponse
		if answer, err = t.Operator.Transact(limit, list...); err != nil {
			op.Outcome, op.Error = history.Unknown, err.Error()
			return
		}
		var versions []string
		for _, o := range answer.Operations {
			versions = append(versions, strconv.Itoa(int(o.Version)))
		}
		op.Outcome, op.Index, op.Out = history.OK, answer.Index, strings.Join(versions, ",")
	})
	return err
}

// snapshotEach waits until every peer has taken another snapshot.
func (t *Target) snapshotEach(ctx context.Context) error {
	for _, i := range t.peers() {
		before, err := t.snapshotCount(ctx, i, "taken")
		if err != nil {
			return err
		}
		limit, cancel := context.WithTimeout(ctx, 45*time.Second)
		err = harness.Poll(limit, func() error {
			if now, err := t.snapshotCount(limit, i, "taken"); err != nil || now <= before {
				return fmt.Errorf("%s takes no snapshot: %v", harness.PeerName(i), err)
			}
			return nil
		})
		cancel()
		if err != nil {
			return err
		}
	}
	return nil
}

// largeValuesOverSlowLink stops a follower while clients write large values. The follower comes back behind a
// narrow link.
func largeValuesOverSlowLink(ctx context.Context, t *Target, leader int) (Fault, error) {
	// In one message, these values would take about 20 s.
	const values, size, rate = 12, 900 << 10, 4_000_000 / 8
	victim := t.voters(leader)[0]
	others, done, err := t.Client(ctx, harness.SuperuserPath, t.peers(victim)...)
	if err != nil {
		return Fault{}, err
	}
	defer done()
	if err := killAll(t.Peer(victim)); err != nil {
		return Fault{}, err
	}
	last := uint64(0)
	for i := range values {
		path := fmt.Sprintf("narrow/%d/%d", t.Recorder.Now(), i)
		err := t.changeAndRecord(ctx, others,
			path, func(ctx context.Context, cl *client.Client, path string) (string, types.ChangeResponse, error) {
				answer, err := cl.Put(ctx, path, map[string]string{"v": strings.Repeat("x", size)}, nil)
				last = max(last, answer.Index)
				return "write", answer, err
			})
		if err != nil {
			return Fault{
				Description: "down: " + harness.PeerName(victim),
				Undo:        func(context.Context) error { return startAll(t.Peer(victim)) },
			}, err
		}
	}
	to := linkPairs(t.peers(victim), []int{victim})
	for _, p := range to {
		t.Links.LimitBandwidth(p[0], p[1], rate)
	}
	harm := Fault{
		Description: "narrow, with large values to come: " + harness.PeerName(victim),
		Running:     t.peers(victim),
		Check: func(ctx context.Context) error {
			limit, cancel := context.WithTimeout(ctx, 2*time.Minute)
			defer cancel()
			return harness.Poll(limit, func() error {
				status, err := t.Operator.Status(limit)
				for _, p := range status.Peers {
					if p.ID == harness.PeerName(victim) && p.Reachable && p.AppliedIndex >= last {
						return nil
					}
				}
				return fmt.Errorf("%s does not catch up with index %d over a link of %d bytes a second: %v",
					harness.PeerName(victim), last, rate, err)
			})
		},
	}
	return harm.withLinkCheck(t, to, func(n harness.Traffic) error {
		if n.Slowed == 0 {
			return errors.New("nothing had to wait")
		}
		return nil
	}), startAll(t.Peer(victim))
}
