package node

import (
	"slices"
	"sort"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/clock"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/keymanager"
	"github.com/spike-ha/spike-ha/internal/metrics"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/statecheck"
	"github.com/spike-ha/spike-ha/seal"
)

// serveMetrics serves metrics and probes on the metrics address.
func (n *Node) serveMetrics() (err error) {
	if n.cfg.MetricsListen == "" {
		return nil
	}
	n.monitor, err = metrics.Listen(listenAddress(n.cfg.MetricsListen), metrics.Config{Live: n.live, Ready: n.ready, Collect: collector{n}.collect, Logger: n.log})
	if err != nil {
		return err
	}
	n.loops.Go(n.monitor.Serve)
	return nil
}

// collector exports the state of this peer to Prometheus. A scrape reads from memory, each part
// once, and asks no other peer. Values that need other peers are observed in the background,
// and left out if they are too old. Labels have few, fixed values: never a path, an identity or
// a policy.
type collector struct{ n *Node }

func (m collector) collect(s metrics.Sink) {
	status := m.n.cluster.Status()
	m.core(s, status)
	m.raft(s, status)
	m.state(s)
	m.audit(s)
	m.keepers(s)
	m.archive(s)
	requests := m.n.api.Stats()
	m.requests(s, requests)
	s.Connections("api", requests.Connections)
	s.Connections("peer", m.n.cluster.Stats().Connections)
	s.Connections("metrics", m.n.monitor.Connections())
}

func (m collector) core(s metrics.Sink, status cluster.Status) {
	const alarmHelp = "1 while this alarm is on; spikectl status says what to do."
	n := m.n
	leaving, _ := n.Draining()
	s.Gauge("spike_core_info", "Always 1; the release of this peer.", 1, "version", version.Release)
	s.Flag("spike_core_unsealed", "1 when this peer has its keys and serves.", !n.store.Sealed())
	s.Flag("spike_core_ready", "1 when /readyz says so.", n.ready() == nil)
	s.Flag("spike_core_draining", "1 while this peer is being drained: its clients and leadership go to others.", leaving)
	s.Gauge("spike_core_watches", "Watches of changes that wait at this peer.", float64(n.api.Watches()))
	s.Gauge("spike_svid_expiry_timestamp_seconds", "When this peer's SVID ends.", float64(n.source.Expiry().Unix()))
	for _, kind := range cluster.AlarmKinds {
		on := slices.ContainsFunc(status.Alarms, func(a cluster.Alarm) bool { return a.Kind == kind })
		s.Flag("spike_alarm", alarmHelp, on, "kind", string(kind))
	}
	alarms := slices.Concat(n.backup.Alarms(), n.accord.Alarms(), n.custody.Alarms())
	for _, kind := range []string{statecheck.Alarm, keymanager.AlarmRoster, backup.AlarmForeign, backup.AlarmCut,
		backup.AlarmStore, backup.AlarmSuperseded} {
		on := slices.ContainsFunc(alarms, func(a types.Alarm) bool { return a.Kind == kind })
		s.Flag("spike_alarm", alarmHelp, on, "kind", kind)
	}
	s.Flag("spike_alarm", alarmHelp, len(n.clock.Alarms()) > 0, "kind", clock.Alarm)
	s.Flag("spike_alarm", alarmHelp, len(n.memoryAlarms()) > 0, "kind", alarmMemoryLimit)
	_, fault := seal.MemoryFault()
	s.Flag("spike_alarm", alarmHelp, fault != nil, "kind", alarmMemory)
	s.Flag("spike_alarm", alarmHelp, n.unsafeIdentity(), "kind", alarmAuthority)
	s.Flag("spike_alarm", alarmHelp, n.source.Check(n.now()) != nil, "kind", alarmIdentity)
	s.Flag("spike_alarm", alarmHelp, len(keymanager.RecoveryAlarm(replica.SealState(n.replica.View()))) > 0, "kind", keymanager.AlarmRecovery)
}

func (m collector) raft(s metrics.Sink, status cluster.Status) {
	n, stats := m.n, m.n.cluster.Stats()
	leads := status.State == cluster.Leads
	s.Flag("spike_raft_is_leader", "1 on the leader.", leads)
	s.Flag("spike_raft_has_leader", "1 when this peer knows a leader.", status.Leader != "")
	s.Gauge("spike_raft_term", "Raft term.", float64(status.Term))
	s.Gauge("spike_raft_commit_index", "Raft commit index.", float64(status.CommitIndex))
	s.Gauge("spike_raft_applied_index", "Raft index of the newest view.", float64(n.replica.View().Index()))
	s.Gauge("spike_raft_lag_entries", "Entries that the leader has committed and this peer has not applied.", float64(status.Lag))
	s.Gauge("spike_raft_members", "Members of the cluster.", float64(len(status.Members)))
	s.Gauge("spike_raft_last_contact_seconds", "Time since the leader was heard; -1 when never.", max(status.LastContact.Seconds(), -1))
	if tolerance, ok := n.tolerance.recent(n.now()); ok && leads {
		s.Gauge("spike_raft_failure_tolerance", "Voters that may still fail, as the leader sees it; on the leader alone.", float64(tolerance))
	}
	s.Counter("spike_raft_elections_total", "Elections that this peer stood for.", stats.Elections)
	s.Counter("spike_raft_leader_changes_total", "Times that this peer learnt of a leader, of another or again.", stats.LeaderChanges)
	s.Counter("spike_raft_disk_stalls_total", "Writes to the Raft log that took seconds.", stats.DiskStalls)
	const proposals = "Changes proposed at this peer, by outcome; refused ones were certainly not made."
	s.Counter("spike_raft_proposals_total", proposals, stats.Applied, "outcome", "applied")
	s.Counter("spike_raft_proposals_total", proposals, stats.Refused, "outcome", "refused")
	s.Counter("spike_raft_proposals_total", proposals, stats.Unknown, "outcome", "unknown")
	s.Counter("spike_raft_proposed_bytes_total", "Bytes of those.", stats.ProposedBytes)
	s.Histogram("spike_raft_proposal_seconds", "Time until a proposal was answered: on a majority's disks, and applied.", stats.Proposals)
	s.Histogram("spike_raft_apply_seconds", "Time that the state machine took for an entry.", stats.Apply)
	s.Histogram("spike_raft_read_round_seconds", "Time of a read-index round that this peer asked for; many reads share one.", stats.Rounds)
	s.Counter("spike_raft_read_round_failures_total", "Rounds without an index.", stats.RoundFailures)
	const (
		snapshots = "Snapshots of the state: taken here, installed from a leader."
		took      = "How long the last one took."
		size      = "Size of the last one."
		failures  = "Snapshots that failed."
	)
	for kind, of := range map[string]cluster.SnapshotStats{"taken": stats.Taken, "installed": stats.Installed} {
		s.Counter("spike_raft_snapshots_total", snapshots, of.Count, "kind", kind)
		s.Gauge("spike_raft_snapshot_last_seconds", took, of.Took.Seconds(), "kind", kind)
		s.Gauge("spike_raft_snapshot_last_bytes", size, float64(of.Bytes), "kind", kind)
	}
	s.Counter("spike_raft_snapshot_failures_total", failures, stats.SnapshotFailures, "kind", "taken")
	s.Counter("spike_raft_snapshot_failures_total", failures, stats.InstallFailures, "kind", "installed")
}

func (m collector) state(s metrics.Sink) {
	view := m.n.replica.View()
	size, limit := view.Size()
	s.Gauge("spike_state_secrets", "Secrets.", float64(view.SecretCount()))
	s.Gauge("spike_state_policies", "Policies.", float64(view.PolicyCount()))
	s.Gauge("spike_state_bytes", "Bytes of replicated state.", float64(size))
	s.Gauge("spike_state_limit_bytes", "Bound of the replicated state.", float64(limit))
	s.Gauge("spike_state_quotas", "Quotas of paths.", float64(len(view.Quotas())))
	s.Gauge("spike_state_quota_fullest_ratio", "Highest used part of the limit of any quota; 1: full.", view.FullestQuota())
	s.Gauge("spike_state_level", "Format level in use by the cluster.", float64(view.Level()))
	s.Gauge("spike_state_level_known", "Highest format level that this peer knows.", float64(fsm.Level))
	s.Gauge("spike_state_damaged_records", "Records that this peer cannot decrypt and does not serve.", float64(m.n.store.Damaged()))
}

func (m collector) audit(s metrics.Sink) {
	n := m.n
	taken, failed := n.anchor.Counts()
	s.Flag("spike_audit_chain_broken", "1 when this peer's audit chain did not contain its anchor at the last start.", n.anchor.Fault() != "")
	s.Gauge("spike_audit_records", "Records in this peer's audit chain.", float64(n.audit.Count()))
	s.Flag("spike_audit_failed", "1 when the audit log refuses records, and so this peer answers nothing.", n.audit.Err() != nil)
	s.Counter("spike_audit_failures_total", "Records that could not be written or made durable, each an answer that was not given.", n.audit.Failures())
	s.Gauge("spike_audit_output_lag_records", "Records that the output for log collectors has not accepted yet.",
		float64(n.output.Lag()))
	s.Counter("spike_audit_syncs_total", "Fsyncs of the audit log. Concurrent writes share one.", n.audit.Syncs())
	s.Counter("spike_audit_anchors_total", "Anchors of this peer's audit chain that the cluster took.", taken)
	s.Counter("spike_audit_anchor_failures_total", "Anchors that were not taken, and were tried again.", failed)
}

// keepers exports the state of the Keepers at the peer that looks after them. That is the
// leader, or every unsealed peer while the leader is sealed.
func (m collector) keepers(s metrics.Sink) {
	reports, ok := m.n.custody.Watched()
	if !ok {
		return
	}
	good := 0
	for _, r := range reports {
		s.Flag("spike_keeper_good", "1 when this Keeper holds its share, as the peer that looks after them saw it.", r.Health == seal.Good, "keeper", r.Name)
		if r.Health == seal.Good {
			good++
		}
	}
	s.Gauge("spike_keepers_good", "Keepers that hold their share; where spike_keeper_good is.", float64(good))
	if set := replica.SealState(m.n.replica.View()).Committed; set != nil {
		s.Gauge("spike_keepers_threshold", "Shares that open the cluster's root key.", float64(set.Threshold))
	}
}

func (m collector) archive(s metrics.Sink) {
	st := m.n.backup.Status()
	if st == nil || st.Rehearsal {
		return
	}
	m.drills(s)
	if a := st.Audit; a != nil {
		s.Gauge("spike_archive_audit_waiting", "Closed files of this peer's audit log that are not in the archive.", float64(a.Waiting))
		s.Flag("spike_archive_audit_failing", "1 while attempts to archive them fail.", a.Error != "")
	}
	if !st.Active {
		return
	}
	s.Gauge("spike_archive_behind_seconds", "How old the oldest change can be that is not in the archive, which would be lost with all peers; on the peer that ships.", st.BehindSeconds)
	s.Gauge("spike_archive_shipped_index", "Everything up to this Raft index is in the archive.", float64(st.Shipped))
	s.Flag("spike_archive_failing", "1 while attempts to ship fail.", st.Error != "")
	for _, store := range st.Stores {
		s.Flag("spike_archive_store_lags", "1 while one of several stores of the archive lacks objects or fails.", !store.Since.IsZero(), "store", store.Name)
	}
	if st.Snapshot > 0 {
		s.Gauge("spike_archive_snapshot_timestamp_seconds", "When the newest snapshot went into the archive.", float64(st.SnapshotTime.Unix()))
	}
}

// drills exports the drills at every peer that has an archive, because they are part of the
// replicated state.
func (m collector) drills(s metrics.Sink) {
	view := m.n.replica.View()
	every := backup.DrillEvery(view)
	s.Gauge("spike_archive_drill_interval_seconds", "Time between two drills of the archive; 0: none are made.", every.Seconds())
	verified := 0.0
	if d := fsm.LastGoodDrill(view.Drills()); d != nil {
		verified = float64(d.Time) / 1e9
	}
	s.Gauge("spike_archive_drill_success_timestamp_seconds", "When the archive was last restored in a drill; 0: never.", verified)
	last := backup.LastDrill(view)
	s.Flag("spike_archive_drill_failed", "1 when the last drill of the archive failed.", last.GetReason() != "")
	s.Gauge("spike_archive_drill_seconds", "How long the last drill took.", float64(last.GetMilliseconds())/1000)
}

func (m collector) requests(s metrics.Sink, stats api.Stats) {
	sort.Slice(stats.Routes, func(i, j int) bool { return stats.Routes[i].Route < stats.Routes[j].Route })
	for _, r := range stats.Routes {
		for _, a := range r.Answers {
			s.Counter("spike_api_requests_total", "Requests, by kind and status of the answer.", a.Count, "route", r.Route, "code", a.Code)
		}
		s.Histogram("spike_api_request_seconds", "Time from a request to the end of its answer; of a watch, its waiting included.", r.Took, "route", r.Route)
	}
	s.Gauge("spike_api_waiting_bytes", "Memory of requests that wait for the rest of their body or for their client to read, and of their bodies.", float64(stats.TrafficBytes))
	s.Counter("spike_api_too_slow_total", "Such requests that were ended to make room for others.", stats.TooSlow)
	for _, l := range stats.Lanes {
		s.Gauge("spike_api_requests_running", "Requests that run now, by the places that they share.", float64(l.Running), "lane", l.Lane)
		s.Gauge("spike_api_requests_waiting", "Requests that wait for a place.", float64(l.Waiting), "lane", l.Lane)
		s.Counter("spike_api_requests_refused_total", "Requests that found no place.", l.Refused, "lane", l.Lane)
	}
}
