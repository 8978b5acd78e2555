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
	loopStepTimeout = 5 * time.Second // limit for one step of a loop
	// maxBootstrapAttempts is the number of attempts to found a cluster that require every member's format
	// level.
	maxBootstrapAttempts = 10
	// sealedLeaderTransferDelay is how long a leader that cannot serve waits before it hands leadership over.
	sealedLeaderTransferDelay = 3 * time.Second
)

func (n *Node) loopStepContext() (context.Context, context.CancelFunc) {
	return context.WithTimeout(n.ctx, loopStepTimeout)
}

// runLeadershipChangeLoop does the work that comes with leadership. A new leader founds a new state machine: an
// idempotent command gives the machine its identity and settings.
//
// A peer that no longer leads drops the recovery shares that it has collected. The remaining
// shares go to the new leader, so these would stay in memory without use.
func (n *Node) runLeadershipChangeLoop() {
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
				n.keyManager.WipeCollectedShares()
			}
		}
		for tries := 0; n.replica.IsLeader() && !n.replica.View().IsBootstrapped(); tries++ {
			ctx, cancel := n.loopStepContext()
			err := n.bootstrapClusterState(ctx, tries < maxBootstrapAttempts)
			cancel()
			if err == nil {
				continue
			}
			n.log.Warn("failed to create the cluster's initial state; retrying", "error", err)
			if !wait.Sleep(n.ctx, 200*time.Millisecond) {
				return
			}
		}
	}
}

func (n *Node) bootstrapClusterState(ctx context.Context, requireAllLevels bool) error {
	if view, err := n.replica.LinearizableView(ctx); err != nil || view.IsBootstrapped() {
		return err
	}
	id, incarnation, ok := n.cluster.Identity()
	if !ok {
		return cluster.ErrNotReady
	}
	level, all := n.lowestSupportedFormatLevel(false)
	switch {
	case !all && requireAllLevels:
		return errors.New("not every member has reported which data format level it supports")
	case !all:
		level = fsm.FirstFormatLevel // it rises once the other members report their levels
	}
	result, err := n.replica.ProposeCommand(ctx, &fsmpb.Command{
		Level: level,
		Op: &fsmpb.Command_Found{Found: &fsmpb.Found{
			ClusterId:   id[:],
			Incarnation: incarnation,
			Settings: &fsmpb.Settings{
				MaxVersions:     uint32(n.cfg.InitialSettings.MaxVersionsPerSecret),
				StateLimitBytes: uint64(n.cfg.InitialSettings.StateLimitBytes),
				WireRecovery:    n.cfg.InitialSettings.AllowPlaintextSpikeRecovery,
				WindowEntries:   uint64(n.cfg.InitialSettings.RetryWindowWrites),
			},
		}},
	})
	if err == nil && result.Code != fsmpb.Code_OK {
		err = errors.New(result.Code.String())
	}
	return err
}

// runSealedLeaderTransfer hands leadership to a voter that serves, if this leader has no keys or cannot write its audit
// log. Such a leader replicates well, but it serves no client and deletes no expired version.
func (n *Node) runSealedLeaderTransfer() {
	var since time.Time
	for wait.Sleep(n.ctx, time.Second) {
		if n.cluster.IsRemoved() && !n.store.Sealed() {
			n.keyManager.TriggerUnseal() // so that it drops its keys
		}
		state := n.replica.View().Seal()
		lacksKeys := n.seal.IsSealed() && !state.Sealed && state.Committed != nil
		if !n.replica.IsLeader() || !lacksKeys && n.auditLog.Err() == nil {
			since = time.Time{}
			continue
		}
		if since.IsZero() {
			since = n.now()
		}
		if n.now().Sub(since) < sealedLeaderTransferDelay {
			continue
		}
		ctx, cancel := n.loopStepContext()
		_ = n.transferLeadership(ctx, n.servingPeers())
		cancel()
	}
}
