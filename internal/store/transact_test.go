package store_test

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

func putOp(path, value string) store.Op {
	return store.Op{Kind: store.OpPut, Path: path, Values: values(value)}
}

func (o opBuilder) at(v secret.Version) store.Op {
	o.Op.ExpectedVersion = &v
	return o.Op
}

type opBuilder struct{ store.Op }

func operationOf(t *testing.T, err error) int {
	t.Helper()
	e, ok := err.(*secret.Error)
	if !ok {
		t.Fatalf("no *secret.Error: %v", err)
	}
	return e.FailedOperationNumber
}

func TestTransact(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	n := w.audit.len()
	done, err := w.Transact(ctx, su, []store.Op{putOp("a/1", "x"), putOp("a/2", "y")})
	if err != nil || len(done.Operations) != 2 || done.Operations[1].Version != 1 {
		t.Fatal(done, err)
	}
	want := []string{
		"secret.put intent allow", "secret.put intent allow",
		"secret.put outcome allow ok", "secret.put outcome allow ok",
	}
	if got := w.audit.since(n); !slices.Equal(got, want) {
		t.Fatalf("%q", got)
	}
	if w.audit.durable[n] || !w.audit.durable[n+1] {
		t.Fatal("the last of the intents is made durable, and with it all")
	}
	one := opBuilder{putOp("a/2", "z")}.at(1)
	if _, err = w.Transact(ctx, su, []store.Op{{Kind: store.OpPurge, Path: "a/1"}, one}); err != nil {
		t.Fatal(err)
	}
	// None of these changes is made, because the second operation expects an old version.
	_, err = w.Transact(ctx, su, []store.Op{putOp("a/1", "back"), one})
	wantCode(t, err, secret.CodeConflict)
	if operationOf(t, err) != 2 || err.(*secret.Error).Current != 2 {
		t.Fatalf("%+v", err)
	}
	_, err = w.GetSecret(ctx, su, "a/1", 0)
	wantCode(t, err, secret.CodeNotFound)
	_, err = w.Transact(ctx, su, []store.Op{putOp("a/3", "x"), {Kind: store.OpDelete, Path: "a/1"}})
	wantCode(t, err, secret.CodeNotFound)
	if operationOf(t, err) != 2 {
		t.Fatalf("%+v", err)
	}
}

// If a secret changes between the decision and the commit, all operations are decided again. An
// expectation that no longer holds ends the transaction.
func TestTransactionIsDecidedAgain(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	other := w.newPeerStore()
	w.Transact(ctx, su, []store.Op{putOp("a/1", "x"), putOp("a/2", "x")})
	meanwhile := func(*fsmpb.Command) {
		if _, err := other.PutSecret(ctx, su, "a/2", values("other"), nil); err != nil {
			t.Error(err)
		}
	}
	w.log.before = meanwhile
	reads := w.log.reads
	done, err := w.Transact(ctx, su, []store.Op{putOp("a/1", "y"), putOp("a/2", "y")})
	if err != nil || done.Operations[0].Version != 2 || done.Operations[1].Version != 3 {
		t.Fatal(done, err)
	}
	if w.log.reads != reads {
		t.Fatal("the rejection said all that was needed")
	}
	if w.read("a/2") != `{"v":"y"}` {
		t.Fatal(w.read("a/2"))
	}
	w.log.before = meanwhile
	_, err = w.Transact(ctx, su, []store.Op{putOp("a/1", "z"), opBuilder{putOp("a/2", "z")}.at(3)})
	wantCode(t, err, secret.CodeConflict)
	if operationOf(t, err) != 2 || err.(*secret.Error).Current != 4 || w.read("a/1") != `{"v":"y"}` {
		t.Fatalf("%+v, %s", err, w.read("a/1"))
	}
	w.log.before = func(*fsmpb.Command) { other.PurgeSecret(ctx, su, "a/2") }
	_, err = w.Transact(ctx, su, []store.Op{putOp("a/1", "z"), {Kind: store.OpPurge, Path: "a/2"}})
	wantCode(t, err, secret.CodeNotFound)
	if operationOf(t, err) != 2 {
		t.Fatalf("%+v", err)
	}
}

// A transaction needs the right to all of its paths. The denial has the same text for every
// path, existing or not.
func TestTransactionIsDeniedWhole(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.allow("web", "mine/", secret.Write)
	if _, err := w.Transact(ctx, web, []store.Op{putOp("mine/1", "x"), putOp("mine/2", "x")}); err != nil {
		t.Fatal(err)
	}
	w.PutSecret(ctx, su, "theirs/1", values("x"), nil)
	n := w.audit.len()
	var texts []string
	for _, ops := range [][]store.Op{
		{putOp("mine/3", "x"), putOp("theirs/1", "x")},
		{putOp("theirs/none", "x"), putOp("mine/3", "x")},
		{putOp("mine/3", "x"), {Kind: store.OpPurge, Path: "theirs//bad"}},
		{putOp("theirs/1", "x"), putOp("theirs/1", "x")},
	} {
		_, err := w.Transact(ctx, web, ops)
		wantCode(t, err, secret.CodeDenied)
		texts = append(texts, err.Error())
	}
	if len(slices.Compact(texts)) != 1 {
		t.Fatal(texts)
	}
	// One record for each, with the path of the first operation that was denied.
	if got, want := w.audit.since(n), slices.Repeat([]string{"secret.transact decision deny"}, 4); !slices.Equal(got,
		want) {
		t.Fatal(got)
	}
	theirs, _ := w.keys.HashPath("theirs/1")
	if r := w.audit.records[n]; r.Path != theirs || r.Detail != "operation 2 of 2, secret.put" {
		t.Fatalf("%+v", r)
	}
	_, err := w.GetSecret(ctx, su, "mine/3", 0)
	wantCode(t, err, secret.CodeNotFound)
}

func TestTransactionLimits(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	many := make([]store.Op, store.MaxOperationsPerTransaction+1)
	for i := range many {
		many[i] = putOp(fmt.Sprintf("a/%d", i), "x")
	}
	if _, err := w.Transact(ctx, su, many[:store.MaxOperationsPerTransaction]); err != nil {
		t.Fatal(err)
	}
	half := strings.Repeat("x", store.MaxTransactionBytes/2)
	quotes := strings.Repeat(`"`, store.MaxTransactionBytes/2)
	before := w.machine.View().Index()
	for name, c := range map[string]struct {
		code secret.Code
		ops  []store.Op
	}{
		"none":       {secret.CodeInvalid, nil},
		"operations": {secret.CodeTooLarge, many},
		"bytes":      {secret.CodeTooLarge, []store.Op{putOp("b/1", half), putOp("b/2", half)}},
		"encoded":    {secret.CodeTooLarge, []store.Op{putOp("b/1", quotes)}},
		"versions": {
			secret.CodeTooLarge,
			[]store.Op{{Kind: store.OpDelete, Path: "a/1", Versions: make([]secret.Version, 1001)}},
		},
		"newest version": {
			secret.CodeTooLarge,
			[]store.Op{
				{Kind: store.OpDelete, Path: "a/1", Versions: make([]secret.Version, 1000)},
				{Kind: store.OpDelete, Path: "a/2"},
			},
		},
		"kind": {secret.CodeInvalid, []store.Op{{Kind: "undelete", Path: "a/1"}}},
		"one path twice": {
			secret.CodeInvalid, []store.Op{putOp("a/1", "x"), putOp("b/1", "x"), {Kind: store.OpPurge, Path: "a/1"}},
		},
		"path":             {secret.CodeInvalid, []store.Op{putOp("a//1", "x")}},
		"reserved":         {secret.CodeInvalid, []store.Op{putOp("spike/system/acl", "x")}},
		"nothing destroys": {secret.CodeInvalid, []store.Op{{Kind: store.OpDestroy, Path: "a/1"}}},
		"purge a version": {
			secret.CodeInvalid, []store.Op{{Kind: store.OpPurge, Path: "a/1", Versions: []secret.Version{1}}},
		},
		"delete to values": {secret.CodeInvalid, []store.Op{{Kind: store.OpDelete, Path: "a/1", Values: values("x")}}},
	} {
		_, err := w.Transact(ctx, su, c.ops)
		if secret.CodeOf(err) != c.code {
			t.Errorf("%s: %v", name, err)
		}
	}
	if w.machine.View().Index() != before {
		t.Fatal("something was proposed")
	}
}

// A retry of a transaction is applied once. This also holds if the first attempt failed but
// persisted, so that its own changes conflict with the retry.
func TestTransactionRetries(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.PutSecret(ctx, su, "a/2", values("x"), nil)
	r := su
	r.WriteID = store.WriteID{ID: [16]byte{1}, IndexBeforeFirstAttempt: w.ReadStateIndex()}
	ops := []store.Op{opBuilder{putOp("a/1", "x")}.at(0), {Kind: store.OpPurge, Path: "a/2"}}
	tries := 0
	w.log.fail = func() (bool, error) {
		if tries++; tries <= 2 {
			return tries == 1, secret.Errorf(secret.CodeOutcomeUnknown, "connection lost")
		}
		return false, nil
	}
	first, err := w.Transact(ctx, r, ops)
	if err != nil {
		t.Fatal(err)
	}
	again, err := w.newPeerStore().Transact(ctx, r, ops)
	if err != nil || again.RaftIndex != first.RaftIndex || again.Operations[0].Version != 1 {
		t.Fatal(first, again, err)
	}
	ops[1].Path = "a/3"
	_, err = w.Transact(ctx, r, ops) // another request with the same id
	if code := secret.CodeOf(err); code != secret.CodeInvalid && code != secret.CodeConflict {
		t.Fatal(err)
	}
}

// Transactions on several paths, in any order, never deadlock with each other or with single
// writes. No reader sees half of a transaction.
func TestTransactionsBesideOneAnother(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	peers := []*store.Store{w.Store, w.newPeerStore()}
	if _, err := w.Transact(ctx, su, []store.Op{putOp("a/1", "start"), putOp("a/2", "start")}); err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	for i := range 6 {
		wg.Go(func() {
			for k := range 20 {
				value := fmt.Sprint(i, ".", k)
				ops := []store.Op{putOp("a/1", value), putOp("a/2", value)}
				if i%2 == 1 {
					slices.Reverse(ops)
				}
				if _, err := peers[i%2].Transact(ctx, su, ops); err != nil {
					t.Error(err)
				}
				if _, err := peers[i%2].PutSecret(ctx, su, "b/1", values(value), nil); err != nil {
					t.Error(err)
				}
			}
		})
	}
	wg.Wait()
	if one, two := w.read("a/1"), w.read("a/2"); one != two {
		t.Fatal(one, two)
	}
	m, err := w.GetMetadata(ctx, su, "a/1", 0)
	if err != nil || m.Current != 121 {
		t.Fatal(m, err)
	}
}

// A single write is carried out as a transaction, but its errors mention no operation. This
// holds for errors of this peer and of the state machine.
func TestErrorsOfASingleWriteNameNoOperation(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	other := w.newPeerStore()
	w.log.must(t, &fsmpb.Command{Op: &fsmpb.Command_PutSettings{PutSettings: &fsmpb.PutSettings{
		ExpectedRevision: w.machine.View().SettingsRevision(), Settings: &fsmpb.Settings{SecretLimitBytes: 1000},
	}}})
	none := secret.Version(0)
	purge := store.Op{Kind: store.OpPurge, Path: "a/1"}
	for name, c := range map[string]struct {
		code   secret.Code
		raced  bool // the secret is purged while the write is proposed
		single func() error
		listed []store.Op
	}{
		"missing": {secret.CodeNotFound, false, func() error {
			_, err := w.PurgeSecret(ctx, su, "a/2")
			return err
		}, []store.Op{{Kind: store.OpPurge, Path: "a/2"}}},
		"gone": {secret.CodeNotFound, true, func() error {
			_, err := w.PurgeSecret(ctx, su, "a/1")
			return err
		}, []store.Op{purge}},
		"conflict": {
			secret.CodeConflict, false, func() error {
				_, err := w.PutSecret(ctx, su, "a/1", values("y"), &none)
				return err
			},
			[]store.Op{opBuilder{putOp("a/1", "y")}.at(0)},
		},
		"reserved": {
			secret.CodeInvalid, false, func() error {
				_, err := w.PurgeSecret(ctx, su, "spike/system/x")
				return err
			},
			[]store.Op{{Kind: store.OpPurge, Path: "spike/system/x"}},
		},
		"too large": {
			secret.CodeTooLarge, false, func() error {
				_, err := w.PutSecret(ctx, su, "a/3", values(strings.Repeat("x", 2000)), nil)
				return err
			},
			[]store.Op{putOp("a/3", strings.Repeat("x", 2000))},
		},
	} {
		for number, ask := range []func() error{c.single, func() error {
			_, err := w.Transact(ctx, su, c.listed)
			return err
		}} {
			if _, err := w.PutSecret(ctx, su, "a/1", values("x"), nil); err != nil {
				t.Fatal(err)
			}
			if c.raced {
				w.log.before = func(*fsmpb.Command) { other.PurgeSecret(ctx, su, "a/1") }
			}
			err := ask()
			wantCode(t, err, c.code)
			if operationOf(t, err) != number || strings.Contains(err.Error(), "operation") != (number == 1) {
				t.Errorf("%s: %v names operation %d, want %d", name, err, operationOf(t, err), number)
			}
		}
	}
}

// A transaction beyond a limit can never succeed, so its refusal is settled without a proposal.
func TestTransactionAtItsLimits(t *testing.T) {
	t.Parallel()
	w := newPopulatedFixture(t)
	w.put("b", "1")
	for over, code := range []secret.Code{"", secret.CodeTooLarge} {
		for i, ops := range [][]store.Op{
			{
				{Kind: store.OpDelete, Path: "a", Versions: make([]secret.Version, 999+over)},
				{Kind: store.OpDelete, Path: "b"},
				putOp("c", "1"),
			},
			{putOp("c", ""), putOp("d", strings.Repeat("x", 1<<20-2*len(`{"v":""}`)+over))},
		} {
			if _, err := w.Transact(ctx, su, ops); secret.CodeOf(err) != code || isSettled(err) != (over == 1) {
				t.Errorf("transaction %d, %d beyond its limit: %v", i, over, err)
			}
		}
	}
}
