package client

import (
	"context"
	"encoding/json"
	"net/http"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// WatchOptions selects the secrets to watch: the one at Path, or all whose paths begin with
// Prefix.
type WatchOptions struct {
	Path, Prefix string
	// After is the index of an earlier answer. The Watcher reports every change after it. 0 means
	// "from now on".
	After uint64
}

// watchWait is how long a peer may wait for a change before it answers. A frozen peer is
// noticed later by this time than in other calls.
const watchWait = 10 * time.Second

// Watcher receives changes. It is not safe for concurrent use.
type Watcher struct {
	c       *Client
	request types.WatchRequest
}

// Watch begins a watch. Next then returns every change after o.After, or every change
// acknowledged after Watch has returned. Each change is returned once and in order, even if
// different peers answer. The errors are those of Next.
func (c *Client) Watch(ctx context.Context, o WatchOptions) (*Watcher, error) {
	w := &Watcher{c: c, request: types.WatchRequest{Path: o.Path, Prefix: o.Prefix, After: o.After}}
	answer, err := w.poll(ctx)
	if err != nil {
		return nil, err
	}
	if o.After == 0 { // otherwise Next repeats the request
		w.advance(answer)
	}
	return w, nil
}

// Index returns the index after which Next continues. A new watch may begin there.
func (w *Watcher) Index() uint64 { return w.request.After }

func (w *Watcher) advance(answer types.WatchAnswer) {
	w.request.After, w.request.Incarnation = answer.Index, answer.Incarnation
}

// Next waits for the next changes, and returns at least one. An error loses no change: Next may
// be called again.
//
// Errors:
//
//   - secret.CodeForgotten: no peer still has the changes after the index. List or read again, then
//     begin a watch from the index of that answer.
//   - secret.CodeDenied: the right was revoked.
//   - The error of ctx, if ctx ended.
//   - The errors of other calls, if no peer answered within the Client's Patience.
func (w *Watcher) Next(ctx context.Context) ([]types.Event, error) {
	w.request.WaitSeconds = uint32(watchWait / time.Second)
	for {
		answer, err := w.poll(ctx)
		if err != nil {
			return nil, err
		}
		w.advance(answer)
		if len(answer.Events) > 0 {
			return answer.Events, nil
		}
	}
}

// poll asks the peers until one answers.
func (w *Watcher) poll(ctx context.Context) (answer types.WatchAnswer, err error) {
	body, err := secret.EncodeJSON(w.request)
	if err != nil {
		return answer, err
	}
	c := w.c
	patience, cancel := context.WithTimeout(ctx, c.cfg.Patience+watchWait)
	defer cancel()
	forgot := map[int]bool{} // peers that no longer have the changes after the index
	var told error           // last error of a peer; CodeForgotten has priority
	for try := 0; ; try++ {
		at := (int(c.prefer.Load()) + try) % len(c.peers)
		status, got, err := c.attemptWithin(patience, c.cfg.Attempt+time.Duration(w.request.WaitSeconds)*time.Second, c.peers[at], http.MethodPost, types.RouteSecretWatch, body, "")
		if err == nil && status == http.StatusOK {
			if try > 0 {
				c.prefer.Store(uint32(at))
			}
			if json.Unmarshal(got, &answer) != nil || answer.Index < w.request.After {
				return answer, secret.Errorf(secret.CodeInternal, "the peer's answer is not understood")
			}
			return answer, nil
		}
		if err == nil {
			err = c.refusal(status, got)
			if secret.CodeOf(told) != secret.CodeForgotten {
				told = err
			}
		}
		switch secret.CodeOf(err) {
		case secret.CodeForgotten: // other peers may have got their keys earlier
			if forgot[at] = true; len(forgot) == len(c.peers) {
				return answer, err
			}
		case secret.CodeSealed, secret.CodeUnavailable, secret.CodeOverloaded:
		default:
			return answer, err
		}
		if !pause(patience, try, len(c.peers)) {
			switch {
			case ctx.Err() != nil:
				return answer, ctx.Err()
			case told != nil:
				return answer, told
			}
			return answer, unavailable(err)
		}
	}
}
