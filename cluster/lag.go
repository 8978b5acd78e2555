package cluster

import (
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/transport"
)

// lagTracker finds followers that cannot keep up. Such a follower answers this leader, but has lacked
// entries for longer than Timing.FollowerLagAlarmDelay that were committed before that time.
//
// The cluster can serve without these followers, but each of them counts as a voter. When another
// voter fails, writes wait until the follower has caught up. Only the watchdog's goroutine uses
// this type.
type lagTracker struct {
	followers map[raft.ServerID]*followerProgress
}

type followerProgress struct {
	catchUpTargetIndex   uint64 // commit index when ticks was 0
	ticksBehind          int
	heartbeatsAtLagStart uint64 // heartbeats that the follower had answered when ticks was 0
}

// update counts one tick. It returns the followers that have been behind for more than bound ticks.
func (l *lagTracker) update(
	conf raft.Configuration,
	self string,
	commit uint64,
	maxTicksBehind int,
	statsOf func(raft.ServerID) *transport.FollowerStats,
) (laggingIDs []string) {
	now := make(map[raft.ServerID]*followerProgress, len(conf.Servers))
	for _, s := range conf.Servers {
		if string(s.ID) == self {
			continue
		}
		c, f := statsOf(s.ID), l.followers[s.ID]
		if f == nil || c.MatchIndex.Load() >= f.catchUpTargetIndex {
			f = &followerProgress{catchUpTargetIndex: commit, heartbeatsAtLagStart: c.HeartbeatResponses.Load()}
		}
		if f.ticksBehind++; f.ticksBehind > maxTicksBehind && c.HeartbeatResponses.Load() > f.heartbeatsAtLagStart {
			laggingIDs = append(laggingIDs, string(s.ID))
		}
		now[s.ID] = f
	}
	l.followers = now
	slices.Sort(laggingIDs)
	return laggingIDs
}

// checkFollowerLag raises or clears this leader's alarm about followers that are behind.
func (w *watchdog) checkFollowerLag(r *raft.Raft) {
	n := w.node
	if r.State() != raft.Leader {
		w.lagTracker = lagTracker{}
		n.alarms.Clear(alarm.PeerBehind)
		return
	}
	behind := w.lagTracker.update(r.GetConfiguration().Configuration(), n.cfg.ID, r.CommitIndex(),
		w.toTicks(n.cfg.Timing.FollowerLagAlarmDelay), n.transport.FollowerStats)
	if len(behind) == 0 {
		n.alarms.Clear(alarm.PeerBehind)
		return
	}
	n.alarms.Raise(alarm.PeerBehind,
		fmt.Sprintf("follower %s is lagging: it responds, but still lacks entries that were committed %v ago. "+
			"If another peer fails now, writes may block. "+
			"Check its network and disk; until it has caught up, reduce the write load and do not stop another peer",
			strings.Join(behind, ", "), n.cfg.Timing.FollowerLagAlarmDelay))
}
