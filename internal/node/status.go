package node

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/keymanager"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

const (
	rpcStatus = "node.status"
	// alarmMemoryNotLocked means that the system may swap out the memory that holds keys.
	alarmMemoryNotLocked = "memory-not-locked"
	// alarmDevelopmentAuthority means that any program on this machine may get any identity.
	alarmDevelopmentAuthority = "development-authority"
	// alarmIdentityLost means that clients and peers refuse this peer, or will soon.
	alarmIdentityLost = "identity-lost"
)

// Health returns the state of this peer, from memory.
func (n *Node) Health() types.Health {
	status := n.cluster.Status()
	view := n.replica.View()
	removed := status.State == cluster.StateRemoved
	draining, _ := n.DrainState()
	return types.Health{
		Peer:        n.cfg.ID,
		Removed:     removed,
		Draining:    draining,
		Rehearsal:   rehearsal.IsIncarnation(status.Incarnation),
		Formed:      status.Formed,
		Synced:      n.replica.HasSyncedWithQuorum(),
		Initialized: view.Seal().Committed != nil,
		Sealed:      n.store.Sealed() || removed,
		Leader:      status.State == cluster.StateLeader,
		LeaderKnown: status.Leader != "",
		Version:     version.Release,
	}
}

// Status returns the status of all peers and Keepers. A peer that does not answer within a
// second is shown as unreachable.
func (n *Node) Status(ctx context.Context) types.Status {
	asked := ctx
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	// Wait for the newest state. Without a quorum, the current state of this peer must do.
	round, done := context.WithTimeout(ctx, time.Second)
	_, outdated := n.cluster.WaitRead(round)
	done()
	status := n.cluster.Status()
	if !slices.ContainsFunc(status.Members, func(m cluster.Member) bool { return m.ID == n.cfg.ID }) {
		status.Members = append(status.Members, cluster.Member{ID: n.cfg.ID}) // removed, or not admitted yet
	}
	view := n.replica.View()
	st := replica.SealState(view)
	size, limit := view.SizeBytes()
	out := types.Status{
		RespondingPeer:       n.cfg.ID,
		Stale:                outdated != nil,
		Incarnation:          status.Incarnation,
		Leader:               status.Leader,
		Term:                 status.Term,
		FormatLevel:          view.FormatLevel(),
		Initialized:          st.CommittedShareSet != nil,
		Sealed:               st.Sealed,
		Secrets:              view.SecretCount(),
		Policies:             view.PolicyCount(),
		StateBytes:           size,
		StateLimitBytes:      limit,
		Quotas:               len(view.Quotas()),
		FullestQuotaFraction: view.FullestQuotaFraction(),
		Keepers:              []types.KeeperStatus{},
	}
	if status.Formed {
		out.ClusterID = hex.EncodeToString(status.ClusterID[:])
	}
	if st.CommittedShareSet != nil {
		out.Shares, out.Threshold = st.CommittedShareSet.ShareCount, st.CommittedShareSet.Threshold
	}
	var wg sync.WaitGroup
	wg.Go(func() { out.Peers = n.fetchPeerStatuses(status.Members) })
	wg.Go(func() { out.Keepers, out.Alarms = n.keyManager.KeeperStatus(asked) })
	var lost []types.Alarm
	// otherwise it restores the archive
	if st.CommittedShareSet == nil && (status.Formed || !n.cfg.Archive.RestoreLatestIfEmpty) {
		wg.Go(func() { lost = n.backup.ForeignClusterAlarms() })
	}
	wg.Wait()
	out.Alarms = append(out.Alarms, lost...)
	backup.AddRestoreDrillStatus(view, &out)
	out.Alarms = append(out.Alarms, keymanager.MissingRecoverySharesAlarm(st)...)
	for i := range out.Peers {
		if a, ok := view.AuditAnchor(out.Peers[i].ID); ok {
			out.Peers[i].AuditAnchor = audit.ChainAnchor{RecordCount: a.Count, HeadHash: [32]byte(a.Head)}.String()
		}
	}
	recomputePeerLagFromLeader(out)
	sort.Slice(out.Peers, func(i, j int) bool { return out.Peers[i].ID < out.Peers[j].ID })
	// A sealed peer votes and stores, but at least one unsealed peer must serve.
	voters, alive, serving := 0, 0, 0
	for _, p := range out.Peers {
		if p.Voter {
			voters++
			if p.Reachable && p.State != string(cluster.StateForming) && p.State != string(cluster.StateStopped) &&
				p.State != string(cluster.StateRemoved) {
				alive++
				if !p.Sealed && !p.AuditWriteFailed {
					serving++
				}
			}
		}
	}
	out.FailureTolerance = max(0, min(alive-(voters/2+1), serving-1))
	return out
}

// recomputePeerLagFromLeader corrects the lag of the other peers by the leader's commit index. A peer that does not
// hear the leader does not know its own lag.
func recomputePeerLagFromLeader(s types.Status) {
	at := slices.IndexFunc(s.Peers, func(p types.PeerStatus) bool { return p.ID == s.Leader && p.Reachable })
	if at < 0 {
		return
	}
	commit := s.Peers[at].CommitIndex
	for i := range s.Peers {
		if p := &s.Peers[i]; p.Reachable && commit > p.AppliedIndex {
			p.Lag = max(p.Lag, commit-p.AppliedIndex)
		}
	}
}

// fetchPeerStatuses asks these members for their status, all at once. Address and vote come from the
// membership, not from the answers.
func (n *Node) fetchPeerStatuses(members []cluster.Member) []types.PeerStatus {
	list := make([]types.PeerStatus, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		wg.Go(func() {
			list[i] = n.fetchPeerStatus(m.ID)
			list[i].ID, list[i].Address, list[i].Voter = m.ID, m.Address, m.Voter
		})
	}
	wg.Wait()
	return list
}

// fetchPeerStatus asks one peer for its status. If the peer does not answer, the result says only that.
func (n *Node) fetchPeerStatus(id string) types.PeerStatus {
	if id == n.cfg.ID {
		return n.localStatus()
	}
	ctx, cancel := context.WithTimeout(n.ctx, time.Second)
	defer cancel()
	raw, err := n.cluster.Call(ctx, id, rpcStatus, nil)
	var p types.PeerStatus
	if err != nil || json.Unmarshal(raw, &p) != nil {
		return types.PeerStatus{ID: id, State: "unreachable", Sealed: true}
	}
	return p
}

func (n *Node) handleStatus(context.Context, string, []byte) ([]byte, error) {
	status := n.localStatus()
	if n.keyManager.MayLoseKeysSoon() {
		status.ShareSet = ""
	}
	return json.Marshal(status)
}

func (n *Node) localStatus() types.PeerStatus {
	status := n.cluster.Status()
	view := n.replica.View()
	data, all := view.StateHashes()
	draining, _ := n.DrainState()
	reason, fault := n.keyManager.MissingKeysReason(), n.auditAnchorService.ChainMismatch()
	if status.Problem != nil {
		reason = status.Problem.Error()
	}
	auditErr := n.auditLog.Err()
	if auditErr != nil {
		fault = auditErr.Error()
	}
	inUse := ""
	if set, ok := n.seal.ShareSetInUse(); ok {
		inUse = hex.EncodeToString(set[:])
	}
	var alarms []types.Alarm
	for _, a := range status.Alarms {
		alarms = append(alarms, types.Alarm{Kind: string(a.Kind), Detail: a.Detail, Since: a.Since})
	}
	alarms = slices.Concat(alarms, n.backup.Alarms(), n.stateChecker.Alarms(), n.clock.Alarms(), n.keyManager.Alarms(),
		n.memoryAlarms())
	if since, err := seal.MemoryLockError(); err != nil {
		alarms = append(alarms, types.Alarm{
			Kind:  alarmMemoryNotLocked,
			Since: since,
			Detail: "the system refuses to lock memory, so that keys could reach swap: " +
				"raise RLIMIT_MEMLOCK (LimitMEMLOCK) or turn swap off, and restart this peer",
		})
	}
	if n.hasDevIdentityInProduction() {
		alarms = append(alarms, types.Alarm{
			Kind: alarmDevelopmentAuthority,
			Detail: "this peer has its identity from the authority of a development cluster, which gives every " +
				"program the identity that it asks for: use SPIRE, or start development clusters with --development",
		})
	}
	if err := n.identitySource.CheckSVIDValid(n.now()); err != nil {
		alarms = append(alarms, types.Alarm{Kind: alarmIdentityLost, Detail: err.Error()})
	}
	return types.PeerStatus{
		ID:                        n.cfg.ID,
		Alarms:                    alarms,
		Reachable:                 true,
		State:                     string(status.State),
		Sealed:                    n.store.Sealed(),
		Draining:                  draining,
		Reason:                    reason,
		Term:                      status.Term,
		CommitIndex:               status.LastCommittedCommandIndex,
		AppliedIndex:              view.Index(),
		Lag:                       status.UnappliedEntries,
		SecondsSinceLeaderContact: max(status.SinceLeaderContact.Seconds(), -1),
		LastTerm:                  status.LastTerm,
		LastIndex:                 status.LastIndex,
		DataHash:                  hex.EncodeToString(data[:]),
		StateHash:                 hex.EncodeToString(all[:]),
		AuditWriteFailed:          auditErr != nil,
		AuditRecordCount:          n.auditLog.RecordCount(),
		AuditFault:                fault,
		SVIDExpiry:                n.identitySource.Expiry(),
		Version:                   version.Release,
		FormatLevel:               fsm.SupportedFormatLevel,
		DamagedRecords:            n.store.UndecryptableRecordCount(),
		ShareSet:                  inUse,
		Keepers:                   n.keyManager.KeeperNames(),
		Archive:                   n.backup.ArchiveStatus(),
	}
}

// hasDevIdentityInProduction reports whether the identity of this peer is from the development authority, outside of
// a development cluster.
func (n *Node) hasDevIdentityInProduction() bool {
	return !n.cfg.IsDevelopmentCluster && n.identitySource.IsDevelopment()
}

// peerStatusProvider returns the state of the other peers to the services. It implements keymanager.PeerDirectory.
type peerStatusProvider struct{ node *Node }

func (s peerStatusProvider) KeyStatuses() []keymanager.PeerKeyStatus {
	var list []keymanager.PeerKeyStatus
	for _, p := range s.node.fetchPeerStatuses(s.node.cluster.Status().Members) {
		list = append(list, toPeerKeyStatus(p))
	}
	return list
}

func (s peerStatusProvider) LeaderKeyStatus() (keymanager.PeerKeyStatus, bool) {
	leader := s.node.cluster.Status().Leader
	if leader == "" {
		return keymanager.PeerKeyStatus{}, false
	}
	return toPeerKeyStatus(s.node.fetchPeerStatus(leader)), true
}

func (s peerStatusProvider) OtherPeerIDs() []string {
	return slices.DeleteFunc(s.node.memberIDs(), func(id string) bool { return id == s.node.cfg.ID })
}

// voterIDs returns the ids of the members that vote.
func (n *Node) voterIDs() (ids []string) {
	for _, m := range n.cluster.Status().Members {
		if m.Voter {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// memberIDs returns the ids of all members, this peer included.
func (n *Node) memberIDs() (ids []string) {
	for _, m := range n.cluster.Status().Members {
		ids = append(ids, m.ID)
	}
	return ids
}

func (s peerStatusProvider) PeerAllowlist() keeper.PeerAllowlist {
	status := s.node.cluster.Status()
	if !status.Formed || status.CommitIndex == 0 {
		return keeper.PeerAllowlist{}
	}
	r := keeper.PeerAllowlist{Incarnation: status.Incarnation, LogIndex: status.CommitIndex}
	for _, m := range status.Members {
		r.IDs = append(r.IDs, m.ID)
	}
	return r
}

func toPeerKeyStatus(p types.PeerStatus) keymanager.PeerKeyStatus {
	return keymanager.PeerKeyStatus{
		ID:               p.ID,
		IsUnreachable:    !p.Reachable,
		IsClusterForming: p.State == string(cluster.StateForming),
		IsVoter:          p.Voter,
		IsServing:        p.Reachable && !p.Sealed,
		ShareSetID:       p.ShareSet,
		KnownKeeperNames: p.Keepers,
	}
}

// leaderArchiveStatus returns the state of the archive at the leader.
func (n *Node) leaderArchiveStatus() (string, *types.ArchiveStatus) {
	leader := n.cluster.Status().Leader
	if leader == "" {
		return "", nil
	}
	return leader, n.fetchPeerStatus(leader).Archive
}
