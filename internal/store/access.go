package store

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/secret"
)

// Login rules, revocations and transit keys are "access records". The state machine stores them as policies, under
// names with a colon, which no policy can have. So they are encrypted, archived and restored like policies, and a
// write that was decided before one of them changed is decided again.
const (
	loginRuleRecordPrefix  = "login-rule:"
	revocationRecordPrefix = "revocation:"
	transitKeyRecordPrefix = "transit-key:"
)

// accessRecord is the plaintext of an access record. Exactly one of its pointers is set.
type accessRecord struct {
	Name       string            `json:"name"`
	LoginRule  *types.LoginRule  `json:"loginRule,omitempty"`
	Revocation *revocation       `json:"revocation,omitempty"`
	TransitKey *types.TransitKey `json:"transitKey,omitempty"`

	revision uint64 // of its record in the state
}

// accessRules are the policies and access records of one view. They never change. Their decisions deny a caller
// whose session has ended, so no operation can forget that check.
type accessRules struct {
	*policy.Set
	loginRules, revocations, transitKeys map[string]*accessRecord // by name, without the prefix
	sealGeneration                       uint64
	dataKeyID                            string
}

// Decide is policy.Set.Decide for a caller that may have a session.
func (a accessRules) Decide(caller secret.Caller, wanted secret.Permission, path secret.Path) policy.Decision {
	return a.denyIfEnded(caller, a.Set.Decide(caller, wanted, path))
}

// DecideAnyBelow is policy.Set.DecideAnyBelow for a caller that may have a session.
func (a accessRules) DecideAnyBelow(caller secret.Caller, wanted secret.Permission, path secret.Path) policy.Decision {
	return a.denyIfEnded(caller, a.Set.DecideAnyBelow(caller, wanted, path))
}

// DecideAdministration is policy.Set.DecideAdministration for a caller that may have a session.
func (a accessRules) DecideAdministration(
	caller secret.Caller, wanted secret.Permission, folder string,
) policy.Decision {
	return a.denyIfEnded(caller, a.Set.DecideAdministration(caller, wanted, folder))
}

// limitedFolder returns the folder whose limits hold for a change of caller in a folder, or "" if caller administers
// the whole tree.
func (a accessRules) limitedFolder(caller secret.Caller, folder string) string {
	if a.Decide(caller, secret.Write, secret.SystemPoliciesPath).Allowed {
		return ""
	}
	return cmp.Or(a.TeamFolder(folder), folder)
}

// ListableRanges is policy.Set.ListableRanges for a caller that may have a session.
func (a accessRules) ListableRanges(caller secret.Caller) policy.ListableRanges {
	if a.hasEnded(caller) {
		return nil
	}
	return a.Set.ListableRanges(caller)
}

// decideByRole allows a caller that has one of the roles.
func (a accessRules) decideByRole(caller secret.Caller, roles ...secret.Role) policy.Decision {
	if !slices.Contains(roles, caller.Role) {
		return policy.Decision{}
	}
	return a.denyIfEnded(caller, policy.Decision{Allowed: true, GrantedBy: "role " + string(caller.Role)})
}

func (a accessRules) denyIfEnded(caller secret.Caller, d policy.Decision) policy.Decision {
	if a.hasEnded(caller) {
		return policy.Decision{}
	}
	return d
}

// recordsOf returns the map that holds the access record of this name, and its key there. It returns nil for a policy.
func (a *accessRules) recordsOf(name string) (records *map[string]*accessRecord, key string) {
	kind, key, _ := strings.Cut(name, ":")
	switch kind + ":" {
	case loginRuleRecordPrefix:
		records = &a.loginRules
	case revocationRecordPrefix:
		records = &a.revocations
	case transitKeyRecordPrefix:
		records = &a.transitKeys
	}
	if key == "" {
		return nil, ""
	}
	return records, key
}

// withChanges returns a copy of a without the records named in drop, and with those in put.
func (a accessRules) withChanges(put []decodedPolicyRecord, drop []string) accessRules {
	cloned := map[*map[string]*accessRecord]bool{}
	writable := func(records *map[string]*accessRecord) map[string]*accessRecord {
		if !cloned[records] {
			previous := *records
			*records, cloned[records] = map[string]*accessRecord{}, true
			maps.Copy(*records, previous)
		}
		return *records
	}
	var putPolicies []*policy.Compiled
	var droppedPolicies []string
	for _, name := range drop {
		if records, key := a.recordsOf(name); records != nil {
			delete(writable(records), key)
		} else {
			droppedPolicies = append(droppedPolicies, name)
		}
	}
	for _, record := range put {
		if records, key := a.recordsOf(record.Name); records != nil {
			writable(records)[key] = record.accessRecord
		} else {
			putPolicies = append(putPolicies, record.policy)
		}
	}
	if len(putPolicies)+len(droppedPolicies) > 0 { // a new set has to select each caller's policies again
		a.Set = a.WithChanges(putPolicies, droppedPolicies)
	}
	return a
}

// decodedPolicyRecord is an access record, or the name and the compiled form of a policy.
type decodedPolicyRecord struct {
	*accessRecord
	policy *policy.Compiled
}

// decodePolicyRecord returns false if this peer cannot decrypt or understand the record.
func (s *Store) decodePolicyRecord(record *fsmpb.Policy) (decoded decodedPolicyRecord, ok bool) {
	plain, err := s.cfg.Crypter.Decrypt(replica.KindPolicy, fsm.LookupToken(record.Token), 0, record.Body)
	decoded.accessRecord = &accessRecord{revision: record.Revision}
	if err != nil || json.Unmarshal(plain, decoded.accessRecord) != nil {
		return decoded, false
	}
	if decoded.LoginRule != nil || decoded.Revocation != nil || decoded.TransitKey != nil {
		records, _ := new(accessRules).recordsOf(decoded.Name)
		return decoded, records != nil
	}
	var body policyBody
	if err = json.Unmarshal(plain, &body); err == nil {
		decoded.policy, err = policy.Compile(body.toPolicy())
	}
	return decoded, err == nil
}

// accessRecordChange is one change of an access record.
type accessRecordChange struct {
	check      accessCheck
	recordName string
	request    any // tells this request from others with the same write id
	// build returns the new content, or nil to delete the record. It runs only for an allowed caller.
	build func(rules accessRules) (*accessRecord, error)
}

// maxAccessRecordBytes leaves room for the encryption.
const maxAccessRecordBytes = fsm.MaxEncryptedPolicyBytes - 1<<10

func (s *Store) changeAccessRecord(ctx context.Context, r Request, c accessRecordChange) (WriteResult, error) {
	c.check.path = secret.SystemPoliciesPath // the queue of all changes that move the policy revision
	result, err := s.executeWrite(ctx, r, writeOp{
		auditOp:               c.check.auditOp,
		accessChecks:          []accessCheck{c.check},
		needsLinearizableRead: true,
		requestFingerprintParts: func() ([][]byte, error) {
			request, err := json.Marshal(c.request)
			return [][]byte{[]byte(c.recordName), request}, err
		},
		buildCommand: func(p *readState, _ *fsmpb.Current) (*fsmpb.Command, error) {
			record, err := c.build(p.policies)
			if err != nil {
				return nil, err
			}
			return s.accessRecordCommand(p, c.recordName, record)
		},
	})
	return WriteResult{RaftIndex: result.GetIndex()}, err
}

// accessRecordCommand returns the command that stores a record, or deletes it if record is nil.
func (s *Store) accessRecordCommand(p *readState, name string, record *accessRecord) (*fsmpb.Command, error) {
	token, _, err := s.cfg.Crypter.LookupTokenFor(replica.KindPolicy, name)
	if err != nil {
		return nil, err
	}
	revision := policyRevision(p, nil, token)
	if record == nil {
		return &fsmpb.Command{Op: &fsmpb.Command_DeletePolicy{
			DeletePolicy: &fsmpb.DeletePolicy{Token: token[:], ExpectedRevision: revision},
		}}, nil
	}
	record.Name = name
	plain, err := json.Marshal(record)
	if err != nil {
		return nil, err
	}
	if len(plain) > maxAccessRecordBytes {
		return nil, secret.Errorf(secret.CodeTooLarge, "a login rule or a transit key may take at most 63 KiB as JSON")
	}
	body, err := s.cfg.Crypter.Encrypt(replica.KindPolicy, token, 0, plain)
	return &fsmpb.Command{Op: &fsmpb.Command_PutPolicy{
		PutPolicy: &fsmpb.PutPolicy{Token: token[:], ExpectedRevision: revision, Body: body},
	}}, err
}

// sortedRecords returns access records in the order of their names.
func sortedRecords(byName map[string]*accessRecord) []*accessRecord {
	return slices.SortedFunc(maps.Values(byName), func(a, b *accessRecord) int {
		return strings.Compare(a.Name, b.Name)
	})
}
