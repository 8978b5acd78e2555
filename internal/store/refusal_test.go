package store_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// testChange is a change that is refused at first, but could be made later.
type testChange struct {
	ask    func(s *store.Store, r store.Request) error
	before func(w *fixture) // produces the state in which it is refused
	after  func(w *fixture) // produces a state in which it could be made
	by     store.Request
	code   secret.Code
}

// changes returns one change for each kind of refusal.
func changes() map[string]testChange {
	none, one := secret.Version(0), secret.Version(1)
	put := func(w *fixture) { w.PutSecret(ctx, su, "a/b", values("x"), nil) }
	purge := func(w *fixture) { w.PurgeSecret(ctx, su, "a/b") }
	policy := secret.Policy{
		Name:        "p",
		SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web.Caller.ID},
		Path:        secret.Pattern{Kind: secret.Prefix, Text: "a"},
		Permissions: secret.Read,
	}
	return map[string]testChange{
		"purge": {by: su, code: secret.CodeNotFound, after: put, ask: func(s *store.Store, r store.Request) error {
			_, err := s.PurgeSecret(ctx, r, "a/b")
			return err
		}},
		"delete": {by: su, code: secret.CodeNotFound, after: put, ask: func(s *store.Store, r store.Request) error {
			_, err := s.DeleteVersions(ctx, r, "a/b", nil)
			return err
		}},
		"undelete": {
			by:     su,
			code:   secret.CodeNotFound,
			before: put,
			after:  func(w *fixture) { w.DeleteVersions(ctx, su, "a/b", nil) },
			ask: func(s *store.Store, r store.Request) error {
				_, err := s.UndeleteVersions(ctx, r, "a/b", nil)
				return err
			},
		},
		"create": {
			by:     su,
			code:   secret.CodeConflict,
			before: put,
			after:  purge,
			ask: func(s *store.Store, r store.Request) error {
				_, err := s.PutSecret(ctx, r, "a/b", values("y"), &none)
				return err
			},
		},
		"replace": {
			by:    su,
			code:  secret.CodeConflict,
			after: put,
			ask: func(s *store.Store, r store.Request) error {
				_, err := s.PutSecret(ctx, r, "a/b", values("y"), &one)
				return err
			},
		},
		"transaction": {
			by:    su,
			code:  secret.CodeNotFound,
			after: put,
			ask: func(s *store.Store, r store.Request) error {
				_, err := s.Transact(ctx, r, []store.Op{putOp("a/c", "y"), {Kind: store.OpPurge, Path: "a/b"}})
				return err
			},
		},
		"policy": {
			by:    su,
			code:  secret.CodeNotFound,
			after: func(w *fixture) { w.PutPolicy(ctx, su, policy) },
			ask:   func(s *store.Store, r store.Request) error { _, err := s.DeletePolicy(ctx, r, "p"); return err },
		},
		"denied": {
			by:    web,
			code:  secret.CodeDenied,
			after: func(w *fixture) { w.allow("web", "a/", secret.Write) },
			ask: func(s *store.Store, r store.Request) error {
				_, err := s.PutSecret(ctx, r, "a/b", values("y"), nil)
				return err
			},
		},
	}
}

func isSettled(err error) bool {
	var e *secret.Error
	return errors.As(err, &e) && e.IsFinalRefusal
}

// Invariant 6: an attempt lies in the socket of a peer that hangs, and another peer refuses a
// retry. Whatever happens until the first attempt is read, it changes nothing and gets the same
// refusal.
func TestRefusedWriteIsNeverApplied(t *testing.T) {
	t.Parallel()
	for name, c := range changes() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newFixture(t)
			if c.before != nil {
				c.before(w)
			}
			first := c.by
			first.WriteID = store.WriteID{ID: [16]byte{1}, IndexBeforeFirstAttempt: w.ReadStateIndex()}
			retry := first
			retry.WriteID.IsRetry = true
			err := c.ask(w.Store, retry)
			wantCode(t, err, c.code)
			if !isSettled(err) {
				t.Fatal("the refusal is not settled: ", err)
			}
			c.after(w)
			data, _ := w.machine.View().StateHashes()
			err = c.ask(w.newPeerStore(), first)
			wantCode(t, err, c.code)
			if after, _ := w.machine.View().StateHashes(); after != data {
				t.Fatal("what was refused was made later")
			}
			fresh := c.by // the same change with another id is a different request
			fresh.WriteID = store.WriteID{ID: [16]byte{2}, IndexBeforeFirstAttempt: w.ReadStateIndex()}
			if err := c.ask(w.Store, fresh); err != nil {
				t.Fatal("it could not have been made at all: ", err)
			}
		})
	}
}

// A proposal with an unknown outcome may still be in the queue of a leader when a later attempt
// is refused. This also holds for callers without write ids.
func TestRefusedWhileAProposalIsUnderWay(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	var held []byte
	w.log.before = func(c *fsmpb.Command) {
		held, _ = proto.Marshal(c)
		w.log.fail = func() (bool, error) {
			w.log.fail = nil
			if _, err := w.newPeerStore().PutSecret(ctx, su, "a/b", values("another"), nil); err != nil {
				t.Error(err)
			}
			return false, secret.Errorf(secret.CodeOutcomeUnknown, "connection lost")
		}
	}
	none := secret.Version(0)
	_, err := w.PutSecret(ctx, su, "a/b", values("x"), &none)
	wantCode(t, err, secret.CodeConflict)
	if _, err := w.PurgeSecret(ctx, su, "a/b"); err != nil {
		t.Fatal(err)
	}
	raw, err := w.log.apply(held)
	if err != nil {
		t.Fatal(err)
	}
	if r, err := fsm.DecodeResult(raw); err != nil || r.Code != fsmpb.Code_REFUSED ||
		w.machine.View().SecretCount() != 0 {
		t.Fatal("the late proposal: ", r, err)
	}
}

// A change that was made and since forgotten may look like a conflict, a missing object or a
// denial. The answer must be "unknown", or that the id is too old.
func TestExpiredWriteIDIsNeverReportedAsRefused(t *testing.T) {
	t.Parallel()
	for name, c := range changes() {
		for _, retry := range []bool{false, true} {
			w := newFixture(t)
			w.log.must(t, &fsmpb.Command{Op: &fsmpb.Command_PutSettings{PutSettings: &fsmpb.PutSettings{
				ExpectedRevision: w.machine.View().SettingsRevision(), Settings: &fsmpb.Settings{WindowEntries: 1},
			}}})
			if c.before != nil {
				c.before(w)
			}
			r := c.by
			r.WriteID = store.WriteID{ID: [16]byte{1}, IndexBeforeFirstAttempt: w.ReadStateIndex(), IsRetry: retry}
			for range 2 { // the second pushes the first out of the window
				if _, err := w.PutSecret(ctx, su, "other", values("x"), nil); err != nil {
					t.Fatal(err)
				}
			}
			want := secret.CodeWriteIDExpired
			if retry {
				want = secret.CodeOutcomeUnknown
			}
			if err := c.ask(w.Store, r); secret.CodeOf(err) != want {
				t.Errorf("%s, marked as a retry %t: %v, want %s", name, retry, err, want)
			}
		}
	}
}

// A retry gets the result of its earlier attempt, even if it would be refused now. A denied
// caller does not get it.
func TestAppliedWriteIsNeverRefused(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.allow("web", "a/", secret.Write)
	w.PutSecret(ctx, su, "a/b", values("x"), nil)
	r := web
	r.WriteID = store.WriteID{ID: [16]byte{1}, IndexBeforeFirstAttempt: w.ReadStateIndex()}
	made, err := w.PurgeSecret(ctx, r, "a/b")
	if err != nil {
		t.Fatal(err)
	}
	r.WriteID.IsRetry = true
	if again, err := w.newPeerStore().PurgeSecret(ctx, r, "a/b"); err != nil || again.RaftIndex != made.RaftIndex {
		t.Fatal(again, err)
	}
	if _, err := w.DeletePolicy(ctx, su, "web"); err != nil {
		t.Fatal(err)
	}
	n := w.audit.len()
	_, err = w.PurgeSecret(ctx, r, "a/b")
	wantCode(t, err, secret.CodeOutcomeUnknown)
	if got := w.audit.since(n); !slices.Equal(got, []string{"secret.purge decision deny"}) {
		t.Fatal(got)
	}
}

// Each recorded refusal costs an entry of the log. Beyond its budget, an identity gets "outcome
// unknown". Other identities are not affected.
func TestRefusalsHaveABudget(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	ask := func(r store.Request, i int) error {
		r.WriteID = store.WriteID{
			ID:                      [16]byte{1, byte(i), byte(i >> 8)},
			IndexBeforeFirstAttempt: w.ReadStateIndex(),
			IsRetry:                 true,
		}
		_, err := w.PurgeSecret(ctx, r, "a/b")
		return err
	}
	for i := 0; ; i++ {
		index := w.log.index
		err := ask(web, i)
		if secret.CodeOf(err) == secret.CodeOutcomeUnknown && w.log.index == index {
			break
		}
		wantCode(t, err, secret.CodeDenied)
		if i > 10_000 {
			t.Fatal("there is no end to it")
		}
	}
	wantCode(t, ask(su, 0), secret.CodeNotFound)
}

// A process that was frozen since it received a request makes no more decisions for it, with or
// without a write id.
func TestOutdatedRequestsChangeNothing(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.PutSecret(ctx, su, "a/b", values("x"), nil)
	still := false
	r := su
	r.PredatesProcessFreeze = func() bool { return still }
	w.log.before = func(*fsmpb.Command) { // other peers continue in the meantime
		still = true
		w.newPeerStore().PurgeSecret(ctx, su, "a/b")
		w.newPeerStore().PutSecret(ctx, su, "a/b", values("new"), nil)
	}
	_, err := w.PurgeSecret(ctx, r, "a/b")
	wantCode(t, err, secret.CodeUnavailable)
	if got := w.read("a/b"); got != `{"v":"new"}` {
		t.Fatal(got)
	}
	seal := store.AdminOp{AuditOp: "operator.seal", AllowedRoles: []secret.Role{secret.RoleSuperuser}}
	wantCode(t, w.RunAdminOp(r, &seal, func() error {
		t.Error("the cluster was sealed")
		return nil
	}), secret.CodeUnavailable)
}

func TestBudgetOfRefusalsRecoversWithTime(t *testing.T) {
	t.Parallel()
	take := store.NewRefusalLimiter()
	for _, c := range []struct{ second, want int64 }{{10, 256}, {11, 10}, {5, 0}, {1000, 256}} {
		var n int64
		for n <= c.want && take("a", time.Unix(c.second, 0)) {
			n++
		}
		if n != c.want {
			t.Errorf("%d refusals in second %d, want %d", n, c.second, c.want)
		}
	}
}

// The attempt that records a refusal gets its full text. Later attempts get the same facts.
func TestRecordedRefusalKeepsItsFacts(t *testing.T) {
	t.Parallel()
	w, r := newPopulatedFixture(t), su
	r.WriteID = store.WriteID{ID: [16]byte{1}, IndexBeforeFirstAttempt: w.ReadStateIndex(), IsIdempotencyKey: true}
	for _, text := range []string{"newest version is 2, not 7", "an earlier attempt"} {
		_, err := w.Transact(ctx, r, []store.Op{opBuilder{putOp("a", "3")}.at(7)})
		wantCode(t, err, secret.CodeConflict)
		if e := err.(*secret.Error); !e.IsFinalRefusal || e.Current != 2 || e.FailedOperationNumber != 1 ||
			!strings.Contains(e.Message, text) || w.ReadStateIndex() != r.WriteID.IndexBeforeFirstAttempt+1 {
			t.Errorf("%#v at index %d", e, w.ReadStateIndex())
		}
	}
}

// These answers do not use up the write id, so the caller can still make the change with it.
func TestErrorsThatAreNotFinal(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	index := w.ReadStateIndex()
	for i, c := range []struct {
		r     store.Request
		index uint64
		code  secret.Code
	}{{su, 0, secret.CodeIdempotencyIndexRequired}, {su, index + 1, secret.CodeInvalid}, {web, 0, secret.CodeDenied}} {
		c.r.WriteID = store.WriteID{ID: [16]byte{1}, IndexBeforeFirstAttempt: c.index, IsIdempotencyKey: true}
		if _, err := w.PurgeSecret(ctx, c.r, "a"); secret.CodeOf(err) != c.code || isSettled(err) ||
			w.ReadStateIndex() != index {
			t.Errorf("request %d: %v", i, err)
		}
	}
	r := su
	r.WriteID = store.WriteID{ID: [16]byte{1}, IndexBeforeFirstAttempt: index, IsIdempotencyKey: true}
	w.log.fail = func() (bool, error) {
		w.log.fail = nil
		return false, secret.Errorf(secret.CodeOverloaded, "busy")
	}
	for _, code := range []secret.Code{secret.CodeOverloaded, ""} {
		wantCode(t, errOf(w.PutSecret(ctx, r, "a", values("1"), nil)), code)
	}
}

func TestRetryOfAppliedWriteIsUnknownIfAuditFails(t *testing.T) {
	t.Parallel()
	w, r := newPopulatedFixture(t), su
	r.WriteID = store.WriteID{ID: [16]byte{1}, IndexBeforeFirstAttempt: w.ReadStateIndex()}
	wantCode(t, errOf(w.PurgeSecret(ctx, r, "a")), "")
	for _, phase := range []string{audit.PhaseIntent, audit.PhaseOutcome} {
		w.audit.fail = func(a audit.Record) error { return map[string]error{phase: errDisk}[a.Phase] }
		wantCode(t, errOf(w.PurgeSecret(ctx, r, "a")), secret.CodeOutcomeUnknown)
	}
}

func TestWriteIDNamesAPublishedIndex(t *testing.T) {
	t.Parallel()
	w, r := newFixture(t), su
	now := w.ReadStateIndex()
	w.log.fail = func() (bool, error) { return false, errDisk }
	for sent, want := range map[uint64]uint64{0: now, 1: 1, now + 1: now} {
		var got uint64
		r.WriteID.IndexBeforeFirstAttempt = sent
		w.log.before = func(c *fsmpb.Command) { got = c.WriteId.Index }
		if _, err := w.PutSecret(ctx, r, "a", values("1"), nil); got != want {
			t.Errorf("index %d became %d, want %d: %v", sent, got, want, err)
		}
	}
}
