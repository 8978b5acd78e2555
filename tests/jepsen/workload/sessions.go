package workload

import (
	"context"
	"fmt"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/check"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// Sessions reads at level "index", for which a peer asks no other peer. Each process writes a
// secret of its own. It reads that secret and those of other processes, with the index of its
// previous answers. After a restart or a snapshot, a peer must wait until it has reached that
// index. A client that may ask any peer carries the index from one peer to the next.
func Sessions() Workload {
	const sessions = 8
	return Workload{
		Name:    "sessions",
		PerPeer: 1,
		Kinds:   []string{"read", "write"},
		Final:   "read",
		Check:   []check.Checker{check.Sessions},
		Setup: func(ctx context.Context, p *Process) error {
			on := true
			_, err := p.Client.PutSettings(ctx, types.SettingsRequest{IndexReads: &on})
			return err
		},
		New: func(p *Process, clients ClientFactory) (step, final func(context.Context), err error) {
			if p.Client, err = clients(harness.SuperuserPath, p.Peer,
				func(c *client.Config) { c.IndexReads = true }); err != nil {
				return nil, nil, err
			}
			p.Local = true
			key := func(i int) string { return fmt.Sprintf("sessions/%d", i%sessions) }
			return func(ctx context.Context) {
					switch p.Random.IntN(5) {
					case 0:
						p.write(ctx, "write", key(p.ID), p.uniqueValue(), fmt.Sprintf("%d-%d", p.ID, p.count),
							history.AnyVersion)
					case 1, 2:
						p.read(ctx, key(p.ID))
					default:
						p.read(ctx, key(p.Random.IntN(sessions)))
					}
				}, func(ctx context.Context) {
					for i := range sessions {
						p.read(ctx, key(i))
					}
				}, nil
		},
	}
}
