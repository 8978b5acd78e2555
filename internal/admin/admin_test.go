package admin_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/admin"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

var ctx = context.Background()

// fixture is a Service with the real store and fake services, which record their calls.
type fixture struct {
	*admin.Service
	log   fakeAuditLog
	mu    sync.Mutex // guards asked
	asked []string

	shares []seal.RecoveryShare // shares that RecoveryShares returned
}

func newFixture() *fixture {
	w := new(fixture)
	secrets := store.New(store.Config{
		Machine:  fsm.New(fsm.Options{}),
		Crypter:  replica.Crypter{Seal: seal.New(seal.Config{Logger: slog.New(slog.DiscardHandler)})},
		AuditLog: &w.log,
		Logger:   slog.New(slog.DiscardHandler),
	})
	w.Service = admin.New(admin.Config{
		Store:             secrets,
		KeyManager:        fakeKeyManager{w},
		Backup:            fakeBackup{w},
		MembershipChanger: fakeMembers{w},
		AuditSearcher:     fakeAuditSearcher{w},
		ClusterStatus: func(context.Context) types.Status {
			w.recordCall("status")
			return types.Status{Leader: "nexus-1"}
		},
	})
	return w
}

func (w *fixture) recordCall(format string, args ...any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.asked = append(w.asked, fmt.Sprintf(format, args...))
}

// takeCalls returns the calls of the services since the previous call of was.
func (w *fixture) takeCalls() []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	asked := w.asked
	w.asked = nil
	return asked
}

// do calls the action of a route, with a request encoded as a client does it.
func (w *fixture) do(role secret.Role, route string, request any) (any, error) {
	for _, a := range w.Actions() {
		if a.Route == route {
			return a.Handle(ctx, requestAs(role), func(q any) error {
				body, err := json.Marshal(request)
				if err != nil {
					return err
				}
				return json.Unmarshal(body, q)
			})
		}
	}
	return nil, errors.New("there is no such action")
}

// requestAs returns a request of a new identity, so that each denial has a record of its own.
func requestAs(role secret.Role) store.Request {
	return store.Request{
		Caller: secret.Caller{ID: fmt.Sprintf("spiffe://example.org/caller/%d", callers.Add(1)), Role: role},
	}
}

var callers atomic.Int64

// fakeAuditLog is an audit log in memory.
type fakeAuditLog struct {
	mu   sync.Mutex // guards the rest
	list []audit.Record
	fail func(audit.Record) error
}

func (l *fakeAuditLog) Append(r audit.Record, durable bool) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.fail != nil {
		if err := l.fail(r); err != nil {
			return err
		}
	}
	if !durable && r.Phase != audit.PhaseDecision {
		return errors.New("an intent and an outcome are durable")
	}
	l.list = append(l.list, r)
	return nil
}

// take returns the records since the previous call, as "op phase decision result (detail)".
func (l *fakeAuditLog) take() (lines []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, r := range l.list {
		line := strings.TrimSpace(fmt.Sprintf("%s %s %s %s", r.Op, r.Phase, r.Decision, r.Result))
		if r.Detail != "" {
			line += " (" + r.Detail + ")"
		}
		lines = append(lines, line)
	}
	l.list = nil
	return lines
}

type fakeKeyManager struct{ w *fixture }

func (c fakeKeyManager) Initialize(_ context.Context, q types.InitRequest) error {
	c.w.recordCall("initialize %+v", q)
	return nil
}

func (c fakeKeyManager) RecoveryShares(context.Context) ([]seal.RecoveryShare, error) {
	c.w.recordCall("shares")
	c.w.shares = []seal.RecoveryShare{{Index: 1, Bytes: [32]byte{7}}}
	return c.w.shares, nil
}

func (c fakeKeyManager) RecoveryFiles(_ context.Context, q types.RecoverRequest) (types.RecoverResponse, error) {
	c.w.recordCall("files %d", len(q.Recipients))
	return types.RecoverResponse{Files: []types.RecoveryFile{{Share: 1}}}, nil
}

func (c fakeKeyManager) MarkRecoverySharesWritten(_ context.Context, q types.RecoveryWrittenRequest) error {
	c.w.recordCall("written %s", q.ShareSet)
	return nil
}

func (c fakeKeyManager) SubmitRecoveryShare(
	_ context.Context, q types.SubmitShareRequest,
) (types.SubmitShareResponse, error) {
	c.w.recordCall("share %d", q.Index)
	return types.SubmitShareResponse{Collected: 1}, nil
}

func (c fakeKeyManager) SetSealed(_ context.Context, sealed bool, q types.SealRequest) error {
	c.w.recordCall("sealed %t %+v", sealed, q)
	return nil
}

func (c fakeKeyManager) KeyStatus(context.Context) (types.KeysResponse, error) {
	c.w.recordCall("keys")
	return types.KeysResponse{}, nil
}

func (c fakeKeyManager) RotateKeys(_ context.Context, q types.RotateRequest) error {
	c.w.recordCall("rotate %v", q.Purposes)
	return nil
}

func (c fakeKeyManager) PruneKeys(context.Context, types.PruneKeysRequest) (types.PruneKeysResponse, error) {
	c.w.recordCall("prune")
	return types.PruneKeysResponse{Pruned: 1}, nil
}

func (c fakeKeyManager) Rekey(_ context.Context, q types.RekeyRequest) error {
	c.w.recordCall("rekey %d", q.Shares)
	return nil
}

func (c fakeKeyManager) CancelRekey(context.Context) (types.CancelRekeyResponse, error) {
	c.w.recordCall("cancel")
	return types.CancelRekeyResponse{ShareSet: "a set"}, nil
}

func (c fakeKeyManager) ListKeepers(_ context.Context, verifyShares bool) (types.KeepersResponse, error) {
	c.w.recordCall("keepers %t", verifyShares)
	return types.KeepersResponse{}, nil
}

type fakeBackup struct{ w *fixture }

func (b fakeBackup) SaveSnapshot(context.Context, types.JobRequest) (types.SnapshotResponse, error) {
	b.w.recordCall("save")
	return types.SnapshotResponse{Done: true}, nil
}

func (b fakeBackup) RunRestoreDrill(context.Context, types.JobRequest) (types.DrillResponse, error) {
	b.w.recordCall("drill")
	return types.DrillResponse{Done: true}, nil
}

func (b fakeBackup) ScheduleStatus(context.Context) (types.SnapshotsResponse, error) {
	b.w.recordCall("schedule")
	return types.SnapshotsResponse{}, nil
}

func (b fakeBackup) ExportSnapshot(_ context.Context, openWriter func(int64) (io.Writer, error)) error {
	b.w.recordCall("export")
	w, err := openWriter(5)
	if err == nil {
		_, err = io.WriteString(w, "a tar")
	}
	return err
}

func (b fakeBackup) RestoreSecrets(ctx context.Context, q types.RestoreArchiveRequest,
	_ func(context.Context, string, secret.Values, secret.Version) error,
	progress func(types.RestoreProgress),
) (types.RestorePlan, error) {
	return b.Restore(ctx, q, progress)
}

func (b fakeBackup) Restore(
	_ context.Context, q types.RestoreArchiveRequest, _ func(types.RestoreProgress),
) (types.RestorePlan, error) {
	b.w.recordCall("restore %q", q.Confirm)
	return types.RestorePlan{RestoredAtIndex: 9}, nil
}

type fakeMembers struct{ w *fixture }

func (m fakeMembers) Add(_ context.Context, q types.AddMemberRequest) error {
	m.w.recordCall("add %s at %s", q.ID, q.Address)
	return nil
}

func (m fakeMembers) change(what string, q types.MemberRequest) error {
	m.w.recordCall("%s %s", what, q.ID)
	return nil
}

func (m fakeMembers) Promote(_ context.Context, q types.MemberRequest) error {
	return m.change("promote", q)
}

func (m fakeMembers) Demote(_ context.Context, q types.MemberRequest) error {
	return m.change("demote", q)
}

func (m fakeMembers) Remove(_ context.Context, q types.MemberRequest) error {
	return m.change("remove", q)
}

func (m fakeMembers) Transfer(_ context.Context, q types.MemberRequest) error {
	return m.change("transfer", q)
}

func (m fakeMembers) Drain(_ context.Context, q types.MemberRequest) error {
	return m.change("drain", q)
}

func (m fakeMembers) Undrain(_ context.Context, q types.MemberRequest) error {
	return m.change("undrain", q)
}

type fakeAuditSearcher struct{ w *fixture }

func (a fakeAuditSearcher) Search(
	_ context.Context, q types.AuditSearchRequest, _ bool,
) (types.AuditSearchResponse, error) {
	a.w.recordCall("search %s", q.Path)
	return types.AuditSearchResponse{}, nil
}

var (
	id    = strings.Repeat("ab", 16)
	past  = time.Now().Add(-time.Hour).UTC().Truncate(time.Second)
	rekey = types.RekeyRequest{
		ID:               id,
		Shares:           3,
		Threshold:        2,
		Keepers:          []string{"k1", "k2", "k3"},
		Force:            true,
		AllowSingleShare: true,
	}
	member = types.MemberRequest{ID: "n1"}
)

// cases lists every action: the roles that may ask for it, the call of the service, and the detail
// in the record of the intent. Questions have only one record, and no intent.
var cases = []struct {
	route   string
	request any
	roles   []secret.Role
	hears   string
	op      string
	about   string
}{
	{
		types.RouteStatus, nil,
		[]secret.Role{
			secret.RoleSuperuser, secret.RoleAdmin, secret.RoleOperator, secret.RoleRecover, secret.RoleRestore,
			secret.RoleBootstrap, secret.RoleAuditor,
		},
		"status", "cluster.status", "?",
	},
	{types.RouteKeys, nil, readerRoles, "keys", "key.status", "?"},
	{types.RouteKeepers, nil, readerRoles, "keepers false", "keeper.list", "?"},
	{types.RouteKeepersVerify, struct{}{}, readerRoles, "keepers true", "keeper.verify", "?"},
	{
		types.RouteAuditSearch,
		types.AuditSearchRequest{Path: "a/b", Identity: "spiffe://example.org/web", Since: past},
		[]secret.Role{secret.RoleSuperuser, secret.RoleAuditor},
		"search a/b", "audit.search", "? identity spiffe://example.org/web, since " + past.Format(time.RFC3339),
	},
	{types.RouteSnapshots, nil, readerRoles, "schedule", "snapshot.schedule", "?"},
	{
		types.RouteInit,
		types.InitRequest{Shares: 3, Threshold: 2, AllowSingleShare: true, AllowArchiveOfOtherCluster: true},
		[]secret.Role{secret.RoleSuperuser, secret.RoleBootstrap},
		"initialize {Shares:3 Threshold:2 AllowSingleShare:true AllowArchiveOfOtherCluster:true}",
		"cluster.initialise", "shares 3, threshold 2, a single share allowed, beside the cluster of the archive",
	},
	{
		types.RouteExportRecoveryShares,
		types.RecoverRequest{Recipients: []string{"age1a", "age1b"}, AllowSingleHolder: true},
		[]secret.Role{secret.RoleRecover},
		"files 2", "operator.recover",
		"recipients 2, SHA-256 of their lines a1f22ff735c8780191fc499234b33df9558a8cde629821cbbf4b6eb7ce9295bd, one " +
			"holder allowed",
	},
	{
		types.RouteRecoverySharesWritten,
		types.RecoveryWrittenRequest{ShareSet: id},
		[]secret.Role{secret.RoleRecover},
		"written " + id, "operator.recover.written", "share set " + id,
	},
	{
		types.RouteSubmitRecoveryShare,
		types.SubmitShareRequest{Index: 2, Share: make([]byte, 32)},
		[]secret.Role{secret.RoleRestore},
		"share 2", "operator.restore", "",
	},
	{
		types.RouteSeal,
		types.SealRequest{Peer: "n1", Force: true},
		superuser, "sealed true {Peer:n1 Force:true}",
		"operator.seal", "peer n1, forced",
	},
	{types.RouteUnseal, types.SealRequest{}, superuser, "sealed false {Peer: Force:false}", "operator.unseal", ""},
	{
		types.RouteKeyRotate,
		types.RotateRequest{Purposes: []string{"data", "archive"}},
		superuser,
		"rotate [data archive]", "key.rotate", "data archive",
	},
	{
		types.RouteKeyPrune,
		types.PruneKeysRequest{Before: past},
		superuser,
		"prune", "key.prune", "archived before " + past.Format(time.RFC3339),
	},
	{
		types.RouteKeyRekey, rekey, superuser, "rekey 3",
		"key.rekey", "shares 3, threshold 2, force, a single share allowed, Keepers k1 k2 k3",
	},
	{types.RouteKeyRekeyCancel, struct{}{}, superuser, "cancel", "key.rekey.cancel", ""},
	{types.RouteSnapshotSave, types.JobRequest{ID: id}, superuser, "save", "snapshot.save", "snapshot " + id},
	{types.RouteSnapshotDrill, types.JobRequest{ID: id}, superuser, "drill", "snapshot.drill", "drill " + id},
	{
		types.RouteMemberAdd,
		types.AddMemberRequest{ID: "n4", Address: "host:1"},
		superuser, "add n4 at host:1",
		"cluster.members.add", "member n4",
	},
	{types.RouteMemberPromote, member, superuser, "promote n1", "cluster.members.promote", "member n1"},
	{types.RouteMemberDemote, member, superuser, "demote n1", "cluster.members.demote", "member n1"},
	{
		types.RouteMemberRemove,
		types.MemberRequest{ID: "n1", Force: true},
		superuser, "remove n1",
		"cluster.members.remove", "member n1, forced",
	},
	{types.RouteLeadershipTransfer, types.MemberRequest{}, superuser, "transfer ", "cluster.members.transfer", ""},
	{types.RouteMemberDrain, member, superuser, "drain n1", "cluster.members.drain", "member n1"},
	{types.RouteMemberUndrain, member, superuser, "undrain n1", "cluster.members.undrain", "member n1"},
}

var (
	superuser   = []secret.Role{secret.RoleSuperuser}
	readerRoles = []secret.Role{secret.RoleSuperuser, secret.RoleAdmin, secret.RoleOperator}
	roles       = []secret.Role{
		secret.RoleNone, secret.RoleSuperuser, secret.RoleAdmin, secret.RoleOperator, secret.RoleRecover,
		secret.RoleRestore, secret.RoleAuditor, secret.RoleLite, secret.RoleBootstrap, secret.RoleNexus,
		secret.RoleKeeper,
	}
)

// Only the listed roles may ask for an action. It is recorded before its service is called, and
// afterwards.
func TestActions(t *testing.T) {
	t.Parallel()
	w := newFixture()
	if n := len(w.Actions()); n != len(cases) {
		t.Errorf("there are %d actions, and %d cases", n, len(cases))
	}
	for _, c := range cases {
		for _, role := range roles {
			_, err := w.do(role, c.route, c.request)
			if slices.Contains(c.roles, role) {
				want := []string{c.op + " intent allow", c.op + " outcome allow ok"}
				detail, question := strings.CutPrefix(c.about, "?")
				switch {
				case question:
					want = []string{c.op + " decision allow"}
					if detail != "" {
						want[0] += " (" + detail[1:] + ")"
					}
				case c.about == "":
				default:
					want[0], want[1] = want[0]+" ("+c.about+")", want[1]+" ("+c.about+")"
				}
				if got := w.log.take(); err != nil || !slices.Equal(got, want) {
					t.Errorf("%s as %q: %v, %q, want %q", c.route, role, err, got, want)
				}
				if asked := w.takeCalls(); !slices.Equal(asked, []string{c.hears}) {
					t.Errorf("%s: the service heard %q", c.route, asked)
				}
				continue
			}
			if got := w.log.take(); secret.CodeOf(err) != secret.CodeDenied ||
				!slices.Equal(got, []string{c.op + " decision deny"}) || len(w.takeCalls()) > 0 {
				t.Errorf("%s as %q: %v, %q", c.route, role, err, got)
			}
		}
	}
}

// Nothing is done without a record of the intent. If the record of the outcome fails, the error
// does not say that the action was refused.
func TestNoActionRunsWithoutAuditRecord(t *testing.T) {
	t.Parallel()
	for _, c := range cases {
		w := newFixture()
		w.log.fail = func(audit.Record) error { return errors.New("no space left on device") }
		if answer, err := w.do(c.roles[0], c.route, c.request); secret.CodeOf(err) != secret.CodeUnavailable ||
			answer != nil && !reflect.ValueOf(answer).IsZero() {
			t.Errorf("%s: %v, %v", c.route, answer, err)
		}
		if asked := w.takeCalls(); len(asked) > 0 {
			t.Errorf("%s was done without a record: %q", c.route, asked)
		}
		w.log.fail = func(r audit.Record) error {
			if r.Phase == audit.PhaseOutcome {
				return errors.New("no space left on device")
			}
			return nil
		}
		if answer, err := w.do(c.roles[0], c.route, c.request); !strings.HasPrefix(c.about, "?") &&
			(secret.CodeOf(err) != secret.CodeOutcomeUnknown || !reflect.ValueOf(answer).IsZero()) {
			t.Errorf("%s, without a record of its outcome: %v, %v", c.route, answer, err)
		}
	}
}

// If the outcome cannot be recorded, the shares are wiped and not returned.
func TestSharesAreWithheldIfAuditFails(t *testing.T) {
	t.Parallel()
	w := newFixture()
	w.log.fail = func(r audit.Record) error {
		if r.Phase == audit.PhaseOutcome {
			return errors.New("no space left on device")
		}
		return nil
	}
	shares, err := w.RecoveryShares(ctx, requestAs(secret.RoleRecover))
	if secret.CodeOf(err) != secret.CodeOutcomeUnknown || len(shares) > 0 || len(w.shares) != 1 ||
		w.shares[0].Bytes != [32]byte{} {
		t.Error(shares, err)
	}
}

// Invalid requests reach no service, and their records stay short.
func TestInvalidRequests(t *testing.T) {
	t.Parallel()
	long, many := strings.Repeat("x", 5000), make([]string, 1000)
	for _, c := range []struct {
		route   string
		request any
	}{
		{types.RouteExportRecoveryShares, types.RecoverRequest{}},
		{types.RouteExportRecoveryShares, types.RecoverRequest{Recipients: many}},
		{types.RouteRecoverySharesWritten, types.RecoveryWrittenRequest{ShareSet: long}},
		{types.RouteSubmitRecoveryShare, types.SubmitShareRequest{Share: make([]byte, 31)}},
		{types.RouteSubmitRecoveryShare, types.SubmitShareRequest{Share: make([]byte, 32), Set: []byte(long)}},
		{types.RouteSeal, types.SealRequest{Peer: long}},
		{types.RouteKeyRotate, types.RotateRequest{Purposes: []string{long}}},
		{types.RouteKeyRotate, types.RotateRequest{Purposes: many}},
		{types.RouteKeyPrune, types.PruneKeysRequest{Before: time.Now().Add(time.Hour)}},
		{types.RouteKeyRekey, types.RekeyRequest{ID: long}},
		{types.RouteKeyRekey, types.RekeyRequest{ID: id, Keepers: many}},
		{types.RouteKeyRekey, types.RekeyRequest{ID: id, Keepers: []string{long}}},
		{types.RouteSnapshotSave, types.JobRequest{ID: strings.Repeat("0", 32)}},
		{types.RouteSnapshotDrill, types.JobRequest{ID: long}},
		{types.RouteAuditSearch, types.AuditSearchRequest{}},
		{types.RouteAuditSearch, types.AuditSearchRequest{Identity: long}},
		{types.RouteMemberAdd, types.AddMemberRequest{ID: "n4"}},
		{types.RouteMemberAdd, types.AddMemberRequest{Address: "host:1"}},
		{types.RouteMemberPromote, types.MemberRequest{}},
		{types.RouteMemberRemove, types.MemberRequest{ID: long}},
		{types.RouteLeadershipTransfer, types.MemberRequest{ID: long}},
	} {
		w := newFixture()
		role := secret.RoleSuperuser
		if strings.HasPrefix(c.route, types.RouteExportRecoveryShares) {
			role = secret.RoleRecover
		}
		if c.route == types.RouteSubmitRecoveryShare {
			role = secret.RoleRestore
		}
		if _, err := w.do(role, c.route, c.request); secret.CodeOf(err) != secret.CodeInvalid {
			t.Errorf("%s: %v", c.route, err)
		}
		if asked := w.takeCalls(); len(asked) > 0 {
			t.Errorf("%s reached its service: %q", c.route, asked)
		}
		for _, line := range w.log.take() {
			if len(line) > 250 {
				t.Errorf("%s: a record of the caller's length: %.100q…", c.route, line)
			}
		}
	}
}

// Three actions are not in the table: unencrypted shares, an archive, and a restore. The same rules
// hold for them.
func TestNonJSONActionsAreAuthorizedAndAudited(t *testing.T) {
	t.Parallel()
	w := newFixture()
	var out bytes.Buffer
	begin := func(int64) (io.Writer, error) { return &out, nil }
	for name, c := range map[string]struct {
		role secret.Role
		do   func(store.Request) error
		want []string
	}{
		"shares": {secret.RoleRecover, func(r store.Request) error {
			_, err := w.RecoveryShares(ctx, r)
			return err
		}, []string{"operator.recover intent allow", "operator.recover outcome allow ok"}},
		"share": {secret.RoleRestore, func(r store.Request) error {
			_, err := w.SubmitRecoveryShare(ctx, r, types.SubmitShareRequest{Share: make([]byte, 32)})
			return err
		}, []string{"operator.restore intent allow", "operator.restore outcome allow ok"}},
		"export": {secret.RoleSuperuser, func(r store.Request) error {
			return w.ExportSnapshot(ctx, r, begin)
		}, []string{"snapshot.export intent allow", "snapshot.export outcome allow ok"}},
		"plan": {secret.RoleSuperuser, func(r store.Request) error {
			_, err := w.RestoreArchive(ctx, r, types.RestoreArchiveRequest{}, nil)
			return err
		}, []string{"snapshot.plan decision allow"}},
		"restore": {secret.RoleSuperuser, func(r store.Request) error {
			_, err := w.RestoreArchive(ctx, r, types.RestoreArchiveRequest{Confirm: "1-2-ab"}, nil)
			return err
		}, []string{
			"snapshot.restore intent allow (plan 1-2-ab)",
			"snapshot.restore outcome allow ok (plan 1-2-ab, restored at 9)",
		}},
	} {
		for _, role := range roles {
			err := c.do(requestAs(role))
			got, asked := w.log.take(), w.takeCalls()
			if role == c.role {
				if err != nil || !slices.Equal(got, c.want) || len(asked) != 1 {
					t.Errorf("%s: %v, %q, %q", name, err, got, asked)
				}
			} else if secret.CodeOf(err) != secret.CodeDenied || len(asked) > 0 {
				t.Errorf("%s as %q: %v, %q", name, role, err, asked)
			}
		}
	}
	if out.String() != "a tar" {
		t.Errorf("the archive went out as %q", out.String())
	}
	w.log.fail = func(audit.Record) error { return errors.New("no space left on device") }
	if err := w.ExportSnapshot(ctx, requestAs(secret.RoleSuperuser), begin); err == nil || out.Len() != 5 {
		t.Error("an archive was given out without a record:", err)
	}
	w.log.fail = nil
	if _, err := w.RestoreArchive(ctx, requestAs(secret.RoleSuperuser),
		types.RestoreArchiveRequest{Confirm: strings.Repeat("x", 1000)},
		nil); secret.CodeOf(err) != secret.CodeInvalid || len(w.takeCalls()) > 0 {
		t.Error(err)
	}
}

// contextCheckingKeyManager is a KeyManager that fails as the real one does when its context has ended.
type contextCheckingKeyManager struct{ admin.KeyManager }

func (contextCheckingKeyManager) RotateKeys(ctx context.Context, _ types.RotateRequest) error {
	if ctx.Err() != nil {
		return secret.Errorf(secret.CodeOutcomeUnknown, "no result in time")
	}
	return nil
}

// A caller cannot keep the outcome of its action out of the log by a short timeout, or by leaving.
func TestActionsContinueAfterCallerDisconnects(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFixture()
		secrets := store.New(store.Config{AuditLog: &w.log})
		actions := admin.New(admin.Config{
			Store:             secrets,
			KeyManager:        contextCheckingKeyManager{fakeKeyManager{w}},
			Backup:            fakeBackup{w},
			MembershipChanger: fakeMembers{w},
		}).Actions()
		at := slices.IndexFunc(actions, func(a admin.Action) bool { return a.Route == types.RouteKeyRotate })
		expired, cancel := context.WithTimeout(ctx, 0)
		defer cancel()
		_, err := actions[at].Handle(expired, requestAs(secret.RoleSuperuser), func(any) error { return nil })
		got := w.log.take()
		if err != nil || len(got) != 2 || !strings.HasPrefix(got[1], "key.rotate outcome allow ok") {
			t.Error(got, err)
		}
	})
}
