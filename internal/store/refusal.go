package store

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/secret"
)

// finalizeRefusal decides how to report a refused change.
//
// "Refused" promises that the change never happens. But an earlier attempt may still be in
// flight: in the socket of a peer that hangs, or in the queue of a leader. So settle first
// records the refusal under the write id. An attempt that arrives later finds it and changes
// nothing.
//
// If an earlier attempt was already made, its result is the answer. If the refusal cannot be
// recorded, the outcome is unknown. A first attempt has no earlier ones, so it is refused
// without a record.
func (w *writeAttempt) finalizeRefusal(ctx context.Context, err error) (*fsmpb.Result, error) {
	denied := errors.Is(err, errDenied)
	if denied {
		err = w.deniedError()
	}
	var refused *secret.Error
	if !errors.As(err, &refused) || refused.IsFinalRefusal || !isRefusalCode(refused.Code) ||
		w.assignWriteID() != nil ||
		!denied && w.bindWriteIDToRequest() != nil {
		return nil, err
	}
	result := w.earlierAttemptResult(denied)
	if result == nil {
		if !w.mayHaveOtherAttempt() {
			return nil, refused
		}
		if !w.store.refusalLimiter.allow(w.req.Caller.ID, w.store.cfg.Now()) {
			return nil, unknownOutcomeError(refused)
		}
		if err := w.bindWriteIDToRequest(); err != nil {
			return nil, unknownOutcomeError(err)
		}
		ctx, cancel := detachWithDeadline(ctx)
		defer cancel()
		command := &fsmpb.Command{
			WriteId:      w.writeID,
			TimeUnixNano: w.store.cfg.Clock.Now().UnixNano(),
			Op: &fsmpb.Command_RefuseWrite{RefuseWrite: &fsmpb.RefuseWrite{
				Refusal: &fsmpb.Refusal{
					Code:      string(refused.Code),
					Current:   uint64(refused.Current),
					Operation: uint32(refused.FailedOperationNumber),
				},
			}},
		}
		if result, err = w.propose(ctx, command); err != nil {
			return nil, unknownOutcomeError(errors.Join(refused, err))
		}
	}
	switch {
	case result.Code == fsmpb.Code_REFUSED && !result.Replayed:
		return nil, finalCopy(refused)
	case result.Code != fsmpb.Code_OK:
		return nil, w.resultError(result)
	case denied: // made by an earlier attempt, while the caller was allowed; its result is withheld now
		return nil, unknownOutcomeError(refused)
	}
	w.mayHaveApplied = true // the change is made, even if this request fails
	if err := w.auditIntent(); err != nil {
		return nil, err
	}
	return result, w.auditSuccess(result)
}

// isRefusalCode reports whether a code refuses a change because of the request, its caller or the
// state.
func isRefusalCode(code secret.Code) bool {
	switch code {
	case secret.CodeInvalid, secret.CodeTooLarge, secret.CodeDenied, secret.CodeNotFound, secret.CodeConflict,
		secret.CodeStateFull:
		return true
	}
	return false
}

// mayHaveOtherAttempt reports whether another attempt of this change may be in flight. With a keyed write
// id, a first attempt looks the same as a retry, so the answer is always true.
func (w *writeAttempt) mayHaveOtherAttempt() bool {
	return w.mayHaveApplied || w.req.WriteID.IsRetry || w.req.WriteID.IsIdempotencyKey
}

// earlierAttemptResult returns what the state knows of an earlier attempt under the same write id of the
// client, or nil. For a denied caller it does not search the window, because a stranger's
// requests must stay cheap.
func (w *writeAttempt) earlierAttemptResult(denied bool) *fsmpb.Result {
	switch view := w.readState.view; {
	case w.req.WriteID.ID == [16]byte{}:
		return nil
	case !denied:
		return view.ResultForRetry([16]byte(w.writeID.Id), w.writeID.Request, w.writeID.Index)
	case w.writeID.Index < view.MinAcceptedWriteIDIndex():
		return &fsmpb.Result{Code: fsmpb.Code_WINDOW_EXPIRED}
	}
	return nil
}

// finalCopy returns a copy of err that holds for every attempt of the change.
func finalCopy(err *secret.Error) error {
	final := *err
	final.IsFinalRefusal = true
	return &final
}

// markErrorFinal returns err as settled. It is for errors that depend on the request alone, so that
// every peer refuses every attempt.
func markErrorFinal(err error) error {
	var refused *secret.Error
	if errors.As(err, &refused) {
		return finalCopy(refused)
	}
	return err
}

// earlierRefusalError returns the answer to a change whose refusal was recorded by an earlier
// attempt.
func earlierRefusalError(r *fsmpb.Refusal) error {
	return &secret.Error{
		Code:                  secret.Code(r.GetCode()),
		Current:               secret.Version(r.GetCurrent()),
		FailedOperationNumber: int(r.GetOperation()),
		IsFinalRefusal:        true,
		Message: "an earlier attempt of this write was refused, so it will never be applied; " +
			"read the current state before writing again",
	}
}

// refusalLimiter bounds the refusals that one identity may record through this peer: refusalBurstPerCaller at
// once, and refusalsPerSecondPerCaller a second in the long run. It protects the log. The state is safe
// without it, because it bounds refusals separately from results.
type refusalLimiter struct {
	perSecond rate.Limit // replaces refusalsPerSecondPerCaller, if set

	mu       sync.Mutex // guards byCaller
	byCaller map[string]*rate.Limiter
}

const (
	refusalBurstPerCaller, refusalsPerSecondPerCaller = 256, 10
	maxRefusalLimiters                                = 4096
)

// allow reports whether identity may record one more refusal. If so, it counts the refusal.
func (l *refusalLimiter) allow(identity string, now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if limiter := l.byCaller[identity]; limiter != nil {
		return limiter.AllowN(now, 1)
	}
	if len(l.byCaller) >= maxRefusalLimiters { // a full bucket is the same as a new one
		maps.DeleteFunc(l.byCaller, func(_ string, limiter *rate.Limiter) bool {
			return limiter.TokensAt(now) >= refusalBurstPerCaller
		})
	}
	if len(l.byCaller) >= maxRefusalLimiters {
		return false
	}
	if l.byCaller == nil {
		l.byCaller = map[string]*rate.Limiter{}
	}
	limiter := rate.NewLimiter(cmp.Or(l.perSecond, refusalsPerSecondPerCaller), refusalBurstPerCaller)
	l.byCaller[identity] = limiter
	return limiter.AllowN(now, 1)
}
