package membership

import (
	"context"
	"slices"
	"sync"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
)

// This file decides which peers count as members. The Raft library believes every sender, so this
// decision is all that keeps another Nexus identity from writing the log.
//
// Normally the newest configuration in this peer's log decides. But that log can be old: it may lack
// the leader, or still list a peer that was removed. So a peer asks the voters that it knows for their
// members. It does so at its start, before it exchanges a message of Raft, and whenever it has no
// leader. Only answers from logs that are newer than its own count:
//
//  1. A peer that one of these answers lacks is no member.
//  2. An unknown peer that all of them list is a member, if their senders are a majority with this peer.
//  3. If too few voters answer for that, the peers in Config.JoinPeers are asked, and need no majority.
//
// The result holds until this peer's log is as new as the answers. A sender that lies can keep this peer
// out, but it cannot bring a peer in while an honest one answers.

// LogPosition is the end of a log.
type LogPosition struct{ Term, Index uint64 }

// isAfter reports whether p is the end of a newer log than q, by the rule of Raft's elections
// (section 5.4.1 of the Raft paper).
func (p LogPosition) isAfter(other LogPosition) bool {
	return p.Term > other.Term || p.Term == other.Term && p.Index > other.Index
}

func (p LogPosition) toProto() *peerpb.Position {
	return &peerpb.Position{Term: p.Term, Index: p.Index}
}

func positionFromProto(p *peerpb.Position) LogPosition { return LogPosition{p.GetTerm(), p.GetIndex()} }

// reportedMemberList is a list of members, and the end of the log that has them.
type reportedMemberList struct {
	raft.Configuration
	logPosition LogPosition
}

// IsMember reports whether the peer id counts as a member now.
func (ms *Manager) IsMember(id string) bool {
	_, ok := findServer(ms.effectiveMembers(), id)
	return ok
}

// IsMemberListVerified reports whether this peer has compared its members with the other voters since its start.
// It must exchange no message of Raft before.
func (ms *Manager) IsMemberListVerified() bool { return !ms.memberListUnverified.Load() }

// effectiveMembers returns the peers that count as members now.
func (ms *Manager) effectiveMembers() raft.Configuration {
	if v := ms.peerReportedMembers.Load(); v != nil {
		if v.logPosition.isAfter(ms.log.LastPosition()) {
			return v.Configuration
		}
		ms.peerReportedMembers.CompareAndSwap(v, nil)
	}
	return ms.locallyKnownMembers()
}

// locallyKnownMembers returns the members by this peer's own data. A peer that joined replays old configurations, so
// the list that it got at joining counts until it has caught up. A peer without data has only its settings.
func (ms *Manager) locallyKnownMembers() raft.Configuration {
	m := ms.dataDirMarker.Load()
	if m.GetJoined() && !ms.hasReachedJoinPosition.Load() {
		if positionFromProto(m.GetJoinedAt()).isAfter(ms.log.LastPosition()) {
			return configurationFromProto(m.GetPeers())
		}
		ms.hasReachedJoinPosition.Store(true)
	}
	if conf := ms.log.Configuration(); len(conf.Servers) > 0 {
		return conf
	}
	conf := configurationFromProto(m.GetPeers())
	for _, p := range slices.Concat(ms.cfg.InitialVoters, ms.cfg.JoinPeers) {
		conf.Servers = append(conf.Servers, newVoter(p.ID, p.Address))
	}
	return conf
}

// withoutFormerMembers returns the peers of a setting, without those that this peer knows to have left. Settings
// are seldom cleaned up after a removal.
func (ms *Manager) withoutFormerMembers(peers []Peer) (servers []raft.Server) {
	m, known := ms.dataDirMarker.Load(), ms.locallyKnownMembers()
	once := configurationFromProto(slices.Concat(m.GetPeers(), m.GetSuperseded()))
	for _, p := range peers {
		_, is := findServer(known, p.ID)
		if _, was := findServer(once, p.ID); is || !was {
			servers = append(servers, newVoter(p.ID, p.Address))
		}
	}
	return servers
}

// refreshReportedMembers asks other peers for their members, and reports whether one of them answered. It takes at
// most two election timeouts.
func (ms *Manager) refreshReportedMembers() (anyPeerAnswered bool) {
	known := ms.locallyKnownMembers()
	voters := slices.DeleteFunc(slices.Clone(known.Servers), func(s raft.Server) bool {
		return s.Suffrage != raft.Voter
	})
	ids := ms.otherIDs(voters)
	// The number of other voters that make a majority, with this peer if it votes.
	need := len(voters)/2 + 1 - (len(voters) - len(ids))
	answers := ms.fetchReportedMembers(ids)
	if len(answers) < max(need, 1) {
		if named := ms.fetchReportedMembers(ms.otherIDs(ms.withoutFormerMembers(ms.cfg.JoinPeers))); len(named) > 0 {
			answers, need = append(answers, named...), 0
		}
	}
	// A peer that follows a new leader must not forget it because no other peer answers.
	if len(answers) > 0 || ms.log.LeaderID() == "" {
		ms.peerReportedMembers.Store(mergeReportedMembers(reportedMemberList{known, ms.log.LastPosition()}, answers,
			need))
	}
	return len(answers) > 0
}

// mergeReportedMembers returns the members on which all answers that are newer than own agree, or nil if none is newer.
// With fewer than need such answers, the result has no member that own lacks.
func mergeReportedMembers(own reportedMemberList, answers []reportedMemberList, answersNeeded int) *reportedMemberList {
	newer := slices.DeleteFunc(answers, func(a reportedMemberList) bool {
		return !a.logPosition.isAfter(own.logPosition)
	})
	if len(newer) == 0 {
		return nil
	}
	if len(newer) < answersNeeded {
		newer = append(newer, own)
	}
	merged := newer[0]
	for _, a := range newer[1:] {
		merged.Servers = slices.DeleteFunc(merged.Servers, func(s raft.Server) bool {
			_, listed := findServer(a.Configuration, string(s.ID))
			return !listed
		})
		if a.logPosition.isAfter(merged.logPosition) {
			merged.logPosition = a.logPosition
		}
	}
	return &merged
}

// fetchReportedMembers asks the given peers at once, and returns the answers that come within an election timeout.
func (ms *Manager) fetchReportedMembers(ids []string) (answers []reportedMemberList) {
	ctx, cancel := context.WithTimeout(ms.ctx, ms.cfg.ElectionTimeout)
	defer cancel()
	var mu sync.Mutex // guards answers
	var wait sync.WaitGroup
	for _, id := range ids {
		wait.Go(func() {
			conn, err := ms.mux.ControlConn(id)
			if err != nil {
				return
			}
			resp, err := peerpb.NewPeerClient(conn).Members(ctx, &peerpb.MembersRequest{Scope: ms.ClusterScope()})
			if err != nil || len(resp.GetMembers()) > MaxMembers {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			answers = append(answers, reportedMemberList{
				configurationFromProto(resp.GetMembers()), positionFromProto(resp.GetPosition()),
			})
		})
	}
	wait.Wait()
	return answers
}

// Members answers a member that asks for the members. The answer comes from this peer's own data, never
// from what other peers have told it.
func (ms *Manager) Members(_ context.Context, req *peerpb.MembersRequest) (*peerpb.MembersResponse, error) {
	if !ms.isRaftRunning.Load() || ms.wasRemoved.Load() || !ms.IsOwnCluster(req.GetScope()) {
		return nil, status.Errorf(codes.FailedPrecondition,
			"peer %s has not joined, was removed, or is in another cluster",
			ms.cfg.ID)
	}
	position := ms.log.LastPosition() // before the members, which are then not older
	return &peerpb.MembersResponse{Members: membersToProto(ms.locallyKnownMembers()), Position: position.toProto()}, nil
}

func membersToProto(c raft.Configuration) (list []*peerpb.Member) {
	for _, s := range c.Servers {
		list = append(list, &peerpb.Member{
			Id:      string(s.ID),
			Address: string(s.Address),
			Learner: s.Suffrage != raft.Voter,
		})
	}
	return list
}

func configurationFromProto(list []*peerpb.Member) (c raft.Configuration) {
	for _, m := range list {
		s := newVoter(m.GetId(), m.GetAddress())
		if m.GetLearner() {
			s.Suffrage = raft.Nonvoter
		}
		c.Servers = append(c.Servers, s)
	}
	return c
}
