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
	// lookTimeout bounds a check of all Keepers. The check reports a Keeper that hangs.
	lookTimeout = 2 * time.Second
	// lookFresh is the greatest age of a check that the status shows. So the status seldom waits
	// for the Keepers, and makes few requests to them.
	lookFresh = time.Second
	// watchFresh is the time for which the metrics show the last check of the refilling loop.
	watchFresh = 30 * time.Second
)

// Keeper is a seal.Keeper that also reports its status.
type Keeper interface {
	seal.Keeper
	Status(context.Context) (keeper.Status, error)
}

// keepers checks the Keepers for this peer. Concurrent callers share one check. It is safe for
// concurrent use.
type keepers struct {
	list    []Keeper
	replica *replica.Replica
	seal    *seal.Seal
	log     *slog.Logger
	now     func() time.Time
	life    context.Context

	mu      sync.Mutex // guards the rest
	running *look
	last    *look                // last finished check
	contact map[string]time.Time // time of the last answer of each Keeper
	few     time.Time            // time since which too few Keepers are good; zero if enough are
	watched *look                // last check of the refilling loop
}

// look is one check of all Keepers. Its results are valid when done is closed.
type look struct {
	began   time.Time
	done    chan struct{}
	set     seal.ShareSet
	inUse   [16]byte // share set whose root key this peer had; zero if it was sealed
	reports []seal.KeeperReport
	err     error

	interviewed sync.Once
	interviews  []interview // one for each report; see keepers.interviewAll
}

// wasSealed reports whether this peer had no keys during the check.
func (l *look) wasSealed() bool { return l.inUse == [16]byte{} }

// hasProofs reports whether this peer had the root key of the checked set, and so could verify
// proofs. It lacks that key while it is sealed, and for a moment after a rekey.
func (l *look) hasProofs() bool { return l.inUse == l.set.ID }

// interview is what a Keeper says about itself.
type interview struct {
	said keeper.Status
	err  error
}

// good returns the number of Keepers that have proved their share. If this peer lacked the root
// key, it counts the Keepers that say that they hold it.
func (l *look) good() int {
	good := seal.Count(l.reports)
	for _, r := range l.reports {
		if r.Health == seal.Held {
			good++
		}
	}
	return good
}

// all returns the Keepers in the type that package seal needs.
func (k *keepers) all() []seal.Keeper {
	list := make([]seal.Keeper, len(k.list))
	for i := range k.list {
		list[i] = k.list[i]
	}
	return list
}

// isCurrent reports whether l is of the current share set, and whether this peer still has the
// root key that it had then.
func (k *keepers) isCurrent(l *look) bool {
	set := replica.SealState(k.replica.View()).Committed
	inUse, _ := k.seal.ShareSetInUse()
	return l.err == nil && set != nil && set.ID == l.set.ID && inUse == l.inUse
}

// lookSince returns a check that began at or after since. It may be the last check, the one in
// progress, or a new one. A check that a rekey or a seal has overtaken is repeated.
func (k *keepers) lookSince(ctx context.Context, since time.Time) (*look, error) {
	for {
		k.mu.Lock()
		if l := k.last; l != nil && !l.began.Before(since) && k.isCurrent(l) {
			k.mu.Unlock()
			return l, l.err
		}
		l := k.running
		if l == nil {
			l = &look{began: k.now(), done: make(chan struct{})}
			k.running = l
			go k.look(l)
		}
		k.mu.Unlock()
		select {
		case <-l.done:
			if !l.began.Before(since) && (l.err != nil || k.isCurrent(l)) {
				return l, l.err
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (k *keepers) look(l *look) {
	ctx, cancel := context.WithTimeout(k.life, lookTimeout)
	defer cancel()
	st := replica.SealState(k.replica.View())
	if st.Committed != nil {
		l.set = *st.Committed
	}
	l.inUse, _ = k.seal.ShareSetInUse()
	l.reports, l.err = k.seal.Inspect(ctx, st, k.all())
	if k.life.Err() != nil { // this peer stops, so no Keeper was asked
		l.err = k.life.Err()
	}
	k.publish(l)
}

// publish stores the results of a finished check. A refill counts as a check.
func (k *keepers) publish(l *look) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, r := range l.reports {
		if r.Health != seal.Unreachable && r.Health != seal.Unknown {
			k.contact[r.Name] = k.now()
		}
	}
	if k.isCurrent(l) { // after a rekey, good Keepers refuse to prove the previous set
		k.noteFew(l)
	}
	if k.last == nil || !l.began.Before(k.last.began) {
		k.last = l
	}
	if k.running == l {
		k.running = nil
	}
	close(l.done)
}

// noteFew logs when the alarm begins and ends. The caller holds the mutex.
func (k *keepers) noteFew(l *look) {
	switch few := l.good() <= l.set.Threshold; {
	case few && k.few.IsZero():
		k.few = k.now()
		k.log.Warn("alarm", "kind", alarmFew, "detail", describeFew(l))
	case !few && !k.few.IsZero():
		k.few = time.Time{}
		k.log.Info("the alarm is over", "kind", alarmFew, "good", l.good(), "threshold", l.set.Threshold)
	}
}

// alarmFew is on while there is no spare good Keeper. If one more fails, or already now, restarted
// peers cannot unseal.
const alarmFew = "keepers-few"

// describeFew returns the text of the alarm for the current numbers.
func describeFew(l *look) string {
	good, t := l.good(), l.set.Threshold
	text := fmt.Sprintf("%d of %d Keepers are good and %d are needed: ", good, l.set.Shares, t)
	switch {
	case good < t && l.wasSealed(): // restarted Keepers are empty, and this peer cannot refill them
		text += "a peer that has its keys fills Keepers that are empty; when no peer has, only recovery shares open the cluster ('spikectl operator restore FILE --identity KEY')"
	case good < t:
		text += "a peer that restarts stays sealed; restart none, and bring Keepers back ('spikectl keeper list')"
	case t == l.set.Shares:
		text += "every share is needed, so the loss of any Keeper keeps peers that restart sealed, always; only more shares than the threshold end this alarm"
	default:
		text += "with one less, a peer that restarts stays sealed; bring the others back ('spikectl keeper list')"
	}
	return text
}

// alarms returns the alarms that result from a check.
func (k *keepers) alarms(l *look) []types.Alarm {
	k.mu.Lock()
	defer k.mu.Unlock()
	if l.err != nil || l.good() > l.set.Threshold {
		return nil
	}
	since := k.few
	if since.IsZero() { // the alarm has ended since
		since = l.began
	}
	return []types.Alarm{{Kind: alarmFew, Detail: describeFew(l), Since: since}}
}

func (k *keepers) contacted(name string) *time.Time {
	k.mu.Lock()
	defer k.mu.Unlock()
	if at, ok := k.contact[name]; ok {
		return &at
	}
	return nil
}

// status returns the result of a check for one Keeper.
func (k *keepers) status(l *look, r seal.KeeperReport) types.KeeperStatus {
	status := types.KeeperStatus{Name: r.Name, Index: r.Index, Health: string(r.Health), Detail: r.Detail, LastContact: k.contacted(r.Name)}
	if r.Index > 0 {
		status.ShareSet = hex.EncodeToString(l.set.ID[:])
	}
	return status
}

// watch stores the last check of the refilling loop.
func (k *keepers) watch(l *look) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.watched = l
}

// KeeperNames returns the names of the Keepers that this peer knows.
func (c *Custody) KeeperNames() (names []string) {
	for _, k := range c.keepers.list {
		names = append(names, k.Name())
	}
	return names
}

// Watched returns the recent reports of this peer's refilling loop, or false if there are none.
func (c *Custody) Watched() ([]seal.KeeperReport, bool) {
	c.keepers.mu.Lock()
	defer c.keepers.mu.Unlock()
	l := c.keepers.watched
	if l == nil || c.now().Sub(l.began) > watchFresh {
		return nil, false
	}
	return l.reports, true
}

// KeeperStatus returns the state of the Keepers from a recent check, and the resulting alarms of
// the cluster.
func (c *Custody) KeeperStatus(ctx context.Context) ([]types.KeeperStatus, []types.Alarm) {
	list := []types.KeeperStatus{}
	l, err := c.keepers.lookSince(ctx, c.now().Add(-lookFresh))
	if err != nil {
		for _, name := range c.KeeperNames() {
			list = append(list, types.KeeperStatus{Name: name, Health: "unknown", Detail: err.Error(), LastContact: c.keepers.contacted(name)})
		}
		return list, nil
	}
	for _, r := range l.reports {
		list = append(list, c.keepers.status(l, r))
	}
	return list, c.keepers.alarms(l)
}

// Keepers returns everything that this peer knows about the Keepers, and the status that each one
// reports. If prove is true, the Keepers prove their shares now. Only an unsealed peer can verify
// that.
func (c *Custody) Keepers(ctx context.Context, prove bool) (answer types.KeepersAnswer, err error) {
	since := c.now()
	if prove && c.seal.Sealed() {
		return answer, errSealedProof()
	}
	if !prove {
		since = since.Add(-lookFresh)
	}
	l, err := c.keepers.lookSince(ctx, since)
	switch {
	case errors.Is(err, seal.ErrNotInitialised):
		return answer, secret.Errorf(secret.CodeUnavailable, "the cluster has no root key yet, and the Keepers no shares")
	case err != nil && ctx.Err() != nil:
		return answer, secret.Errorf(secret.CodeUnavailable, "the Keepers were not all asked in time")
	case err != nil:
		return answer, err
	case prove && l.wasSealed():
		return answer, errSealedProof()
	case prove && !l.hasProofs():
		return answer, secret.Errorf(secret.CodeUnavailable, "this peer cannot verify proofs before it has the root key of the last rekey; ask again, or ask another peer")
	}
	answer = types.KeepersAnswer{ShareSet: hex.EncodeToString(l.set.ID[:]), Shares: l.set.Shares, Threshold: l.set.Threshold, Good: seal.Count(l.reports),
		Keepers: make([]types.KeeperInfo, len(l.reports))}
	if pending := replica.SealState(c.replica.View()).Pending; pending != nil {
		answer.PendingSet = hex.EncodeToString(pending.ID[:])
	}
	for i, in := range c.keepers.interviewAll(l) {
		answer.Keepers[i] = in.info(c.keepers.status(l, l.reports[i]))
	}
	return answer, nil
}

func errSealedProof() error {
	return secret.Errorf(secret.CodeSealed, "only an unsealed peer can tell a right proof from a wrong one, and this one has no keys: ask another")
}

// interviewAll asks the Keepers that answered a check for their status. It asks once for each check,
// so that many callers cause no more requests than one.
func (k *keepers) interviewAll(l *look) []interview {
	l.interviewed.Do(func() {
		ctx, cancel := context.WithTimeout(k.life, lookTimeout)
		defer cancel()
		l.interviews = make([]interview, len(l.reports))
		var wait sync.WaitGroup
		for i, r := range l.reports {
			at := slices.IndexFunc(k.list, func(known Keeper) bool { return known.Name() == r.Name })
			if at >= 0 && r.Health != seal.Unreachable {
				wait.Go(func() { l.interviews[i].said, l.interviews[i].err = k.list[at].Status(ctx) })
			}
		}
		wait.Wait()
	})
	return l.interviews
}

// info joins what a Keeper has said with the result of its check.
func (in interview) info(status types.KeeperStatus) types.KeeperInfo {
	info := types.KeeperInfo{KeeperStatus: status, Version: in.said.Version, Holds: []types.KeeperSlot{}, Askers: []types.KeeperAsker{}}
	if in.err != nil {
		info.Silence = in.err.Error()
	}
	if !in.said.Started.IsZero() {
		info.Started = &in.said.Started
	}
	for _, s := range in.said.Slots {
		info.Holds = append(info.Holds, types.KeeperSlot{Set: hex.EncodeToString(s.Set[:]), Index: s.Index, Current: s.Current})
	}
	for _, a := range in.said.Askers {
		info.Askers = append(info.Askers, types.KeeperAsker(a))
	}
	return info
}
