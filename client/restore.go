package client

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptrace"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// maxRestoreEventBytes bounds a line of the response, in bytes. A plan with the longest names fits.
const maxRestoreEventBytes = 64 << 20

// RestoreArchive plans a restore, or carries out a plan. progress, if not nil, receives the
// progress.
//
// If a peer fails, the Client asks another one. A restore is never carried out twice under the
// same code. CodeConflict means that the restore is impossible now, or that the plan is
// outdated. Its Reason and message say more, and nothing was changed. After CodeOutcomeUnknown, repeat
// the call with the same code.
//
// With Only, the code is outdated once a selected secret has changed, also by the restore itself. Such
// a restore may stop halfway, with the Reason "restore_incomplete" or with CodeOutcomeUnknown. A new plan then
// has the rest.
func (c *Client) RestoreArchive(
	ctx context.Context, request types.RestoreArchiveRequest, progress func(types.RestoreProgress),
) (types.RestorePlan, error) {
	body, err := secret.EncodeJSON(request)
	if err != nil {
		return types.RestorePlan{}, err
	}
	if progress == nil {
		progress = func(types.RestoreProgress) {}
	}
	retryCtx, cancel := context.WithTimeout(ctx, c.cfg.Timeout) // only for finding a peer that accepts it
	defer cancel()
	maybeApplied, next := false, "retry with the same confirmation code, to learn whether the restore was applied"
	if request.Only != nil {
		next = "make a new plan, which shows what is left to do"
	}
	for try, retries := 0, c.newRetrier(); ; try++ {
		peer := c.peers[(int(c.preferredPeer.Load())+try)%len(c.peers)]
		plan, accepted, err := c.attemptRestore(ctx, peer, body, progress)
		if err == nil {
			return plan, nil
		}
		if e := (*secret.Error)(nil); errors.As(err, &e) && e.Reason == "restore_incomplete" {
			return plan, err // its writes have outdated the code
		}
		maybeApplied = maybeApplied || request.Confirm != "" && accepted ||
			secret.CodeOf(err) == secret.CodeOutcomeUnknown
		switch secret.CodeOf(err) {
		case secret.CodeSealed, secret.CodeUnavailable, secret.CodeOverloaded, secret.CodeOutcomeUnknown:
		case secret.CodeConflict:
			if maybeApplied { // this peer changed nothing, but an earlier one may still do so
				err = &secret.Error{
					Code:  secret.CodeOutcomeUnknown,
					Cause: err,
					Message: "the outcome is unknown: another peer started the restore and did not report its " +
						"result; " + next,
				}
			}
			return plan, err
		default:
			return plan, err
		}
		if ctx.Err() != nil || !retries.wait(retryCtx) {
			if maybeApplied {
				err = &secret.Error{
					Code:    secret.CodeOutcomeUnknown,
					Message: "the outcome is unknown: " + next,
					Cause:   err,
				}
			}
			return plan, unavailableError(err)
		}
	}
}

// attemptRestore asks one peer. accepted reports that the peer may have begun but did not report
// the outcome.
func (c *Client) attemptRestore(
	ctx context.Context, peer string, body []byte, progress func(types.RestoreProgress),
) (plan types.RestorePlan, accepted bool, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := time.AfterFunc(stallTimeout, func() { cancel(errStalled) })
	defer watchdog.Stop()
	var sent atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn: func(httptrace.GotConnInfo) { sent.Store(true) },
	})
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, peer+types.RouteSnapshotRestore,
		bytes.NewReader(body))
	if err != nil {
		return plan, false, err
	}
	request.Header.Set("Content-Type", "application/json")
	request.GetBody = nil
	response, err := c.http.Do(request)
	if err != nil {
		return plan, sent.Load(), transportError(peer, err)
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		message, err := io.ReadAll(io.LimitReader(response.Body, 1<<20))
		if err != nil {
			return plan, true, transportError(peer, err)
		}
		return plan, false, c.responseError(response.StatusCode, message)
	}
	lines := bufio.NewScanner(response.Body)
	lines.Buffer(nil, maxRestoreEventBytes)
	for lines.Scan() {
		watchdog.Reset(stallTimeout)
		var line types.RestoreProgress
		if err := json.Unmarshal(lines.Bytes(), &line); err != nil {
			return plan, true, undecodableResponseError()
		}
		switch {
		case line.Plan != nil:
			return *line.Plan, false, nil
		case line.Error != nil:
			f := line.Error
			return plan, false, &secret.Error{Code: f.Code, Message: f.Message, Reason: f.Reason}
		}
		progress(line)
	}
	if err = lines.Err(); err == nil {
		err = errors.New("the response ended early, before the result of the restore")
	}
	return plan, true, transportError(peer, err)
}
