package admin

import (
	"cmp"
	"context"
	"net/http"
	"time"

	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// Action is a request that an operator can make.
type Action struct {
	Route  string
	Method string
	// Handle carries out the request. It calls decode to read the request, and returns the answer.
	Handle func(ctx context.Context, r store.Request, decode func(any) error) (any, error)
}

// defaultActionTimeout bounds an action whose spec sets no other bound.
const defaultActionTimeout = 5 * time.Second

// actionSpec defines the route of an action, which roles may ask for it, and what the audit log says about it.
type actionSpec[Q any] struct {
	route        string
	httpMethod   string // only for newReadAction; all other actions use POST
	auditOp      string // name of the action in the audit log
	allowedRoles []secret.Role
	timeout      time.Duration // time limit; 0 means defaultActionTimeout
	// auditDetail returns the text that describes the request in the audit log, and an error if the
	// request is invalid. Optional.
	auditDetail func(Q) (detail string, invalid error)
	// auditObjectName returns the name that the request is about. Only newReadActionWithBody uses it.
	auditObjectName func(Q) string
}

// wipeableRequest is a request that contains a secret.
type wipeableRequest interface{ Wipe() }

// newWriteAction returns an action that changes the cluster.
func newWriteAction[Q, A any](a *Service, spec actionSpec[Q], handler func(context.Context, Q) (A, error)) Action {
	return Action{
		Route:  spec.route,
		Method: http.MethodPost,
		Handle: func(ctx context.Context, r store.Request, decode func(any) error) (any, error) {
			var q Q
			if err := decode(&q); err != nil {
				return nil, err
			}
			if secret, ok := any(&q).(wipeableRequest); ok {
				defer secret.Wipe()
			}
			return runAudited(ctx, a, r, spec, q, handler)
		},
	}
}

// newWriteActionNoResult returns a newWriteAction with an empty response.
func newWriteActionNoResult[Q any](a *Service, spec actionSpec[Q], handler func(context.Context, Q) error) Action {
	return newWriteAction(a, spec, func(ctx context.Context, q Q) (struct{}, error) {
		return struct{}{}, handler(ctx, q)
	})
}

// newReadAction returns an action that changes nothing.
func newReadAction[A any](a *Service, spec actionSpec[struct{}], handler func(context.Context) (A, error)) Action {
	return Action{
		Route:  spec.route,
		Method: spec.httpMethod,
		Handle: func(ctx context.Context, r store.Request, decode func(any) error) (any, error) {
			if spec.httpMethod == http.MethodPost {
				if err := decode(&struct{}{}); err != nil {
					return nil, err
				}
			}
			ctx, cancel := context.WithTimeout(ctx, defaultActionTimeout)
			defer cancel()
			if err := a.cfg.Store.AuthorizeAdminRead(r,
				store.AdminOp{AuditOp: spec.auditOp, AllowedRoles: spec.allowedRoles}); err != nil {
				return nil, err
			}
			return handler(ctx)
		},
	}
}

// newReadActionWithBody returns a newReadAction that has a request body. Its record has the object of the request, and
// the detail that describe returns.
func newReadActionWithBody[Q, A any](
	a *Service, spec actionSpec[Q], handler func(context.Context, store.Request, Q) (A, error),
) Action {
	return Action{
		Route:  spec.route,
		Method: http.MethodPost,
		Handle: func(ctx context.Context, r store.Request, decode func(any) error) (any, error) {
			var q Q
			if err := decode(&q); err != nil {
				return nil, err
			}
			ctx, cancel := context.WithTimeout(ctx, cmp.Or(spec.timeout, defaultActionTimeout))
			defer cancel()
			detail, invalid := spec.auditDetail(q)
			if err := a.cfg.Store.AuthorizeAdminRead(r, store.AdminOp{
				AuditOp:      spec.auditOp,
				AllowedRoles: spec.allowedRoles,
				ObjectName:   spec.auditObjectName(q),
				AuditDetail:  detail,
			}); err != nil {
				return nil, err
			}
			if invalid != nil {
				return nil, invalid
			}
			return handler(ctx, r, q)
		},
	}
}

// minWriteActionTimeout is the least time that a change gets, whatever timeout its caller has sent.
const minWriteActionTimeout = 3 * time.Second

// detachContext returns the context for a change, which ends after limit at the latest. It ignores a caller
// that leaves, and a timeout below minWriteActionTimeout. Otherwise the caller could end the wait for the result,
// and so keep the outcome out of the audit log. Without a leader there is no result to wait for, so the
// caller learns in its own time that nothing was changed.
func (a *Service) detachContext(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, max(time.Until(deadline), minWriteActionTimeout))
	}
	detached, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout)
	stop := context.AfterFunc(ctx, func() {
		if a.cfg.IsLeaderless != nil && a.cfg.IsLeaderless() {
			cancel()
		}
	})
	return detached, func() { stop(); cancel() }
}

// runAudited has the store authorize and record q, and then calls do. If the outcome cannot be
// recorded, the caller gets an error and no answer.
func runAudited[Q, A any](
	ctx context.Context,
	a *Service,
	r store.Request,
	spec actionSpec[Q],
	q Q,
	handler func(context.Context, Q) (A, error),
) (answer A, err error) {
	ctx, cancel := a.detachContext(ctx, cmp.Or(spec.timeout, defaultActionTimeout))
	defer cancel()
	act := store.AdminOp{AuditOp: spec.auditOp, AllowedRoles: spec.allowedRoles}
	var invalid error
	if spec.auditDetail != nil {
		act.AuditDetail, invalid = spec.auditDetail(q)
	}
	err = a.cfg.Store.RunAdminOp(r, &act, func() (err error) {
		if invalid == nil {
			answer, err = handler(ctx, q)
			return err
		}
		return invalid
	})
	if err != nil {
		return *new(A), err
	}
	return answer, nil
}
