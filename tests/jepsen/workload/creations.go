package workload

import (
	"context"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/check"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

const (
	// perPeerTimeout is how long a client of Creations waits for one peer before it asks another.
	perPeerTimeout = 500 * time.Millisecond
	// relayLinger is how long a relay keeps the connection to a peer after the client has closed its
	// own. It is longer than most faults.
	relayLinger = 10 * time.Second
	// connsPerProcess is how many connections each process has to its own peer. Each is for one request that
	// stays in the socket.
	connsPerProcess = 8
)

// closeNotifySize is the size of the TLS 1.3 record that announces the end of a connection: type, version,
// length, alert and tag.
const closeNotifySize = 5 + 3 + 16

// relay forwards connections to a peer until the program ends. It does not tell the peer that a
// client has closed its connection, like a network that loses packets. A peer that knows this would
// drop most requests in its sockets.
func relay(to string) (address string, err error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	go func() {
		for {
			near, err := l.Accept()
			if err != nil {
				return
			}
			far, err := net.Dial("tcp", to)
			if err != nil {
				near.Close()
				continue
			}
			go func() {
				for b := make([]byte, 64<<10); err == nil; {
					var n int
					if n, err = near.Read(b); n > 0 && n != closeNotifySize {
						_, _ = far.Write(b[:n])
					}
				}
				time.AfterFunc(relayLinger, func() { far.Close() })
			}()
			go func() {
				_, _ = io.Copy(near, far)
				near.Close()
			}()
		}
	}()
	return l.Addr().String(), nil
}

// Creations creates and purges a few secrets. Each process sends a change to its own peer first,
// and soon afterwards to another one. So a peer that hangs has requests in its sockets that another
// peer has answered. A refusal is an answer like any other.
func Creations() Workload {
	// This is longer than most faults, so that a request from before a fault can meet later
	// changes.
	const every = 6 * time.Second
	key := func(p *Process, epoch int) string { return fmt.Sprintf("creations/%d/%d", epoch, p.Random.IntN(2)) }
	return Workload{
		Name:    "creations",
		PerPeer: 1,
		Kinds:   []string{"read", "create", "create conflict", "purge", "purge not found"},
		Final:   "read",
		Check:   []check.Checker{check.Creations},
		New: func(p *Process, clients ClientFactory) (step, final func(context.Context), err error) {
			config, err := relayedConfig(p, clients)
			if err != nil {
				return nil, nil, err
			}
			open := make([]*client.Client, connsPerProcess)
			for i := range open {
				if open[i], err = client.New(config); err != nil {
					return nil, nil, err
				}
			}
			next := 0
			change := func(
				ctx context.Context,
				op history.Op,
				refused secret.Code,
				do func(context.Context, *client.Client) (types.ChangeResponse, error),
			) {
				next = (next + 1) % connsPerProcess
				begun := time.Now()
				changeAtAnyPeer(ctx, *p, op, refused, func(ctx context.Context) (types.ChangeResponse, error) {
					return do(ctx, open[next])
				})
				if time.Since(begun) > perPeerTimeout { // the client now prefers another peer
					open[next].Close()
					open[next], _ = client.New(config) // the same call succeeded before
				}
			}
			last, none := "", secret.Version(0)
			return func(ctx context.Context) {
					if epoch, ok := p.randomPastEpoch(every); ok {
						p.read(ctx, key(p, epoch))
						return
					}
					last = key(p, epoch(p.Recorder, every))
					switch p.Random.IntN(5) {
					case 0, 1:
						value := p.uniqueValue()
						change(ctx, history.Op{F: "create", Key: last, In: value},
							secret.CodeConflict, func(
								ctx context.Context, cl *client.Client,
							) (types.ChangeResponse, error) {
								return cl.Put(ctx, path(last), map[string]string{"v": value, "mark": ValueCanary},
									&none)
							})
					case 2, 3:
						change(ctx, history.Op{F: "purge", Key: last},
							secret.CodeNotFound, func(
								ctx context.Context, cl *client.Client,
							) (types.ChangeResponse, error) {
								return cl.Purge(ctx, path(last))
							})
					default:
						p.read(ctx, last)
					}
				}, func(ctx context.Context) {
					for _, cl := range open {
						cl.Close()
					}
					if last != "" {
						p.read(ctx, last)
					}
					for _, epoch := range p.sampleEpochs(epoch(p.Recorder, every)) {
						p.read(ctx, key(p, epoch))
					}
				}, nil
		},
	}
}

// changeAtAnyPeer makes a change that any peer may answer. The code refused counts as a response.
func changeAtAnyPeer(
	ctx context.Context,
	p Process,
	op history.Op,
	refused secret.Code,
	do func(context.Context) (types.ChangeResponse, error),
) {
	p.Peer, p.OpTimeout = history.AnyPeer, 5*time.Second
	p.do(ctx, op, func(ctx context.Context, op *history.Op) error {
		answer, err := do(ctx)
		if code := secret.CodeOf(err); code == refused {
			op.Out = map[secret.Code]string{secret.CodeConflict: "conflict", secret.CodeNotFound: "not found"}[code]
			return nil
		}
		op.Version, op.Index = int(answer.Version), answer.Index
		return err
	})
}

// relayedConfig returns the configuration of a client that asks the peer of p first, through a relay.
func relayedConfig(p *Process, clients ClientFactory) (config client.Config, err error) {
	if _, err = clients(harness.SuperuserPath, history.AnyPeer, func(c *client.Config) {
		own := max(0, p.Peer)
		c.AttemptTimeout, c.Addresses = perPeerTimeout, slices.Concat(c.Addresses[own:], c.Addresses[:own])
		config = *c
	}); err != nil {
		return config, err
	}
	own, err := relay(strings.TrimPrefix(config.Addresses[0], "https://"))
	if err != nil {
		return config, err
	}
	config.Addresses[0] = own
	return config, nil
}
