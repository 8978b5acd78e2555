package workload

import (
	"context"
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/check"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// Grants lets applications read a secret at every peer, while policies that permit it are added and
// removed.
func Grants() Workload {
	const path = "granted/secret"
	const every = 1500 * time.Millisecond
	policy := func(p *Process) string { return fmt.Sprintf("grants-%d", epoch(p.Recorder, every)%100) }
	app := func(name string) string { return "/workload/" + name }
	return Workload{
		Name:    "grants",
		PerPeer: 2,
		Kinds:   []string{"grant", "revoke", "read allowed", "read denied"},
		Final:   "read",
		Check:   []check.Checker{check.Grants},
		Setup: func(ctx context.Context, p *Process) error {
			op := p.do(ctx, history.Op{F: "setup"}, func(ctx context.Context, op *history.Op) error {
				answer, err := p.Client.Put(ctx, path, map[string]string{"v": "x"}, nil)
				op.Index, op.Out = answer.Index, fmt.Sprint(answer.Version)
				return err
			})
			return op.Err()
		},
		New: func(p *Process, clients ClientFactory) (step, final func(context.Context), err error) {
			// One identity for each policy, so that all histories are short.
			apps := map[string]*client.Client{}
			var known []string // keys of apps, the oldest first
			read := func(ctx context.Context, name string) {
				if apps[name] == nil {
					c, err := clients(app(name), p.Peer)
					if err != nil {
						return
					}
					apps[name], known = c, append(known, name)
				}
				p.do(ctx, history.Op{F: "read", Key: name}, func(ctx context.Context, op *history.Op) error {
					_, _, err := apps[name].Get(ctx, path, 0)
					switch code := secret.CodeOf(err); {
					case err == nil:
						op.Out = "allowed"
					case code == secret.CodeDenied:
						op.Out = "denied"
					default:
						return err
					}
					return nil
				})
			}
			last := ""
			return func(ctx context.Context) {
					if _, ok := p.randomPastEpoch(every); ok && len(known) > 0 {
						read(ctx, known[p.Random.IntN(len(known))])
						return
					}
					last = policy(p)
					switch p.Random.IntN(12) {
					case 0:
						p.do(ctx, history.Op{F: "grant", Key: last}, func(ctx context.Context, op *history.Op) error {
							answer, err := p.Client.PutPolicy(ctx, types.Policy{
								Name:        last,
								Permissions: []string{"read"},
								Path:        exact(path),
								SPIFFEID:    exact("spiffe://" + harness.TrustDomain + app(last)),
							})
							op.Index = answer.Index
							return err
						})
					case 1:
						revoke(ctx, p, last)
					default:
						read(ctx, last)
					}
				}, func(ctx context.Context) {
					if last != "" {
						read(ctx, last)
					}
					for _, i := range p.sampleEpochs(len(known)) {
						read(ctx, known[i])
					}
				}, nil
		},
	}
}

// revoke deletes a policy.
func revoke(ctx context.Context, p *Process, name string) {
	p.do(ctx, history.Op{F: "revoke", Key: name}, func(ctx context.Context, op *history.Op) error {
		answer, err := p.Client.DeletePolicy(ctx, name)
		if secret.CodeOf(err) == secret.CodeNotFound {
			op.Out = "not found"
			return nil
		}
		op.Index = answer.Index
		return err
	})
}

func exact(s string) secret.Pattern { return secret.Pattern{Kind: secret.Exact, Text: s} }
