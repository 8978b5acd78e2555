package nemesis

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// firstWriteTimeout limits the first write of a client after a long pause. It allows for a busy machine.
const firstWriteTimeout = 15 * time.Second

// dedupWindow is the number of changes whose results the cluster keeps for retries. It is larger
// than the number of changes during one request, even on a busy machine.
const dedupWindow = 512

// idleClients lets a client of every peer pause, while others make more changes than the cluster remembers
// for retries. Then each of these clients writes.
func idleClients(ctx context.Context, t *Target) (Fault, error) {
	var clients []*client.Client
	var closers []func()
	begun := t.Recorder.Now()
	var h Fault
	h = Fault{Description: "clients idle beside busy ones", Running: t.peers(), Undo: func(context.Context) error {
		for _, done := range closers {
			done()
		}
		return nil
	}, VerifyEffect: func(context.Context) error {
		made := 0
		for _, n := range t.Recorder.ChangesByPeer(begun) {
			made += n
		}
		if made <= dedupWindow {
			return fmt.Errorf("only %d changes were made meanwhile", made)
		}
		return nil
	}, Check: func(ctx context.Context) (failed error) {
		limit, cancel := context.WithTimeout(ctx, 30*time.Second)
		defer cancel()
		// After a timeout, the run is invalid.
		_ = harness.Poll(limit, func() error { return h.VerifyEffect(limit) })
		for i, cl := range clients {
			begun := time.Now()
			err := t.changeAndRecord(ctx, cl, fmt.Sprintf("idle/%d/%d", t.Recorder.Now(), i), write)
			if took := time.Since(begun); err != nil || took > firstWriteTimeout {
				failed = errors.Join(failed,
					fmt.Errorf("the first write of an idle client took %s: %v", took.Round(time.Millisecond), err))
			}
		}
		return failed
	}}
	for i := range t.Peers() {
		cl, done, err := t.Client(ctx, harness.SuperuserPath, i)
		if err != nil {
			return h, err
		}
		clients, closers = append(clients, cl), append(closers, done)
		// The client's write id will carry the index in this answer.
		if _, err := cl.List(ctx, types.ListRequest{Prefix: "idle/"}); err != nil {
			return h, err
		}
	}
	return h, nil
}

func idleClientNemeses() []Nemesis {
	return []Nemesis{{
		Name:    "idle-clients",
		About:   "clients that say nothing while others write more than is remembered for retries",
		Inject:  idleClients,
		Prepare: func(o *harness.Options) { o.Args = append(o.Args, "--retry-window", strconv.Itoa(dedupWindow)) },
	}}
}
