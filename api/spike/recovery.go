package spike

import (
	"context"
	"crypto/sha256"
	"encoding/hex"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
)

type (
	verifyBootstrapRequest struct {
		Nonce      []byte `json:"nonce"`
		Ciphertext []byte `json:"ciphertext"`
	}
	verifyBootstrapResponse struct {
		Hash string `json:"hash"`
		errorBody
	}
	exportSharesResponse struct {
		Shards map[int][32]byte `json:"shards"`
		errorBody
	}
	submitShareRequest struct {
		ID    int    `json:"id"`
		Shard []byte `json:"shard"` // a list of 32 numbers; an array would cut or pad other lengths
	}
	submitShareResponse struct {
		SharesCollected int  `json:"collected"`
		SharesRemaining int  `json:"remaining"`
		Restored        bool `json:"restored"`
		errorBody
	}
)

func (h *handlers) verifyBootstrap(
	ctx context.Context, r store.Request, q verifyBootstrapRequest,
) (verifyBootstrapResponse, error) {
	plaintext, err := h.Store.DecryptForBootstrap(ctx, r, q.Nonce, q.Ciphertext)
	defer clear(plaintext)
	sum := sha256.Sum256(plaintext)
	return verifyBootstrapResponse{Hash: hex.EncodeToString(sum[:])}, err
}

func (h *handlers) exportRecoveryShares(
	ctx context.Context, r store.Request, _ struct{},
) (exportSharesResponse, error) {
	shares, err := h.Admin.RecoveryShares(ctx, r)
	if err != nil {
		return exportSharesResponse{}, err
	}
	response := exportSharesResponse{Shards: map[int][32]byte{}}
	for i := range shares {
		response.Shards[shares[i].Index] = shares[i].Bytes
		shares[i].Wipe()
	}
	return response, nil
}

func (h *handlers) submitRecoveryShare(
	ctx context.Context, r store.Request, q submitShareRequest,
) (submitShareResponse, error) {
	defer clear(q.Shard)
	p, err := h.Admin.SubmitRecoveryShare(ctx, r, types.SubmitShareRequest{Index: q.ID, Share: q.Shard})
	return submitShareResponse{SharesCollected: p.Collected, SharesRemaining: p.Remaining, Restored: p.Restored}, err
}
