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

// runShip copies the committed log into the archive, while this peer leads and has keys. The next
// leader continues from the archived part. For a short time two leaders may ship, which does no
// harm.
func (b *Backup) runShip() {
	commits := snapshot.NewCommits(b.cfg.Log.Applied, b.now)
	go commits.Run(b.life)
	said := ""
	for wait.Sleep(b.life, time.Second/4) {
		if !b.replica.Leads() || b.door.Sealed() {
			continue
		}
		s, err := b.newShipper(commits)
		if err != nil {
			if said != err.Error() {
				said = err.Error()
				b.log.Error("the archive cannot be used; writes go on without it", "error", err)
			}
			continue
		}
		b.log.Info("this peer ships the log into the archive", "archive", b.Name())
		ctx, cancel := context.WithCancel(b.life)
		b.shipper.Store(s)
		done := make(chan struct{})
		go func() {
			defer close(done)
			s.Run(ctx)
		}()
		for b.replica.Leads() && !b.door.Sealed() && wait.Sleep(b.life, time.Second/4) {
		}
		cancel()
		<-done
		b.shipper.Store(nil)
		b.log.Info("this peer does not ship the log any more", "shipped", s.Status().Shipped)
	}
}

// Status returns the state of shipping, or nil without an archive.
func (b *Backup) Status() *types.ArchiveStatus {
	s := b.shipper.Load()
	switch {
	case b.cfg.Archive == "":
		return nil
	case b.isRehearsal():
		return &types.ArchiveStatus{Location: b.Name(), Rehearsal: true}
	case s == nil:
		return &types.ArchiveStatus{Location: b.Name(), Audit: b.audit.Load()}
	}
	st := s.Status()
	var higher uint64
	if found := b.superseded.Load(); found != nil {
		higher = found.by
	}
	return &types.ArchiveStatus{SnapshotSeconds: s.Interval().Seconds(), Pruned: b.pruned.Load(), Active: true, Location: b.Name(), Shipped: st.Shipped, BehindSeconds: st.Behind.Seconds(),
		Snapshot: st.Snapshot.Last, SnapshotTime: st.Snapshot.Modified, Error: st.Error, Since: st.Since, Audit: b.audit.Load(),
		Ignored: st.Findings.String(), Cut: st.Cut, Found: st.Found, Stores: b.several.status(), SupersededBy: higher}
}

// The alarms of the peer that ships. They end when a later look at the archive finds nothing.
const (
	// AlarmForeign is on while the archive has objects that the cluster did not store.
	AlarmForeign = "archive-foreign"
	// AlarmCut is on when objects that had been stored are missing at the end of the archive.
	AlarmCut = "archive-cut"
)

// Alarms returns what this peer, while it ships, has found wrong in the archive.
func (b *Backup) Alarms() (alarms []types.Alarm) {
	a := b.Status()
	if a == nil {
		return nil
	}
	if a.Ignored != "" {
		alarms = append(alarms, types.Alarm{Kind: AlarmForeign, Since: a.Found, Detail: "the archive has objects that this cluster did not store: " + a.Ignored +
			". They are ignored. Find out what else can write there, and change its credentials"})
	}
	if a.Cut > 0 {
		alarms = append(alarms, types.Alarm{Kind: AlarmCut, Since: a.Found, Detail: fmt.Sprintf("the archive was complete up to index %d, and its end is missing now. What this peer still has is stored again. "+
			"Find out what can delete there, and protect the bucket with object lock", a.Cut)})
	}
	if a.SupersededBy != 0 {
		alarms = append(alarms, b.supersededAlarm(a))
	}
	if late := lagging(a.Stores); len(late) > 0 {
		alarms = append(alarms, storeAlarm(late))
	}
	return alarms
}

// knownEvery is the time between two questions how far the leader has shipped.
const knownEvery = 5 * time.Second

// runKnown remembers how far the leader has shipped. If this peer leads next, it can tell whether the
// end of the archive is missing.
func (b *Backup) runKnown() {
	for wait.Sleep(b.life, knownEvery) {
		if b.replica.Leads() {
			continue
		}
		if _, a := b.cfg.Leader(); a != nil && a.Active && a.Shipped > b.shipped.Load() {
			b.shipped.Store(a.Shipped)
		}
	}
}

// known returns an index up to which the archive of this incarnation was complete once.
func (b *Backup) known(incarnation uint64) uint64 {
	known := b.shipped.Load()
	if d := fsm.LastGoodDrill(b.replica.View().Drills()); d != nil && d.Incarnation == incarnation {
		known = max(known, d.Last)
	}
	return known
}

func (b *Backup) newShipper(commits *snapshot.Commits) (*snapshot.Shipper, error) {
	id, incarnation, ok := b.cfg.Log.Identity()
	if !ok {
		return nil, errors.New("the cluster has not formed yet")
	}
	archive, err := b.open()
	if err != nil {
		return nil, err
	}
	return snapshot.NewShipper(snapshot.ShipperConfig{Archive: archive, Source: source{b}, Commits: commits, Cipher: cipher{b.seal},
		Cluster: id, Incarnation: incarnation, Peer: b.cfg.ID, SnapshotEvery: b.cfg.SnapshotEvery, Interval: b.snapshotEvery,
		Known: func() uint64 { return b.known(incarnation) }, Logger: b.log.With("part", "archive"), Now: b.now,
		IsTimeKnown: b.cfg.IsTimeKnown}), nil
}

// Changed implements fsm.Observer. It wakes the shipper while a restore is staged, because a
// restore writes more in a second than the shipper copies in its normal rhythm.
func (b *Backup) Changed(d fsm.Delta) {
	// Wake it at the beginning, to save the state that the restore will replace, and then every 2
	// MiB. Small segments cost as much as large ones.
	if st, staged := d.View.Staged(); staged && st.Next%8 == 1 {
		if s := b.shipper.Load(); s != nil {
			s.Wake()
		}
	}
}
