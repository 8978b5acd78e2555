package node

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/internal/keymanager"
)

// coldStartStateProvider starts the cold start for the cluster. The cluster may call it before the services of
// this peer exist, so each call waits for them.
type coldStartStateProvider struct{ node *Node }

func (o coldStartStateProvider) waitStarted(ctx context.Context) error {
	select {
	case <-o.node.started:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (o coldStartStateProvider) LoadInitialState(
	ctx context.Context, earlierAttempt *cluster.ColdStartAttempt,
) (cluster.InitialState, error) {
	if err := o.waitStarted(ctx); err != nil {
		return cluster.InitialState{}, err
	}
	return o.node.coldStart.LoadInitialState(ctx, earlierAttempt)
}

func (o coldStartStateProvider) ClaimIncarnation(ctx context.Context, a cluster.ColdStartAttempt) error {
	if err := o.waitStarted(ctx); err != nil {
		return err
	}
	return o.node.coldStart.ClaimIncarnation(ctx, a)
}

// adminKeyManager is the key manager for operators. Until a cold start has formed the cluster, recovery shares
// serve to open the archive.
type adminKeyManager struct {
	*keymanager.Manager
	node *Node
}

func (k adminKeyManager) SubmitRecoveryShare(
	ctx context.Context, share types.SubmitShareRequest,
) (types.SubmitShareResponse, error) {
	if _, _, formed := k.node.cluster.Identity(); !formed && k.node.cfg.Archive.RestoreLatestIfEmpty {
		return k.node.coldStart.SubmitRecoveryShare(share)
	}
	return k.Manager.SubmitRecoveryShare(ctx, share)
}
