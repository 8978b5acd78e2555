package store

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

// ReasonQuotaFull is the reason of a CodeStateFull for one prefix, not for the whole state.
const ReasonQuotaFull = "quota_full"

// Quota limits the secrets at a path and below it.
type Quota struct {
	Prefix                 string // whole segments, without a slash at the end
	MaxBytes, MaxSecrets   uint64 // 0: no such limit
	UsedBytes, UsedSecrets uint64
}

// isWithinPrefix reports whether path is prefix, or below it.
func isWithinPrefix(path, prefix string) bool {
	rest, ok := strings.CutPrefix(path, prefix)
	return ok && (rest == "" || rest[0] == '/')
}

// decryptQuotas decrypts the prefixes of all quotas. It leaves out those that do not open.
func (o *readStatePublisher) decryptQuotas(view *fsm.View) map[string]uint64 {
	found := map[string]uint64{}
	for _, q := range view.Quotas() {
		if prefix, err := o.store.cfg.Crypter.Decrypt(replica.KindQuota, fsm.LookupToken(q.Token), 0,
			q.Name); err == nil {
			found[string(prefix)] = q.Id
		}
	}
	return found
}

// quotaIDFor returns the id of the quota that a path counts towards, or 0. There is at most one.
func (p *readState) quotaIDFor(path string) uint64 {
	for end := range len(path) {
		if path[end] == '/' && p.quotaIDByPrefix[path[:end]] != 0 {
			return p.quotaIDByPrefix[path[:end]]
		}
	}
	return p.quotaIDByPrefix[path]
}

// quotaWriteCheck allows the administrators of a folder above prefix. Those of prefix itself must not raise the limit
// that they were given.
func quotaWriteCheck(auditOp, prefix string) accessCheck {
	return accessCheck{
		auditOp:    auditOp,
		objectName: prefix,
		path:       secret.SystemPoliciesPath,
		decide: func(p *readState, caller secret.Caller) policy.Decision {
			return p.policies.DecideAdministration(caller, secret.Write, parentFolder(prefix))
		},
	}
}

func parentFolder(path string) string { return path[:max(0, strings.LastIndexByte(path, '/'))] }

// checkQuotaCount returns an error if the cluster, or the team of caller, has no room for this quota.
func (p *readState) checkQuotaCount(caller secret.Caller, prefix string) error {
	if _, exists := p.quotaIDByPrefix[prefix]; !exists && len(p.view.Quotas()) >= fsm.MaxQuotas {
		return secret.Errorf(secret.CodeStateFull, "the cluster has 1024 quotas; delete one first")
	}
	teamFolder := p.policies.limitedFolder(caller, parentFolder(prefix))
	count := 0
	for other := range p.quotaIDByPrefix {
		if other != prefix && teamFolder != "" && isWithinPrefix(other, teamFolder) {
			count++
		}
	}
	if count >= maxQuotasPerDelegatedFolder {
		return secret.Errorf(secret.CodeStateFull, "the folder that you administer has 64 quotas; delete one first")
	}
	return nil
}

// PutQuota limits the size and the number of the secrets at prefix and below it. It replaces the
// limits of that prefix. The caller must administer a folder above it.
func (s *Store) PutQuota(ctx context.Context, r Request, q Quota) (WriteResult, error) {
	var token fsm.LookupToken
	result, err := s.executeWrite(ctx, r, writeOp{
		auditOp: "quota.put",
		accessChecks: []accessCheck{
			quotaWriteCheck("quota.put", q.Prefix),
		},
		needsLinearizableRead: true,
		requestFingerprintParts: fingerprintOf(q.Prefix, strconv.FormatUint(q.MaxBytes, 10),
			strconv.FormatUint(q.MaxSecrets, 10)),
		validate: func() (err error) {
			if err := validateWritablePath(q.Prefix); err != nil {
				return err
			}
			if q.MaxBytes == 0 && q.MaxSecrets == 0 {
				return secret.Invalid("quota", "a quota must limit the bytes, the number of secrets, or both")
			}
			if q.MaxBytes > 1<<62 || q.MaxSecrets > 1<<62 {
				return secret.Invalid("quota", "a quota limit must not exceed 2^62")
			}
			token, _, err = s.cfg.Crypter.LookupTokenFor(replica.KindQuota, q.Prefix)
			return err
		},
		buildCommand: func(p *readState, _ *fsmpb.Current) (*fsmpb.Command, error) {
			if err := p.checkQuotaCount(r.Caller, q.Prefix); err != nil {
				return nil, err
			}
			for other := range p.quotaIDByPrefix {
				if other != q.Prefix && (isWithinPrefix(other, q.Prefix) || isWithinPrefix(q.Prefix, other)) {
					return nil, &secret.Error{
						Code:    secret.CodeConflict,
						Subject: "quota",
						Message: "quotas must not overlap, and there is one above or below this path",
					}
				}
			}
			name, err := s.cfg.Crypter.Encrypt(replica.KindQuota, token, 0, []byte(q.Prefix))
			if err != nil {
				return nil, err
			}
			return &fsmpb.Command{Op: &fsmpb.Command_PutQuota{PutQuota: &fsmpb.PutQuota{
				ExpectedRevision: p.view.QuotaRevision(),
				Token:            token[:],
				Name:             name,
				MaxBytes:         q.MaxBytes,
				MaxSecrets:       q.MaxSecrets,
			}}}, nil
		},
	})
	if err != nil {
		return WriteResult{}, err
	}
	// Count at once, so that the next answer shows the use. If that fails, the leader does it.
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	if _, err := s.linearizableState(ctx); err == nil {
		_ = s.AssignQuotas(ctx)
	}
	return WriteResult{RaftIndex: result.Index}, nil
}

// RunQuotaAssignment calls AssignQuotas each second while this peer leads. It returns when ctx ends.
func (s *Store) RunQuotaAssignment(ctx context.Context, isLeader func() bool) {
	for wait.Sleep(ctx, time.Second) {
		if s.Sealed() || !isLeader() {
			continue
		}
		if err := s.AssignQuotas(ctx); err != nil {
			s.cfg.Logger.Warn("failed to count existing secrets toward their quotas; retrying", "error", err)
		}
	}
}

// AssignQuotas makes secrets count towards their quota that are older than it, or came from a restore.
// All others count from their put on. AssignQuotas returns at once if the quotas have not changed since
// it last completed.
func (s *Store) AssignQuotas(ctx context.Context) error {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	p, err := s.localState()
	if err != nil {
		return err
	}
	revision := p.view.QuotaRevision()
	if s.assignedQuotaRevision.Load() == revision {
		return nil
	}
	for prefix, id := range p.quotaIDByPrefix {
		uncounted, err := s.findSecretsNeedingQuota(ctx, p, prefix, id)
		if err != nil {
			return err
		}
		for tokens := range slices.Chunk(uncounted, fsm.MaxSecretsPerQuotaAssign) {
			encoded, err := fsm.EncodeCommand(&fsmpb.Command{
				Op: &fsmpb.Command_AssignQuota{AssignQuota: &fsmpb.AssignQuota{Id: id, Tokens: tokens}},
			})
			if err != nil {
				return err
			}
			answer, err := s.cfg.RaftLog.Propose(ctx, encoded)
			if err != nil {
				return err
			}
			if r, err := fsm.DecodeResult(answer); err != nil || r.Code != fsmpb.Code_OK {
				return secret.Errorf(secret.CodeConflict, "the quotas changed during the operation; retry it")
			}
		}
	}
	s.assignedQuotaRevision.Store(revision)
	return nil
}

// findSecretsNeedingQuota returns the tokens of the secrets below a prefix that do not count to its quota. It looks
// at many secrets in time slices, alternating with other long requests.
func (s *Store) findSecretsNeedingQuota(
	ctx context.Context, p *readState, prefix string, id uint64,
) (tokens [][]byte, err error) {
	from := secret.Path(prefix)
	look := func() (more bool) {
		seen := 0
		p.sortedPaths.Ascend(pathEntry{path: from}, func(n pathEntry) bool {
			if seen++; seen > 100 {
				from, more = n.path, true
				return false
			}
			if record, ok := p.view.Secret(n.token); ok && record.Quota != id &&
				isWithinPrefix(string(n.path), prefix) {
				tokens = append(tokens, record.Token)
			}
			return strings.HasPrefix(string(n.path), prefix)
		})
		return more
	}
	if look() {
		err = s.cfg.Scheduler.RunInSlices(ctx, "quotas", look)
	}
	return tokens, err
}

// DeleteQuota removes the limits of a prefix.
func (s *Store) DeleteQuota(ctx context.Context, r Request, prefix string) (WriteResult, error) {
	result, err := s.executeWrite(ctx, r, writeOp{
		auditOp: "quota.delete",
		accessChecks: []accessCheck{
			quotaWriteCheck("quota.delete", prefix),
		},
		needsLinearizableRead:   true,
		requestFingerprintParts: fingerprintOf(prefix),
		buildCommand: func(p *readState, _ *fsmpb.Current) (*fsmpb.Command, error) {
			if _, ok := p.quotaIDByPrefix[prefix]; !ok {
				return nil, secret.Errorf(secret.CodeNotFound, "there is no quota for this path")
			}
			token, _, err := s.cfg.Crypter.LookupTokenFor(replica.KindQuota, prefix)
			return &fsmpb.Command{Op: &fsmpb.Command_DeleteQuota{DeleteQuota: &fsmpb.DeleteQuota{Token: token[:]}}}, err
		},
	})
	if err != nil {
		return WriteResult{}, err
	}
	return WriteResult{RaftIndex: result.Index}, nil
}

// ListQuotas returns the quotas that the caller administers, with their use, sorted by prefix.
func (s *Store) ListQuotas(ctx context.Context, r Request) ([]Quota, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	p, err := s.authorizeReadWith(ctx, r, "quota.list", "", decideAnyAdministration(secret.List), nil)
	if err != nil {
		return nil, err
	}
	byID := map[uint64]*fsm.Quota{}
	for _, q := range p.view.Quotas() {
		byID[q.Id] = q
	}
	list := []Quota{}
	for prefix, id := range p.quotaIDByPrefix {
		if !p.policies.DecideAdministration(r.Caller, secret.List, prefix).Allowed {
			continue
		}
		q := byID[id]
		list = append(list, Quota{prefix, q.MaxBytes, q.MaxSecrets, q.UsedBytes, q.UsedSecrets})
	}
	slices.SortFunc(list, func(a, b Quota) int { return cmp.Compare(a.Prefix, b.Prefix) })
	return list, nil
}
