package workload

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/jepsen/check"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// Watches changes and deletes secrets, and watches them at every peer.
func Watches() Workload {
	return Workload{
		Name:    "watches",
		PerPeer: 2,
		Kinds:   []string{"write", "delete", "begin", "watch"},
		Final:   "watch",
		Check:   []check.Checker{check.Watches},
		New: func(p *Process, _ ClientFactory) (step, final func(context.Context), err error) {
			if p.ID%2 == 0 { // ids are consecutive, so each peer has one process that watches
				w := &watchProcess{Process: p}
				return w.step, w.final, nil
			}
			last := ""
			return func(ctx context.Context) {
				key := fmt.Sprintf("watches/%d/%d", epoch(p.Recorder, time.Second), p.Random.IntN(4))
				if last != "" && p.Random.IntN(3) == 0 {
					p.remove(ctx, last)
				} else {
					last = key
					p.write(ctx, "write", key, p.uniqueValue(), "", history.AnyVersion)
				}
			}, func(context.Context) {}, nil
		},
	}
}

type watchProcess struct {
	*Process
	watch  *client.Watcher // nil until the next watch begins
	stream string          // name of the current watch, which must not miss any event
}

// step waits for the next events. The operation's In and Version are two indexes, and Out has all
// events between them.
func (w *watchProcess) step(ctx context.Context) {
	if w.watch == nil {
		w.stream = w.uniqueValue()
		w.do(ctx, history.Op{F: "begin", Key: w.stream}, func(ctx context.Context, op *history.Op) (err error) {
			if w.watch, err = w.Client.Watch(ctx, client.WatchOptions{Prefix: path("watches/")}); err == nil {
				op.Version = int(w.watch.Index())
			}
			return err
		})
		return
	}
	w.readUntil(ctx, 0)
}

// readUntil continues until the watch has reached the index until.
func (w *watchProcess) readUntil(ctx context.Context, until uint64) {
	w.do(ctx, history.Op{
		F:   "watch",
		Key: w.stream,
		In:  fmt.Sprint(w.watch.Index()),
	}, func(ctx context.Context, op *history.Op) error {
		var heard []string
		for {
			events, err := w.watch.Next(ctx)
			if secret.CodeOf(err) == secret.CodeWatchIndexCompacted {
				w.watch = nil
			}
			if err != nil {
				return err
			}
			for _, e := range events {
				heard = append(heard, fmt.Sprintf("%d %s %s %v",
					e.Index, e.Kind, strings.TrimPrefix(e.Path, path("")), e.Versions))
			}
			if op.Version = int(w.watch.Index()); uint64(op.Version) >= until {
				op.Out = strings.Join(heard, ",")
				return nil
			}
		}
	})
}

// final waits for all events up to a change of its own. When the peer no longer has the older
// events, it begins a new watch, and waits only for that change.
func (w *watchProcess) final(ctx context.Context) {
	for range 2 {
		if w.watch == nil {
			w.step(ctx)
		}
		last := w.write(ctx, "write", "watches/final", w.uniqueValue(), "", history.AnyVersion)
		if w.watch == nil || last.Outcome != history.OK {
			return
		}
		if w.readUntil(ctx, last.Index); w.watch != nil {
			return
		}
	}
}
