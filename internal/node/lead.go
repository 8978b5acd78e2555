package node

import (
	"context"
	"errors"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/wait"
)

const (
	stepTimeout = 5 * time.Second // limit for one step of a loop
	// foundPatience is the number of attempts to found a cluster that require every member's format
	// level.
	foundPatience = 10
	// handAfter is how long a leader that cannot serve waits before it hands leadership over.
	handAfter = 3 * time.Second
)

func (n *Node) step() (context.Context, context.CancelFunc) {
	return context.WithTimeout(n.ctx, stepTimeout)
}

// runLead does the work that comes with leadership. A new leader founds a new state machine: an
// idempotent command gives the machine its identity and settings.
//
// A peer that no longer leads drops the recovery shares that it has collected. The remaining
// shares go to the new leader, so these would stay in memory without use.
func (n *Node) runLead() {
	changes := n.cluster.LeaderChanges()
	for {
		select {
		case <-n.ctx.Done():
			return
		case leads, open := <-changes:
			if !open {
				return
			}
			if !leads {
				n.custody.DropCollected()
			}
		}
		for tries := 0; n.replica.Leads() && !n.replica.View().Founded(); tries++ {
			ctx, cancel := n.step()
			err := n.found(ctx, tries < foundPatience)
			cancel()
			if err == nil {
				continue
			}
			n.log.Warn("the cluster could not be founded yet", "error", err)
			if !wait.Sleep(n.ctx, 200*time.Millisecond) {
				return
			}
		}
	}
}

func (n *Node) found(ctx context.Context, patient bool) error {
	if view, err := n.replica.Fresh(ctx); err != nil || view.Founded() {
		return err
	}
	id, incarnation, ok := n.cluster.Identity()
	if !ok {
		return cluster.ErrNotReady
	}
	level, all := n.levelKnown(false)
	switch {
	case !all && patient:
		return errors.New("not every member has said which format level it knows")
	case !all:
		level = fsm.FirstLevel // it rises once the other members report their levels
	}
	result, err := n.replica.Command(ctx, &fsmpb.Command{Level: level, Op: &fsmpb.Command_Found{Found: &fsmpb.Found{ClusterId: id[:], Incarnation: incarnation,
		Settings: &fsmpb.Settings{MaxVersions: uint32(n.cfg.MaxVersions), StateLimitBytes: uint64(n.cfg.StateLimit), WireRecovery: n.cfg.WireRecovery,
			WindowEntries: uint64(n.cfg.RetryWindow)}}}})
	if err == nil && result.Code != fsmpb.Code_OK {
		err = errors.New(result.Code.String())
	}
	return err
}

// runHand hands leadership to a voter that serves, if this leader has no keys or cannot write its audit
// log. Such a leader replicates well, but it serves no client and deletes no expired version.
func (n *Node) runHand() {
	var since time.Time
	for wait.Sleep(n.ctx, time.Second) {
		if n.cluster.Removed() && !n.store.Sealed() {
			n.custody.Wake() // so that it drops its keys
		}
		state := n.replica.View().Seal()
		lacksKeys := n.seal.Sealed() && !state.Sealed && state.Committed != nil
		if !n.replica.Leads() || !lacksKeys && n.audit.Err() == nil {
			since = time.Time{}
			continue
		}
		if since.IsZero() {
			since = n.now()
		}
		if n.now().Sub(since) < handAfter {
			continue
		}
		ctx, cancel := n.step()
		_ = n.handOver(ctx, n.servingPeers())
		cancel()
	}
}
