package store_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/internal/timeslice"
	"github.com/spike-ha/spike-ha/secret"
)

// Quotas count what is there and what comes, on every peer, and refuse only what grows them.
func TestQuotas(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	write := func(path string) error { _, err := w.PutSecret(ctx, su, path, values("x"), nil); return err }
	for _, path := range []string{"t/a/1", "t/a/2", "t/ab", "t/a"} {
		if err := write(path); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := w.PutQuota(ctx, su, store.Quota{Prefix: "t/a", MaxSecrets: 4}); err != nil {
		t.Fatal(err)
	}
	other := w.newPeerStore()
	for i, path := range []string{"t/a/b/c", "t/a/3", "t/b", "t/a/1"} {
		_, err := other.PutSecret(ctx, su, path, values("y"), nil)
		if (err == nil) != (i != 1) {
			t.Errorf("%s: %v", path, err)
		}
		if e, ok := err.(*secret.Error); err != nil &&
			(!ok || e.Code != secret.CodeStateFull || e.Reason != store.ReasonQuotaFull) {
			t.Errorf("%s: %+v", path, err)
		}
	}
	list, err := w.ListQuotas(ctx, su)
	if err != nil || len(list) != 1 || list[0].UsedSecrets != 4 || list[0].UsedBytes == 0 {
		t.Fatalf("%+v, %v", list, err)
	}
	for _, overlap := range []string{"t", "t/a/b"} {
		_, err := w.PutQuota(ctx, su, store.Quota{Prefix: overlap, MaxSecrets: 1})
		wantCode(t, err, secret.CodeConflict)
	}
	// A quota that is set between the decision and the commit holds.
	w.log.before = func(*fsmpb.Command) {
		if _, err := other.PutQuota(ctx, su, store.Quota{Prefix: "late", MaxBytes: 1}); err != nil {
			t.Error(err)
		}
	}
	wantCode(t, write("late/1"), secret.CodeStateFull)
	_, err = w.PutQuota(ctx, web, store.Quota{Prefix: "x", MaxSecrets: 1})
	wantCode(t, err, secret.CodeDenied)
	if _, err := w.DeleteQuota(ctx, su, "t/a"); err != nil || write("t/a/3") != nil {
		t.Error("a deleted quota holds:", err)
	}
}

// If a peer sets a quota and cannot count the existing secrets, the leader does it.
func TestQuotaIsCountedLater(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	const secrets = 150
	for i := range secrets {
		w.put(fmt.Sprint("t/", i), "x")
	}
	used := func() uint64 {
		t.Helper()
		list, err := w.ListQuotas(ctx, su)
		if err != nil || len(list) != 1 {
			t.Fatalf("%+v, %v", list, err)
		}
		return list[0].UsedSecrets
	}
	proposals := 0
	w.log.fail = func() (bool, error) {
		if proposals++; proposals > 1 {
			return false, secret.Errorf(secret.CodeUnavailable, "no leader")
		}
		return true, nil
	}
	if _, err := w.PutQuota(ctx, su, store.Quota{Prefix: "t", MaxSecrets: 1}); err != nil || used() != 0 {
		t.Fatal(err, used())
	}
	var long timeslice.Scheduler
	leader := w.newPeerStore(func(c *store.Config) { c.Scheduler = &long })
	if err := leader.AssignQuotas(ctx); err == nil || used() != 0 {
		t.Fatal(err, used())
	}
	w.log.fail = nil
	err := long.RunSlice(ctx, "another", func() { // counting shares time slices with other long requests
		short, cancel := context.WithTimeout(ctx, 10*time.Millisecond)
		defer cancel()
		wantCode(t, leader.AssignQuotas(short), secret.CodeOverloaded)
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := leader.AssignQuotas(ctx); err != nil || used() != secrets {
		t.Fatal(err, used())
	}
	index := w.machine.View().Index()
	if err := leader.AssignQuotas(ctx); err != nil || w.machine.View().Index() != index {
		t.Error("counted again: ", err)
	}
}

// A secret without a value counts too, and so does one at the prefix itself.
func TestQuotasAreListedInOrderWithTheirUse(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	for _, prefix := range []string{"c", "ab", "a", "b"} {
		wantCode(t, errOf(w.PutQuota(ctx, su, store.Quota{Prefix: prefix, MaxSecrets: 2})), "")
	}
	for _, path := range []string{"a", "a/1", "ab/1", "cd"} {
		wantCode(t, errOf(w.PutMetadata(ctx, su, path, custom("k", "v"))), "")
	}
	quotas, err := w.ListQuotas(ctx, su)
	got := ""
	for _, q := range quotas {
		got += fmt.Sprintf("%s:%d/%d ", q.Prefix, q.UsedSecrets, q.MaxSecrets)
	}
	if err != nil || got != "a:2/2 ab:1/2 b:0/2 c:0/2 " {
		t.Error(got, err)
	}
}
