package node

import (
	"context"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/wait"
)

// levelEvery is the time between two checks whether the format level can rise.
const levelEvery = 5 * time.Second

// runLevel makes the leader raise the cluster's format level to the lowest level that all
// members support, learners included. Every member must have just reported its level, because a
// peer that is down may return with its old build. The level rises automatically once the last
// member is upgraded, and never falls.
func (n *Node) runLevel() {
	for wait.Sleep(n.ctx, levelEvery) {
		if !n.replica.Leads() || n.replica.View().Level() >= fsm.Level {
			continue
		}
		ctx, cancel := n.step()
		if err := n.raiseLevel(ctx); err != nil {
			n.log.Warn("the format level could not be raised; it is tried again", "error", err)
		}
		cancel()
	}
}

// levelKnown returns the lowest level that the members support, and whether all have reported
// theirs. If formed is set, members that are still forming do not count as having reported.
func (n *Node) levelKnown(formed bool) (lowest uint32, all bool) {
	lowest, all = fsm.Level, true
	for _, p := range n.askPeers(n.cluster.Status().Members) {
		if !p.Reachable || formed && p.State == string(cluster.Forming) {
			all = false
			continue
		}
		lowest = min(lowest, max(p.Level, fsm.FirstLevel)) // builds of the first level do not report it
	}
	return lowest, all
}

func (n *Node) raiseLevel(ctx context.Context) error {
	lowest, all := n.levelKnown(true)
	if view := n.replica.View(); !all || !view.Founded() || lowest <= view.Level() {
		return nil
	}
	result, err := n.replica.Command(ctx, &fsmpb.Command{Op: &fsmpb.Command_RaiseLevel{RaiseLevel: &fsmpb.RaiseLevel{Level: lowest}}})
	if err == nil && result.Code == fsmpb.Code_OK {
		n.log.Info("all members know a newer format level, which is the cluster's now", "level", lowest)
	}
	return err
}
