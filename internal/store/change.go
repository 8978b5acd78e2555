package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/outcomes"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

// act is the change of one object. Each act is authorised and audited separately.
type act struct {
	op     string // name in the audit record: "secret.put", …
	object string // name of the object, as the caller wrote it
	on     secret.Path
	want   secret.Permission
	role   secret.Role // if set, only this role may do it, and no policy can grant it
	detail string      // more for the intent; it has no names of secrets, and a bounded length
}

// allowed returns the role or policy that lets caller do a, or "" if none does.
func (a act) allowed(p *published, caller secret.Caller) (by string) {
	if a.role != secret.RoleNone {
		if caller.Role == a.role {
			by = "role " + string(a.role)
		}
	} else if d := p.policies.Decide(caller, a.want, a.on); d.Allowed {
		by = d.By
	}
	return by
}

// change is a request that writes. It has one act, or several for a transaction.
type change struct {
	op   string // operation as a whole
	acts []act
	// fingerprint returns what identifies the request, so that its write id cannot serve for another
	// one. See sign.
	fingerprint func() ([][]byte, error)
	// listed is set if the caller gave a list of acts. An error about one act then has its number.
	listed bool
	// again is set if build needs a new view after a rejection, because the rejection does not
	// carry enough.
	again bool
	// validate checks the request, after the caller is known to be allowed.
	validate func() error
	// build makes the command on p. If now is not nil, it has newer values than p for the objects
	// of the command. A *secret.Error from build is a negative answer.
	build func(p *published, now *fsmpb.Current) (*fsmpb.Command, error)
}

// request returns a fingerprint of the given parts.
func request(parts ...string) func() ([][]byte, error) {
	return func() (list [][]byte, _ error) {
		for _, part := range parts {
			list = append(list, []byte(part))
		}
		return list, nil
	}
}

// retryPause is the time between attempts while there is no leader, or while the outcome of an
// attempt is unknown. An election takes some hundred milliseconds.
const retryPause = 25 * time.Millisecond

// change carries out c: authorise, queue, decide, audit, propose. If the basis of the decision
// has changed, it decides again. All attempts share one write id, so the change is applied at
// most once.
func (s *Store) change(ctx context.Context, r Request, c change) (*fsmpb.Result, error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	w := &writing{store: s, r: r, c: c}
	result, err := w.begin(ctx)
	if err != nil {
		result, err = w.settle(ctx, err)
	}
	if err != nil {
		return nil, w.fail(err)
	}
	r.saw(result.Index)
	return result, nil
}

// begin waits for the writer's turn, and then runs the change. A caller without the right to
// write never enters the queue, where it would delay the others.
func (w *writing) begin(ctx context.Context) (*fsmpb.Result, error) {
	s := w.store
	var err error
	if w.p, err = s.current(); err != nil {
		return nil, err
	}
	if w.by, err = w.authorise(ctx); err != nil {
		return nil, err
	}
	names := make([]string, len(w.c.acts))
	for i, a := range w.c.acts {
		names[i] = a.object
		// All policies have one revision, which most decisions name. Two changes at once would refuse
		// each other again and again.
		if a.on == secret.SystemPolicies {
			names[i] = string(secret.SystemPolicies)
		}
	}
	leave, err := s.writers.EnterAll(ctx, names)
	if err != nil {
		return nil, secret.Errorf(secret.CodeOverloaded, "too many writers wait for this path")
	}
	defer leave()
	// From here on the change continues even if the caller leaves. The audit log must say how the
	// change ended, not only that the caller left.
	ctx, cancel := lasting(ctx)
	defer cancel()

	if w.p, err = s.current(); err != nil { // newer than the view before the wait
		return nil, err
	}
	w.fresh = false
	if err := w.checkKeyIndex(ctx); err != nil {
		return nil, err
	}
	if err := w.identify(); err != nil {
		return nil, err
	}
	if err := w.sign(); err != nil {
		return nil, err
	}
	return w.run(ctx)
}

// lasting returns a context with the deadline of ctx. It does not end when the caller leaves.
func lasting(ctx context.Context) (context.Context, context.CancelFunc) {
	deadline, _ := ctx.Deadline()
	return context.WithDeadline(context.WithoutCancel(ctx), deadline)
}

// identify gives the change its write id, unless it has one. All attempts share this id. It
// returns errKeyIndex for a keyed id that checkKeyIndex refuses: nothing was ever decided under it.
func (w *writing) identify() error {
	if w.id != nil {
		return nil
	}
	if id := w.r.Write; id.Keyed && (id.Index == 0 || id.Index > w.p.view.Index()) {
		return errKeyIndex
	}
	w.sent, w.id = w.store.logged(w.r, w.p.view.Index())
	return nil
}

// sign adds a MAC to the write id that binds it to the request. That takes time for a large request,
// so denied callers get there only within their budget for refusals.
//
// The MAC covers the values. Its key is as old as the cluster, so an attacker may know it. For that
// reason the MAC also covers the id that the client sent, of which the log has only a hash. Without
// that id the MAC tells nothing about a value: neither whether a guess is right, nor whether two
// values are equal.
func (w *writing) sign() error {
	if w.id.Request != nil {
		return nil
	}
	parts, err := w.c.fingerprint()
	if err == nil {
		w.id.Request, err = w.store.cfg.Keys.Fingerprint(append([][]byte{w.sent[:], []byte(w.c.op)}, parts...)...)
	}
	return err
}

var errKeyIndex = errors.New("the index of this key says nothing about the past")

// checkKeyIndex refuses a keyed id if its index says nothing about the past.
func (w *writing) checkKeyIndex(ctx context.Context) error {
	id := w.r.Write
	switch {
	case !id.Keyed:
		return nil
	case id.Index == 0:
		return secret.Errorf(secret.CodeIndexRequired, "an idempotency key needs an index that was answered before the first attempt with it: for a first attempt the Spike-Index of this answer will do; keep it with the key for every retry")
	case id.Index > w.p.view.Index(): // this peer may only be behind
		if err := w.refresh(ctx); err != nil {
			return err
		}
		if id.Index > w.p.view.Index() {
			return secret.Invalid("Spike-Index", "this cluster has never answered such an index")
		}
	}
	return nil
}

// writing is one run of a change.
type writing struct {
	store    *Store
	r        Request
	c        change
	id       *fsmpb.WriteID
	sent     [16]byte // id that the client sent, or a random one; id has only its hash
	p        *published
	fresh    bool           // p was taken after a read-index round
	now      *fsmpb.Current // values newer than p, from a rejection
	by       []string       // roles or policies that allowed each act, when the caller was last allowed all; nil before
	denied   int            // index of the act that the caller was denied
	intents  int            // number of acts whose intent is in the audit log
	finished bool           // their outcomes are in the audit log
	unknown  bool           // an attempt may have taken effect
}

func (w *writing) run(ctx context.Context) (*fsmpb.Result, error) {
	for {
		command, err := w.decide(ctx)
		if err != nil {
			return nil, err
		}
		result, err := w.propose(ctx, command)
		if err != nil {
			return nil, err
		}
		switch result.Code {
		case fsmpb.Code_OK:
			return result, w.made(result)
		case fsmpb.Code_CONFLICT:
			w.now = result.Current
			if w.c.again {
				if err := w.refresh(ctx); err != nil {
					return nil, err
				}
			}
		case fsmpb.Code_BASIS_MOVED:
			if err := w.refresh(ctx); err != nil {
				return nil, err
			}
		default:
			return nil, w.rejection(result)
		}
	}
}

// made records that the change was made. The record needs no fsync before the answer: the intent is
// durable, and package outcomes completes the log after a power loss.
func (w *writing) made(result *fsmpb.Result) error {
	w.unknown = true // until the record is written, the outcome must be reported as unknown
	return w.recordOutcomes(false, func(i int) audit.Record {
		r := audit.Record{Phase: audit.PhaseOutcome, Decision: audit.Allow, Result: "ok", Index: result.Index}
		if i < len(result.Operations) { // a policy has no versions
			r.Version = result.Operations[i].Version
		}
		return r
	})
}

// decide authorises, validates and builds the command on the current view. If the answer would
// be negative and that view may be stale, it decides again on a fresh one.
func (w *writing) decide(ctx context.Context) (*fsmpb.Command, error) {
	s := w.store
	for {
		if err := w.r.outdated(); err != nil {
			return nil, err
		}
		by, err := w.authorise(ctx)
		if err != nil {
			return nil, err
		}
		w.by = by
		if w.c.validate != nil {
			if err := w.c.validate(); err != nil {
				return nil, err
			}
		}
		// Take the epoch before anything is encrypted, because a rotation may happen at any moment.
		// Otherwise a value encrypted under an older key than the command names would be accepted
		// unnoticed.
		epoch, err := s.cfg.Keys.DataEpoch()
		if err != nil {
			return nil, err
		}
		command, err := w.c.build(w.p, w.now)
		var negative *secret.Error
		if errors.As(err, &negative) && negative.Code != secret.CodeSealed && !w.fresh && w.now == nil {
			if err := w.refresh(ctx); err != nil {
				return nil, err
			}
			continue
		}
		if err != nil {
			return nil, err
		}
		if err := w.intend(); err != nil {
			return nil, err
		}
		command.TimeUnixNano = s.cfg.Clock.Now().UnixNano()
		command.WriteId = w.id
		command.Basis = &fsmpb.Basis{PolicyRevision: proto.Uint64(w.p.view.PolicyRevision()),
			SealGeneration: proto.Uint64(w.p.view.Seal().Generation), DataEpoch: epoch, QuotaRevision: proto.Uint64(w.p.view.QuotaRevision())}
		if command.GetPutPolicy() != nil && policy.RoleGrants(w.r.Caller.Role, secret.SystemPolicies) {
			// No other policy had a part in this decision. With their revision, writers at the leader
			// would make those at other peers decide again until their time is up.
			command.Basis.PolicyRevision = nil
		}
		return command, nil
	}
}

// authorise returns the role or policy that allows each act, or errDenied if an act is not
// allowed. It denies only on a fresh view.
func (w *writing) authorise(ctx context.Context) ([]string, error) {
	for {
		by := make([]string, 0, len(w.c.acts))
		for _, a := range w.c.acts {
			why := a.allowed(w.p, w.r.Caller)
			if why == "" {
				break
			}
			by = append(by, why)
		}
		switch w.denied = len(by); {
		case len(by) == len(w.c.acts):
			return by, nil
		case w.fresh:
			return nil, errDenied
		}
		if err := w.refresh(ctx); err != nil {
			return nil, err
		}
	}
}

// intend records the intent of each act, once. All records are in one chain, so the fsync of the
// last makes all of them durable.
func (w *writing) intend() error {
	for w.intents < len(w.c.acts) {
		err := w.store.record(w.r, w.intent(w.intents), w.intents == len(w.c.acts)-1)
		if isOnRecord(err) {
			w.intents++
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// intent returns the record of the intent of one act.
func (w *writing) intent(i int) audit.Record {
	a := w.c.acts[i]
	r := audit.Record{Op: a.op, Path: a.object, Detail: a.detail, Phase: audit.PhaseIntent, Decision: audit.Allow,
		By: w.by[i], Index: w.p.view.Index()}
	if i == 0 {
		r.Write = outcomes.Text(w.id)
	}
	return r
}

// recordOutcomes writes one record for each intent. It continues after an error, because the log keeps
// outcomes until its disk accepts them.
func (w *writing) recordOutcomes(durable bool, record func(act int) audit.Record) (err error) {
	w.finished = true
	for i, a := range w.c.acts[:w.intents] {
		r := record(i)
		r.Op, r.Path = a.op, a.object
		err = cmp.Or(err, w.store.record(w.r, r, durable && i == w.intents-1))
	}
	return err
}

// track leaves the outcome of the change to Config.Outcomes.
func (w *writing) track() {
	if w.store.cfg.Outcomes == nil {
		return
	}
	var u audit.Unfinished
	for i := range w.intents {
		u.Intents = append(u.Intents, w.store.about(w.r, w.intent(i)))
	}
	w.store.cfg.Outcomes.Track(u)
}

var errDenied = errors.New("denied")

func (w *writing) refresh(ctx context.Context) error {
	p, err := w.store.fresh(ctx)
	if err != nil {
		return err
	}
	w.p, w.fresh, w.now = p, true, nil
	return nil
}

// propose sends the command until it has a result or the time is up. It repeats an attempt with
// an unknown outcome under the same write id. If that attempt did take effect, the state
// machine answers with its result.
func (w *writing) propose(ctx context.Context, command *fsmpb.Command) (*fsmpb.Result, error) {
	encoded, err := fsm.Encode(command)
	if err != nil {
		return nil, err
	}
	for {
		if err := w.r.outdated(); err != nil {
			return nil, err
		}
		answer, err := w.store.cfg.Log.Propose(ctx, encoded)
		if err == nil {
			result := &fsmpb.Result{}
			if err := proto.Unmarshal(answer, result); err != nil {
				w.unknown = true
				return nil, secret.Errorf(secret.CodeInternal, "the leader's answer is not understood; are all peers of one release?")
			}
			return result, nil
		}
		switch secret.CodeOf(err) {
		case secret.CodeUnknown:
			w.unknown = true
		case secret.CodeUnavailable:
		default:
			return nil, err
		}
		select {
		case <-ctx.Done():
			return nil, err
		case <-time.After(retryPause):
		}
	}
}

// fail records how the change ended, and returns the error for the caller. Once an attempt may
// have taken effect, the error says "unknown" unless the log has settled the outcome.
func (w *writing) fail(err error) error {
	err = w.honest(err)
	if auditErr := w.recordFailure(err); auditErr != nil {
		return w.honest(auditErr)
	}
	return err
}

// recordFailure records why the change was not made, or that its outcome is unknown. Without an
// intent, one record stands for all acts: a request that changes nothing must not fill the log.
func (w *writing) recordFailure(err error) error {
	decision, result := failure(err)
	switch {
	case w.finished:
		return nil
	case w.intents > 0:
		r := audit.Record{Phase: audit.PhaseOutcome, Decision: decision, Result: result}
		if decision == audit.Unknown {
			r.Phase = audit.PhasePending
			defer w.track()
		}
		return w.recordOutcomes(true, func(int) audit.Record { return r })
	}
	a, at := audit.Record{Op: w.c.op, Decision: decision, Result: result}, -1
	if errors.Is(err, errDenied) {
		a.Decision, a.Result, a.Index, at = audit.Deny, "", w.p.view.Index(), w.denied
	} else if e := (*secret.Error)(nil); errors.As(err, &e) {
		at = e.Operation - 1
	}
	if !w.c.listed {
		a.Op, a.Path = w.c.acts[0].op, w.c.acts[0].object
	} else if at >= 0 && at < len(w.c.acts) {
		a.Path, a.Detail = w.c.acts[at].object, fmt.Sprintf("operation %d of %d, %s", at+1, len(w.c.acts), w.c.acts[at].op)
	}
	if w.by == nil {
		return w.store.turnAway(w.r, a)
	}
	a.Phase = audit.PhaseDecision
	return w.store.record(w.r, a, false)
}

// denial returns errDenied in the form that the caller sees.
func (w *writing) denial() *secret.Error {
	e := denied()
	if w.intents > 0 {
		e.Message = "this identity may not do that any more; a policy changed meanwhile"
	}
	e.Cause = errDenied
	return e
}

// honest returns err, or "outcome unknown" if the change may have been made. Only a refusal
// that the log has settled can still say "not done" then.
func (w *writing) honest(err error) error {
	var e *secret.Error
	if w.unknown && !(errors.As(err, &e) && e.Settled) {
		return unknownOutcome(err)
	}
	return err
}

func unknownOutcome(cause error) error {
	return &secret.Error{Code: secret.CodeUnknown, Message: "the outcome is unknown: the change may or may not have been made; read before writing again", Cause: cause}
}

// rejection returns the error for a result that ends the change.
func (w *writing) rejection(result *fsmpb.Result) error {
	number := 0
	if w.c.listed {
		number = int(result.Operation)
	}
	switch result.Code {
	case fsmpb.Code_NOT_FOUND:
		// Use the same words as for an object that this peer misses before it proposes.
		secrets := result.GetCurrent().GetSecrets()
		switch n := int(result.Operation); {
		case n == 0:
			return errNoPolicy()
		case n <= len(secrets) && secrets[n-1].Revision == 0:
			return OfOperation(number, errNoSecret())
		}
		return OfOperation(number, secret.Errorf(secret.CodeNotFound, "there is nothing that this could change"))
	case fsmpb.Code_SEALED:
		return secret.Errorf(secret.CodeSealed, "the cluster is sealed by an operator")
	case fsmpb.Code_WINDOW_EXPIRED:
		e := secret.Errorf(secret.CodeExpired, "the write id is too old to know whether an earlier attempt was made: if there was none, ask again with a new one; else read before writing again")
		if w.contested() {
			e.Code, e.Reason = secret.CodeUnknown, secret.ReasonExpired
		}
		return e
	case fsmpb.Code_WRITE_ID_REUSED:
		return settled(secret.Invalid("write id", "it was used for another request"))
	case fsmpb.Code_REFUSED:
		return refusedBefore(result.Refusal)
	case fsmpb.Code_TOO_LARGE:
		return OfOperation(number, secret.Errorf(secret.CodeTooLarge, "the secret is larger than the cluster allows"))
	case fsmpb.Code_QUOTA_FULL:
		return OfOperation(number, &secret.Error{Code: secret.CodeFull, Reason: ReasonQuota,
			Message: "the quota of this part of the tree is used up; purge what is not needed, or have an administrator raise it"})
	case fsmpb.Code_STATE_FULL:
		return secret.Errorf(secret.CodeFull, "the cluster's state has reached its limit; purge what is not needed or raise state_limit_bytes")
	case fsmpb.Code_NOT_FOUNDED:
		return secret.Errorf(secret.CodeUnavailable, "the cluster is still being formed")
	}
	return &secret.Error{Code: secret.CodeInternal, Message: "the change was refused by the state machine", Reason: result.Code.String(), Cause: errors.New(result.Reason)}
}
