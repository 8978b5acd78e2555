package client

import (
	"context"
	"errors"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// Init gives a new cluster its root key. It retries until the cluster answers. A cluster that had
// its root key before the first attempt refuses it with CodeConflict.
func (c *Client) Init(ctx context.Context, request types.InitRequest) error {
	maybeApplied, err := c.postIdempotent(ctx, types.RouteInit, request)
	var e *secret.Error
	if maybeApplied && errors.As(err, &e) && e.Code == secret.CodeConflict && e.Reason == "" {
		return nil // initialized by an earlier attempt whose response was lost
	}
	return err
}

// Seal makes every peer drop its keys, or only the peer that is named. After it returns nil, no
// request is answered from keys any more. Peers that were cut off drop their keys once they are
// reconnected. Seal may be repeated.
//
// CodeConflict means that the cluster could not be opened again afterwards. Nothing was changed
// then.
func (c *Client) Seal(ctx context.Context, peer string) error {
	_, err := c.postIdempotent(ctx, types.RouteSeal, types.SealRequest{Peer: peer})
	return err
}

// ForceSeal is Seal, even if it destroys the last copy of the keys, and so all secrets.
func (c *Client) ForceSeal(ctx context.Context, peer string) error {
	_, err := c.postIdempotent(ctx, types.RouteSeal, types.SealRequest{Peer: peer, Force: true})
	return err
}

// Unseal allows the peers, or only the peer that is named, to have their keys again. They fetch
// them from the Keepers. Unseal may be repeated.
func (c *Client) Unseal(ctx context.Context, peer string) error {
	_, err := c.postIdempotent(ctx, types.RouteUnseal, types.SealRequest{Peer: peer})
	return err
}

// Recover returns all shares of the root key, each encrypted to one of the recipients.
func (c *Client) Recover(ctx context.Context, r types.RecoverRequest) ([]types.RecoveryFile, error) {
	response, err := postRead[types.RecoverResponse](ctx, c, types.RouteExportRecoveryShares, r)
	return response.Files, err
}

// ConfirmRecoverySharesWritten reports to the cluster that the files of all shares of a set are on disk.
// shareSetFromProto is the set's id in hex. The files contain it. CodeConflict means that the set is no
// longer current, so its files are useless.
func (c *Client) ConfirmRecoverySharesWritten(ctx context.Context, shareSet string) error {
	_, err := c.postIdempotent(ctx, types.RouteRecoverySharesWritten, types.RecoveryWrittenRequest{ShareSet: shareSet})
	return err
}

// Restore submits one share. CodeInvalid means that the share is refused; see the error's
// Reason. Shares submitted earlier still count. If a response is lost, the share is submitted
// again, and may be refused as a duplicate.
func (c *Client) Restore(ctx context.Context, r types.SubmitShareRequest) (types.SubmitShareResponse, error) {
	return postRead[types.SubmitShareResponse](ctx, c, types.RouteSubmitRecoveryShare, r)
}
