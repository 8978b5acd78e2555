package backup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/snapshot"
)

// runLogShipper copies the committed log into the archive, while this peer leads and has keys. The next
// leader continues from the archived part. For a short time two leaders may ship, which does no
// harm.
func (b *Service) runLogShipper() {
	commits := snapshot.NewCommitTracker(b.cfg.RaftLog.AppliedIndex, b.now)
	go commits.Run(b.ctx)
	said := ""
	for wait.Sleep(b.ctx, time.Second/4) {
		if !b.replica.IsLeader() || b.auditor.Sealed() {
			continue
		}
		s, err := b.newShipper(commits)
		if err != nil {
			if said != err.Error() {
				said = err.Error()
				b.log.Error("the archive cannot be used; client writes continue, but are not backed up", "error", err)
			}
			continue
		}
		b.log.Info("started uploading the Raft log to the archive", "archive", b.RedactedArchiveURL())
		ctx, cancel := context.WithCancel(b.ctx)
		b.shipper.Store(s)
		done := make(chan struct{})
		go func() {
			defer close(done)
			s.Run(ctx)
		}()
		for b.replica.IsLeader() && !b.auditor.Sealed() && wait.Sleep(b.ctx, time.Second/4) {
		}
		cancel()
		<-done
		b.shipper.Store(nil)
		b.log.Info("stopped uploading the Raft log to the archive", "shipped", s.Status().ShippedIndex)
	}
}

// ArchiveStatus returns the state of shipping, or nil without an archive.
func (b *Service) ArchiveStatus() *types.ArchiveStatus {
	s := b.shipper.Load()
	switch {
	case b.cfg.ArchiveURL == "":
		return nil
	case b.isRehearsal():
		return &types.ArchiveStatus{Location: b.RedactedArchiveURL(), Rehearsal: true}
	case s == nil:
		return &types.ArchiveStatus{Location: b.RedactedArchiveURL(), Audit: b.auditArchiveStatus.Load()}
	}
	st := s.Status()
	var higher uint64
	if found := b.newerIncarnation.Load(); found != nil {
		higher = found.number
	}
	return &types.ArchiveStatus{
		SnapshotIntervalSeconds: s.SnapshotInterval().Seconds(),
		LastPrune:               b.lastPruneResult.Load(),
		IsShipping:              true,
		Location:                b.RedactedArchiveURL(),
		ShippedIndex:            st.ShippedIndex,
		LagSeconds:              st.OldestUnshippedAge.Seconds(),
		SnapshotIndex:           st.NewestSnapshot.LastIndex,
		SnapshotTime:            st.NewestSnapshot.Modified,
		Error:                   st.Error,
		LastSuccess:             st.LastSuccess,
		Audit:                   b.auditArchiveStatus.Load(),
		IgnoredObjects:          st.TamperFindings.String(),
		IndexBeforeTruncation:   st.IndexBeforeTruncation,
		AnomalyFirstSeen:        st.TamperingFirstSeenAt,
		Backends:                b.archiveBackends.status(),
		SupersededByIncarnation: higher,
	}
}

// The alarms of the peer that ships. They end when a later look at the archive finds nothing.
const (
	// AlarmForeignObjects is on while the archive has objects that the cluster did not store.
	AlarmForeignObjects = "archive-foreign"
	// AlarmArchiveTruncated is on when objects that had been stored are missing at the end of the archive.
	AlarmArchiveTruncated = "archive-cut"
)

// Alarms returns what this peer, while it ships, has found wrong in the archive.
func (b *Service) Alarms() (alarms []types.Alarm) {
	a := b.ArchiveStatus()
	if a == nil {
		return nil
	}
	if a.IgnoredObjects != "" {
		alarms = append(alarms, types.Alarm{
			Kind:  AlarmForeignObjects,
			Since: a.AnomalyFirstSeen,
			Detail: "the archive has objects that this cluster did not store: " + a.IgnoredObjects +
				". They are ignored. Find out what else can write there, and change its credentials",
		})
	}
	if a.IndexBeforeTruncation > 0 {
		alarms = append(alarms, types.Alarm{
			Kind:  AlarmArchiveTruncated,
			Since: a.AnomalyFirstSeen,
			Detail: fmt.Sprintf("the archive was complete up to index %d, and its end is missing now. "+
				"This peer uploads again what it still has. "+
				"Find out what can delete there, and protect the bucket with object lock", a.IndexBeforeTruncation),
		})
	}
	if a.SupersededByIncarnation != 0 {
		alarms = append(alarms, b.supersededAlarm(a))
	}
	if late := laggingBackends(a.Backends); len(late) > 0 {
		alarms = append(alarms, backendLagAlarm(late))
	}
	return alarms
}

// shippedIndexPollInterval is the time between two questions how far the leader has shipped.
const shippedIndexPollInterval = 5 * time.Second

// runShippedIndexTracker remembers how far the leader has shipped. If this peer leads next, it can tell whether the
// end of the archive is missing.
func (b *Service) runShippedIndexTracker() {
	for wait.Sleep(b.ctx, shippedIndexPollInterval) {
		if b.replica.IsLeader() {
			continue
		}
		if _, a := b.cfg.LeaderArchiveStatus(); a != nil && a.IsShipping &&
			a.ShippedIndex > b.leaderShippedIndex.Load() {
			b.leaderShippedIndex.Store(a.ShippedIndex)
		}
	}
}

// knownShippedIndex returns an index up to which the archive of this incarnation was complete once.
func (b *Service) knownShippedIndex(incarnation uint64) uint64 {
	known := b.leaderShippedIndex.Load()
	if d := fsm.LastGoodRestoreDrill(b.replica.View().RestoreDrills()); d != nil && d.Incarnation == incarnation {
		known = max(known, d.Last)
	}
	return known
}

func (b *Service) newShipper(commits *snapshot.CommitTracker) (*snapshot.Shipper, error) {
	id, incarnation, ok := b.cfg.RaftLog.Identity()
	if !ok {
		return nil, errors.New("the cluster has not formed yet")
	}
	archive, err := b.openArchive()
	if err != nil {
		return nil, err
	}
	return snapshot.NewShipper(snapshot.ShipperConfig{
		Archive:                  archive,
		Source:                   shipperSource{b},
		CommitTracker:            commits,
		Cipher:                   sealCipher{b.seal},
		ClusterID:                id,
		Incarnation:              incarnation,
		PeerID:                   b.cfg.PeerID,
		SnapshotInterval:         b.cfg.SnapshotInterval,
		SnapshotIntervalOverride: b.snapshotInterval,
		KnownShippedIndex:        func() uint64 { return b.knownShippedIndex(incarnation) },
		Logger:                   b.log.With("part", "archive"),
		Now:                      b.now,
		IsClusterTimeKnown:       b.cfg.IsClusterTimeKnown,
	}), nil
}

// Changed implements fsm.Observer. It wakes the shipper while a restore is staged, because a
// restore writes more in a second than the shipper copies in its normal rhythm.
func (b *Service) Changed(d fsm.Delta) {
	// Wake it at the beginning, to save the state that the restore will replace, and then every 2
	// MiB. Small segments cost as much as large ones.
	if st, staged := d.View.StagedRestore(); staged && st.NextSequence%8 == 1 {
		if s := b.shipper.Load(); s != nil {
			s.Wake()
		}
	}
}
