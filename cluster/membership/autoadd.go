package membership

import (
	"context"
	"errors"
	"fmt"
	"path"
	"slices"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/internal/failpoint"
)

// This file adds and promotes peers because of a setting, without an operator.
//
// After a cold start, the peer that began the cluster adds the others. Its marker lists those
// that it still has to add, and those that it still has to promote. So it does both only once.
//
// With Config.AutoJoinIDPattern, the leader adds an empty peer when that peer asks whether it is a member. The
// new peer lists itself in its own marker, and promotes itself once it has caught up. It does so only
// once, so a peer that an operator demotes later stays a learner.

// Settings that cause changes of the members, for Config.AutoAddPeer.
const (
	settingRestoreLatest = "restore-latest"
	settingAutoJoin      = "auto-join"
)

// canAutoJoin reports whether the peer id may join without an operator.
func (ms *Manager) canAutoJoin(id string) bool {
	fits, _ := path.Match(ms.cfg.AutoJoinIDPattern, id)
	return fits
}

// autoAddLearner adds the peer that asks with req as a learner, if the peer is empty and may join alone.
// After an error, the peer asks again.
func (ms *Manager) autoAddLearner(ctx context.Context, req *peerpb.AdmitRequest) {
	if req.GetScope() != nil || !ms.canAutoJoin(req.GetId()) {
		return
	}
	if done, err := checkAddMember(ms.log.Configuration(), req.GetId(), req.GetAddress()); done || err != nil {
		return
	}
	if err := ms.cfg.AutoAddPeer(ctx, settingAutoJoin, req.GetId(), req.GetAddress()); err != nil {
		ms.cfg.Logger.Warn("failed to add a new peer automatically; the peer will retry",
			"id", req.GetId(), "error", err)
	}
}

// autoAddPeers adds the awaited peers as learners, and promotes the peers that are to be promoted. A peer
// with a vote leaves the list. After an interruption autoAddPeers continues, whichever peer leads. A peer
// that autoAddPeers added and an operator removed stays out.
func (ms *Manager) autoAddPeers(ctx context.Context) (done bool, err error) {
	failpoint.Hit(failpoint.BeforeColdStartAddsPeers)
	for _, p := range ms.dataDirMarker.Load().GetAwaited() {
		if _, member := ms.suffrage(p.GetId()); !member {
			if failed := ms.cfg.AutoAddPeer(ctx, settingRestoreLatest, p.GetId(), p.GetAddress()); failed != nil {
				err = errors.Join(err, fmt.Errorf("failed to add peer %s: %w", p.GetId(), failed))
				continue
			}
		}
		err = errors.Join(err, ms.updateDataDirMarker(func(m *peerpb.Marker) {
			m.Awaited, m.Learning = withoutMember(m.Awaited, p), append(m.Learning, p)
		}))
	}
	for _, p := range ms.dataDirMarker.Load().GetLearning() {
		setting := settingRestoreLatest
		voter, member := ms.suffrage(p.GetId())
		if p.GetId() == ms.cfg.ID {
			// This peer may still lack the configuration that made it a learner, so it asks the leader.
			setting, voter, member = settingAutoJoin, false, true
		}
		if member && !voter {
			failed := ms.cfg.AutoAddPeer(ctx, setting, p.GetId(), "")
			if failed != nil && !errors.Is(failed, ErrNotCaughtUp) {
				err = errors.Join(err, fmt.Errorf("failed to promote peer %s: %w", p.GetId(), failed))
			}
			if failed != nil {
				continue
			}
		}
		err = errors.Join(err, ms.updateDataDirMarker(func(m *peerpb.Marker) {
			m.Learning = withoutMember(m.Learning, p)
		}))
	}
	return !hasPendingAutoAdds(ms.dataDirMarker.Load()), err
}

func hasPendingAutoAdds(m *peerpb.Marker) bool {
	return len(m.GetAwaited()) > 0 || len(m.GetLearning()) > 0
}

// updateDataDirMarker durably changes the lists of peers that this peer has to add or promote.
func (ms *Manager) updateDataDirMarker(change func(*peerpb.Marker)) error {
	ms.formationMu.Lock()
	defer ms.formationMu.Unlock()
	m := proto.Clone(ms.dataDirMarker.Load()).(*peerpb.Marker)
	change(m)
	return ms.saveDataDirMarker(m, m.GetPhase())
}

func withoutMember(list []*peerpb.Member, p *peerpb.Member) []*peerpb.Member {
	return slices.DeleteFunc(list, func(m *peerpb.Member) bool { return m.GetId() == p.GetId() })
}

// suffrage reports whether the peer id is a member, and whether it votes, in the configuration that
// this peer knows.
func (ms *Manager) suffrage(id string) (voter, member bool) {
	s, ok := findServer(ms.log.Configuration(), id)
	return ok && s.Suffrage == raft.Voter, ok
}
