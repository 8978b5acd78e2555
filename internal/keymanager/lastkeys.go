package keymanager

import (
	"context"
	"encoding/hex"
	"fmt"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

// The root key exists in the memory of the peers, and as shares in the memory of the Keepers. Only
// recovery files, which people keep, outlast both. Every operation that takes keys from peers calls
// checkSafeToDropKeys first.

// reasonLastUnsealedPeer is the reason of a refusal that only force overrides.
const reasonLastUnsealedPeer = "last_keys"

// checkSafeToDropKeys returns an error if the cluster could not be unsealed again after some peers have lost
// their keys. These are the peers for which leaves returns true.
func (c *Manager) checkSafeToDropKeys(ctx context.Context, st seal.State, willLoseKeys func(id string) bool) error {
	lost := c.describeKeyLossRisk(ctx, st, willLoseKeys)
	if lost == "" {
		return nil
	}
	return &secret.Error{
		Code:   secret.CodeConflict,
		Reason: reasonLastUnsealedPeer,
		Message: "nothing was done: " + lost +
			". Write recovery shares ('spikectl operator recover --recipients-file FILE'), or bring the Keepers back " +
			"('spikectl keeper verify'). With --force, all secrets can be lost permanently",
	}
}

// CheckPeerMayBecomeVoter returns an error while a learner lacks the keys that other peers have. A vote makes it count
// among the peers that may be lost. When it is the last one, it has to open the cluster, and the Keepers
// give their shares only to peers that they know as members.
func (c *Manager) CheckPeerMayBecomeVoter(id string) error {
	st := replica.SealState(c.replica.View())
	if st.CommittedShareSet == nil || st.Sealed {
		return nil
	}
	set, others, lacks := hex.EncodeToString(st.CommittedShareSet.ID[:]), false, false
	for _, h := range c.cfg.Peers.KeyStatuses() {
		if h.ID == id {
			lacks = h.ShareSetID != set && !h.IsVoter && !h.IsUnreachable
		} else {
			others = others || h.ShareSetID == set
		}
	}
	if !lacks || !others {
		return nil
	}
	return &secret.Error{
		Code:    secret.CodeConflict,
		Subject: "members",
		Reason:  types.ReasonNotCaughtUp,
		Message: id + " is still sealed, and normally unseals from the Keepers within seconds; " +
			"if it does not, 'spikectl status' shows why",
	}
}

// describeKeyLossRisk returns the reason why the cluster could not be unsealed again after some peers have
// lost their keys, or an empty string. These are the peers for which leaves returns true. The
// cluster can be unsealed if one of these holds:
//
//   - Another peer keeps its keys.
//   - Recovery shares of the current share set were written.
//   - Enough Keepers for the threshold prove their shares now.
func (c *Manager) describeKeyLossRisk(ctx context.Context, st seal.State, willLoseKeys func(id string) bool) string {
	// If sealed, every peer drops its keys anyway.
	if st.CommittedShareSet == nil || st.RecoverySharesWritten || st.Sealed {
		return ""
	}
	if inUse, ok := c.seal.ShareSetInUse(); ok && inUse == st.CommittedShareSet.ID && !c.MayLoseKeysSoon() &&
		!willLoseKeys(c.cfg.PeerID) {
		// This peer keeps its keys. It asks no other, because one may be slow to answer.
		return ""
	}
	set, drops := hex.EncodeToString(st.CommittedShareSet.ID[:]), false
	holders := c.cfg.Peers.KeyStatuses()
	for _, h := range holders {
		switch {
		// This peer keeps its keys, and refills the Keepers.
		case !willLoseKeys(h.ID) && h.ShareSetID == set && h.ID != c.cfg.PeerID:
			return ""
		// A peer that leaves may not report its share set, and a peer that is cut off may still
		// have its keys.
		case willLoseKeys(h.ID) && (h.ShareSetID != "" || h.IsServing || h.IsUnreachable):
			drops = true
		}
	}
	if !drops {
		return ""
	}
	proven := c.collectShareProofs(ctx, holders, st.CommittedShareSet.ID)
	if proven.ProvenShareCount >= st.CommittedShareSet.Threshold {
		return ""
	}
	return fmt.Sprintf("no peer would stay unsealed, and the cluster could not be unsealed again: "+
		"%d of %d Keepers prove their shares now and %d are needed (%s), "+
		"and no recovery shares of the current share set were written", proven.ProvenShareCount,
		st.CommittedShareSet.ShareCount,
		st.CommittedShareSet.Threshold, proven.KeeperFaults)
}

// shareProofSummary is the result of asking the Keepers to prove their shares.
type shareProofSummary struct {
	ProvenShareCount int    `json:"good"`
	KeeperFaults     string `json:"others"` // faults of the other Keepers
}

const rpcProveShares = "custody.prove"

// collectShareProofs asks the Keepers to prove their shares of the set now. If this peer has no keys to verify
// the proofs, it asks one of the holders to do it.
func (c *Manager) collectShareProofs(
	ctx context.Context, holders []PeerKeyStatus, shareSetID [16]byte,
) shareProofSummary {
	if inUse, ok := c.seal.ShareSetInUse(); ok && inUse == shareSetID {
		p, _ := c.handleProveShares(ctx, shareSetID)
		return p
	}
	for _, h := range holders {
		// A peer that leaves does not report its share set, but can still verify proofs.
		hasKeys := h.ShareSetID == hex.EncodeToString(shareSetID[:]) || h.ShareSetID == "" && h.IsServing
		if h.ID == c.cfg.PeerID || !hasKeys {
			continue
		}
		if p, err := rpc.Call[[16]byte, shareProofSummary](ctx, c.cfg.Transport, h.ID, rpcProveShares,
			shareSetID); err == nil {
			return p
		}
	}
	return shareProofSummary{KeeperFaults: "no unsealed peer responded to verify the shares"}
}

func (c *Manager) handleProveShares(ctx context.Context, shareSetID [16]byte) (shareProofSummary, error) {
	switch l, err := c.keeperMonitor.healthCheckNoOlderThan(ctx, c.now()); {
	case err != nil:
		return shareProofSummary{KeeperFaults: err.Error()}, nil
	case !l.canVerifyProofs() || l.shareSet.ID != shareSetID:
		return shareProofSummary{KeeperFaults: "the keys changed during the check"}, nil
	default:
		return shareProofSummary{seal.CountHealthyKeepers(l.reports), seal.DescribeKeeperFaults(l.reports)}, nil
	}
}

// WarnIfLastUnsealed logs an error if this peer stops and is the last one with keys. Nothing can keep a
// process from stopping.
func (c *Manager) WarnIfLastUnsealed(ctx context.Context) {
	if _, ok := c.seal.ShareSetInUse(); !ok {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, loopStepTimeout)
	defer cancel()
	if lost := c.describeKeyLossRisk(ctx, replica.SealState(c.replica.View()), func(id string) bool {
		return id == c.cfg.PeerID
	}); lost != "" {
		c.log.Error("the last unsealed peer is stopping; do not stop or restart any Keeper", "lost", lost)
	}
}

// AlarmNoRecoveryShares is on while no recovery shares of the current share set were written.
const AlarmNoRecoveryShares = "recovery-missing"

// MissingRecoverySharesAlarm returns this alarm if the state requires it.
func MissingRecoverySharesAlarm(st seal.State) []types.Alarm {
	if st.CommittedShareSet == nil || st.RecoverySharesWritten {
		return nil
	}
	detail := "no recovery shares of the current share set were written: " +
		"if the Keepers restart while no peer is unsealed, all secrets are lost; "
	if st.Sealed {
		detail += "so restart no Keeper until 'spikectl operator unseal', and then run " +
			"'spikectl operator recover --recipients-file FILE'"
	} else {
		detail += "write them now: 'spikectl operator recover --recipients-file FILE'"
	}
	return []types.Alarm{{Kind: AlarmNoRecoveryShares, Detail: detail}}
}
