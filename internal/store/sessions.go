package store

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/login"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/secret"
)

// A token is types.TokenPrefix and the base64url of its tokenClaims, encrypted under the current data key. No peer
// stores it. It carries no rights: those are decided at each request.
//
// A session ends when its time is over, and with each of these changes of the state. None of them needs a clock:
//
//   - Its rule is written or deleted after the policy revision of the login.
//   - A revocation names it, one of its parents, or all sessions of its identity up to that revision.
//   - The cluster is sealed, restored or recovered, which may have lost revocations.
//   - The data key is rotated. A former peer knows the previous key, and could forge tokens under it.

const (
	maxTokenBytes = 12 << 10
	// maxTokenAncestors bounds the chain of child tokens.
	maxTokenAncestors = 4
	// maxRevokedSessionsPerIdentity bounds a revocation record. Beyond it, the record ends all older sessions instead.
	maxRevokedSessionsPerIdentity = 256
	// maxRevocationRecords bounds the records that callers make by ending their own sessions.
	maxRevocationRecords = 4096
	// revocationRetention is how long a revocation is kept after the sessions that it can concern have expired.
	revocationRetention = 10 * time.Minute
)

// Token is a new session, with the only copy of its token.
type Token struct {
	Text   string
	Caller secret.Caller
}

type tokenClaims struct {
	SPIFFEID    string         `json:"id"`
	Role        secret.Role    `json:"role,omitempty"`
	Incarnation uint64         `json:"incarnation"`
	Session     secret.Session `json:"session"`
}

// revocation holds the ended sessions of one identity.
type revocation struct {
	// EndsAllEarlier ends every session from before this record was written.
	EndsAllEarlier bool `json:"endsAllEarlier,omitempty"`
	// MinPolicyRevision ends every session that began before this revision.
	MinPolicyRevision uint64           `json:"minRevision,omitempty"`
	Sessions          []revokedSession `json:"sessions,omitempty"` // the oldest first
	KeepUntil         time.Time        `json:"keepUntil"`
}

type revokedSession struct {
	ID             string `json:"id"`
	PolicyRevision uint64 `json:"revision"`
}

func (r *accessRecord) minLivePolicyRevision() uint64 {
	if r.Revocation.EndsAllEarlier {
		return r.revision
	}
	return r.Revocation.MinPolicyRevision
}

// hasEnded reports whether caller has a session that a change of the state has ended.
func (a accessRules) hasEnded(caller secret.Caller) bool {
	session := caller.Session
	if session == nil {
		return false
	}
	if session.SealGeneration != a.sealGeneration || session.KeyID != a.dataKeyID {
		return true
	}
	if rule := a.loginRules[session.Rule]; session.Rule != "" &&
		(rule == nil || rule.revision > session.PolicyRevision) {
		return true
	}
	record := a.revocations[caller.ID]
	return record != nil && (session.PolicyRevision < record.minLivePolicyRevision() ||
		slices.ContainsFunc(record.Revocation.Sessions, func(revoked revokedSession) bool {
			return revoked.ID == session.ID || slices.Contains(session.ParentIDs, revoked.ID)
		}))
}

func invalidTokenError() *secret.Error {
	return &secret.Error{
		Code:   secret.CodeDenied,
		Reason: types.ReasonInvalidToken,
		Message: "permission denied: invalid token; it has expired, was revoked, or belongs to another cluster or " +
			"client certificate; log in again",
	}
}

// issueToken returns a token for r.Caller, whose Session has the rule and the parents. p must be linearizable.
func (s *Store) issueToken(r Request, p *readState, auditOp string, lifetime time.Duration) (Token, error) {
	session := r.Caller.Session
	session.ID, session.IssuedAt = rand.Text(), s.cfg.Clock.Now().UTC().Truncate(time.Millisecond)
	if end := session.IssuedAt.Add(lifetime); session.ExpiresAt.IsZero() || end.Before(session.ExpiresAt) {
		session.ExpiresAt = end
	}
	if len(session.ParentIDs) == 0 {
		session.PolicyRevision = p.view.PolicyRevision()
	}
	session.SealGeneration = p.policies.sealGeneration
	_, incarnation := s.clusterIdentity(p)
	plain, err := json.Marshal(tokenClaims{r.Caller.ID, r.Caller.Role, incarnation, *session})
	if err != nil {
		return Token{}, err
	}
	sealed, err := s.cfg.Crypter.Encrypt(replica.KindSessionToken, fsm.LookupToken{}, 0, plain)
	if err != nil {
		return Token{}, err
	}
	if session.KeyID = string(replica.KeyIDOf(sealed)); session.KeyID != p.policies.dataKeyID {
		return Token{}, secret.Errorf(secret.CodeUnavailable, "the data key was rotated during the login; retry")
	}
	r.setResponseIndex(p.view.Index())
	// A login needs no right, so that many logins of one identity are counted in a series.
	err = s.auditDenial(r, audit.Record{Op: auditOp, Decision: audit.DecisionAllow, RaftIndex: p.view.Index()})
	return Token{types.TokenPrefix + base64.RawURLEncoding.EncodeToString(sealed), r.Caller}, err
}

// CreateToken returns a token for the caller itself. For a caller with a certificate, it works only on connections of
// the same identity. For a caller with a token, it is a child that ends no later than its parent. A lifetime of 0
// means the longest.
func (s *Store) CreateToken(ctx context.Context, r Request, lifetime time.Duration) (Token, error) {
	const op = "session.create"
	p, err := s.confirmSession(ctx, r, op)
	if err != nil {
		return Token{}, err
	}
	session, longest := secret.Session{}, login.DefaultSessionLifetime
	if parent := r.Caller.Session; parent != nil {
		if len(parent.ParentIDs) >= maxTokenAncestors {
			return Token{}, secret.Invalid("token", "this token has four ancestors, and cannot have children")
		}
		session, longest = *parent, login.MaxSessionLifetime
		session.ParentIDs = append(slices.Clone(parent.ParentIDs), parent.ID)
	}
	r.Caller.Session = &session
	return s.issueToken(r, p, op, min(cmp.Or(lifetime, longest), longest))
}

// AuthenticateToken returns the caller of a token. connectionID is the SPIFFE id of the connection, or "". It asks
// other peers only before it refuses: each operation checks the session again, on the view that it decides on.
// Errors: CodeDenied with types.ReasonInvalidToken, CodeSealed and CodeUnavailable.
func (s *Store) AuthenticateToken(ctx context.Context, token, connectionID string) (secret.Caller, error) {
	encoded, hasPrefix := strings.CutPrefix(token, types.TokenPrefix)
	sealed, err := base64.RawURLEncoding.Strict().DecodeString(encoded[:min(len(encoded), maxTokenBytes)])
	stranger := Request{Caller: unauthenticatedCaller}
	if !hasPrefix || err != nil || len(encoded) > maxTokenBytes {
		return secret.Caller{}, s.rejectBeforeAuthorization(stranger, "session.check", "", invalidTokenError())
	}
	if p := s.currentReadState.Load(); p != nil {
		if caller, isValid := s.openToken(p, sealed, connectionID); isValid {
			return caller, nil
		}
	}
	p, err := s.linearizableStateWithTimeout(ctx) // this peer may be behind the one that made the token
	if err != nil {
		return secret.Caller{}, s.rejectBeforeAuthorization(stranger, "session.check", "", err)
	}
	caller, isValid := s.openToken(p, sealed, connectionID)
	if !isValid {
		return secret.Caller{}, s.rejectBeforeAuthorization(Request{Caller: caller},
			"session.check", "", invalidTokenError())
	}
	return caller, nil
}

// openToken returns the caller that a token names, even if its session has ended.
func (s *Store) openToken(p *readState, sealed []byte, connectionID string) (caller secret.Caller, isValid bool) {
	var claims tokenClaims
	keyID := string(replica.KeyIDOf(sealed))
	if keyID != p.policies.dataKeyID {
		return unauthenticatedCaller, false
	}
	plain, err := s.cfg.Crypter.Decrypt(replica.KindSessionToken, fsm.LookupToken{}, 0, sealed)
	if err != nil || json.Unmarshal(plain, &claims) != nil {
		return unauthenticatedCaller, false
	}
	claims.Session.KeyID = keyID
	caller = secret.Caller{ID: claims.SPIFFEID, Role: claims.Role, Session: &claims.Session}
	_, incarnation := s.clusterIdentity(p)
	return caller, claims.Incarnation == incarnation && s.isSessionLive(p, caller) &&
		(claims.Session.Rule != "" || connectionID == caller.ID)
}

func (s *Store) isSessionLive(p *readState, caller secret.Caller) bool {
	return caller.Session == nil || !p.policies.hasEnded(caller) && s.cfg.Clock.Now().Before(caller.Session.ExpiresAt)
}

// CheckSession returns an error if this peer knows that the caller's session has ended. It asks no other peer.
func (s *Store) CheckSession(caller secret.Caller) error {
	if p := s.currentReadState.Load(); p != nil && !s.isSessionLive(p, caller) {
		return invalidTokenError()
	}
	return nil
}

// ConfirmSession returns an error unless a quorum confirms that the caller's session, if it has one, is live. It is
// for responses that need no right, and tell the caller only about itself.
func (s *Store) ConfirmSession(ctx context.Context, r Request) error {
	_, err := s.confirmSession(ctx, r, "session.check")
	return err
}

func (s *Store) confirmSession(ctx context.Context, r Request, auditOp string) (*readState, error) {
	p, err := s.linearizableStateWithTimeout(ctx)
	if err == nil && !s.isSessionLive(p, r.Caller) {
		err = invalidTokenError()
	}
	if err != nil {
		return nil, s.rejectBeforeAuthorization(r, auditOp, "", err)
	}
	return p, nil
}

// Logout ends the caller's session and its children, on all peers. That needs no right, and writes to the Raft log and
// the audit log. So one identity can do it only once a second, after a burst.
func (s *Store) Logout(ctx context.Context, r Request) error {
	session := r.Caller.Session
	if session == nil {
		return s.rejectBeforeAuthorization(r, "session.logout", "",
			secret.Errorf(secret.CodeDenied, "the request has no token, so there is no session to end"))
	}
	if !s.logoutLimiter.allow(r.Caller.ID, s.cfg.Now()) {
		return secret.Errorf(secret.CodeOverloaded, "this identity ends too many sessions; retry in a second")
	}
	own := func(*readState, secret.Caller) policy.Decision {
		return policy.Decision{Allowed: true, GrantedBy: "own session"}
	}
	_, err := s.changeAccessRecord(ctx, r, accessRecordChange{
		check:      accessCheck{auditOp: "session.logout", decide: own, isIndependentOfPolicies: true},
		recordName: revocationRecordPrefix + r.Caller.ID,
		request:    session.ID,
		build: func(rules accessRules) (*accessRecord, error) {
			next := revocation{KeepUntil: session.ExpiresAt}
			if old := rules.revocations[r.Caller.ID]; old != nil {
				next.MinPolicyRevision, next.Sessions = old.minLivePolicyRevision(),
					slices.Clone(old.Revocation.Sessions)
				next.KeepUntil = slices.MaxFunc([]time.Time{next.KeepUntil, old.Revocation.KeepUntil},
					time.Time.Compare)
			} else if len(rules.revocations) >= maxRevocationRecords {
				return nil, secret.Errorf(secret.CodeStateFull, "too many identities have ended sessions today; "+
					"let this one expire, or have an administrator run 'spikectl login revoke'")
			}
			if len(next.Sessions) >= maxRevokedSessionsPerIdentity {
				next.MinPolicyRevision = max(next.MinPolicyRevision, next.Sessions[0].PolicyRevision+1)
				next.Sessions = next.Sessions[1:]
			}
			next.Sessions = append(next.Sessions, revokedSession{session.ID, session.PolicyRevision})
			return &accessRecord{Revocation: &next}, nil
		},
	})
	return err
}

// RevokeSessions ends all sessions of an identity or of a rule, on all peers. Superusers and admins may.
func (s *Store) RevokeSessions(ctx context.Context, r Request, q types.RevokeRequest) (WriteResult, error) {
	change := accessRecordChange{
		check:      accessCheck{auditOp: "session.revoke", objectName: q.Rule, decide: decideLoginAdministration},
		recordName: loginRuleRecordPrefix + q.Rule,
		request:    q,
	}
	id, idErr := spiffeid.FromString(q.SPIFFEID)
	isValidID := idErr == nil && id.Path() != "" && len(q.SPIFFEID) <= maxSubjectIDBytes
	if isValidID {
		change.recordName, change.check.auditDetail = revocationRecordPrefix+q.SPIFFEID, "subject "+q.SPIFFEID
	}
	change.build = func(rules accessRules) (*accessRecord, error) {
		switch domains := s.cfg.TrustDomains; {
		case (q.SPIFFEID == "") == (q.Rule == ""):
			return nil, secret.Invalid("request", "name either a SPIFFE id or a login rule")
		case q.Rule != "" && rules.loginRules[q.Rule] == nil:
			return nil, errLoginRuleNotFound
		case q.Rule != "": // the same rule, at a new revision
			return &accessRecord{LoginRule: rules.loginRules[q.Rule].LoginRule}, nil
		case !isValidID || !slices.Contains(append(domains.All(), domains.Login), id.TrustDomain().Name()):
			return nil, secret.Invalid("spiffeId", "must be the whole id of a session, as the audit log shows it")
		case id.TrustDomain().Name() == domains.Login && !slices.ContainsFunc(rules.selectLoginRules(""),
			func(rule types.LoginRule) bool { return login.CanMakePath(rule, id.Path()) }):
			return nil, secret.Invalid("spiffeId", "no login rule makes this id, so no session was ended; "+
				"copy it from the audit log, where a dot in a claim is written as _2E")
		}
		now, err := s.cfg.Clock.Agreed(ctx)
		return &accessRecord{
			Revocation: &revocation{EndsAllEarlier: true, KeepUntil: now.Add(login.MaxSessionLifetime)},
		}, err
	}
	return s.changeAccessRecord(ctx, r, change)
}

// deleteObsoleteRevocations deletes the revocations whose sessions have all expired.
func (s *Store) deleteObsoleteRevocations(ctx context.Context) error {
	p := s.currentReadState.Load()
	if p == nil {
		return nil
	}
	isObsolete := func(record *accessRecord, now time.Time) bool {
		return record != nil && now.Sub(record.Revocation.KeepUntil) > revocationRetention
	}
	localNow := s.cfg.Clock.Now()
	for id, record := range p.policies.revocations {
		if !isObsolete(record, localNow) {
			continue
		}
		now, err := s.cfg.Clock.Agreed(ctx)
		if err != nil {
			return err
		}
		_, err = s.changeAccessRecord(ctx, Request{ID: rand.Text(), Caller: s.cfg.SelfIdentity}, accessRecordChange{
			check:      accessCheck{auditOp: "session.expire", requiredRole: secret.RoleNexus},
			recordName: record.Name,
			build: func(rules accessRules) (*accessRecord, error) {
				if !isObsolete(rules.revocations[id], now) {
					return nil, secret.Errorf(secret.CodeNotFound, "the revocation is still needed, so it is kept")
				}
				return nil, nil
			},
		})
		return err // one at a time, so that other writes are rarely decided again
	}
	return nil
}
