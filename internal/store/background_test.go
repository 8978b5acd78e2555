package store_test

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// Only the leader deletes expired versions and counts quotas. It retries once a second, and then
// handles more secrets than one step takes.
func TestLeaderCatchesUpAfterAFailure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const secrets = max(100, store.MaxOperationsPerTransaction) + 1
		w := newPopulatedFixture(t)
		for i := range secrets {
			path := fmt.Sprint("n/", i)
			wantCode(t, errOf(w.PutMetadata(ctx, su, path, store.MetadataChange{DeleteAfter: ptr(time.Second)})), "")
			wantCode(t, errOf(w.PutSecret(ctx, su, path, values("1"), nil)), "")
		}
		w.log.before = func(*fsmpb.Command) { w.log.noRead = errDisk } // PutQuota cannot count
		wantCode(t, errOf(w.PutQuota(ctx, su, store.Quota{Prefix: "n", MaxSecrets: 1})), "")
		w.log.noRead = nil
		misled := w.newPeerStore(func(c *store.Config) { c.RaftLog = &fixedResultLog{w.log, []byte{0xff}} })
		wantCode(t, misled.AssignQuotas(ctx), secret.CodeConflict)

		var proposals atomic.Int32
		w.log.fail = func() (bool, error) {
			if proposals.Add(1) <= 2 {
				return false, errDisk
			}
			return true, nil
		}
		began := time.Now()
		leads := func() bool { return time.Since(began) > time.Second }
		go w.RunExpiry(t.Context(), leads)
		go w.RunQuotaAssignment(t.Context(), leads)
		for _, want := range []uint64{0, 0, secrets} {
			<-time.After(time.Second)
			synctest.Wait()
			expired := uint64(0)
			for i := range secrets {
				if errOf(w.GetSecret(ctx, su, fmt.Sprint("n/", i), 0)) != nil {
					expired++
				}
			}
			if quotas, err := w.ListQuotas(ctx, su); err != nil || quotas[0].UsedSecrets != want || expired != want {
				t.Errorf("after %v: %d expired, %+v, %v", time.Since(began), expired, quotas, err)
			}
		}
	})
}

// A waiting watch keeps up with changes elsewhere, and the feed may forget them meanwhile.
func TestWaitingWatchKeepsUp(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	index := store.WaitDuring(w.Store, "a", func() {
		wantCode(t, errOf(w.PutSecret(ctx, su, "b", values("1"), nil)), "")
	})
	if index != w.ReadStateIndex() {
		t.Errorf("the watch is at %d of %d", index, w.ReadStateIndex())
	}
}

// The secret is purged while its deletion is in flight.
func TestSecretThatVanishesIsNotFound(t *testing.T) {
	t.Parallel()
	w := newPopulatedFixture(t)
	other := w.newPeerStore()
	w.log.before = func(*fsmpb.Command) { wantCode(t, errOf(other.PurgeSecret(ctx, su, "a")), "") }
	_, during := w.DeleteVersions(ctx, su, "a", nil)
	_, after := w.DeleteVersions(ctx, su, "a", nil)
	if wantCode(t, during, secret.CodeNotFound); during.Error() != fmt.Sprint(after) ||
		slices.Contains(w.names(), "a") {
		t.Error(during, after)
	}
}
