package node

import (
	"context"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/wait"
)

// formatUpgradeInterval is the time between two checks whether the format level can rise.
const formatUpgradeInterval = 5 * time.Second

// runFormatUpgrade makes the leader raise the cluster's format level to the lowest level that all
// members support, learners included. Every member must have just reported its level, because a
// peer that is down may return with its old build. The level rises automatically once the last
// member is upgraded, and never falls.
func (n *Node) runFormatUpgrade() {
	for wait.Sleep(n.ctx, formatUpgradeInterval) {
		if !n.replica.IsLeader() || n.replica.View().FormatLevel() >= fsm.SupportedFormatLevel {
			continue
		}
		ctx, cancel := n.loopStepContext()
		if err := n.raiseFormatLevel(ctx); err != nil {
			n.log.Warn("failed to raise the data format level; retrying", "error", err)
		}
		cancel()
	}
}

// lowestSupportedFormatLevel returns the lowest level that the members support, and whether all have reported
// theirs. If formed is set, members that are still forming do not count as having reported.
func (n *Node) lowestSupportedFormatLevel(requireFormed bool) (lowest uint32, allReported bool) {
	lowest, allReported = fsm.SupportedFormatLevel, true
	for _, p := range n.fetchPeerStatuses(n.cluster.Status().Members) {
		if !p.Reachable || requireFormed && p.State == string(cluster.StateForming) {
			allReported = false
			continue
		}
		lowest = min(lowest, max(p.FormatLevel, fsm.FirstFormatLevel)) // builds of the first level do not report it
	}
	return lowest, allReported
}

func (n *Node) raiseFormatLevel(ctx context.Context) error {
	lowest, all := n.lowestSupportedFormatLevel(true)
	if view := n.replica.View(); !all || !view.IsBootstrapped() || lowest <= view.FormatLevel() {
		return nil
	}
	result, err := n.replica.ProposeCommand(ctx, &fsmpb.Command{
		Op: &fsmpb.Command_RaiseLevel{RaiseLevel: &fsmpb.RaiseLevel{Level: lowest}},
	})
	if err == nil && result.Code == fsmpb.Code_OK {
		n.log.Info("raised the cluster's data format level, which all members now support", "level", lowest)
	}
	return err
}
