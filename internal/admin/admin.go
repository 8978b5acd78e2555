// Package admin has the actions of operators, as opposed to those of applications. The table in
// actions.go defines each action once: its route, the roles that may ask for it, its entry in the
// audit log, and the service that carries it out.
//
// The package assumes that the services return errors with the codes of package secret. It
// guarantees:
//
//   - Package store authorizes and records an action before the service starts.
//   - The outcome is recorded before the answer is sent.
//   - Values from callers have a bounded length in the audit log.
package admin

import (
	"cmp"
	"context"
	"io"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

// KeyManager manages the keys of the cluster. After an error nothing has changed, unless its code is
// secret.CodeOutcomeUnknown.
type KeyManager interface {
	// Initialize creates the root key of a new cluster. CodeConflict means that there already is
	// one.
	Initialize(context.Context, types.InitRequest) error
	// RecoveryShares returns all shares of the root key. The caller must wipe them.
	RecoveryShares(context.Context) ([]seal.RecoveryShare, error)
	// RecoveryFiles returns all shares of the root key, encrypted to the recipients in turn.
	RecoveryFiles(context.Context, types.RecoverRequest) (types.RecoverResponse, error)
	// MarkRecoverySharesWritten records that recovery files were written. CodeConflict means that they are of
	// another share set.
	MarkRecoverySharesWritten(context.Context, types.RecoveryWrittenRequest) error
	// SubmitRecoveryShare accepts one recovery share. CodeInvalid means that the share is wrong; the shares
	// given before still count.
	SubmitRecoveryShare(context.Context, types.SubmitShareRequest) (types.SubmitShareResponse, error)
	// SetSealed seals or unseals the cluster or one peer. It does nothing if that is already so.
	SetSealed(ctx context.Context, sealed bool, q types.SealRequest) error
	KeyStatus(context.Context) (types.KeysResponse, error)
	RotateKeys(context.Context, types.RotateRequest) error
	PruneKeys(context.Context, types.PruneKeysRequest) (types.PruneKeysResponse, error)
	// Rekey replaces the root key of the cluster. It does so only once for each id.
	Rekey(context.Context, types.RekeyRequest) error
	CancelRekey(context.Context) (types.CancelRekeyResponse, error)
	// ListKeepers describes the ListKeepers. If prove is true, they prove their shares now; CodeSealed
	// means that this peer cannot verify proofs.
	ListKeepers(ctx context.Context, verifyShares bool) (types.KeepersResponse, error)
}

// Backup manages the archive. Save and RunRestoreDrill may outlast a request, so each request has an id. If
// the answer is not Done, the work continues, and the caller asks again with the same id.
type Backup interface {
	SaveSnapshot(context.Context, types.JobRequest) (types.SnapshotResponse, error)
	RunRestoreDrill(context.Context, types.JobRequest) (types.DrillResponse, error)
	ScheduleStatus(context.Context) (types.SnapshotsResponse, error)
	// ExportSnapshot writes the current state as a single-file archive. It calls begin once, when it knows
	// the size.
	ExportSnapshot(ctx context.Context, openWriter func(size int64) (io.Writer, error)) error
	// Restore plans a restore into the running cluster. With the code of a plan, it carries that
	// plan out. It calls progress from one goroutine at a time; progress must be quick.
	Restore(
		ctx context.Context, q types.RestoreArchiveRequest, progress func(types.RestoreProgress),
	) (types.RestorePlan, error)
	// RestoreSecrets is Restore for the secrets that q.Only selects. It writes each with put.
	RestoreSecrets(ctx context.Context, q types.RestoreArchiveRequest,
		put func(ctx context.Context, path string, values secret.Values, expect secret.Version) error,
		progress func(types.RestoreProgress)) (types.RestorePlan, error)
}

// MembershipChanger changes the membership of the cluster. CodeConflict means that the cluster refuses the
// change in its current state, and CodeNotFound that there is no such member.
type MembershipChanger interface {
	Add(context.Context, types.AddMemberRequest) error
	Promote(context.Context, types.MemberRequest) error
	Demote(context.Context, types.MemberRequest) error
	Remove(context.Context, types.MemberRequest) error
	Transfer(context.Context, types.MemberRequest) error
	Drain(context.Context, types.MemberRequest) error
	Undrain(context.Context, types.MemberRequest) error
}

// AuditSearcher searches the audit logs of all peers.
type AuditSearcher interface {
	// Search returns one page, with the paths of secrets if names is true. CodeSealed means that this
	// peer has no keys to look for a path, or to decrypt one.
	Search(ctx context.Context, q types.AuditSearchRequest, revealPaths bool) (types.AuditSearchResponse, error)
}

// Config has the store and the services of a Service.
type Config struct {
	Store             *store.Store
	KeyManager        KeyManager
	Backup            Backup
	MembershipChanger MembershipChanger
	AuditSearcher     AuditSearcher
	ClusterStatus     func(context.Context) types.Status
	// IsLeaderless, if set, reports whether this peer knows no leader now.
	IsLeaderless func() bool
}

// Service carries out the actions of operators. It is safe for concurrent use.
type Service struct{ cfg Config }

// New returns a Service.
func New(cfg Config) *Service { return &Service{cfg} }

// RecoveryShares returns all shares of the root key unencrypted, as SPIKE's own protocol requires.
// The caller must wipe them.
func (a *Service) RecoveryShares(ctx context.Context, r store.Request) ([]seal.RecoveryShare, error) {
	var shares []seal.RecoveryShare
	_, err := runAudited(ctx, a, r, actionSpec[struct{}]{auditOp: "operator.recover", allowedRoles: recoveryRoles},
		struct{}{}, func(ctx context.Context, _ struct{}) (_ struct{}, err error) {
			shares, err = a.cfg.KeyManager.RecoveryShares(ctx)
			return struct{}{}, err
		})
	if err != nil { // even if there are shares, they must not be returned without a record
		for i := range shares {
			shares[i].Wipe()
		}
		return nil, err
	}
	return shares, nil
}

// searchAudit returns one page of an audit search. A sealed peer shows no names.
func (a *Service) searchAudit(ctx context.Context, r store.Request, q types.AuditSearchRequest) (
	types.AuditSearchResponse, error,
) {
	names := !a.cfg.Store.Sealed() && a.cfg.Store.CanListAll(ctx, r.Caller)
	return a.cfg.AuditSearcher.Search(ctx, q, names)
}

// SubmitRecoveryShare accepts one recovery share.
func (a *Service) SubmitRecoveryShare(
	ctx context.Context, r store.Request, q types.SubmitShareRequest,
) (types.SubmitShareResponse, error) {
	return runAudited(ctx, a, r, submitShareActionSpec, q, a.cfg.KeyManager.SubmitRecoveryShare)
}

// ExportSnapshot writes the current state as a single-file archive, encrypted like every archive. It
// records the intent before it sends the first byte.
func (a *Service) ExportSnapshot(
	ctx context.Context, r store.Request, openWriter func(size int64) (io.Writer, error),
) error {
	return a.cfg.Store.RunAdminOp(r, &store.AdminOp{
		AuditOp:      "snapshot.export",
		AllowedRoles: superuserRoles,
	}, func() error {
		return a.cfg.Backup.ExportSnapshot(ctx, openWriter)
	})
}

// maxRestorePlanCodeBytes bounds the code of a plan; codes are shorter.
const maxRestorePlanCodeBytes = 80

// RestoreArchive plans a restore of the archive into the running cluster. With the code of a plan,
// it carries that plan out.
func (a *Service) RestoreArchive(
	ctx context.Context, r store.Request, q types.RestoreArchiveRequest, progress func(types.RestoreProgress),
) (plan types.RestorePlan, err error) {
	restore, object := a.cfg.Backup.Restore, ""
	if q.Only != nil {
		restore, object = a.newSecretsRestoreFunc(r), cmp.Or(q.Only.Path, q.Only.Prefix)
	}
	if q.Confirm == "" {
		// The plan has names of secrets and policies, so its roles must be ones that may list both.
		if err := a.cfg.Store.AuthorizeAdminRead(r, store.AdminOp{
			AuditOp:      "snapshot.plan",
			AllowedRoles: superuserRoles,
			ObjectName:   object,
		}); err != nil {
			return plan, err
		}
		return restore(ctx, q, progress)
	}
	act := store.AdminOp{
		AuditOp:      "snapshot.restore",
		AllowedRoles: superuserRoles,
		ObjectName:   object,
		AuditDetail:  "plan " + q.Confirm,
	}
	if len(q.Confirm) > maxRestorePlanCodeBytes {
		act.AuditDetail = "plan that cannot be"
	}
	err = a.cfg.Store.RunAdminOp(r, &act, func() error {
		if len(q.Confirm) > maxRestorePlanCodeBytes {
			return secret.Invalid("confirm", "not a valid restore plan code")
		}
		plan, err = restore(ctx, q, progress)
		if err == nil {
			act.AuditDetail += restoreIndexAuditDetail(plan)
		}
		return err
	})
	return plan, err
}

type restoreFunc = func(context.Context, types.RestoreArchiveRequest,
	func(types.RestoreProgress)) (types.RestorePlan, error)

// newSecretsRestoreFunc returns a restore of selected secrets. Each secret is an ordinary write of the caller
// of r, with its own write id and its own records in the audit log.
func (a *Service) newSecretsRestoreFunc(r store.Request) restoreFunc {
	r.WriteID, r.ResponseRaftIndexOut = store.WriteID{}, nil
	put := func(ctx context.Context, path string, values secret.Values, expect secret.Version) error {
		_, err := a.cfg.Store.PutSecret(ctx, r, path, values, &expect)
		return err
	}
	return func(ctx context.Context, q types.RestoreArchiveRequest,
		tell func(types.RestoreProgress),
	) (types.RestorePlan, error) {
		return a.cfg.Backup.RestoreSecrets(ctx, q, put, tell)
	}
}
