package store_test

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

func errOf[T any](_ T, err error) error { return err }

func policyNamed(name string) secret.Policy {
	return secret.Policy{
		Name:        name,
		Permissions: secret.Read,
		SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web.Caller.ID},
		Path:        secret.Pattern{Kind: secret.Prefix, Text: "web"},
	}
}

func custom(key, value string) store.MetadataChange {
	return store.MetadataChange{Custom: map[string]*string{key: &value}}
}

// newPopulatedFixture returns a world with secret a, whose first version is deleted, policy p and quota q.
func newPopulatedFixture(t *testing.T) *fixture {
	t.Helper()
	w := newFixture(t)
	wantCode(t, errors.Join(
		errOf(w.PutSecret(ctx, su, "a", values("1"), nil)),
		errOf(w.DeleteVersions(ctx, su, "a", nil)),
		errOf(w.PutSecret(ctx, su, "a", values("2"), nil)),
		errOf(w.PutMetadata(ctx, su, "a", custom("k", "v"))),
		errOf(w.PutPolicy(ctx, su, policyNamed("p"))),
		errOf(w.PutQuota(ctx, su, store.Quota{Prefix: "q", MaxSecrets: 9}))), "")
	return w
}

// operation is a request that a superuser can make in a furnished world.
type operation struct {
	op, object string            // as in the audit log
	on         secret.Path       // path on which a policy can grant it; empty if none can
	want       secret.Permission // Write for all changes
	do         func() error
}

func operations(s *store.Store, r store.Request) []operation {
	const policies, cipher = secret.SystemPoliciesPath, secret.SystemCipherPath
	first := []secret.Version{1}
	return []operation{
		{"secret.get", "a", "a", secret.Read, func() error { return errOf(s.GetSecret(ctx, r, "a", 0)) }},
		{"secret.metadata", "a", "a", secret.Read, func() error { return errOf(s.GetMetadata(ctx, r, "a", 0)) }},
		{"secret.list", "a", "a", secret.List, func() error { return errOf(list(s, r, store.ListQuery{Prefix: "a"})) }},
		{"secret.list", "", secret.SystemSecretsPath, secret.List, func() error {
			return errOf(collectPage(s.ListAll(ctx, r)))
		}},
		{"secret.watch", "a", "a", secret.Read, func() error {
			return errOf(s.Watch(ctx, r, store.WatchQuery{Path: "a"}))
		}},
		{"secret.put", "b", "b", secret.Write, func() error {
			return errOf(s.PutSecret(ctx, r, "b", values("1"), nil))
		}},
		{"secret.delete", "a", "a", secret.Write, func() error { return errOf(s.DeleteVersions(ctx, r, "a", nil)) }},
		{"secret.undelete", "a", "a", secret.Write, func() error {
			return errOf(s.UndeleteVersions(ctx, r, "a", first))
		}},
		{"secret.destroy", "a", "a", secret.Write, func() error {
			return errOf(s.DestroyVersions(ctx, r, "a", first))
		}},
		{"secret.purge", "a", "a", secret.Write, func() error { return errOf(s.PurgeSecret(ctx, r, "a")) }},
		{"secret.metadata.put", "a", "a", secret.Write, func() error {
			return errOf(s.PutMetadata(ctx, r, "a", custom("l", "v")))
		}},
		{"secret.metadata.put", "b", "b", secret.Write, func() error {
			return errOf(s.PutMetadata(ctx, r, "b", custom("l", "v")))
		}},
		{"policy.put", "n", policies, secret.Write, func() error {
			return errOf(s.PutPolicy(ctx, r, policyNamed("n")))
		}},
		{"policy.delete", "p", policies, secret.Write, func() error { return errOf(s.DeletePolicy(ctx, r, "p")) }},
		{"policy.get", "p", policies, secret.Read, func() error { return errOf(s.GetPolicy(ctx, r, "p")) }},
		{"policy.list", "", policies, secret.List, func() error { return errOf(s.ListPolicies(ctx, r)) }},
		{"policy.check", "a", policies, secret.Read, func() error {
			return errOf(s.EffectivePermissions(ctx, r, su.Caller, "a"))
		}},
		{"quota.put", "n", policies, secret.Write, func() error {
			return errOf(s.PutQuota(ctx, r, store.Quota{Prefix: "n", MaxBytes: 1}))
		}},
		{"quota.delete", "q", policies, secret.Write, func() error { return errOf(s.DeleteQuota(ctx, r, "q")) }},
		{"quota.list", "", policies, secret.List, func() error { return errOf(s.ListQuotas(ctx, r)) }},
		{"settings.get", "", "", secret.Read, func() error { return errOf(s.GetSettings(ctx, r)) }},
		{"settings.put", "", "", secret.Write, func() error {
			return errOf(s.PutSettings(ctx, r, store.SettingsChange{IndexReads: ptr(true)}))
		}},
		{"cipher.encrypt", "", cipher, secret.Execute, func() error {
			_, _, err := s.Encrypt(ctx, r, nil)
			return err
		}},
		{"cipher.decrypt", "", cipher, secret.Execute, func() error { return errOf(s.Decrypt(ctx, r, nil, nil)) }},
		{"cipher.encrypt", "", cipher, secret.Execute, func() error {
			return errOf(s.EncryptStream(ctx, r, io.Discard))
		}},
		{"cipher.decrypt", "", cipher, secret.Execute, func() error {
			return errOf(s.DecryptStream(ctx, r, strings.NewReader("")))
		}},
		{"bootstrap.verify", "", "", secret.Execute, func() error {
			job := r
			if job.Caller.Role == secret.RoleSuperuser {
				job.Caller.Role = secret.RoleBootstrap
			}
			return errOf(s.DecryptForBootstrap(ctx, job, nil, nil))
		}},
	}
}

// wantRecords checks the records after the first n.
func (w *fixture) wantRecords(n int, want ...string) {
	w.t.Helper()
	if got := w.audit.since(n); !slices.Equal(got, want) {
		w.t.Errorf("records %q, want %q", got, want)
	}
}

// Each operation needs one permission, which no other replaces. Both answers are on record.
func TestEachOperationNeedsItsPermission(t *testing.T) {
	t.Parallel()
	for i := range operations(nil, su) {
		w, r := newPopulatedFixture(t), web
		r.ID, r.ResponseRaftIndexOut = "request", new(uint64)
		s := w.newPeerStore(func(c *store.Config) { c.AuditPlaintextPaths = true })
		o := operations(s, r)[i]
		grant := func(want secret.Permission) {
			p := policyNamed("grant")
			p.Permissions, p.Path = want, secret.Pattern{Kind: secret.Exact, Text: string(cmp.Or(o.on, "a"))}
			wantCode(t, errOf(w.PutPolicy(ctx, su, p)), "")
		}
		grant((secret.Read | secret.Write | secret.List | secret.Execute) &^ o.want)
		n, index := w.audit.len(), w.ReadStateIndex()
		err := o.do()
		if a := w.audit.last(); secret.CodeOf(err) != secret.CodeDenied || w.ReadStateIndex() != index ||
			a.Path != o.object ||
			o.on != "" && a.RaftIndex != index {
			t.Errorf("%s without its permission: %v, %+v", o.op, err, a)
		}
		w.wantRecords(n, o.op+" decision deny")
		if o.on == "" {
			continue
		}
		grant(o.want)
		n = w.audit.len()
		wantCode(t, o.do(), "")
		if o.want == secret.Write {
			w.wantRecords(n, o.op+" intent allow", o.op+" outcome allow ok")
		} else {
			w.wantRecords(n, o.op+" decision allow")
		}
		if a := w.audit.last(); a.Path != o.object || a.Caller != r.Caller.ID || a.RequestID != r.ID ||
			a.RaftIndex != w.ReadStateIndex() || *r.ResponseRaftIndexOut != a.RaftIndex ||
			w.audit.records[n].GrantedBy == "" || w.audit.durable[n] != (o.want == secret.Write) {
			t.Errorf("%s at index %d: %+v", o.op, *r.ResponseRaftIndexOut, w.audit.records[n:])
		}
	}
}

func TestNoOperationWhileSealed(t *testing.T) {
	t.Parallel()
	w := newPopulatedFixture(t)
	s := store.New(store.Config{Machine: w.machine, RaftLog: w.log, Crypter: w.keys, AuditLog: w.audit})
	wantCode(t, s.AuditSealedRefusal(su), secret.CodeSealed)
	wantCode(t, w.AuditSealedRefusal(su), secret.CodeUnavailable)
	w.wantRecords(w.audit.len()-2, "sealed decision refuse "+string(secret.CodeSealed),
		"sealed decision refuse "+string(secret.CodeUnavailable))
	stale := su
	stale.Consistency, stale.IndexToken = store.AtLeastIndexToken, w.IndexToken(0)
	for _, o := range append(operations(s, su), operations(s, stale)...) {
		if err := o.do(); secret.CodeOf(err) != secret.CodeSealed {
			t.Errorf("%s: %v", o.op, err)
		}
	}
	wantCode(t, s.AssignQuotas(ctx), secret.CodeSealed)
	wantCode(t, s.RunTimeSlice(ctx, su, func() {}), secret.CodeSealed)
	w.keys.sealed = true
	if s.ReadStateIndex() != 0 || s.IndexToken(1) != "" || w.IndexToken(1) != "" {
		t.Error("a peer without keys has an index or a token")
	}
}

// faultInjector stands for the keys, the log and the audit log of a world. One of its calls fails.
type faultInjector struct {
	*fakeKeys
	w      *fixture
	left   int    // calls up to the one that fails
	failed string // name of that call
}

func (w *fixture) newFaultyStore() (*store.Store, *faultInjector) {
	f := &faultInjector{fakeKeys: w.keys, w: w}
	return w.newPeerStore(func(c *store.Config) { c.Crypter, c.RaftLog, c.AuditLog = f, f, f }), f
}

func (f *faultInjector) call(name string, err error) error {
	if f.left--; f.left == 0 {
		f.failed = name
		return errDisk
	}
	return err
}

func (f *faultInjector) Encrypt(
	kind replica.RecordKind, token fsm.LookupToken, version uint64, b []byte,
) ([]byte, error) {
	b, err := f.fakeKeys.Encrypt(kind, token, version, b)
	return b, f.call("Encrypt", err)
}

func (f *faultInjector) Decrypt(
	kind replica.RecordKind, token fsm.LookupToken, version uint64, b []byte,
) ([]byte, error) {
	b, err := f.fakeKeys.Decrypt(kind, token, version, b)
	return b, f.call("Decrypt", err)
}

func (f *faultInjector) LookupTokenFor(kind replica.RecordKind, name string) (fsm.LookupToken, []byte, error) {
	token, id, err := f.fakeKeys.LookupTokenFor(kind, name)
	return token, id, f.call("Token", err)
}

func (f *faultInjector) CurrentDataKeyID() ([]byte, error) {
	b, err := f.fakeKeys.CurrentDataKeyID()
	return b, f.call("DataEpoch", err)
}

func (f *faultInjector) Fingerprint(parts ...[]byte) ([]byte, error) {
	b, err := f.fakeKeys.Fingerprint(parts...)
	return b, f.call("Fingerprint", err)
}

func (f *faultInjector) EncryptStream(io.Writer) (io.WriteCloser, error) {
	return nil, f.call("EncryptStream", nil)
}

func (f *faultInjector) DecryptStream(io.Reader) (io.Reader, error) {
	return nil, f.call("DecryptStream", nil)
}

func (f *faultInjector) WaitRead(context.Context) (uint64, error) {
	return f.w.ReadStateIndex(), f.call("WaitRead", nil)
}

func (f *faultInjector) Propose(ctx context.Context, command []byte) ([]byte, error) {
	if err := f.call("Propose", nil); err != nil {
		return nil, err
	}
	// The calls that publish the new state are no part of the request.
	defer func(left int) { f.left = left }(f.left)
	f.left = 0
	return f.w.log.Propose(ctx, command)
}

func (f *faultInjector) Append(r audit.Record, durable bool) error {
	if err := f.call("Append", nil); err != nil {
		return err
	}
	return f.w.audit.Append(r, durable)
}

// The caller learns of each failed call. If the change was made, its outcome is called unknown.
func TestEachFailureReachesTheCaller(t *testing.T) {
	t.Parallel()
	for _, r := range []store.Request{su, web} {
		for i := range operations(nil, r) {
			w := newPopulatedFixture(t)
			s, f := w.newFaultyStore()
			o, index := operations(s, r)[i], w.ReadStateIndex()
			for n := 1; w.ReadStateIndex() == index; n++ {
				f.left, f.failed = n, ""
				err := o.do()
				if f.failed == "" {
					break
				}
				if !errors.Is(err, errDisk) ||
					(w.ReadStateIndex() != index) != (secret.CodeOf(err) == secret.CodeOutcomeUnknown) {
					t.Errorf("%s by %s, with a failure of call %d (%s): %v", o.op, r.Caller.ID, n, f.failed, err)
				}
				if a := w.audit.last(); o.want == secret.Write && f.failed != "Append" &&
					(a.Op != o.op || a.Decision != audit.DecisionRefuse) {
					t.Errorf("%s, with a failure of %s: %+v", o.op, f.failed, a)
				}
			}
		}
	}
}

// A negative answer is given only if all calls behind it succeed.
func TestFailureIsNoNegativeAnswer(t *testing.T) {
	t.Parallel()
	retry, ahead := web, su
	retry.WriteID = store.WriteID{ID: [16]byte{1}, IsRetry: true}
	ahead.WriteID = store.WriteID{ID: [16]byte{1}, IsIdempotencyKey: true, IndexBeforeFirstAttempt: 1000}
	w := newPopulatedFixture(t)
	s, f := w.newFaultyStore()
	stale := su
	stale.Consistency, stale.IndexToken = store.AtLeastIndexToken, s.IndexToken(0)
	for i, do := range []func() error{
		func() error { return errOf(s.GetSecret(ctx, su, "missing", 0)) },
		func() error { return errOf(s.GetSecret(ctx, stale, "a", 0)) },
		func() error { return errOf(s.PurgeSecret(ctx, su, "missing")) },
		func() error { return errOf(s.PurgeSecret(ctx, retry, "a")) },
		func() error { return errOf(s.PurgeSecret(ctx, ahead, "a")) },
		func() error { return errOf(s.List(ctx, su, store.ListQuery{Limit: -1})) },
		func() error { return errOf(s.Transact(ctx, su, nil)) },
	} {
		for n := 1; n == 1 || f.failed != ""; n++ {
			f.left, f.failed = n, ""
			if err := do(); err == nil || errors.Is(err, errDisk) != (f.failed != "") {
				t.Errorf("request %d, with a failure of call %d (%s): %v", i, n, f.failed, err)
			}
		}
	}
}

// An act on the cluster runs only after its intent is durable. Its outcome is durable too.
func TestAdminOpsAreAudited(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	s, f := w.newFaultyStore()
	act := &store.AdminOp{AuditOp: "x", AllowedRoles: []secret.Role{secret.RoleSuperuser}, AuditDetail: "detail"}
	full := secret.Errorf(secret.CodeStateFull, "full")
	for _, run := range []func(func() error) error{
		func(do func() error) error { return s.RunAdminOp(su, act, do) },
		func(do func() error) error { return s.RunSystemOp("id", "x", "setting", "detail", do) },
	} {
		for _, c := range []struct {
			lost    int // number of the record that cannot be written
			result  error
			code    secret.Code
			records []string
		}{
			{0, nil, "", []string{"x intent allow", "x outcome allow ok"}},
			{0, full, full.Code, []string{"x intent allow", "x outcome refuse " + string(full.Code)}},
			{1, nil, secret.CodeUnavailable, nil},
			{2, nil, secret.CodeOutcomeUnknown, []string{"x intent allow"}},
			{2, full, secret.CodeUnavailable, []string{"x intent allow"}},
		} {
			n, ran := w.audit.len(), false
			f.left = c.lost
			wantCode(t, run(func() error { ran = true; return c.result }), c.code)
			w.wantRecords(n, c.records...)
			if a := w.audit.last(); ran == (c.lost == 1) || slices.Contains(w.audit.durable[n:], false) ||
				a.Detail != "detail" || a.RaftIndex != w.ReadStateIndex() {
				t.Errorf("%+v: ran %v, durable %v, %+v", c, ran, w.audit.durable[n:], a)
			}
		}
	}
	wantCode(t, s.RunAdminOp(web, act, func() error { return full }), secret.CodeDenied)
}
