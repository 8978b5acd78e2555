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
	superusers = []secret.Role{secret.RoleSuperuser}
	readers    = []secret.Role{secret.RoleSuperuser, secret.RoleAdmin, secret.RoleOperator}
	auditors   = []secret.Role{secret.RoleSuperuser, secret.RoleAuditor}
	recoverers = []secret.Role{secret.RoleRecover}
	starters   = []secret.Role{secret.RoleBootstrap, secret.RoleSuperuser}
	observers  = []secret.Role{secret.RoleSuperuser, secret.RoleAdmin, secret.RoleOperator, secret.RoleRecover, secret.RoleRestore, secret.RoleBootstrap, secret.RoleAuditor}
)

const (
	// errandPatience is the time for which one request waits for work that may take longer.
	errandPatience = 20 * time.Second
	// rekeyPatience bounds a rekey, which waits for Keepers twice.
	rekeyPatience = 25 * time.Second
	// searchPatience is less than a client waits for an answer.
	searchPatience = 6 * time.Second
	// restorePatience bounds a request with a recovery share. The last share also refills the
	// Keepers. SPIKE's SDK waits 10 s for the answer to begin.
	restorePatience = 8 * time.Second
)

var restoring = rule[types.RestoreRequest]{op: "operator.restore", roles: []secret.Role{secret.RoleRestore}, within: restorePatience, about: aboutShare}

// Actions returns the table of all actions whose requests and answers are JSON.
func (a *Admin) Actions() []Action {
	custody, backup, members := a.cfg.Custody, a.cfg.Backup, a.cfg.Members
	return []Action{
		question(a, http.MethodGet, types.RouteStatus, "cluster.status", observers, func(ctx context.Context) (types.Status, error) { return a.cfg.Status(ctx), nil }),
		order(a, types.RouteInit, rule[types.InitRequest]{op: "cluster.initialise", roles: starters, about: aboutInit}, custody.Initialise),

		change(a, types.RouteRecover, rule[types.RecoverRequest]{op: "operator.recover", roles: recoverers, about: aboutRecover}, custody.RecoveryFiles),
		order(a, types.RouteRecoverWritten, rule[types.RecoveryWrittenRequest]{op: "operator.recover.written", roles: recoverers, about: aboutWritten}, custody.RecoveryWritten),
		change(a, types.RouteRestore, restoring, custody.Restore),
		order(a, types.RouteSeal, rule[types.SealRequest]{op: "operator.seal", roles: superusers, about: aboutSeal}, func(ctx context.Context, q types.SealRequest) error { return custody.SetSealed(ctx, true, q) }),
		order(a, types.RouteUnseal, rule[types.SealRequest]{op: "operator.unseal", roles: superusers, about: aboutSeal}, func(ctx context.Context, q types.SealRequest) error { return custody.SetSealed(ctx, false, q) }),

		question(a, http.MethodGet, types.RouteKeys, "key.status", readers, custody.Keys),
		order(a, types.RouteKeyRotate, rule[types.RotateRequest]{op: "key.rotate", roles: superusers, about: aboutRotate}, custody.RotateKeys),
		change(a, types.RouteKeyPrune, rule[types.PruneKeysRequest]{op: "key.prune", roles: superusers, about: aboutPrune}, custody.PruneKeys),
		order(a, types.RouteKeyRekey, rule[types.RekeyRequest]{op: "key.rekey", roles: superusers, within: rekeyPatience, about: aboutRekey}, custody.Rekey),
		change(a, types.RouteKeyRekeyCancel, rule[struct{}]{op: "key.rekey.cancel", roles: superusers}, func(ctx context.Context, _ struct{}) (types.CancelAnswer, error) { return custody.CancelRekey(ctx) }),
		question(a, http.MethodGet, types.RouteKeepers, "keeper.list", readers, func(ctx context.Context) (types.KeepersAnswer, error) { return custody.Keepers(ctx, false) }),
		question(a, http.MethodPost, types.RouteKeepersVerify, "keeper.verify", readers, func(ctx context.Context) (types.KeepersAnswer, error) { return custody.Keepers(ctx, true) }),

		inquiry(a, types.RouteAuditSearch, rule[types.AuditSearchRequest]{op: "audit.search", roles: auditors, within: searchPatience, about: aboutSearch},
			func(q types.AuditSearchRequest) string { return q.Path }, a.search),

		question(a, http.MethodGet, types.RouteSnapshots, "snapshot.schedule", readers, backup.Care),
		change(a, types.RouteSnapshotSave, rule[types.ErrandRequest]{op: "snapshot.save", roles: superusers, within: errandPatience, about: aboutErrand("snapshot ")}, backup.Save),
		change(a, types.RouteSnapshotDrill, rule[types.ErrandRequest]{op: "snapshot.drill", roles: superusers, within: errandPatience, about: aboutErrand("drill ")}, backup.Drill),

		order(a, types.RouteMemberAdd, rule[types.AddMemberRequest]{op: "cluster.members.add", roles: superusers, about: aboutAdd}, members.Add),
		order(a, types.RouteMemberPromote, memberRule("promote"), members.Promote),
		order(a, types.RouteMemberDemote, memberRule("demote"), members.Demote),
		order(a, types.RouteMemberRemove, memberRule("remove"), members.Remove),
		order(a, types.RouteMemberTransfer, rule[types.MemberRequest]{op: "cluster.members.transfer", roles: superusers, about: aboutMember}, members.Transfer),
		order(a, types.RouteMemberDrain, memberRule("drain"), members.Drain),
		order(a, types.RouteMemberUndrain, memberRule("undrain"), members.Undrain),
	}
}

// memberRule returns the rule for a change of one named member.
func memberRule(change string) rule[types.MemberRequest] {
	return rule[types.MemberRequest]{op: "cluster.members." + change, roles: superusers, about: func(q types.MemberRequest) (string, error) {
		detail, invalid := aboutMember(q)
		if q.ID == "" {
			invalid = secret.Invalid("id", "name the peer")
		}
		return detail, invalid
	}}
}

// Bounds of values in requests. The audit log may repeat values within these bounds.
const (
	maxMemberID   = 64
	maxPurposes   = 16 // there are six
	maxPurpose    = 16
	maxRecipients = 255 // a share set has at most as many shares
	maxKeepers    = 255
	maxKeeperName = 255
	maxNamed      = 1024 // bytes of Keepers' names in a record
	maxIdentity   = 2048 // bytes of a SPIFFE id, by its specification
)

func aboutInit(q types.InitRequest) (string, error) {
	detail := fmt.Sprintf("shares %d, threshold %d", q.Shares, q.Threshold)
	if q.AllowSingleShare {
		detail += ", a single share allowed"
	}
	if q.NewCluster {
		detail += ", beside the cluster of the archive"
	}
	return detail, nil
}

// aboutRecover identifies the recipients by a hash, because they are people.
func aboutRecover(q types.RecoverRequest) (string, error) {
	h := sha256.New()
	for _, to := range q.Recipients {
		fmt.Fprintln(h, to)
	}
	detail := fmt.Sprintf("recipients %d, SHA-256 of their lines %x", len(q.Recipients), h.Sum(nil))
	if q.OneHolder {
		detail += ", one holder allowed"
	}
	if len(q.Recipients) == 0 || len(q.Recipients) > maxRecipients {
		return detail, secret.Invalid("recipients", "name one for each share, or fewer that get several")
	}
	return detail, nil
}

func aboutWritten(q types.RecoveryWrittenRequest) (string, error) {
	set, err := types.ParseID(q.ShareSet)
	if err != nil {
		return "", secret.Invalid("shareSet", "give the id that the recovery files name")
	}
	return fmt.Sprintf("share set %x", set), nil
}

func aboutShare(q types.RestoreRequest) (string, error) {
	isID := func(b []byte) bool { return len(b) == 0 || len(b) == 16 }
	if len(q.Share) != 32 || !isID(q.Cluster) || !isID(q.Set) {
		return "", &secret.Error{Code: secret.CodeInvalid, Subject: "share", Reason: "share_wrong", Message: "a share has 32 bytes, and the ids of its cluster and set have 16"}
	}
	return "", nil
}

func aboutSeal(q types.SealRequest) (string, error) {
	if len(q.Peer) > maxMemberID {
		return forced("", q.Force), secret.Invalid("peer", "longer than a peer's id can be")
	}
	detail := ""
	if q.Peer != "" {
		detail = "peer " + q.Peer
	}
	return forced(detail, q.Force), nil
}

// forced adds "forced" to a detail if the caller accepted the loss of the keys.
func forced(detail string, force bool) string {
	switch {
	case !force:
		return detail
	case detail == "":
		return "forced"
	}
	return detail + ", forced"
}

func aboutRotate(q types.RotateRequest) (string, error) {
	tooLong := func(p string) bool { return len(p) > maxPurpose }
	if len(q.Purposes) > maxPurposes || slices.ContainsFunc(q.Purposes, tooLong) {
		return "", secret.Invalid("purposes", "there are no such purposes")
	}
	return strings.Join(q.Purposes, " "), nil
}

func aboutPrune(q types.PruneKeysRequest) (string, error) {
	detail := "archived before " + q.Before.UTC().Format(time.RFC3339)
	if q.Before.After(time.Now()) {
		return detail, secret.Invalid("before", "it lies in the future")
	}
	return detail, nil
}

func aboutRekey(q types.RekeyRequest) (string, error) {
	detail := fmt.Sprintf("shares %d, threshold %d", q.Shares, q.Threshold)
	if q.Force {
		detail += ", force"
	}
	if q.AllowSingleShare {
		detail += ", a single share allowed"
	}
	wrong := func(name string) bool { return name == "" || len(name) > maxKeeperName }
	switch _, err := types.ParseID(q.ID); {
	case err != nil:
		return detail, err
	case len(q.Keepers) > maxKeepers:
		return detail, secret.Invalid("keepers", fmt.Sprintf("more than %d", maxKeepers))
	case slices.ContainsFunc(q.Keepers, wrong):
		return detail, secret.Invalid("keepers", "a name is empty or longer than a Keeper's can be")
	}
	if names := strings.Join(q.Keepers, " "); names != "" && len(names) <= maxNamed {
		detail += ", Keepers " + names
	}
	return detail, nil
}

func aboutSearch(q types.AuditSearchRequest) (string, error) {
	detail := "since " + q.Since.UTC().Format(time.RFC3339)
	switch {
	case len(q.Identity) > maxIdentity:
		return detail, secret.Invalid("identity", "longer than a SPIFFE id can be")
	case q.Identity == "" && q.Path == "":
		return detail, secret.Invalid("path", "name a path, an identity, or both")
	case q.Identity != "":
		if _, err := spiffeid.FromString(q.Identity); err != nil { // it would match no record
			return detail, secret.Invalid("identity", "give one whole SPIFFE id, such as spiffe://example.org/web")
		}
		detail = "identity " + q.Identity + ", " + detail
	}
	if !q.Until.IsZero() && q.Until.Before(q.Since) {
		return detail, secret.Invalid("until", "it is earlier than since")
	}
	_, invalid := secret.ParsePrefix(q.Path)
	return detail, invalid
}

func aboutErrand(what string) func(types.ErrandRequest) (string, error) {
	return func(q types.ErrandRequest) (string, error) {
		id, err := types.ParseID(q.ID)
		if err != nil {
			return "", err
		}
		return fmt.Sprintf("%s%x", what, id), nil
	}
}

func aboutAdd(q types.AddMemberRequest) (string, error) {
	detail, invalid := aboutMember(types.MemberRequest{ID: q.ID})
	switch {
	case q.ID == "":
		invalid = secret.Invalid("id", "name the peer")
	case q.Address == "" && invalid == nil:
		invalid = secret.Invalid("address", "give the host:port of the peer link")
	}
	return detail, invalid
}

func aboutMember(q types.MemberRequest) (string, error) {
	if len(q.ID) > maxMemberID {
		return forced("", q.Force), secret.Invalid("id", "longer than a peer's id can be")
	}
	detail := ""
	if q.ID != "" {
		detail = "member " + q.ID
	}
	return forced(detail, q.Force), nil
}

func restoredAt(plan types.RestorePlan) string {
	return fmt.Sprintf(", restored at %d", plan.RestoredAt)
}
