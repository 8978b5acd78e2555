package node

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/internal/keymanager"
)

// origin starts the cold start for the cluster. The cluster may call it before the services of
// this peer exist, so each call waits for them.
type origin struct{ n *Node }

func (o origin) wait(ctx context.Context) error {
	select {
	case <-o.n.up:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (o origin) Read(ctx context.Context, begun *cluster.Attempt) (cluster.Seeding, error) {
	if err := o.wait(ctx); err != nil {
		return cluster.Seeding{}, err
	}
	return o.n.cold.Read(ctx, begun)
}

func (o origin) Claim(ctx context.Context, a cluster.Attempt) error {
	if err := o.wait(ctx); err != nil {
		return err
	}
	return o.n.cold.Claim(ctx, a)
}

// keys is custody for operators. Until a cold start has formed the cluster, recovery shares
// serve to open the archive.
type keys struct {
	*keymanager.Custody
	n *Node
}

func (k keys) Restore(ctx context.Context, share types.RestoreRequest) (types.RestoreAnswer, error) {
	if _, _, formed := k.n.cluster.Identity(); !formed && k.n.cfg.RestoreLatest {
		return k.n.cold.Give(share)
	}
	return k.Custody.Restore(ctx, share)
}
