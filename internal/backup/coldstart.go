package backup

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/internal/keymanager"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// ColdStart begins a cluster from the archive after all of its peers have lost their disks. It
// implements cluster.ColdStartStateProvider. The file coldstart.go of package membership describes the steps
// of each peer.
//
// The keys come from the Keepers, or from shares that people give to this peer while it waits. They
// stay in this peer's seal, so the peer has them when the cluster runs.
type ColdStart struct {
	Backup     *Service
	KeyManager *keymanager.Manager
	Peers      []cluster.Peer // peers that will form the cluster

	// conditionalWriteProbed means that the backend was checked for its support of claims. Only the goroutine that
	// calls Read uses it.
	conditionalWriteProbed bool
	conditionalWriteErr    error // error if the backend does not support claims

	mu                  sync.Mutex   // guards what follows
	candidateSealStates []seal.State // states whose shares would open the archive, while this peer waits for them
	lastLoggedMessage   string       // text of the last logged step
}

const restoreLatestAuditTrigger = "setting restore-latest"

// manualRestoreHint tells an operator how to restore manually.
const manualRestoreHint = "to restore manually, stop this peer, restore into another, empty directory with " +
	"'spikectl snapshot restore --archive … --data-dir … --id … --peer-address … --share …', start it there without " +
	"--restore-latest, and add the other peers with 'spikectl cluster join ID HOST:PORT' (docs/recovery.md)"

func coldStartErrorf(format string, a ...any) error {
	return fmt.Errorf("%w: %w", cluster.ErrColdStartPending, fmt.Errorf(format, a...))
}

// LoadInitialState implements cluster.ColdStartStateProvider.
func (c *ColdStart) LoadInitialState(
	ctx context.Context, earlierAttempt *cluster.ColdStartAttempt,
) (cluster.InitialState, error) {
	var none cluster.InitialState
	b := c.Backup
	if err := c.KeyManager.CheckPeerNotSealed(); err != nil {
		return none, coldStartErrorf("%w", err)
	}
	archive, err := b.openArchive()
	if err != nil {
		return none, coldStartErrorf("the archive %s cannot be used: %w", b.RedactedArchiveURL(), err)
	}
	r := ArchiveReadOptions{Archive: archive, Logger: b.log.With("part", "archive")}
	if earlierAttempt != nil {
		r.ClusterID = earlierAttempt.ClusterID
	}
	list, err := c.listArchive(ctx, &r)
	if err != nil {
		return none, err
	}
	// A rehearsal claims nothing, so it competes with no other peers.
	rehearses := b.cfg.IsRestoreRehearsal ||
		earlierAttempt != nil && rehearsal.IsIncarnation(earlierAttempt.Incarnation)
	if !rehearses {
		if err := c.checkConditionalWrites(ctx, archive); err != nil {
			return none, err
		}
		if err := c.checkIncarnationUnclaimed(ctx, archive, list, earlierAttempt); err != nil {
			b.seal.DropKeys() // an earlier attempt may have left keys
			return none, err
		}
	}
	o, err := c.obtainArchiveKeys(ctx, &r)
	if err != nil {
		return none, coldStartErrorf("%w", err)
	}
	if !rehearses {
		if err := c.checkCanStartIncarnation(ctx, archive, o.objects, earlierAttempt); err != nil {
			b.seal.DropKeys()
			return none, err
		}
	}
	a, err := c.loadNewestState(ctx, r, o)
	if err != nil {
		return none, err
	}
	begins, err := a.toInitialState()
	if rehearses {
		begins.Incarnation = rehearsal.IncarnationFor(begins.Incarnation)
	}
	if err == nil && earlierAttempt != nil {
		begins.Incarnation = earlierAttempt.Incarnation
	}
	if err != nil {
		b.seal.DropKeys()
		return none, coldStartErrorf("%w", err)
	}
	c.logVerifiedState(a.report)
	return begins, nil
}

// listArchive lists the archived cluster's objects, and sets r.Cluster.
func (c *ColdStart) listArchive(ctx context.Context, r *ArchiveReadOptions) ([]snapshot.ObjectInfo, error) {
	b := c.Backup
	list, _, err := r.listObjects(ctx)
	switch {
	case errors.Is(err, snapshot.ErrNoKeyring) && len(list) == 0:
		return nil, coldStartErrorf("the archive %s is empty, so there is nothing to restore: "+
			"check its address, and only for a new cluster remove --restore-latest from all peers",
			b.RedactedArchiveURL())
	case errors.Is(err, errMultipleClusters):
		return nil, coldStartErrorf("%w; %s, with --cluster", err, manualRestoreHint)
	case err != nil:
		return nil, coldStartErrorf("the archive %s cannot be read: %w", b.RedactedArchiveURL(), err)
	}
	return list, nil
}

// loadNewestState reads and verifies the newest state in the archive.
func (c *ColdStart) loadNewestState(
	ctx context.Context, r ArchiveReadOptions, o unsealedArchive,
) (*archivedState, error) {
	b := c.Backup
	if c.isNewLogMessage(fmt.Sprintf("reading %x", o.sealState.Cluster.ID)) {
		b.log.Warn("no peer has data; reading and verifying the newest state in the archive",
			"archive", b.RedactedArchiveURL(), "cluster", hex.EncodeToString(o.sealState.Cluster.ID[:]))
	}
	a, err := r.loadStateWithKeys(ctx, o)
	if err != nil {
		// If the backend is only unavailable, keep the keys. Otherwise people would have to give
		// their shares again.
		if !errors.Is(err, snapshot.ErrUnavailable) {
			b.seal.DropKeys()
		}
		if errors.As(err, new(*snapshot.IncarnationForkError)) {
			return nil, coldStartErrorf("%w; %s, with --incarnation of the cluster that the applications used",
				err, manualRestoreHint)
		}
		return nil, coldStartErrorf(
			"the archive %s cannot be restored: %w; %s, with --at or --incarnation of an earlier state",
			b.RedactedArchiveURL(), err, manualRestoreHint)
	}
	return a, nil
}

// logVerifiedState logs the state that will be restored, once for each index.
func (c *ColdStart) logVerifiedState(report ArchiveReport) {
	b := c.Backup
	if c.isNewLogMessage(fmt.Sprintf("read %d", report.Index)) {
		b.log.Warn("verified the newest state in the archive", "incarnation", report.Incarnation, "index", report.Index,
			"snapshot", report.SnapshotHeader.Created.Format(time.RFC3339),
			"newest object", report.NewestObjectTime.Format(time.RFC3339),
			"age", b.now().Sub(report.NewestObjectTime).Round(time.Second), "secrets", report.SecretCount,
			"policies", report.PolicyCount)
		if report.IgnoredObjectsSummary != "" {
			b.log.Warn("the archive has objects that the cluster did not store; they were ignored for the restore",
				"objects", report.IgnoredObjectsSummary)
		}
	}
}

func latestModTime(list []snapshot.ObjectInfo) (t time.Time) {
	for _, i := range list {
		if i.Modified.After(t) {
			t = i.Modified
		}
	}
	return t
}

// checkIncarnationUnclaimed returns an error if other peers have claimed the newest incarnation. It needs no
// keys, so a peer that must not begin does not ask for them.
func (c *ColdStart) checkIncarnationUnclaimed(
	ctx context.Context,
	archive *snapshot.Archive,
	list []snapshot.ObjectInfo,
	earlierAttempt *cluster.ColdStartAttempt,
) error {
	var newest snapshot.ObjectInfo
	for _, i := range list {
		if i.Kind == snapshot.KindIncarnationClaim && i.Incarnation > newest.Incarnation {
			newest = i
		}
	}
	if newest.Name == "" {
		return nil
	}
	claim, err := archive.ReadIncarnationClaim(ctx, newest)
	if err != nil || slices.Equal(claim.InitialPeers, c.formattedPeers()) ||
		earlierAttempt != nil && earlierAttempt.Nonce == claim.Nonce {
		return nil // checkCanStartIncarnation checks it again, with the keys
	}
	// Names above the claimed incarnation may be forged.
	return c.checkCanStartIncarnation(ctx, archive,
		slices.DeleteFunc(slices.Clone(list), func(i snapshot.ObjectInfo) bool {
			return i.Incarnation > newest.Incarnation
		}), earlierAttempt)
}

// checkCanStartIncarnation checks that a new incarnation may follow the last one in the archive.
func (c *ColdStart) checkCanStartIncarnation(
	ctx context.Context,
	archive *snapshot.Archive,
	list []snapshot.ObjectInfo,
	earlierAttempt *cluster.ColdStartAttempt,
) error {
	id := list[0].ClusterID
	highest, last := snapshot.HighestIncarnation(list), snapshot.HighestIncarnationWithSnapshot(list)
	item, claimed := snapshot.FindIncarnationClaim(list, highest)
	var claim snapshot.IncarnationClaim
	if claimed {
		var err error
		if claim, err = archive.ReadIncarnationClaim(ctx, item); err != nil {
			return coldStartErrorf("incarnation %d of cluster %x was claimed, and the claim cannot be read: %w; %s",
				highest, id, err, manualRestoreHint)
		}
	}
	ours := claimed && earlierAttempt != nil && earlierAttempt.Incarnation == highest &&
		earlierAttempt.Nonce == claim.Nonce
	switch {
	case last == 0:
		return coldStartErrorf("the archive %s has no snapshot: check its address; "+
			"only for a new cluster, remove --restore-latest from all peers and configure a different archive",
			c.Backup.RedactedArchiveURL())
	case ours && last < highest, earlierAttempt != nil && highest < earlierAttempt.Incarnation:
		return nil
	case claimed && last < highest:
		return incarnationClaimedError(&snapshot.IncarnationClaimedError{ExistingClaim: claim})
	case earlierAttempt != nil:
		others := "others"
		if claimed {
			others = fmt.Sprintf("%s of the peers %s", claim.ClaimantPeerID, strings.Join(claim.InitialPeers, ","))
		}
		return coldStartErrorf("this peer began to restore incarnation %d of cluster %x, but the archive has moved "+
			"on to incarnation %d, which %s started: %s", earlierAttempt.Incarnation, id, highest, others,
			abandonRestoreHint)
	case last < highest:
		return coldStartErrorf("incarnation %d of cluster %x was started but has no snapshot in the archive, so it "+
			"may still be running somewhere; %s", highest, id, manualRestoreHint)
	case claimed && !slices.Equal(claim.InitialPeers, c.formattedPeers()):
		return coldStartErrorf("incarnation %d of cluster %x belongs to the peers %s since %s, so this peer will not "+
			"restore it automatically. If those peers will never come back, %s", highest, id,
			strings.Join(claim.InitialPeers, ", "), claim.ClaimedAt.Format(time.RFC3339), manualRestoreHint)
	}
	return nil
}

// checkConditionalWrites checks once whether the backend supports exclusive claims, so that only one peer can begin an
// incarnation.
func (c *ColdStart) checkConditionalWrites(ctx context.Context, archive *snapshot.Archive) error {
	if !c.conditionalWriteProbed {
		err := archive.CheckClaimSupport(ctx)
		if err != nil && !errors.Is(err, snapshot.ErrNoConditionalPut) {
			return coldStartErrorf("failed to check whether the archive backend supports conditional writes: %w", err)
		}
		c.conditionalWriteProbed, c.conditionalWriteErr = true, err
	}
	if c.conditionalWriteErr != nil {
		return coldStartErrorf("%w; %s", c.conditionalWriteErr, manualRestoreHint)
	}
	return nil
}

const abandonRestoreHint = "to abandon that restore, start this peer with another, empty --data-dir"

func incarnationClaimedError(e *snapshot.IncarnationClaimedError) error {
	return coldStartErrorf("%w, and nothing was uploaded since. If those peers are running, they own the cluster; "+
		"if they will never come back, remove the object v1/%x/%020d/claim from the archive (from each of its "+
		"backends) and start this peer with another, empty --data-dir, or else %s",
		e, e.ExistingClaim.ClusterID, e.ExistingClaim.Incarnation, manualRestoreHint)
}

func (c *ColdStart) formattedPeers() (list []string) { return formatPeers(c.Peers) }

func formatPeers(peers []cluster.Peer) (list []string) {
	for _, p := range peers {
		list = append(list, p.ID+"="+p.Address)
	}
	slices.Sort(list)
	return list
}

// obtainArchiveKeys gets the keys for the archive: from this peer's memory, from the Keepers, or from the
// given shares.
func (c *ColdStart) obtainArchiveKeys(ctx context.Context, r *ArchiveReadOptions) (unsealedArchive, error) {
	var tried []seal.State
	o, err := r.openNewestKeyring(ctx, c.Backup.seal, func(st seal.State) error {
		tried = append(tried, st)
		ctx, cancel := context.WithTimeout(ctx, loopStepTimeout)
		defer cancel()
		return c.KeyManager.UnsealFromArchive(ctx, st)
	})
	if err == nil {
		tried = nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.candidateSealStates = tried
	return o, err
}

// SubmitRecoveryShare accepts a recovery share while this peer waits for the keys for the archive.
func (c *ColdStart) SubmitRecoveryShare(share types.SubmitShareRequest) (types.SubmitShareResponse, error) {
	c.mu.Lock()
	waits := c.candidateSealStates
	c.mu.Unlock()
	if len(waits) == 0 {
		first := slices.MinFunc(c.Peers, func(a, b cluster.Peer) int { return strings.Compare(a.ID, b.ID) })
		return types.SubmitShareResponse{}, secret.Errorf(secret.CodeUnavailable,
			"this peer is not waiting for recovery shares: the peer with the lowest id (%s) restores the cluster "+
				"from the archive, and its status says what it waits for", first.ID)
	}
	// A writer to the archive can add keyrings of other share sets. The share tells which one is
	// meant.
	fits := func(st seal.State) bool {
		set := st.CommittedShareSet
		return share.Index >= 1 && share.Index <= len(set.ShareFingerprints) &&
			set.ShareFingerprints[share.Index-1] == seal.ShareFingerprint(set.ID, share.Index, share.Share)
	}
	return c.KeyManager.CollectColdStartShare(waits[max(slices.IndexFunc(waits, fits), 0)], share)
}

// ClaimIncarnation implements cluster.ColdStartStateProvider.
func (c *ColdStart) ClaimIncarnation(ctx context.Context, a cluster.ColdStartAttempt) error {
	if rehearsal.IsIncarnation(a.Incarnation) {
		detail := fmt.Sprintf("cluster %x, incarnation %d, a rehearsal", a.ClusterID, a.Incarnation)
		return c.runAudited("cluster.restore", detail, func() error { return nil })
	}
	archive, err := c.Backup.openArchive()
	if err == nil {
		err = c.runAudited("cluster.restore",
			fmt.Sprintf("cluster %x, incarnation %d", a.ClusterID, a.Incarnation), func() error {
				return archive.ClaimIncarnation(ctx, snapshot.IncarnationClaim{
					ClusterID:      a.ClusterID,
					Incarnation:    a.Incarnation,
					Nonce:          a.Nonce,
					ClaimantPeerID: c.Backup.cfg.PeerID,
					InitialPeers:   formatPeers(a.Peers),
					ClaimedAt:      c.Backup.now(),
				})
			})
	}
	if err == nil {
		return nil
	}
	var other *snapshot.IncarnationClaimedError
	if errors.As(err, &other) {
		c.Backup.seal.DropKeys()
		return incarnationClaimedError(other)
	}
	return coldStartErrorf("failed to claim incarnation %d in the archive, retrying: %w", a.Incarnation, err)
}

// runAudited runs act, and records it as caused by the setting restore-latest.
func (c *ColdStart) runAudited(op, detail string, action func() error) error {
	return c.Backup.auditor.RunSystemOp("restore-latest", op, restoreLatestAuditTrigger, detail, action)
}

// isNewLogMessage reports whether text differs from the last logged step, and remembers it.
func (c *ColdStart) isNewLogMessage(text string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	news := c.lastLoggedMessage != text
	c.lastLoggedMessage = text
	return news
}
