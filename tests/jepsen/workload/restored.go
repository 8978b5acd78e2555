package workload

import (
	"context"
	"strings"
	"sync"

	"github.com/spike-ha/spike-ha/tests/jepsen/check"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// recentElements is how many of the newest elements are read one by one. Some of them are older than the
// state to which a restore goes back.
const recentElements = 512

// Restored adds secrets, reads them one by one, and lists them all, while operators restore the
// whole state. Other workloads would report a loss.
func Restored() Workload {
	var mu sync.Mutex // guards newest
	var newest []string
	return Workload{
		Name:      "restored",
		PerPeer:   3,
		Operators: true,
		Kinds:     []string{"add", "read", "list"},
		Final:     "list",
		Check:     []check.Checker{check.Restored},
		// There is so much data that a restore needs several entries of the log.
		Setup: func(ctx context.Context, p *Process) error {
			for range 6 {
				e := "restored/" + p.uniqueValue()
				if op := p.write(ctx, "add", e, e, strings.Repeat("x", 200<<10),
					history.AnyVersion); op.Outcome != history.OK {
					return op.Err()
				}
			}
			return nil
		},
		New: func(p *Process, _ ClientFactory) (step, final func(context.Context), err error) {
			add := func(ctx context.Context) {
				e := "restored/" + p.uniqueValue()
				if op := p.write(ctx, "add", e, e, e, history.AnyVersion); op.Outcome == history.Failed {
					return
				}
				mu.Lock()
				defer mu.Unlock()
				newest = append(newest, e)
				newest = newest[max(0, len(newest)-recentElements):]
			}
			some := func() string {
				mu.Lock()
				defer mu.Unlock()
				if len(newest) == 0 {
					return "restored/none"
				}
				return newest[p.Random.IntN(len(newest))]
			}
			return func(ctx context.Context) {
				switch n := p.Random.IntN(40); {
				case n == 0:
					p.list(ctx, "restored")
				case n < 20:
					p.read(ctx, some())
				default:
					add(ctx)
				}
			}, func(ctx context.Context) { p.list(ctx, "restored") }, nil
		},
	}
}
