package admin

import (
	"context"
	"crypto/sha256"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// Roles that may ask for an action. No policy can grant these actions (SPIKE ADR-0029).
var (
	superuserRoles = []secret.Role{secret.RoleSuperuser}
	readerRoles    = []secret.Role{secret.RoleSuperuser, secret.RoleAdmin, secret.RoleOperator}
	auditorRoles   = []secret.Role{secret.RoleSuperuser, secret.RoleAuditor}
	recoveryRoles  = []secret.Role{secret.RoleRecover}
	bootstrapRoles = []secret.Role{secret.RoleBootstrap, secret.RoleSuperuser}
	statusRoles    = []secret.Role{
		secret.RoleSuperuser, secret.RoleAdmin, secret.RoleOperator, secret.RoleRecover, secret.RoleRestore,
		secret.RoleBootstrap, secret.RoleAuditor,
	}
)

const (
	// archiveJobWaitTimeout is the time for which one request waits for work that may take longer.
	archiveJobWaitTimeout = 20 * time.Second
	// rekeyTimeout bounds a rekey, which waits for Keepers twice.
	rekeyTimeout = 25 * time.Second
	// auditSearchTimeout is less than a client waits for an answer.
	auditSearchTimeout = 6 * time.Second
	// restoreTimeout bounds a request with a recovery share. The last share also refills the
	// Keepers. SPIKE's SDK waits 10 s for the answer to begin.
	restoreTimeout = 8 * time.Second
)

var submitShareActionSpec = actionSpec[types.SubmitShareRequest]{
	route:        types.RouteSubmitRecoveryShare,
	auditOp:      "operator.restore",
	allowedRoles: []secret.Role{secret.RoleRestore},
	timeout:      restoreTimeout,
	auditDetail:  submitShareAuditDetail,
}

// Actions returns the table of all actions whose requests and responses are JSON.
func (a *Service) Actions() []Action {
	return slices.Concat(a.clusterActions(), a.sealActions(), a.keyringActions(), a.archiveActions(),
		a.membershipActions())
}

func (a *Service) clusterActions() []Action {
	return []Action{
		newReadAction(a, actionSpec[struct{}]{
			route:        types.RouteStatus,
			httpMethod:   http.MethodGet,
			auditOp:      "cluster.status",
			allowedRoles: statusRoles,
		}, func(ctx context.Context) (types.Status, error) { return a.cfg.ClusterStatus(ctx), nil }),
		newWriteActionNoResult(a, actionSpec[types.InitRequest]{
			route:        types.RouteInit,
			auditOp:      "cluster.initialise",
			allowedRoles: bootstrapRoles,
			auditDetail:  initAuditDetail,
		}, a.cfg.KeyManager.Initialize),
		newReadActionWithBody(a, actionSpec[types.AuditSearchRequest]{
			route:           types.RouteAuditSearch,
			auditOp:         "audit.search",
			allowedRoles:    auditorRoles,
			timeout:         auditSearchTimeout,
			auditDetail:     searchAuditDetail,
			auditObjectName: func(q types.AuditSearchRequest) string { return q.Path },
		}, a.searchAudit),
	}
}

func (a *Service) sealActions() []Action {
	keys := a.cfg.KeyManager
	return []Action{
		newWriteAction(a, actionSpec[types.RecoverRequest]{
			route:        types.RouteExportRecoveryShares,
			auditOp:      "operator.recover",
			allowedRoles: recoveryRoles,
			auditDetail:  recoverAuditDetail,
		}, keys.RecoveryFiles),
		newWriteActionNoResult(a, actionSpec[types.RecoveryWrittenRequest]{
			route:        types.RouteRecoverySharesWritten,
			auditOp:      "operator.recover.written",
			allowedRoles: recoveryRoles,
			auditDetail:  recoveryWrittenAuditDetail,
		}, keys.MarkRecoverySharesWritten),
		newWriteAction(a, submitShareActionSpec, keys.SubmitRecoveryShare),
		newWriteActionNoResult(a, actionSpec[types.SealRequest]{
			route:        types.RouteSeal,
			auditOp:      "operator.seal",
			allowedRoles: superuserRoles,
			auditDetail:  sealAuditDetail,
		}, func(ctx context.Context, q types.SealRequest) error { return keys.SetSealed(ctx, true, q) }),
		newWriteActionNoResult(a, actionSpec[types.SealRequest]{
			route:        types.RouteUnseal,
			auditOp:      "operator.unseal",
			allowedRoles: superuserRoles,
			auditDetail:  sealAuditDetail,
		}, func(ctx context.Context, q types.SealRequest) error { return keys.SetSealed(ctx, false, q) }),
	}
}

func (a *Service) keyringActions() []Action {
	keys := a.cfg.KeyManager
	return []Action{
		newReadAction(a, actionSpec[struct{}]{
			route:        types.RouteKeys,
			httpMethod:   http.MethodGet,
			auditOp:      "key.status",
			allowedRoles: readerRoles,
		}, keys.KeyStatus),
		newWriteActionNoResult(a, actionSpec[types.RotateRequest]{
			route:        types.RouteKeyRotate,
			auditOp:      "key.rotate",
			allowedRoles: superuserRoles,
			auditDetail:  rotateKeysAuditDetail,
		}, keys.RotateKeys),
		newWriteAction(a, actionSpec[types.PruneKeysRequest]{
			route:        types.RouteKeyPrune,
			auditOp:      "key.prune",
			allowedRoles: superuserRoles,
			auditDetail:  pruneKeysAuditDetail,
		}, keys.PruneKeys),
		newWriteActionNoResult(a, actionSpec[types.RekeyRequest]{
			route:        types.RouteKeyRekey,
			auditOp:      "key.rekey",
			allowedRoles: superuserRoles,
			timeout:      rekeyTimeout,
			auditDetail:  rekeyAuditDetail,
		}, keys.Rekey),
		newWriteAction(a, actionSpec[struct{}]{
			route:        types.RouteKeyRekeyCancel,
			auditOp:      "key.rekey.cancel",
			allowedRoles: superuserRoles,
		}, func(ctx context.Context, _ struct{}) (types.CancelRekeyResponse, error) { return keys.CancelRekey(ctx) }),
		newReadAction(a, actionSpec[struct{}]{
			route:        types.RouteKeepers,
			httpMethod:   http.MethodGet,
			auditOp:      "keeper.list",
			allowedRoles: readerRoles,
		}, func(ctx context.Context) (types.KeepersResponse, error) { return keys.ListKeepers(ctx, false) }),
		newReadAction(a, actionSpec[struct{}]{
			route:        types.RouteKeepersVerify,
			httpMethod:   http.MethodPost,
			auditOp:      "keeper.verify",
			allowedRoles: readerRoles,
		}, func(ctx context.Context) (types.KeepersResponse, error) { return keys.ListKeepers(ctx, true) }),
	}
}

func (a *Service) archiveActions() []Action {
	backup := a.cfg.Backup
	return []Action{
		newReadAction(a, actionSpec[struct{}]{
			route:        types.RouteSnapshots,
			httpMethod:   http.MethodGet,
			auditOp:      "snapshot.schedule",
			allowedRoles: readerRoles,
		}, backup.ScheduleStatus),
		newWriteAction(a, actionSpec[types.JobRequest]{
			route:        types.RouteSnapshotSave,
			auditOp:      "snapshot.save",
			allowedRoles: superuserRoles,
			timeout:      archiveJobWaitTimeout,
			auditDetail:  archiveJobAuditDetail("snapshot "),
		}, backup.SaveSnapshot),
		newWriteAction(a, actionSpec[types.JobRequest]{
			route:        types.RouteSnapshotDrill,
			auditOp:      "snapshot.drill",
			allowedRoles: superuserRoles,
			timeout:      archiveJobWaitTimeout,
			auditDetail:  archiveJobAuditDetail("drill "),
		}, backup.RunRestoreDrill),
	}
}

func (a *Service) membershipActions() []Action {
	members := a.cfg.MembershipChanger
	return []Action{
		newWriteActionNoResult(a, actionSpec[types.AddMemberRequest]{
			route:        types.RouteMemberAdd,
			auditOp:      "cluster.members.add",
			allowedRoles: superuserRoles,
			auditDetail:  addMemberAuditDetail,
		}, members.Add),
		newWriteActionNoResult(a, actionSpec[types.MemberRequest]{
			route:        types.RouteLeadershipTransfer,
			auditOp:      "cluster.members.transfer",
			allowedRoles: superuserRoles,
			auditDetail:  memberAuditDetail,
		}, members.Transfer),
		newWriteActionNoResult(a, memberActionSpec(types.RouteMemberPromote, "promote"), members.Promote),
		newWriteActionNoResult(a, memberActionSpec(types.RouteMemberDemote, "demote"), members.Demote),
		newWriteActionNoResult(a, memberActionSpec(types.RouteMemberRemove, "remove"), members.Remove),
		newWriteActionNoResult(a, memberActionSpec(types.RouteMemberDrain, "drain"), members.Drain),
		newWriteActionNoResult(a, memberActionSpec(types.RouteMemberUndrain, "undrain"), members.Undrain),
	}
}

// memberActionSpec returns the spec for a change of one named member.
func memberActionSpec(route, change string) actionSpec[types.MemberRequest] {
	return actionSpec[types.MemberRequest]{
		route:        route,
		auditOp:      "cluster.members." + change,
		allowedRoles: superuserRoles,
		auditDetail: func(q types.MemberRequest) (string, error) {
			detail, invalid := memberAuditDetail(q)
			if q.ID == "" {
				invalid = secret.Invalid("id", "a peer id is required")
			}
			return detail, invalid
		},
	}
}

// Bounds of values in requests. The audit log may repeat values within these bounds.
const (
	maxPeerIDBytes            = 64
	maxKeyPurposesPerRequest  = 16 // there are six
	maxKeyPurposeNameBytes    = 16
	maxRecoveryRecipients     = 255 // a share set has at most as many shares
	maxKeepers                = 255
	maxKeeperNameBytes        = 255
	maxKeeperListBytesInAudit = 1024 // bytes of Keepers' names in a record
	maxSPIFFEIDBytes          = 2048 // bytes of a SPIFFE id, by its specification
)

func initAuditDetail(q types.InitRequest) (string, error) {
	detail := fmt.Sprintf("shares %d, threshold %d", q.Shares, q.Threshold)
	if q.AllowSingleShare {
		detail += ", a single share allowed"
	}
	if q.AllowArchiveOfOtherCluster {
		detail += ", beside the cluster of the archive"
	}
	return detail, nil
}

// recoverAuditDetail identifies the recipients by a hash, because they are people.
func recoverAuditDetail(q types.RecoverRequest) (string, error) {
	h := sha256.New()
	for _, to := range q.Recipients {
		fmt.Fprintln(h, to)
	}
	detail := fmt.Sprintf("recipients %d, SHA-256 of their lines %x", len(q.Recipients), h.Sum(nil))
	if q.AllowSingleHolder {
		detail += ", one holder allowed"
	}
	if len(q.Recipients) == 0 || len(q.Recipients) > maxRecoveryRecipients {
		return detail, secret.Invalid("recipients",
			"specify one recipient per share, or fewer recipients that each get several shares")
	}
	return detail, nil
}

func recoveryWrittenAuditDetail(q types.RecoveryWrittenRequest) (string, error) {
	set, err := types.ParseID(q.ShareSet)
	if err != nil {
		return "", secret.Invalid("shareSet", "must be the share set id from the recovery files")
	}
	return fmt.Sprintf("share set %x", set), nil
}

func submitShareAuditDetail(q types.SubmitShareRequest) (string, error) {
	isID := func(b []byte) bool { return len(b) == 0 || len(b) == 16 }
	if len(q.Share) != 32 || !isID(q.Cluster) || !isID(q.Set) {
		return "", &secret.Error{
			Code:    secret.CodeInvalid,
			Subject: "share",
			Reason:  "share_wrong",
			Message: "a share must be 32 bytes long, and its cluster id and share set id 16 bytes each",
		}
	}
	return "", nil
}

func sealAuditDetail(q types.SealRequest) (string, error) {
	if len(q.Peer) > maxPeerIDBytes {
		return appendForcedDetail("", q.Force), secret.Invalid("peer", "the peer id is too long")
	}
	detail := ""
	if q.Peer != "" {
		detail = "peer " + q.Peer
	}
	return appendForcedDetail(detail, q.Force), nil
}

// appendForcedDetail adds "forced" to a detail if the caller accepted the loss of the keys.
func appendForcedDetail(detail string, force bool) string {
	switch {
	case !force:
		return detail
	case detail == "":
		return "forced"
	}
	return detail + ", forced"
}

func rotateKeysAuditDetail(q types.RotateRequest) (string, error) {
	tooLong := func(p string) bool { return len(p) > maxKeyPurposeNameBytes }
	if len(q.Purposes) > maxKeyPurposesPerRequest || slices.ContainsFunc(q.Purposes, tooLong) {
		return "", secret.Invalid("purposes", "too many key purposes, or one is too long")
	}
	return strings.Join(q.Purposes, " "), nil
}

func pruneKeysAuditDetail(q types.PruneKeysRequest) (string, error) {
	detail := "archived before " + q.Before.UTC().Format(time.RFC3339)
	if q.Before.After(time.Now()) {
		return detail, secret.Invalid("before", "the time must not be in the future")
	}
	return detail, nil
}

func rekeyAuditDetail(q types.RekeyRequest) (string, error) {
	detail := fmt.Sprintf("shares %d, threshold %d", q.Shares, q.Threshold)
	if q.Force {
		detail += ", force"
	}
	if q.AllowSingleShare {
		detail += ", a single share allowed"
	}
	wrong := func(name string) bool { return name == "" || len(name) > maxKeeperNameBytes }
	switch _, err := types.ParseID(q.ID); {
	case err != nil:
		return detail, err
	case len(q.Keepers) > maxKeepers:
		return detail, secret.Invalid("keepers", fmt.Sprintf("at most %d Keepers are allowed", maxKeepers))
	case slices.ContainsFunc(q.Keepers, wrong):
		return detail, secret.Invalid("keepers", "a Keeper name is empty or too long")
	}
	if names := strings.Join(q.Keepers, " "); names != "" && len(names) <= maxKeeperListBytesInAudit {
		detail += ", Keepers " + names
	}
	return detail, nil
}

func searchAuditDetail(q types.AuditSearchRequest) (string, error) {
	detail := "since " + q.Since.UTC().Format(time.RFC3339)
	switch {
	case len(q.Identity) > maxSPIFFEIDBytes:
		return detail, secret.Invalid("identity", "the SPIFFE id is too long")
	case q.Identity == "" && q.Path == "":
		return detail, secret.Invalid("path", "specify a path, an identity, or both")
	case q.Identity != "":
		if _, err := spiffeid.FromString(q.Identity); err != nil { // it would match no record
			return detail, secret.Invalid("identity", "must be a complete SPIFFE id, such as spiffe://example.org/web")
		}
		detail = "identity " + q.Identity + ", " + detail
	}
	if !q.Until.IsZero() && q.Until.Before(q.Since) {
		return detail, secret.Invalid("until", "the end time must not be before the start time (since)")
	}
	_, invalid := secret.ParsePrefix(q.Path)
	return detail, invalid
}

func archiveJobAuditDetail(jobName string) func(types.JobRequest) (string, error) {
	return func(q types.JobRequest) (string, error) {
		id, err := types.ParseID(q.ID)
		if err != nil {
			return "", err
		}
		return fmt.Sprintf("%s%x", jobName, id), nil
	}
}

func addMemberAuditDetail(q types.AddMemberRequest) (string, error) {
	detail, invalid := memberAuditDetail(types.MemberRequest{ID: q.ID})
	switch {
	case q.ID == "":
		invalid = secret.Invalid("id", "a peer id is required")
	case q.Address == "" && invalid == nil:
		invalid = secret.Invalid("address", "the HOST:PORT of the peer's --peer-listen address is required")
	}
	return detail, invalid
}

func memberAuditDetail(q types.MemberRequest) (string, error) {
	if len(q.ID) > maxPeerIDBytes {
		return appendForcedDetail("", q.Force), secret.Invalid("id", "the peer id is too long")
	}
	detail := ""
	if q.ID != "" {
		detail = "member " + q.ID
	}
	return appendForcedDetail(detail, q.Force), nil
}

func restoreIndexAuditDetail(plan types.RestorePlan) string {
	return fmt.Sprintf(", restored at %d", plan.RestoredAtIndex)
}
