package store_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/outcomes"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// unsyncedAuditLog is an audit log that loses what was not durable: the outcomes, after the first keep.
type unsyncedAuditLog struct {
	*audit.Log
	keep int
}

func (p *unsyncedAuditLog) Append(r audit.Record, durable bool) error {
	if r.Phase == audit.PhaseOutcome {
		if p.keep == 0 {
			return nil
		}
		p.keep--
	}
	return p.Log.Append(r, durable)
}

type leaderLog struct{ *fakeLog }

func (leaderLog) IsLeader() bool { return true }

func (w *fixture) tracker(log outcomes.Log) *outcomes.UnfinishedWriteTracker {
	return outcomes.New(log, replica.New(leaderLog{w.log}, w.machine, time.Now), slog.New(slog.DiscardHandler))
}

// slowLog is a log whose proposals outlast their callers.
type slowLog struct {
	*fakeLog
	command []byte // last proposal
}

func (l *slowLog) Propose(ctx context.Context, command []byte) ([]byte, error) {
	l.command = command
	<-ctx.Done()
	return nil, secret.Errorf(secret.CodeOutcomeUnknown, "no result in time")
}

// A caller's timeout cannot make a change look refused. The outcome on record is what happened, even if
// the command arrives much later.
func TestOutcomeAfterTheCallersTimeout(t *testing.T) {
	t.Parallel()
	for delay, want := range map[time.Duration]string{
		0: "allow ok", 30 * time.Second: "allow ok", time.Hour: "refuse expired",
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newFixture(t)
			tracker, log := w.tracker(w.audit), &slowLog{fakeLog: w.log}
			peer := w.newPeerStore(func(c *store.Config) { c.RaftLog, c.OutcomeTracker = log, tracker })
			go tracker.Run(t.Context(), t.TempDir(), 0)
			short, cancel := context.WithTimeout(ctx, time.Millisecond)
			defer cancel()
			wantCode(t, errOf(peer.PutSecret(short, su, "a", values("1"), nil)), secret.CodeOutcomeUnknown)
			time.Sleep(delay)
			if _, err := w.log.apply(log.command); err != nil {
				t.Fatal(err)
			}
			time.Sleep(2 * time.Minute)
			w.wantRecords(0, "secret.put intent allow",
				"secret.put pending unknown unknown", "secret.put outcome "+want)
			if _, err := w.GetSecret(ctx, su, "a", 0); (err == nil) != (want == "allow ok") {
				t.Errorf("the outcome is %q, and a read returns %v", want, err)
			}
		})
	}
}

// An intent that a full disk only delays reaches the log later, so it needs an outcome too.
func TestDelayedIntentHasAnOutcome(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	peer := w.newPeerStore(func(c *store.Config) { c.AuditLog = deferringAuditLog{w.audit} })
	_, err := peer.Transact(ctx, su, []store.Op{putOp("a", "1"), putOp("b", "1")})
	wantCode(t, err, secret.CodeUnavailable)
	w.wantRecords(0, "secret.put intent allow", "secret.put outcome refuse unavailable")
	act := store.AdminOp{AuditOp: "x", AllowedRoles: []secret.Role{secret.RoleSuperuser}}
	err = peer.RunAdminOp(su, &act, func() error { panic("it ran") })
	wantCode(t, err, secret.CodeUnavailable)
	w.wantRecords(2, "x intent allow", "x outcome refuse unavailable")
}

type deferringAuditLog struct{ *fakeAudit }

func (d deferringAuditLog) Append(r audit.Record, durable bool) error {
	return errors.Join(d.fakeAudit.Append(r, durable), audit.ErrWriteDeferred)
}

// After a power loss, a peer completes its audit log: each change has its outcome, as the state has
// it.
func TestOutcomesAfterPowerLoss(t *testing.T) {
	t.Parallel()
	w, dir := newFixture(t), t.TempDir()
	open := func() *audit.Log {
		log, err := audit.Open(audit.Config{Dir: dir, PeerID: "nexus-1", MaxFileBytes: 1200})
		if err != nil {
			t.Fatal(err)
		}
		return log
	}
	log := &unsyncedAuditLog{Log: open(), keep: 2}
	peer := w.newPeerStore(func(c *store.Config) {
		c.AuditLog = log
		c.RaftLog = w.log
		c.OperationTimeout = 50 * time.Millisecond
	})

	asks := 0
	by := func(who store.Request) store.Request {
		asks++
		who.ID = fmt.Sprint("request ", asks)
		return who
	}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	_, err := peer.PutSecret(ctx, by(su), "a", values("1"), nil) // its outcome is kept
	must(err)
	_, err = peer.Transact(ctx, by(su), []store.Op{putOp("a", "2"), putOp("b", "1")}) // one of two is kept
	must(err)
	_, err = peer.PutPolicy(ctx, by(su), secret.Policy{
		Name:        "p",
		Permissions: secret.Read,
		SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web.Caller.ID},
		Path:        secret.Pattern{Kind: secret.Prefix, Text: "a"},
	})
	must(err)
	w.log.fail = func() (bool, error) { return false, &secret.Error{Code: secret.CodeUnavailable} }
	_, err = peer.PutSecret(ctx, by(su), "c", values("1"), nil) // never made
	wantCode(t, err, secret.CodeUnavailable)
	w.log.fail = nil
	must(log.Close())

	again := open()
	synctest.Test(t, func(t *testing.T) {
		runCtx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()
		w.tracker(again).Run(runCtx, dir, again.RecordCount())
	})
	must(again.Close())
	var got []string
	page, err := audit.Find(t.Context(), dir, audit.Query{})
	must(err)
	paths := map[string]int{}
	for _, r := range page.Records {
		switch r.Phase {
		case audit.PhaseIntent:
			paths[r.RequestID+r.Path]++
		case audit.PhaseOutcome:
			paths[r.RequestID+r.Path]--
			got = append(got, fmt.Sprintf("%s %s %d", r.Op, r.Result, r.Version))
		}
	}
	want := []string{"secret.put ok 1", "secret.put ok 2", "secret.put ok 1", "policy.put ok 0", "secret.put expired 0"}
	if !slices.Equal(got, want) {
		t.Errorf("outcomes on record:\n%q\nwant\n%q", got, want)
	}
	for path, n := range paths {
		if n != 0 {
			t.Errorf("%s has %d intents more than outcomes", path, n)
		}
	}
	if files, err := filepath.Glob(filepath.Join(dir, "*.jsonl")); err != nil || len(files) < 3 {
		t.Errorf("the log has too few files for this test: %v, %v", files, err)
	}
	if left, err := audit.FindUnfinishedWrites(dir, 1<<62); err != nil || len(left) != 0 {
		t.Error(errors.Join(err, fmt.Errorf("unfinished still: %+v", left)))
	}
}
