package store_test

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/denials"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// Invariant 5: a change is decided again if its basis has changed.
func TestChangeIsDecidedAgain(t *testing.T) {
	t.Parallel()
	t.Run("another writer was first", func(t *testing.T) {
		t.Parallel()
		w := newFixture(t)
		other := w.newPeerStore()
		w.log.before = func(*fsmpb.Command) {
			if _, err := other.PutSecret(ctx, su, "a/b", values("theirs"), nil); err != nil {
				t.Error(err)
			}
		}
		changed, err := w.PutSecret(ctx, su, "a/b", values("ours"), nil)
		if err != nil || changed.Version != 2 || w.read("a/b") != `{"v":"ours"}` {
			t.Fatal(changed, err)
		}
	})
	t.Run("the secret was purged and made anew", func(t *testing.T) {
		t.Parallel()
		w := newFixture(t)
		other := w.newPeerStore()
		w.PutSecret(ctx, su, "a/b", values("1"), nil)
		w.log.before = func(*fsmpb.Command) {
			other.PurgeSecret(ctx, su, "a/b")
			other.PutSecret(ctx, su, "a/b", values("2"), nil)
		}
		if changed, err := w.PutSecret(ctx, su, "a/b", values("3"), nil); err != nil || changed.Version != 2 {
			t.Fatal(changed, err)
		}
	})
	t.Run("compare-and-set loses", func(t *testing.T) {
		t.Parallel()
		w := newFixture(t)
		other := w.newPeerStore()
		zero := secret.Version(0)
		w.log.before = func(*fsmpb.Command) { other.PutSecret(ctx, su, "a/b", values("theirs"), nil) }
		_, err := w.PutSecret(ctx, su, "a/b", values("ours"), &zero)
		wantCode(t, err, secret.CodeConflict)
		if w.read("a/b") != `{"v":"theirs"}` {
			t.Fatal("the loser's value was written")
		}
	})
	t.Run("the policy was revoked meanwhile", func(t *testing.T) {
		t.Parallel()
		w := newFixture(t)
		other := w.newPeerStore()
		w.allow("web", "a", secret.Write)
		w.log.before = func(*fsmpb.Command) {
			if _, err := other.DeletePolicy(ctx, su, "web"); err != nil {
				t.Error(err)
			}
		}
		_, err := w.PutSecret(ctx, web, "a/b", values("ours"), nil)
		wantCode(t, err, secret.CodeDenied)
		if w.machine.View().SecretCount() != 0 {
			t.Fatal("a write took effect after its policy was revoked")
		}
	})
	t.Run("an unrelated policy changed meanwhile", func(t *testing.T) {
		t.Parallel()
		w := newFixture(t)
		w.log.before = func(*fsmpb.Command) { w.allow("unrelated", "z", secret.Read) }
		if _, err := w.PutSecret(ctx, su, "a/b", values("ours"), nil); err != nil {
			t.Fatal(err)
		}
	})
	t.Run("the cluster was sealed meanwhile", func(t *testing.T) {
		t.Parallel()
		w := newFixture(t)
		w.log.before = func(*fsmpb.Command) {
			w.log.must(t, &fsmpb.Command{Op: &fsmpb.Command_SetSeal{SetSeal: &fsmpb.SetSeal{Sealed: true}}})
		}
		_, err := w.PutSecret(ctx, su, "a/b", values("ours"), nil)
		wantCode(t, err, secret.CodeSealed)
	})
	t.Run("the cluster was sealed and unsealed meanwhile", func(t *testing.T) {
		t.Parallel()
		w := newFixture(t)
		w.log.before = func(*fsmpb.Command) {
			w.log.must(t, &fsmpb.Command{Op: &fsmpb.Command_SetSeal{SetSeal: &fsmpb.SetSeal{Sealed: true}}})
			w.log.must(t, &fsmpb.Command{Op: &fsmpb.Command_SetSeal{SetSeal: &fsmpb.SetSeal{ExpectedGeneration: 1}}})
		}
		_, err := w.PutSecret(ctx, su, "a/b", values("ours"), nil)
		wantCode(t, err, secret.CodeSealed)
		if w.machine.View().SecretCount() != 0 {
			t.Fatal("a write that was decided before the seal took effect after it")
		}
	})
	t.Run("the data key was rotated meanwhile", func(t *testing.T) {
		t.Parallel()
		w := newFixture(t)
		tries := 0
		w.log.fail = func() (bool, error) { tries++; return true, nil }
		w.log.before = func(*fsmpb.Command) { w.rotate("epoch-2") }
		if _, err := w.PutSecret(ctx, su, "a/b", values("ours"), nil); err != nil {
			t.Fatal(err)
		}
		if tries != 2 {
			t.Fatalf("%d attempts: a value under the old key took effect", tries)
		}
	})
}

// Invariant 6: an attempt that failed but persisted is not made twice. An attempt whose outcome
// stays unknown is never reported as failed.
func TestFailedAndFailedButPersisted(t *testing.T) {
	t.Parallel()
	for name, apply := range map[string]bool{"failed": false, "failed but persisted": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newFixture(t)
			tries := 0
			w.log.fail = func() (bool, error) {
				if tries++; tries <= 3 {
					return apply && tries == 1, secret.Errorf(secret.CodeOutcomeUnknown, "connection lost")
				}
				return false, nil
			}
			changed, err := w.PutSecret(ctx, su, "a/b", values("x"), nil)
			if err != nil || changed.Version != 1 {
				t.Fatal(changed, err)
			}
			m, err := w.GetMetadata(ctx, su, "a/b", 0)
			if err != nil || len(m.Versions) != 1 {
				t.Fatalf("%d versions after one acknowledged write: %v", len(m.Versions), err)
			}
		})
	}
	t.Run("outcome stays unknown", func(t *testing.T) {
		t.Parallel()
		w := newFixture(t)
		first := true
		w.log.fail = func() (bool, error) {
			if first {
				first = false
				return true, secret.Errorf(secret.CodeOutcomeUnknown, "connection lost")
			}
			return false, secret.Errorf(secret.CodeOverloaded, "busy")
		}
		_, err := w.PutSecret(ctx, su, "a/b", values("x"), nil)
		wantCode(t, err, secret.CodeOutcomeUnknown)
		if got := w.audit.since(0); !slices.Contains(got, "secret.put pending unknown unknown") {
			t.Fatal(got)
		}
	})
	t.Run("certainly not done", func(t *testing.T) {
		t.Parallel()
		w := newFixture(t)
		w.log.fail = func() (bool, error) { return false, secret.Errorf(secret.CodeOverloaded, "busy") }
		_, err := w.PutSecret(ctx, su, "a/b", values("x"), nil)
		wantCode(t, err, secret.CodeOverloaded)
	})
}

func TestWriteIDs(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	r := su
	r.WriteID = store.WriteID{ID: [16]byte{1}, IndexBeforeFirstAttempt: w.ReadStateIndex()}
	first, err := w.PutSecret(ctx, r, "a/b", values("x"), nil)
	if err != nil {
		t.Fatal(err)
	}
	again, err := w.newPeerStore().PutSecret(ctx, r, "a/b", values("x"), nil)
	if err != nil || again.Version != first.Version || again.RaftIndex != first.RaftIndex {
		t.Fatalf("the retry was applied again: %+v, then %+v, %v", first, again, err)
	}
	_, err = w.PutSecret(ctx, r, "a/b", values("another"), nil)
	wantCode(t, err, secret.CodeInvalid)
	w.allow("web", "a", secret.Write)
	theirs := web
	theirs.WriteID = r.WriteID
	if changed, err := w.PutSecret(ctx, theirs, "a/b", values("x"), nil); err != nil || changed.Version != 2 {
		t.Fatalf("another caller's id collided: %+v %v", changed, err)
	}
}

// Equal values leave no equal traces in the log. Otherwise a reader of a disk could tell equal values
// without a key, and with an old key could test guesses of later values.
func TestEqualWritesLookDifferent(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	seen := map[string]bool{}
	for i := range byte(6) {
		r := su
		if i > 2 {
			r.WriteID = store.WriteID{ID: [16]byte{i}, IndexBeforeFirstAttempt: w.ReadStateIndex()}
		}
		w.log.before = func(c *fsmpb.Command) {
			seen[string(c.WriteId.Request)] = true
			if len(c.WriteId.Request) == 0 || bytes.Contains(c.WriteId.Id, r.WriteID.ID[:]) {
				t.Errorf("write id %x with the fingerprint %x", c.WriteId.Id, c.WriteId.Request)
			}
		}
		if _, err := w.PutSecret(ctx, r, "a/b", values("the same"), nil); err != nil {
			t.Fatal(err)
		}
	}
	if len(seen) != 6 {
		t.Errorf("6 equal writes have %d fingerprints", len(seen))
	}
}

// Invariant 6: a client's idempotency key needs an index from before its first attempt. Once
// the window has forgotten the key, the outcome is unknown, but the change is never applied
// again.
func TestIdempotencyKeys(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.log.must(t, &fsmpb.Command{Op: &fsmpb.Command_PutSettings{PutSettings: &fsmpb.PutSettings{
		ExpectedRevision: w.machine.View().SettingsRevision(), Settings: &fsmpb.Settings{WindowEntries: 3},
	}}})
	r := su
	r.WriteID = store.WriteID{ID: [16]byte{1}, IsIdempotencyKey: true}
	_, err := w.PutSecret(ctx, r, "a/b", values("x"), nil)
	wantCode(t, err, secret.CodeIdempotencyIndexRequired)
	_, err = w.GetSecret(ctx, r, "a/b", 0) // reads need no index, and nothing was written
	wantCode(t, err, secret.CodeNotFound)
	late := r
	r.WriteID.IndexBeforeFirstAttempt = w.ReadStateIndex()
	first, err := w.PutSecret(ctx, r, "a/b", values("x"), nil)
	if err != nil {
		t.Fatal(err)
	}
	if again, err := w.newPeerStore().PutSecret(ctx, r, "a/b", values("x"), nil); err != nil ||
		again.RaftIndex != first.RaftIndex {
		t.Fatal(again, err)
	}
	for range 3 {
		if _, err := w.PutSecret(ctx, su, "a/c", values("y"), nil); err != nil {
			t.Fatal(err)
		}
	}
	_, err = w.PutSecret(ctx, r, "a/b", values("x"), nil)
	wantCode(t, err, secret.CodeOutcomeUnknown)
	_, err = w.PutSecret(ctx, late, "a/b", values("x"), nil)
	wantCode(t, err, secret.CodeIdempotencyIndexRequired)
	late.WriteID.IndexBeforeFirstAttempt = w.ReadStateIndex() + 1000
	_, err = w.PutSecret(ctx, late, "a/b", values("x"), nil)
	wantCode(t, err, secret.CodeInvalid)
	if m, err := w.GetMetadata(ctx, su, "a/b", 0); err != nil || m.Current != 1 {
		t.Fatal("applied again: ", m, err)
	}
}

// Invariant 5: a negative answer is given only after a read-index round.
func TestNegativeAnswersAreFresh(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	one := secret.Version(1)
	for name, ask := range map[string]func() error{
		"denied":         func() error { _, err := w.PutSecret(ctx, web, "a/b", values("x"), nil); return err },
		"missing":        func() error { _, err := w.DeleteVersions(ctx, su, "a/b", nil); return err },
		"conflict":       func() error { _, err := w.PutSecret(ctx, su, "a/b", values("x"), &one); return err },
		"missing policy": func() error { _, err := w.DeletePolicy(ctx, su, "p"); return err },
	} {
		before := w.log.reads
		if err := ask(); err == nil {
			t.Fatal(name, "succeeded")
		}
		if w.log.reads == before {
			t.Errorf("%s was answered without a read-index round", name)
		}
	}
	w.log.noRead = secret.Errorf(secret.CodeUnavailable, "no leader")
	_, err := w.PutSecret(ctx, web, "a/b", values("x"), nil)
	wantCode(t, err, secret.CodeUnavailable)
	_, err = w.GetSecret(ctx, su, "a/b", 0)
	wantCode(t, err, secret.CodeUnavailable)
}

// Invariant 8: without an audit record there is no answer.
func TestNoResponseWithoutAuditRecord(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.PutSecret(ctx, su, "a/b", values("x"), nil)
	refuse := func(when func(audit.Record) bool) {
		w.audit.mu.Lock()
		defer w.audit.mu.Unlock()
		w.audit.fail = func(r audit.Record) error {
			if when(r) {
				return errDisk
			}
			return nil
		}
	}
	refuse(func(audit.Record) bool { return true })
	_, err := w.GetSecret(ctx, su, "a/b", 0)
	wantCode(t, err, secret.CodeUnavailable)
	_, err = w.GetSecret(ctx, web, "a/b", 0) // denied
	wantCode(t, err, secret.CodeUnavailable)
	before := w.machine.View().Index()
	_, err = w.PutSecret(ctx, su, "a/b", values("y"), nil)
	wantCode(t, err, secret.CodeUnavailable)
	if w.machine.View().Index() != before {
		t.Fatal("a change was proposed without its intent on record")
	}
	// If the outcome of a change cannot be recorded, the answer must not say that the change
	// failed.
	refuse(func(r audit.Record) bool { return r.Phase == audit.PhaseOutcome })
	_, err = w.PutSecret(ctx, su, "a/b", values("y"), nil)
	wantCode(t, err, secret.CodeOutcomeUnknown)
}

func TestAuditOrderAndDurability(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	n := w.audit.len()
	w.log.before = func(*fsmpb.Command) {
		if got := w.audit.since(n); !slices.Equal(got, []string{"secret.put intent allow"}) {
			t.Errorf("on record before the proposal: %q", got)
		}
	}
	if _, err := w.PutSecret(ctx, su, "tenants/acme", values("x"), nil); err != nil {
		t.Fatal(err)
	}
	w.GetSecret(ctx, su, "tenants/acme", 0)
	w.GetSecret(ctx, web, "tenants/acme", 0)
	want := []string{
		"secret.put intent allow", "secret.put outcome allow ok",
		"secret.get decision allow", "secret.get decision deny",
	}
	if got := w.audit.since(n); !slices.Equal(got, want) {
		t.Fatalf("%q", got)
	}
	if !w.audit.durable[n] || w.audit.durable[n+1] || w.audit.durable[n+2] {
		t.Fatal("an intent is fsynced before the change is proposed; nothing else is")
	}
	for _, r := range w.audit.records {
		if strings.Contains(fmt.Sprint(r), "acme") {
			t.Errorf("a path stands in a record: %+v", r)
		}
		if r.Phase == audit.PhaseOutcome && r.RaftIndex == 0 {
			t.Errorf("an outcome has no Raft index: %+v", r)
		}
	}
}

// A flood of denials costs few records, whatever a caller asks for. Its end has the exact count.
func TestDenialsAreCounted(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	n := w.audit.len()
	const rounds = 50
	for range rounds {
		_, err := w.GetSecret(ctx, web, "a/b", 0)
		wantCode(t, err, secret.CodeDenied)
		_, err = w.Transact(ctx, web, []store.Op{putOp("a/1", "x"), putOp("a/2", "x")})
		wantCode(t, err, secret.CodeDenied)
		wantCode(t, w.AuthorizeAdminRead(web, store.AdminOp{
			AuditOp:      "cluster.status",
			AllowedRoles: []secret.Role{secret.RoleSuperuser},
		}), secret.CodeDenied)
		_, err = w.List(ctx, web, store.ListQuery{})
		wantCode(t, err, secret.CodeDenied)
	}
	if err := w.FlushDenials(); err != nil {
		t.Fatal(err)
	}
	if got := w.audit.len() - n; got != denials.MaxIndividualRecordsPerWindow+2 {
		t.Errorf("%d records of %d denials", got, 4*rounds)
	}
	if last := w.audit.last(); last.Phase != audit.PhaseDenialSeriesEnd ||
		last.SeriesDenialCount != 4*rounds-denials.MaxIndividualRecordsPerWindow || last.Caller != web.Caller.ID {
		t.Errorf("%+v", last)
	}
}

// Invariant 4: while sealed, the store serves nothing and records no path.
func TestSealed(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.PutSecret(ctx, su, "a/b", values("x"), nil)
	w.keys.mu.Lock()
	w.keys.sealed = true
	w.keys.mu.Unlock()
	_, err := w.GetMetadata(ctx, su, "a/b", 0) // the keys go first
	wantCode(t, err, secret.CodeSealed)
	w.Close()
	n := w.audit.len()
	_, err = w.GetSecret(ctx, su, "a/b", 0)
	wantCode(t, err, secret.CodeSealed)
	_, err = w.PutSecret(ctx, su, "a/b", values("x"), nil)
	wantCode(t, err, secret.CodeSealed)
	_, err = w.ListAll(ctx, su)
	wantCode(t, err, secret.CodeSealed)
	for _, r := range w.audit.records[n:] {
		if r.Path != "" || r.Decision != audit.DecisionRefuse {
			t.Errorf("%+v", r)
		}
	}
	wantCode(t, w.Open(), secret.CodeSealed) // without keys it would serve an empty index forever
	w.keys.mu.Lock()
	w.keys.sealed = false
	w.keys.mu.Unlock()
	if err := w.Open(); err != nil {
		t.Fatal(err)
	}
	if w.read("a/b") != `{"v":"x"}` {
		t.Fatal("the state is not served after unsealing again")
	}
}

// Invariant 7: once the entry of an operator's seal is applied, the store serves nothing, even
// if this peer still has keys or gets them.
func TestSealedByAnOperator(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.PutSecret(ctx, su, "a/b", values("x"), nil)
	seal := func(sealed bool) {
		w.log.must(t, &fsmpb.Command{
			Op: &fsmpb.Command_SetSeal{
				SetSeal: &fsmpb.SetSeal{Sealed: sealed, ExpectedGeneration: w.machine.View().Seal().Generation},
			},
		})
	}
	seal(true)
	for range 2 {
		_, err := w.GetSecret(ctx, su, "a/b", 0)
		wantCode(t, err, secret.CodeSealed)
		if !w.Sealed() {
			t.Fatal("the store says that it serves")
		}
		wantCode(t, w.Open(), secret.CodeSealed)
	}
	seal(false)
	if err := w.Open(); err != nil || w.read("a/b") != `{"v":"x"}` {
		t.Fatal("not served after the seal was lifted:", err)
	}
}

// A caller without the right to write never enters the queue, so it cannot delay other writers.
func TestUnauthorizedCallersDoNotQueue(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	inside, release := make(chan struct{}), make(chan struct{})
	w.log.onRead = func() { close(inside); <-release }
	var wg sync.WaitGroup
	wg.Go(func() {
		if _, err := w.PutSecret(ctx, web, "a/b", values("x"), nil); secret.CodeOf(err) != secret.CodeDenied {
			t.Error(err)
		}
	})
	<-inside
	short, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	if _, err := w.PutSecret(short, su, "a/b", values("x"), nil); err != nil {
		t.Error("an authorized writer waited for one who is not:", err)
	}
	close(release)
	wg.Wait()
}

// Invariant 8: the outcome of a change is recorded even if the caller leaves early.
func TestOutcomeIsAuditedAfterCallerDisconnects(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	leaving, leave := context.WithCancel(ctx)
	first := true
	w.log.fail = func() (bool, error) {
		if first {
			first = false
			leave()
			return true, secret.Errorf(secret.CodeOutcomeUnknown, "connection lost")
		}
		return false, nil
	}
	n := w.audit.len()
	if changed, err := w.PutSecret(leaving, su, "a/b", values("x"), nil); err != nil || changed.Version != 1 {
		t.Error(changed, err)
	}
	if got, want := w.audit.since(n), []string{
		"secret.put intent allow", "secret.put outcome allow ok",
	}; !slices.Equal(got, want) {
		t.Fatalf("%q", got)
	}
}

// A retry that gets the result of its first attempt is recorded like any other change.
func TestAnsweredRetryIsAudited(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	zero := secret.Version(0)
	r := su
	r.WriteID = store.WriteID{ID: [16]byte{1}, IndexBeforeFirstAttempt: w.ReadStateIndex()}
	first, err := w.PutSecret(ctx, r, "a/b", values("x"), &zero)
	if err != nil {
		t.Fatal(err)
	}
	n := w.audit.len()
	if again, err := w.PutSecret(ctx, r, "a/b", values("x"), &zero); err != nil || again.RaftIndex != first.RaftIndex {
		t.Fatal(again, err)
	}
	if got, want := w.audit.since(n), []string{
		"secret.put intent allow", "secret.put outcome allow ok",
	}; !slices.Equal(got, want) {
		t.Fatalf("%q", got)
	}
}

// Opening the store while entries are applied must not lose an entry.
func TestOpenAmongWrites(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	writer := w.newPeerStore()
	var wg sync.WaitGroup
	wg.Go(func() {
		for i := range 300 {
			if _, err := writer.PutSecret(ctx, su, fmt.Sprintf("p/%03d", i), values("x"), nil); err != nil {
				t.Error(err)
				return
			}
		}
	})
	for range 50 {
		w.Close()
		w.Open()
	}
	wg.Wait()
	if keys := w.names(); len(keys) != 300 {
		t.Fatal(len(keys))
	}
}

// A read state never changes, whatever is written while it is being read.
func TestListAmongWrites(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for i := range 300 {
			if _, err := w.PutSecret(ctx, su, fmt.Sprintf("p/%03d", i), values("x"), nil); err != nil {
				t.Error(err)
				return
			}
		}
	}()
	reader := w.newPeerStore()
	for last := 0; ; {
		page, err := list(reader, su, store.ListQuery{Prefix: "p/"})
		if err != nil || len(page.keys) < last || !slices.IsSorted(page.keys) {
			t.Fatal(len(page.keys), "after", last, err)
		}
		last = len(page.keys)
		select {
		case <-done:
			return
		default:
		}
	}
}

// A snapshot that is installed under an open store replaces everything that the store shows.
func TestSnapshotUnderAnOpenStore(t *testing.T) {
	t.Parallel()
	w, source := newFixture(t), newFixture(t)
	w.PutSecret(ctx, su, "a/b", values("old"), nil)
	w.allow("old", "a", secret.Read)
	source.PutSecret(ctx, su, "c/d", values("new"), nil)
	source.allow("new", "c", secret.Read)
	var b bytes.Buffer
	if err := source.machine.View().WriteSnapshot(&b); err != nil {
		t.Fatal(err)
	}
	if err := w.machine.Restore(&b); err != nil {
		t.Fatal(err)
	}
	if keys := w.names(); !slices.Equal(keys, []string{"c/d"}) {
		t.Error(keys)
	}
	if v, err := w.GetSecret(ctx, web, "c/d", 0); err != nil || string(v.JSON) != `{"v":"new"}` {
		t.Error("the new policy is not in force:", err)
	}
	_, err := w.GetSecret(ctx, web, "a/b", 0)
	wantCode(t, err, secret.CodeDenied)
}

// An unauthorized caller learns nothing from the refusal of a bad path.
func TestAuthorizationComesBeforeValidation(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	long := strings.Repeat("x", 5000)
	for _, path := range []string{"", "/a", "a//b", "a/../b", "a\nb", long, "spike/system/acl"} {
		_, err := w.GetSecret(ctx, web, path, 0)
		wantCode(t, err, secret.CodeDenied)
		_, err = w.PutSecret(ctx, web, path, values("x"), nil)
		wantCode(t, err, secret.CodeDenied)
		_, err = w.PutSecret(ctx, su, path, values("x"), nil)
		wantCode(t, err, secret.CodeInvalid)
	}
	invalid := secret.Invalid("path pattern", "no pattern")
	wantCode(t, w.RejectInvalidPolicy(ctx, web, "p", invalid), secret.CodeDenied)
	wantCode(t, w.RejectInvalidPolicy(ctx, su, "p", invalid), secret.CodeInvalid)
	_, err := w.DecryptForBootstrap(ctx, web, nil, nil) // only for the bootstrap job
	wantCode(t, err, secret.CodeDenied)
}

func TestLimits(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	_, err := w.PutSecret(ctx, su, "a/b", values(strings.Repeat("x", 2<<20)), nil)
	wantCode(t, err, secret.CodeTooLarge)
	_, err = w.PutSecret(ctx, su, "a/b", secret.Values{"a\n": secret.Text("x")}, nil)
	wantCode(t, err, secret.CodeInvalid)
	_, err = w.DeleteVersions(ctx, su, "a/b", make([]secret.Version, 1001))
	wantCode(t, err, secret.CodeInvalid)
	_, _, err = w.Encrypt(ctx, su, make([]byte, store.MaxCipherPlaintextBytes+1))
	wantCode(t, err, secret.CodeTooLarge)
	w.log.must(t, &fsmpb.Command{
		Op: &fsmpb.Command_PutSettings{
			PutSettings: &fsmpb.PutSettings{
				ExpectedRevision: w.machine.View().SettingsRevision(),
				Settings:         &fsmpb.Settings{StateLimitBytes: 1},
			},
		},
	})
	_, err = w.PutSecret(ctx, su, "a/b", values("x"), nil)
	wantCode(t, err, secret.CodeStateFull)
}

// The count of damaged records covers the current ones: it falls when such a record is deleted or replaced.
func TestDamagedRecordsThatAreDeleted(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	for _, path := range []string{"good", "lost"} {
		if _, err := w.PutSecret(ctx, su, path, values("1"), nil); err != nil {
			t.Fatal(err)
		}
	}
	w.allow("lost", "x", secret.Read)
	w.Close()
	w.keys.lost = "lost"
	if err := w.Open(); err != nil {
		t.Fatal(err)
	}
	if n := w.UndecryptableRecordCount(); n != 2 {
		t.Errorf("%d records are damaged, not 2", n)
	}
	if value := w.read("lost"); value != `{"v":"1"}` {
		t.Errorf("the secret whose name is damaged has the value %s", value)
	}
	if _, err := w.PurgeSecret(ctx, su, "lost"); err != nil {
		t.Fatal(err)
	}
	if n := w.UndecryptableRecordCount(); n != 1 {
		t.Errorf("after the purge %d records are damaged, not 1", n)
	}
	w.keys.lost = "nothing"
	w.allow("lost", "y", secret.Read)
	if n := w.UndecryptableRecordCount(); n != 0 {
		t.Errorf("after the new policy %d records are damaged, not 0", n)
	}
}
