package store_test

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// laggingPeer is a peer with the state of w at its last catchUp.
type laggingPeer struct {
	*store.Store
	w       *fixture
	machine *fsm.Machine
	log     *fakeLog
}

func (w *fixture) newLaggingPeer() *laggingPeer {
	b := &laggingPeer{w: w, machine: fsm.New(fsm.Options{})}
	b.log = &fakeLog{machine: b.machine, shared: w.log}
	b.catchUp()
	b.Store = store.New(store.Config{
		Machine:  b.machine,
		RaftLog:  b.log,
		Crypter:  w.keys,
		AuditLog: w.audit,
		Logger:   slog.New(slog.DiscardHandler),
	})
	if err := b.Open(); err != nil {
		w.t.Fatal(err)
	}
	return b
}

func (b *laggingPeer) catchUp() {
	var snapshot bytes.Buffer
	if err := b.w.machine.View().WriteSnapshot(&snapshot); err != nil {
		b.w.t.Error(err)
	}
	if err := b.machine.Restore(&snapshot); err != nil {
		b.w.t.Error(err)
	}
}

func atIndex(r store.Request, token string) store.Request {
	r.Consistency, r.IndexToken = store.AtLeastIndexToken, token
	return r
}

func (w *fixture) indexReads(on bool) {
	w.t.Helper()
	if s, err := w.PutSettings(ctx, su, store.SettingsChange{IndexReads: &on}); err != nil || s.IndexReads != on {
		w.t.Fatal(s, err)
	}
}

// Reads of level AtLeastIndexToken see data and policies at least as new as the token, and ask no other
// peer. Negative answers are linearizable.
func TestIndexReads(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.allow("web", "a/", secret.Read)
	old, err := w.PutSecret(ctx, su, "a/b", values("old"), nil)
	if err != nil {
		t.Fatal(err)
	}
	_, err = w.GetSecret(ctx, atIndex(su, w.IndexToken(0)), "a/b", 0)
	wantCode(t, err, secret.CodeInvalid)
	if err.(*secret.Error).Reason != "index_reads_off" {
		t.Fatalf("%+v", err)
	}
	w.indexReads(true)
	b := w.newLaggingPeer()
	b.log.noRead = secret.Errorf(secret.CodeUnavailable, "no leader") // every read-index round fails
	get := func(r store.Request, path string) (string, error) {
		v, err := b.GetSecret(ctx, r, path, 0)
		return string(v.JSON), err
	}
	var seen uint64
	r := atIndex(web, w.IndexToken(old.RaftIndex))
	r.ResponseRaftIndexOut = &seen
	if got, err := get(r, "a/b"); err != nil || got != `{"v":"old"}` || seen < old.RaftIndex {
		t.Fatal(got, err, seen)
	}
	// A missing secret and a denial may be due to this peer's old state.
	_, err = get(r, "a/none")
	wantCode(t, err, secret.CodeUnavailable)
	_, err = get(r, "b/b")
	wantCode(t, err, secret.CodeUnavailable)
	_, err = b.List(ctx, r, store.ListQuery{})
	wantCode(t, err, secret.CodeUnavailable)
	b.log.noRead = nil
	_, err = get(r, "a/none")
	wantCode(t, err, secret.CodeNotFound)
	_, err = get(r, "b/b")
	wantCode(t, err, secret.CodeDenied)

	// A read waits for the index of its token, but not forever.
	changed, err := w.PutSecret(ctx, su, "a/b", values("new"), nil)
	if err != nil {
		t.Fatal(err)
	}
	newer := atIndex(web, w.IndexToken(changed.RaftIndex))
	short, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
	defer cancel()
	_, err = b.GetSecret(short, newer, "a/b", 0)
	wantCode(t, err, secret.CodeUnavailable)
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			if got, err := get(newer, "a/b"); err != nil || got != `{"v":"new"}` {
				t.Error(got, err)
			}
		})
	}
	b.catchUp()
	wg.Wait()

	// The token of a revocation brings the denial. Older tokens still promise only their own state.
	if _, err := w.DeletePolicy(ctx, su, "web"); err != nil {
		t.Fatal(err)
	}
	if _, err := get(newer, "a/b"); err != nil {
		t.Fatal(err)
	}
	revoked := w.IndexToken(0)
	b.catchUp()
	_, err = get(atIndex(web, revoked), "a/b")
	wantCode(t, err, secret.CodeDenied)
	_, err = get(newer, "a/b")
	wantCode(t, err, secret.CodeDenied)

	w.indexReads(false)
	b.catchUp()
	_, err = get(atIndex(su, w.IndexToken(0)), "a/b")
	wantCode(t, err, secret.CodeInvalid)
}

func TestForeignTokens(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.indexReads(true)
	w.PutSecret(ctx, su, "a/b", values("x"), nil)
	good := w.IndexToken(0)
	if _, err := w.GetSecret(ctx, atIndex(su, good), "a/b", 0); err != nil {
		t.Fatal(err)
	}
	raw, err := base64.RawURLEncoding.DecodeString(good)
	if err != nil {
		t.Fatal(err)
	}
	bad := []string{
		"x", good + "A", good[1:], good[:len(good)-1] + "=", w.tokenOf(2), w.tokenOf(0),
		"AAAA" + strings.Repeat("\n", len(good)-4),
	}
	for i := range raw {
		altered := bytes.Clone(raw)
		altered[i] ^= 1
		bad = append(bad, base64.RawURLEncoding.EncodeToString(altered))
	}
	for _, token := range bad {
		_, err := w.GetSecret(ctx, atIndex(su, token), "a/b", 0)
		wantCode(t, err, secret.CodeForeignIndexToken)
	}
}

// tokenOf returns a token made with the same key, for another incarnation. For 0, it is for
// another cluster.
func (w *fixture) tokenOf(incarnation uint64) string {
	id := make16(1)
	if incarnation == 0 {
		id, incarnation = make16(9), 1
	}
	m := fsm.New(fsm.Options{})
	log := &fakeLog{machine: m}
	log.must(w.t, &fsmpb.Command{
		Op: &fsmpb.Command_Found{Found: &fsmpb.Found{ClusterId: id, Incarnation: incarnation}},
	})
	s := store.New(store.Config{
		Machine:  m,
		RaftLog:  log,
		Crypter:  w.keys,
		AuditLog: w.audit,
		Logger:   slog.New(slog.DiscardHandler),
	})
	if err := s.Open(); err != nil {
		w.t.Fatal(err)
	}
	return s.IndexToken(1)
}

func TestSettings(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	on, limit, small, none := true, uint64(1<<24), uint64(5), uint32(0)
	w.allow("all", "spike/", secret.Super|secret.Write)
	for _, r := range []store.Request{
		web, {Caller: secret.Caller{ID: "spiffe://example.org/op", Role: secret.RoleOperator}},
	} {
		_, err := w.PutSettings(ctx, r, store.SettingsChange{IndexReads: &on})
		wantCode(t, err, secret.CodeDenied)
	}
	_, err := w.GetSettings(ctx, web)
	wantCode(t, err, secret.CodeDenied)
	for _, c := range []store.SettingsChange{{}, {StateLimitBytes: &small}, {MaxVersions: &none}} {
		_, err := w.PutSettings(ctx, su, c)
		wantCode(t, err, secret.CodeInvalid)
	}
	// Two concurrent changes both take effect: the later one is decided again on the new settings.
	other := w.newPeerStore()
	w.log.before = func(*fsmpb.Command) {
		if _, err := other.PutSettings(ctx, su, store.SettingsChange{StateLimitBytes: &limit}); err != nil {
			t.Error(err)
		}
	}
	n := w.audit.len()
	if _, err := w.PutSettings(ctx, su, store.SettingsChange{IndexReads: &on}); err != nil {
		t.Fatal(err)
	}
	got, err := w.GetSettings(ctx, su)
	if err != nil || !got.IndexReads || got.StateLimitBytes != limit || got.MaxVersions != 10 {
		t.Fatal(got, err)
	}
	if list := w.audit.since(n); len(list) != 5 || list[0] != "settings.put intent allow" ||
		list[3] != "settings.put outcome allow ok" {
		t.Fatal(list)
	}
}

// A peer that is behind catches up before it refuses a request.
func TestStalePeerRefusesNothing(t *testing.T) {
	t.Parallel()
	for i, ask := range []func(b *laggingPeer, r store.Request) error{
		func(b *laggingPeer, r store.Request) error { return errOf(b.GetMetadata(ctx, r, "a", 0)) },
		func(b *laggingPeer, r store.Request) error { return errOf(b.GetPolicy(ctx, r, "p")) },
		func(b *laggingPeer, r store.Request) error { return errOf(b.DeletePolicy(ctx, r, "p")) },
		func(b *laggingPeer, r store.Request) error {
			return errOf(b.PutMetadata(ctx, r, "a", custom("k", "v")))
		},
		func(b *laggingPeer, r store.Request) error {
			r.WriteID = store.WriteID{
				ID:                      [16]byte{1},
				IndexBeforeFirstAttempt: b.w.ReadStateIndex(),
				IsIdempotencyKey:        true,
			}
			return errOf(b.PutSecret(ctx, r, "b", values("1"), nil))
		},
	} {
		for _, on := range []bool{false, true} {
			w := newFixture(t)
			w.indexReads(on)
			b := w.newLaggingPeer()
			b.log.hook(b.catchUp)
			w.indexReads(true)
			w.put("a", "1")
			w.allow("p", "a", secret.Read)
			if err := ask(b, atIndex(su, b.IndexToken(0))); err != nil || b.log.rounds() != 1 {
				t.Errorf("request %d after %d rounds: %v", i, b.log.rounds(), err)
			}
		}
	}
}

func TestPositiveAnswersAtAnIndexNeedNoQuorum(t *testing.T) {
	t.Parallel()
	w := newPopulatedFixture(t)
	w.indexReads(true)
	w.log.noRead = errDisk
	r := atIndex(su, w.IndexToken(0))
	wantCode(t, errors.Join(errOf(w.GetMetadata(ctx, r, "a", 0)), errOf(w.GetPolicy(ctx, r, "p")),
		errOf(w.List(ctx, r, store.ListQuery{})), errOf(w.ListPolicies(ctx, r))), "")
	r.WriteID = store.WriteID{ID: [16]byte{1}, IndexBeforeFirstAttempt: w.ReadStateIndex(), IsIdempotencyKey: true}
	wantCode(t, errOf(w.PurgeSecret(ctx, r, "a")), "")
	w.Close() // a sealed peer asks no other either
	wantCode(t, errOf(w.ListPolicies(ctx, su)), secret.CodeSealed)
}

func TestRecoveryEndsTokensAndWatches(t *testing.T) {
	t.Parallel()
	w := newPopulatedFixture(t)
	w.indexReads(true)
	s := w.newPeerStore(func(c *store.Config) { c.Incarnation = func() uint64 { return 2 } })
	if s.IndexToken(0) != s.IndexToken(s.ReadStateIndex()) {
		t.Error("the token of index 0 is not that of the newest publication")
	}
	wantCode(t, errOf(s.GetSecret(ctx, atIndex(su, s.IndexToken(0)), "a", 0)), "")
	wantCode(t, errOf(s.GetSecret(ctx, atIndex(su, w.IndexToken(0)), "a", 0)), secret.CodeForeignIndexToken)
	for code, r := range map[secret.Code]store.Request{secret.CodeWatchIndexCompacted: su, secret.CodeDenied: web} {
		r.ResponseRaftIndexOut = new(uint64)
		if _, err := s.Watch(ctx, r, store.WatchQuery{Incarnation: 1}); secret.CodeOf(err) != code ||
			*r.ResponseRaftIndexOut != s.ReadStateIndex() {
			t.Errorf("at index %d: %v", *r.ResponseRaftIndexOut, err)
		}
	}
	if b, err := s.Watch(ctx, su, store.WatchQuery{}); err != nil || b.Incarnation != 2 {
		t.Errorf("%+v, %v", b, err)
	}
}
