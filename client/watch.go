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
	// After is the index of an earlier response. The Watcher reports every change after it. 0 means
	// "from now on".
	After uint64
}

// longPollTimeout is how long a peer may wait for a change before it answers. A frozen peer is
// noticed later by this time than in other calls.
const longPollTimeout = 10 * time.Second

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
	response, err := w.poll(ctx)
	if err != nil {
		return nil, err
	}
	if o.After == 0 { // otherwise Next repeats the request
		w.advance(response)
	}
	return w, nil
}

// Index returns the index after which Next continues. A new watch may begin there.
func (w *Watcher) Index() uint64 { return w.request.After }

func (w *Watcher) advance(response types.WatchResponse) {
	w.request.After, w.request.Incarnation = response.Index, response.Incarnation
}

// Next waits for the next changes, and returns at least one. An error loses no change: Next may
// be called again.
//
// Errors:
//
//   - secret.CodeWatchIndexCompacted: no peer still has the changes after the index. List or read again, then
//     begin a watch from the index of that response.
//   - secret.CodeDenied: the right was revoked.
//   - The error of ctx, if ctx ended.
//   - The errors of other calls, if no peer answered within the Client's Timeout.
func (w *Watcher) Next(ctx context.Context) ([]types.WatchEvent, error) {
	w.request.WaitSeconds = uint32(longPollTimeout / time.Second)
	for {
		response, err := w.poll(ctx)
		if err != nil {
			return nil, err
		}
		w.advance(response)
		if len(response.Events) > 0 {
			return response.Events, nil
		}
	}
}

// poll asks the peers until one answers.
func (w *Watcher) poll(ctx context.Context) (response types.WatchResponse, err error) {
	body, err := secret.EncodeJSON(w.request)
	if err != nil {
		return response, err
	}
	c := w.c
	timeout, cancel := context.WithTimeout(ctx, c.cfg.Timeout+longPollTimeout)
	defer cancel()
	compacted := map[int]bool{} // peers that no longer have the changes after the index
	var peerErr error           // last error of a peer; CodeWatchIndexCompacted has priority
	for try, retries := 0, c.newRetrier(); ; try++ {
		at := (int(c.preferredPeer.Load()) + try) % len(c.peers)
		status, got, err := c.attemptWithTimeout(timeout,
			c.cfg.AttemptTimeout+time.Duration(w.request.WaitSeconds)*time.Second, c.peers[at], http.MethodPost,
			types.RouteSecretWatch, body, "")
		if err == nil && status == http.StatusOK {
			if try > 0 {
				c.preferredPeer.Store(uint32(at))
			}
			if json.Unmarshal(got, &response) != nil || response.Index < w.request.After {
				return response, undecodableResponseError()
			}
			return response, nil
		}
		if err == nil {
			err = c.responseError(status, got)
			if secret.CodeOf(peerErr) != secret.CodeWatchIndexCompacted {
				peerErr = err
			}
		}
		switch secret.CodeOf(err) {
		case secret.CodeWatchIndexCompacted: // other peers may have got their keys earlier
			if compacted[at] = true; len(compacted) == len(c.peers) {
				return response, err
			}
		case secret.CodeSealed, secret.CodeUnavailable, secret.CodeOverloaded:
		default:
			return response, err
		}
		if !retries.wait(timeout) {
			switch {
			case ctx.Err() != nil:
				return response, ctx.Err()
			case peerErr != nil:
				return response, peerErr
			}
			return response, unavailableError(err)
		}
	}
}
