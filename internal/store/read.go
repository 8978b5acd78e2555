package store

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/secret"
)

// SecretValue is one version of a secret.
type SecretValue struct {
	// JSON is the object of the secret's keys and values, as stored. Binary names the keys whose
	// values are base64 of bytes. secret.ParseValues takes both.
	JSON       json.RawMessage
	BinaryKeys []string
	Version    secret.Version
	Created    time.Time
	RaftIndex  uint64 // index of the view that it was read from
}

// authorizeRead is the common first part of all reads: view, decision, audit. The caller must read only
// from the read state that it returns.
//
// look, if not nil, returns CodeNotFound if the requested object is missing. A denial or a
// missing object is confirmed after a read-index round, whatever the level.
func (s *Store) authorizeRead(
	ctx context.Context,
	r Request,
	op, object string,
	policyPath secret.Path,
	permission secret.Permission,
	read func(*readState) error,
) (*readState, error) {
	decide := func(p *readState, caller secret.Caller) policy.Decision {
		return p.policies.Decide(caller, permission, policyPath)
	}
	return s.authorizeReadWith(ctx, r, op, object, decide, read)
}

// decideFunc decides whether a caller may do one operation.
type decideFunc func(*readState, secret.Caller) policy.Decision

// authorizeReadWith is authorizeRead for a decision that is not about one path.
func (s *Store) authorizeReadWith(
	ctx context.Context, r Request, op, object string, decide decideFunc, read func(*readState) error,
) (*readState, error) {
	p, fresh, err := s.stateForRead(ctx, r)
	for {
		if err != nil {
			return nil, s.rejectBeforeAuthorization(r, op, object, err)
		}
		d := decide(p, r.Caller)
		if !fresh && (!d.Allowed || read != nil && secret.CodeOf(read(p)) == secret.CodeNotFound) {
			fresh = true
			p, err = s.linearizableState(ctx)
			continue
		}
		r.setResponseIndex(p.view.Index())
		if !d.Allowed {
			return nil, s.auditAndDeny(r, op, object, p)
		}
		return p, s.writeAudit(r, audit.Record{
			Op:        op,
			Phase:     audit.PhaseDecision,
			Path:      object,
			Decision:  audit.DecisionAllow,
			GrantedBy: d.GrantedBy,
			RaftIndex: p.view.Index(),
		}, false)
	}
}

// GetSecret returns a version of a secret; 0 means the current one. It returns CodeNotFound if the secret
// or the version does not exist, or if the version is deleted.
func (s *Store) GetSecret(ctx context.Context, r Request, path string, version secret.Version) (SecretValue, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	find := func(p *readState) (record *fsmpb.Secret, v *fsmpb.Version, err error) {
		if record, err = s.findSecret(p, path); err == nil {
			v, err = findReadableVersion(r, record, version)
		}
		return record, v, err
	}
	p, err := s.authorizeRead(ctx, r, "secret.get", path, pathForAuthorization(path),
		secret.Read, func(p *readState) error {
			_, _, err := find(p)
			return err
		})
	if err != nil {
		return SecretValue{}, err
	}
	record, v, err := find(p)
	if err != nil {
		return SecretValue{}, err
	}
	plain, err := s.cfg.Crypter.Decrypt(replica.KindSecretValue, fsm.LookupToken(record.Token), v.Version, v.Value)
	if err != nil {
		return SecretValue{}, err
	}
	object, binary, err := secret.ParsePlaintext(plain)
	return SecretValue{object, binary, secret.Version(v.Version), timeFromUnixNano(v.Created), p.view.Index()}, err
}

// findSecret validates path and returns its record. Call it only after authorization: a refusal of a
// path must tell strangers nothing.
func (s *Store) findSecret(p *readState, path string) (*fsmpb.Secret, error) {
	if _, err := secret.ParsePath(path); err != nil {
		return nil, err
	}
	// If the keys are gone, the audit record of this request may lack the path.
	if s.cfg.Crypter.IsSealed() {
		return nil, sealedError()
	}
	token, ok := p.lookupPathToken(path)
	if !ok { // there is no such secret, or its name is damaged
		var err error
		if token, _, err = s.cfg.Crypter.LookupTokenFor(replica.KindSecretValue, path); err != nil {
			return nil, err
		}
	}
	if record, ok := p.view.Secret(token); ok {
		return record, nil
	}
	return nil, secretNotFoundError()
}

func secretNotFoundError() error {
	return secret.Errorf(secret.CodeNotFound, "there is no secret at this path")
}

// findReadableVersion returns the version that a request asks for; 0 means the current one.
func findReadableVersion(r Request, record *fsmpb.Secret, version secret.Version) (*fsmpb.Version, error) {
	n := uint64(version)
	if n == 0 {
		n = currentVersion(r, record)
	}
	for _, v := range slices.Backward(record.Versions) { // most requests ask for the newest
		if v.Version == n && v.Deleted == 0 {
			return v, nil
		}
	}
	var live []secret.Version
	for _, v := range record.Versions {
		if v.Deleted == 0 {
			live = append(live, secret.Version(v.Version))
		}
	}
	switch {
	case len(record.Versions) == 0:
		return nil, secret.Errorf(secret.CodeNotFound, "the secret has no value yet, only metadata")
	case r.FallBackToUndeletedVersion && n == 0:
		return nil, secret.Errorf(secret.CodeNotFound, "all versions of the secret are deleted; undelete one first")
	case r.FallBackToUndeletedVersion || version != 0:
		return nil, secret.Errorf(secret.CodeNotFound, "the secret has no live version %d", n)
	}
	return nil, &secret.Error{
		Code:             secret.CodeNotFound,
		Reason:           secret.ReasonDeleted,
		ReadableVersions: live,
		Message:          fmt.Sprintf("the newest version of the secret, %d, is deleted", fsm.NextVersion(record)-1),
	}
}

// currentVersion returns the number of the current version, or 0 if there is none.
func currentVersion(r Request, record *fsmpb.Secret) uint64 {
	if r.FallBackToUndeletedVersion {
		return record.Current
	}
	return fsm.NextVersion(record) - 1
}

// pathForAuthorization returns the path for a decision before the path is validated. For a path that is
// too long for patterns, it returns "", which no policy matches.
func pathForAuthorization(path string) secret.Path {
	if len(path) > secret.MaxPathBytes {
		return ""
	}
	return secret.Path(path)
}

func timeFromUnixNano(unixNano int64) time.Time {
	if unixNano == 0 {
		return time.Time{}
	}
	return time.Unix(0, unixNano).UTC()
}
