package keymanager

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
	"github.com/spike-ha/spike-ha/secret"
)

const (
	// healthCheckTimeout bounds a check of all Keepers. The check reports a Keeper that hangs.
	healthCheckTimeout = 2 * time.Second
	// maxCheckAgeForStatus is the greatest age of a check that the status shows. So the status seldom waits
	// for the Keepers, and makes few requests to them.
	maxCheckAgeForStatus = time.Second
	// maxCheckAgeForMetrics is the time for which the metrics show the last check of the refilling loop.
	maxCheckAgeForMetrics = 30 * time.Second
)

// Keeper is a seal.Keeper that also reports its status.
type Keeper interface {
	seal.Keeper
	Status(context.Context) (keeper.Status, error)
}

// keeperMonitor checks the Keepers for this peer. Concurrent callers share one check. It is safe for
// concurrent use.
type keeperMonitor struct {
	keepers []Keeper
	replica *replica.Replica
	seal    *seal.Seal
	log     *slog.Logger
	now     func() time.Time
	ctx     context.Context

	mu                  sync.Mutex // guards the rest
	runningCheck        *keeperHealthCheck
	lastCheck           *keeperHealthCheck   // last finished check
	lastContactByKeeper map[string]time.Time // time of the last answer of each Keeper
	tooFewKeepersSince  time.Time            // time since which too few Keepers are good; zero if enough are
	lastRefillCheck     *keeperHealthCheck   // last check of the refilling loop
}

// keeperHealthCheck is one check of all Keepers. Its results are valid when done is closed.
type keeperHealthCheck struct {
	startedAt          time.Time
	done               chan struct{}
	shareSet           seal.ShareSet
	unsealedShareSetID [16]byte // share set whose root key this peer had; zero if it was sealed
	reports            []seal.KeeperReport
	err                error

	statusOnce sync.Once
	statuses   []keeperStatus // one for each report; see keeperMonitor.fetchStatuses
}

// wasSealed reports whether this peer had no keys during the check.
func (l *keeperHealthCheck) wasSealed() bool { return l.unsealedShareSetID == [16]byte{} }

// canVerifyProofs reports whether this peer had the root key of the checked set, and so could verify
// proofs. It lacks that key while it is sealed, and for a moment after a rekey.
func (l *keeperHealthCheck) canVerifyProofs() bool { return l.unsealedShareSetID == l.shareSet.ID }

// keeperStatus is what a Keeper says about itself.
type keeperStatus struct {
	status keeper.Status
	err    error
}

// healthyCount returns the number of Keepers that have proved their share. If this peer lacked the root
// key, it counts the Keepers that say that they hold it.
func (l *keeperHealthCheck) healthyCount() int {
	good := seal.CountHealthyKeepers(l.reports)
	for _, r := range l.reports {
		if r.Health == seal.HealthUnverified {
			good++
		}
	}
	return good
}

// asSealKeepers returns the Keepers in the type that package seal needs.
func (k *keeperMonitor) asSealKeepers() []seal.Keeper {
	list := make([]seal.Keeper, len(k.keepers))
	for i := range k.keepers {
		list[i] = k.keepers[i]
	}
	return list
}

// isCheckCurrent reports whether l is of the current share set, and whether this peer still has the
// root key that it had then.
func (k *keeperMonitor) isCheckCurrent(check *keeperHealthCheck) bool {
	set := replica.SealState(k.replica.View()).CommittedShareSet
	inUse, _ := k.seal.ShareSetInUse()
	return check.err == nil && set != nil && set.ID == check.shareSet.ID && inUse == check.unsealedShareSetID
}

// healthCheckNoOlderThan returns a check that began at or after since. It may be the last check, the one in
// progress, or a new one. A check that a rekey or a seal has overtaken is repeated.
func (k *keeperMonitor) healthCheckNoOlderThan(ctx context.Context, since time.Time) (*keeperHealthCheck, error) {
	for {
		k.mu.Lock()
		if l := k.lastCheck; l != nil && !l.startedAt.Before(since) && k.isCheckCurrent(l) {
			k.mu.Unlock()
			return l, l.err
		}
		l := k.runningCheck
		if l == nil {
			l = &keeperHealthCheck{startedAt: k.now(), done: make(chan struct{})}
			k.runningCheck = l
			go k.runCheck(l)
		}
		k.mu.Unlock()
		select {
		case <-l.done:
			if !l.startedAt.Before(since) && (l.err != nil || k.isCheckCurrent(l)) {
				return l, l.err
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (k *keeperMonitor) runCheck(check *keeperHealthCheck) {
	ctx, cancel := context.WithTimeout(k.ctx, healthCheckTimeout)
	defer cancel()
	st := replica.SealState(k.replica.View())
	if st.CommittedShareSet != nil {
		check.shareSet = *st.CommittedShareSet
	}
	check.unsealedShareSetID, _ = k.seal.ShareSetInUse()
	check.reports, check.err = k.seal.InspectKeepers(ctx, st, k.asSealKeepers())
	if k.ctx.Err() != nil { // this peer stops, so no Keeper was asked
		check.err = k.ctx.Err()
	}
	k.recordCheck(check)
}

// recordCheck stores the results of a finished check. A refill counts as a check.
func (k *keeperMonitor) recordCheck(check *keeperHealthCheck) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, r := range check.reports {
		if r.Health != seal.HealthUnreachable && r.Health != seal.HealthUnknown {
			k.lastContactByKeeper[r.Name] = k.now()
		}
	}
	if k.isCheckCurrent(check) { // after a rekey, good Keepers refuse to prove the previous set
		k.updateTooFewKeepersAlarm(check)
	}
	if k.lastCheck == nil || !check.startedAt.Before(k.lastCheck.startedAt) {
		k.lastCheck = check
	}
	if k.runningCheck == check {
		k.runningCheck = nil
	}
	close(check.done)
}

// updateTooFewKeepersAlarm logs when the alarm begins and ends. The caller holds the mutex.
func (k *keeperMonitor) updateTooFewKeepersAlarm(check *keeperHealthCheck) {
	switch few := check.healthyCount() <= check.shareSet.Threshold; {
	case few && k.tooFewKeepersSince.IsZero():
		k.tooFewKeepersSince = k.now()
		k.log.Warn("alarm", "kind", alarmTooFewKeepers, "detail", describeTooFewKeepers(check))
	case !few && !k.tooFewKeepersSince.IsZero():
		k.tooFewKeepersSince = time.Time{}
		k.log.Info("alarm cleared",
			"kind", alarmTooFewKeepers, "good", check.healthyCount(), "threshold", check.shareSet.Threshold)
	}
}

// alarmTooFewKeepers is on while there is no spare good Keeper. If one more fails, or already now, restarted
// peers cannot unseal.
const alarmTooFewKeepers = "keepers-few"

// describeTooFewKeepers returns the text of the alarm for the current numbers.
func describeTooFewKeepers(check *keeperHealthCheck) string {
	good, t := check.healthyCount(), check.shareSet.Threshold
	text := fmt.Sprintf("%d of %d Keepers are good and %d are needed: ", good, check.shareSet.ShareCount, t)
	switch {
	case good < t && check.wasSealed(): // restarted Keepers are empty, and this peer cannot refill them
		text += "an unsealed peer refills empty Keepers; if no peer is unsealed, only recovery shares can unseal the " +
			"cluster ('spikectl operator restore FILE --identity KEY')"
	case good < t:
		text += "a peer that restarts stays sealed; do not restart any peer, and bring the Keepers back " +
			"('spikectl keeper list')"
	case t == check.shareSet.ShareCount:
		text += "every share is needed, so restarted peers stay sealed if any Keeper is lost; " +
			"to clear this alarm, use more shares than the threshold"
	default:
		text += "if one more fails, a peer that restarts stays sealed; " +
			"bring the other Keepers back ('spikectl keeper list')"
	}
	return text
}

// alarms returns the alarms that result from a check.
func (k *keeperMonitor) alarms(check *keeperHealthCheck) []types.Alarm {
	k.mu.Lock()
	defer k.mu.Unlock()
	if check.err != nil || check.healthyCount() > check.shareSet.Threshold {
		return nil
	}
	since := k.tooFewKeepersSince
	if since.IsZero() { // the alarm has ended since
		since = check.startedAt
	}
	return []types.Alarm{{Kind: alarmTooFewKeepers, Detail: describeTooFewKeepers(check), Since: since}}
}

func (k *keeperMonitor) lastContactTime(name string) *time.Time {
	k.mu.Lock()
	defer k.mu.Unlock()
	if at, ok := k.lastContactByKeeper[name]; ok {
		return &at
	}
	return nil
}

// status returns the result of a check for one Keeper.
func (k *keeperMonitor) status(check *keeperHealthCheck, r seal.KeeperReport) types.KeeperStatus {
	status := types.KeeperStatus{
		Name:        r.Name,
		Index:       r.ShareIndex,
		Health:      string(r.Health),
		Detail:      r.Detail,
		LastContact: k.lastContactTime(r.Name),
	}
	if r.ShareIndex > 0 {
		status.ShareSet = hex.EncodeToString(check.shareSet.ID[:])
	}
	return status
}

// setLastRefillCheck stores the last check of the refilling loop.
func (k *keeperMonitor) setLastRefillCheck(check *keeperHealthCheck) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.lastRefillCheck = check
}

// KeeperNames returns the names of the Keepers that this peer knows.
func (c *Manager) KeeperNames() (names []string) {
	for _, k := range c.keeperMonitor.keepers {
		names = append(names, k.Name())
	}
	return names
}

// RecentKeeperReports returns the recent reports of this peer's refilling loop, or false if there are none.
func (c *Manager) RecentKeeperReports() ([]seal.KeeperReport, bool) {
	c.keeperMonitor.mu.Lock()
	defer c.keeperMonitor.mu.Unlock()
	l := c.keeperMonitor.lastRefillCheck
	if l == nil || c.now().Sub(l.startedAt) > maxCheckAgeForMetrics {
		return nil, false
	}
	return l.reports, true
}

// KeeperStatus returns the state of the Keepers from a recent check, and the resulting alarms of
// the cluster.
func (c *Manager) KeeperStatus(ctx context.Context) ([]types.KeeperStatus, []types.Alarm) {
	list := []types.KeeperStatus{}
	l, err := c.keeperMonitor.healthCheckNoOlderThan(ctx, c.now().Add(-maxCheckAgeForStatus))
	if err != nil {
		for _, name := range c.KeeperNames() {
			list = append(list, types.KeeperStatus{
				Name:        name,
				Health:      "unknown",
				Detail:      err.Error(),
				LastContact: c.keeperMonitor.lastContactTime(name),
			})
		}
		return list, nil
	}
	for _, r := range l.reports {
		list = append(list, c.keeperMonitor.status(l, r))
	}
	return list, c.keeperMonitor.alarms(l)
}

// ListKeepers returns everything that this peer knows about the ListKeepers, and the status that each one
// reports. If prove is true, the ListKeepers prove their shares now. Only an unsealed peer can verify
// that.
func (c *Manager) ListKeepers(ctx context.Context, verifyShares bool) (answer types.KeepersResponse, err error) {
	since := c.now()
	if verifyShares && c.seal.IsSealed() {
		return answer, sealedCannotVerifyError()
	}
	if !verifyShares {
		since = since.Add(-maxCheckAgeForStatus)
	}
	l, err := c.keeperMonitor.healthCheckNoOlderThan(ctx, since)
	switch {
	case errors.Is(err, seal.ErrNotInitialized):
		return answer, secret.Errorf(secret.CodeUnavailable,
			"the cluster has no root key yet, so the Keepers have no shares")
	case err != nil && ctx.Err() != nil:
		return answer, secret.Errorf(secret.CodeUnavailable, "timed out checking the Keepers")
	case err != nil:
		return answer, err
	case verifyShares && l.wasSealed():
		return answer, sealedCannotVerifyError()
	case verifyShares && !l.canVerifyProofs():
		return answer, secret.Errorf(secret.CodeUnavailable,
			"this peer cannot verify the Keepers' shares until it has the root key of the last rekey; "+
				"retry, or use another peer")
	}
	answer = types.KeepersResponse{
		ShareSet:        hex.EncodeToString(l.shareSet.ID[:]),
		Shares:          l.shareSet.ShareCount,
		Threshold:       l.shareSet.Threshold,
		VerifiedKeepers: seal.CountHealthyKeepers(l.reports),
		Keepers:         make([]types.KeeperInfo, len(l.reports)),
	}
	if pending := replica.SealState(c.replica.View()).PendingShareSet; pending != nil {
		answer.PendingShareSet = hex.EncodeToString(pending.ID[:])
	}
	for i, in := range c.keeperMonitor.fetchStatuses(l) {
		answer.Keepers[i] = in.toKeeperInfo(c.keeperMonitor.status(l, l.reports[i]))
	}
	return answer, nil
}

func sealedCannotVerifyError() error {
	return secret.Errorf(secret.CodeSealed,
		"this peer is sealed and cannot verify the Keepers' shares: use an unsealed peer")
}

// fetchStatuses asks the Keepers that answered a check for their status. It asks once for each check,
// so that many callers cause no more requests than one.
func (k *keeperMonitor) fetchStatuses(check *keeperHealthCheck) []keeperStatus {
	check.statusOnce.Do(func() {
		ctx, cancel := context.WithTimeout(k.ctx, healthCheckTimeout)
		defer cancel()
		check.statuses = make([]keeperStatus, len(check.reports))
		var wg sync.WaitGroup
		for i, r := range check.reports {
			at := slices.IndexFunc(k.keepers, func(known Keeper) bool { return known.Name() == r.Name })
			if at >= 0 && r.Health != seal.HealthUnreachable {
				wg.Go(func() { check.statuses[i].status, check.statuses[i].err = k.keepers[at].Status(ctx) })
			}
		}
		wg.Wait()
	})
	return check.statuses
}

// toKeeperInfo joins what a Keeper has said with the result of its check.
func (in keeperStatus) toKeeperInfo(status types.KeeperStatus) types.KeeperInfo {
	info := types.KeeperInfo{
		KeeperStatus: status,
		Version:      in.status.Version,
		Shares:       []types.KeeperShare{},
		Callers:      []types.KeeperCaller{},
	}
	if in.err != nil {
		info.UnreachableReason = in.err.Error()
	}
	if !in.status.StartedAt.IsZero() {
		info.Started = &in.status.StartedAt
	}
	for _, s := range in.status.HeldShares {
		info.Shares = append(info.Shares, types.KeeperShare{
			Set:     hex.EncodeToString(s.Set[:]),
			Index:   s.ShareIndex,
			Current: s.Current,
		})
	}
	for _, a := range in.status.Callers {
		info.Callers = append(info.Callers, types.KeeperCaller(a))
	}
	return info
}
