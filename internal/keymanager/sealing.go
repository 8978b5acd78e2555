package keymanager

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/durable"
	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/secret"
)

// An operator can seal the whole cluster or one peer. The seal of the cluster is an entry of the
// log. Each peer drops its keys when it applies the entry, and a starting peer reads the state
// before it asks the Keepers. The seal of one peer is a file in its data directory. It holds until
// an operator removes it, so that a crash does not unseal the peer.

// peerSealedFileName is the file that marks a sealed peer.
const peerSealedFileName = "sealed-by-operator"

const rpcSeal = "custody.seal"

// sealRequest asks a peer to seal or unseal itself.
type sealRequest struct {
	Sealed bool `json:"on"`
	Force  bool `json:"force,omitempty"` // seal even if this destroys the last copy of the keys
}

// CheckPeerNotSealed returns an error if an operator sealed this peer.
func (c *Manager) CheckPeerNotSealed() error {
	if c.isPeerSealedByOperator.Load() {
		return c.peerSealedError()
	}
	return nil
}

// peerSealedError returns the error that explains why a sealed peer has no keys, with the command
// that unseals it.
func (c *Manager) peerSealedError() error {
	return fmt.Errorf("an operator sealed this peer; unseal it with 'spikectl operator unseal --peer %s'", c.cfg.PeerID)
}

// SetSealed seals or unseals the cluster, or one peer. It does nothing if that is already so.
// Before it seals the cluster, it checks that the cluster can be unsealed again. The log refuses
// the seal if another share set was committed after that check.
func (c *Manager) SetSealed(ctx context.Context, sealed bool, q types.SealRequest) error {
	if q.Peer != "" {
		return rpc.CallNoResult(ctx, c.cfg.Transport, q.Peer, rpcSeal, sealRequest{Sealed: sealed, Force: q.Force},
			"its seal state is probably unchanged; stop the process to be sure that it has no keys")
	}
	for {
		st, err := c.sealStateLog().State(ctx)
		switch {
		case err != nil:
			return replica.WrapUnavailable(err)
		case st.CommittedShareSet == nil:
			return &secret.Error{
				Code:    secret.CodeConflict,
				Message: "the cluster was never initialized: it has no keys to seal",
				Reason:  "not_initialised",
			}
		case st.Sealed == sealed:
			return nil
		}
		before, after := failpoint.BeforeUnsealCommit, failpoint.AfterUnsealCommit
		if sealed {
			before, after = failpoint.BeforeSealCommit, failpoint.AfterSealCommit
		}
		set := &fsmpb.SetSeal{Sealed: sealed, ExpectedGeneration: st.SealGeneration}
		if sealed && !q.Force {
			if err := c.checkSafeToDropKeys(ctx, st, func(string) bool { return true }); err != nil {
				return err
			}
			set.Committed = st.CommittedShareSet.ID[:]
		}
		failpoint.Hit(before)
		result, err := c.replica.ProposeCommand(ctx, &fsmpb.Command{Op: &fsmpb.Command_SetSeal{SetSeal: set}})
		switch {
		case err != nil:
			return replica.WrapUnavailable(err)
		case result.Code == fsmpb.Code_OK:
			failpoint.Hit(after)
			c.log.Info("an operator sealed or unsealed the cluster", "sealed", sealed)
			return nil
		// A conflict means that another request came first, so read the state again.
		case result.Code != fsmpb.Code_CONFLICT:
			return secret.Errorf(secret.CodeInternal, "the state machine rejected the command: %s", result.Code)
		}
	}
}

// handleSeal seals or unseals this peer alone. When it returns, no new request is served with keys,
// even after a restart.
//
// If the last two peers are sealed at the same time, each one sees that the other leaves.
func (c *Manager) handleSeal(ctx context.Context, call sealRequest) (done struct{}, err error) {
	c.peerSealMu.Lock()
	defer c.peerSealMu.Unlock()
	on := call.Sealed
	if on == c.isPeerSealedByOperator.Load() {
		return done, nil
	}
	if on && !call.Force {
		c.keyLossReasonCount.Add(1)
		defer c.keyLossReasonCount.Add(-1)
		st, err := c.sealStateLog().State(ctx)
		if err != nil { // the peer may be cut off, so use the state that it has
			st = replica.SealState(c.replica.View())
		}
		if err := c.checkSafeToDropKeys(ctx, st, func(id string) bool { return id == c.cfg.PeerID }); err != nil {
			return done, err
		}
	}
	if err := setFileExists(filepath.Join(c.cfg.DataDir, peerSealedFileName), on); err != nil {
		c.log.Error("failed to update the file that records an operator's seal of this peer", "error", err)
		return done, secret.Errorf(secret.CodeUnavailable,
			"the peer failed to save its seal state to disk; see its log")
	}
	c.isPeerSealedByOperator.Store(on)
	if on {
		c.dropKeys()
	}
	c.log.Info("an operator sealed or unsealed this peer", "sealed", on)
	c.TriggerUnseal()
	return done, nil
}

// setFileExists durably creates or removes an empty file.
func setFileExists(name string, exists bool) error {
	if exists {
		return durable.Replace(name, nil)
	}
	return durable.Remove(name)
}

// loadPeerSealedFlag checks at the start whether this peer was sealed. An unreadable mark is an error, so the
// peer does not start.
func (c *Manager) loadPeerSealedFlag() error {
	switch _, err := os.Lstat(filepath.Join(c.cfg.DataDir, peerSealedFileName)); {
	case err == nil:
		c.isPeerSealedByOperator.Store(true)
	case !errors.Is(err, os.ErrNotExist):
		return fmt.Errorf("failed to read the file that records an operator's seal of this peer: %w", err)
	}
	return nil
}
