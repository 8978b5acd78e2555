package node

import (
	"slices"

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
	if n.cfg.MetricsListenAddress == "" {
		return nil
	}
	n.metricsServer, err = metrics.Listen(listenAddress(n.cfg.MetricsListenAddress), metrics.Config{
		CheckLiveness:  n.checkLiveness,
		CheckReadiness: n.checkReadiness,
		Collect:        metricsCollector{n}.collect,
		Logger:         n.log,
	})
	if err != nil {
		return err
	}
	n.backgroundLoops.Go(n.metricsServer.Serve)
	return nil
}

// metricsCollector exports the state of this peer to Prometheus. A scrape reads from memory, each part
// once, and asks no other peer. Values that need other peers are observed in the background,
// and left out if they are too old. Labels have few, fixed values: never a path, an identity or
// a policy.
type metricsCollector struct{ node *Node }

func (m metricsCollector) collect(s metrics.Sink) {
	status := m.node.cluster.Status()
	m.collectCore(s, status)
	m.collectRaft(s, status)
	m.collectState(s)
	m.collectAudit(s)
	m.collectKeepers(s)
	m.collectArchive(s)
	m.node.apiServer.CollectMetrics(s)
	s.ConnStats("peer", m.node.cluster.Stats().Connections)
	s.ConnStats("metrics", m.node.metricsServer.ConnStats())
}

func (m metricsCollector) collectCore(s metrics.Sink, status cluster.Status) {
	const alarmHelp = "1 while this alarm is active; spikectl status says what to do."
	n := m.node
	leaving, _ := n.DrainState()
	s.Gauge("spike_core_info", "Always 1; the release of this peer.", 1, "version", version.Release)
	s.BoolGauge("spike_core_unsealed", "1 when this peer is unsealed and serving.", !n.store.Sealed())
	s.BoolGauge("spike_core_ready", "1 when /readyz reports this peer as ready.", n.checkReadiness() == nil)
	s.BoolGauge("spike_core_draining", "1 while this peer is being drained: its clients and leadership go to others.",
		leaving)
	s.Gauge("spike_core_watches", "Watch requests that are waiting at this peer.", float64(n.apiServer.WatchCount()))
	s.Gauge("spike_svid_expiry_timestamp_seconds", "Expiry time of this peer's SVID.",
		float64(n.identitySource.Expiry().Unix()))
	for _, kind := range cluster.AlarmKinds {
		on := slices.ContainsFunc(status.Alarms, func(a cluster.Alarm) bool { return a.Kind == kind })
		s.BoolGauge("spike_alarm", alarmHelp, on, "kind", string(kind))
	}
	alarms := slices.Concat(n.backup.Alarms(), n.stateChecker.Alarms(), n.keyManager.Alarms())
	for _, kind := range []string{
		statecheck.AlarmStateDiffers, keymanager.AlarmAllowlistMismatch, backup.AlarmForeignObjects,
		backup.AlarmArchiveTruncated,
		backup.AlarmBackendLagging, backup.AlarmIncarnationSuperseded,
	} {
		on := slices.ContainsFunc(alarms, func(a types.Alarm) bool { return a.Kind == kind })
		s.BoolGauge("spike_alarm", alarmHelp, on, "kind", kind)
	}
	s.BoolGauge("spike_alarm", alarmHelp, len(n.clock.Alarms()) > 0, "kind", clock.AlarmSkew)
	s.BoolGauge("spike_alarm", alarmHelp, len(n.memoryAlarms()) > 0, "kind", alarmMemoryTooSmall)
	_, fault := seal.MemoryLockError()
	s.BoolGauge("spike_alarm", alarmHelp, fault != nil, "kind", alarmMemoryNotLocked)
	s.BoolGauge("spike_alarm", alarmHelp, n.hasDevIdentityInProduction(), "kind", alarmDevelopmentAuthority)
	s.BoolGauge("spike_alarm", alarmHelp, n.identitySource.CheckSVIDValid(n.now()) != nil, "kind", alarmIdentityLost)
	s.BoolGauge("spike_alarm", alarmHelp,
		len(keymanager.MissingRecoverySharesAlarm(replica.SealState(n.replica.View()))) > 0,
		"kind", keymanager.AlarmNoRecoveryShares)
}

func (m metricsCollector) collectRaft(s metrics.Sink, status cluster.Status) {
	n, stats := m.node, m.node.cluster.Stats()
	leads := status.State == cluster.StateLeader
	s.BoolGauge("spike_raft_is_leader", "1 on the leader.", leads)
	s.BoolGauge("spike_raft_has_leader", "1 when this peer knows a leader.", status.Leader != "")
	s.Gauge("spike_raft_term", "Raft term.", float64(status.Term))
	s.Gauge("spike_raft_commit_index", "Raft commit index.", float64(status.CommitIndex))
	s.Gauge("spike_raft_applied_index", "Last Raft index that this peer has applied.",
		float64(n.replica.View().Index()))
	s.Gauge("spike_raft_lag_entries", "Entries that the leader has committed and this peer has not applied.",
		float64(status.UnappliedEntries))
	s.Gauge("spike_raft_members", "Members of the cluster.", float64(len(status.Members)))
	s.Gauge("spike_raft_last_contact_seconds", "Time since the last contact with the leader; -1 if there was none.",
		max(status.SinceLeaderContact.Seconds(), -1))
	if tolerance, ok := n.tolerablePeerFailures.getIfFresh(n.now()); ok && leads {
		s.Gauge("spike_raft_failure_tolerance",
			"Voters that can fail without losing the quorum; exported by the leader only.", float64(tolerance))
	}
	s.Counter("spike_raft_elections_total", "Elections in which this peer was a candidate.", stats.Elections)
	s.Counter("spike_raft_leader_changes_total", "Leader changes that this peer has observed, including re-elections.",
		stats.LeaderChanges)
	s.Counter("spike_raft_disk_stalls_total", "Writes to the Raft log that took seconds.", stats.DiskStalls)
	const proposals = "Raft proposals at this peer, by outcome; refused ones were never applied."
	s.Counter("spike_raft_proposals_total", proposals, stats.ProposalsApplied, "outcome", "applied")
	s.Counter("spike_raft_proposals_total", proposals, stats.ProposalsRefused, "outcome", "refused")
	s.Counter("spike_raft_proposals_total", proposals, stats.ProposalsOutcomeUnknown, "outcome", "unknown")
	s.Counter("spike_raft_proposed_bytes_total", "Bytes of Raft proposals at this peer.", stats.ProposedBytes)
	for _, histogram := range n.cluster.Histograms() {
		s <- histogram
	}
	s.Counter("spike_raft_read_round_failures_total", "Read-index requests that failed.", stats.ReadIndexFailures)
	const (
		snapshots = "Raft snapshots taken by this peer or installed from the leader."
		took      = "Duration of the last Raft snapshot."
		size      = "Size of the last Raft snapshot."
		failures  = "Snapshots that failed."
	)
	for kind, of := range map[string]cluster.SnapshotStats{
		"taken":     stats.SnapshotsTaken,
		"installed": stats.SnapshotsInstalled,
	} {
		s.Counter("spike_raft_snapshots_total", snapshots, of.Count, "kind", kind)
		s.Gauge("spike_raft_snapshot_last_seconds", took, of.LastDuration.Seconds(), "kind", kind)
		s.Gauge("spike_raft_snapshot_last_bytes", size, float64(of.LastBytes), "kind", kind)
	}
	s.Counter("spike_raft_snapshot_failures_total", failures, stats.SnapshotFailures, "kind", "taken")
	s.Counter("spike_raft_snapshot_failures_total", failures, stats.SnapshotInstallFailures, "kind", "installed")
}

func (m metricsCollector) collectState(s metrics.Sink) {
	view := m.node.replica.View()
	size, limit := view.SizeBytes()
	s.Gauge("spike_state_secrets", "Number of secrets.", float64(view.SecretCount()))
	s.Gauge("spike_state_policies", "Number of policies.", float64(view.PolicyCount()))
	s.Gauge("spike_state_bytes", "Bytes of replicated state.", float64(size))
	s.Gauge("spike_state_limit_bytes", "Size limit of the replicated state.", float64(limit))
	s.Gauge("spike_state_quotas", "Number of path quotas.", float64(len(view.Quotas())))
	s.Gauge("spike_state_quota_fullest_ratio", "Used fraction of the fullest quota; 1 means full.",
		view.FullestQuotaFraction())
	s.Gauge("spike_state_level", "Format level in use by the cluster.", float64(view.FormatLevel()))
	s.Gauge("spike_state_level_known", "Highest data format level that this peer supports.",
		float64(fsm.SupportedFormatLevel))
	s.Gauge("spike_state_damaged_records", "Records that this peer cannot decrypt and does not serve.",
		float64(m.node.store.UndecryptableRecordCount()))
}

func (m metricsCollector) collectAudit(s metrics.Sink) {
	n := m.node
	taken, failed := n.auditAnchorService.AnchorCounts()
	s.BoolGauge("spike_audit_chain_broken",
		"1 when this peer found its audit log truncated or replaced at the last start.",
		n.auditAnchorService.ChainMismatch() != "")
	s.Gauge("spike_audit_records", "Records in this peer's audit chain.", float64(n.auditLog.RecordCount()))
	s.BoolGauge("spike_audit_failed", "1 when the audit log cannot be written, so this peer rejects all requests.",
		n.auditLog.Err() != nil)
	s.Counter("spike_audit_failures_total",
		"Audit records that could not be written or synced; each one failed a request.", n.auditLog.FailedAppendCount())
	s.Gauge("spike_audit_output_lag_records", "Records that the output for log collectors has not accepted yet.",
		float64(n.auditForwarder.UnforwardedRecordCount()))
	s.Counter("spike_audit_syncs_total", "Fsyncs of the audit log. Concurrent writes share one.",
		n.auditLog.SyncCount())
	s.Counter("spike_audit_anchors_total",
		"Hashes of this peer's audit log (anchors) that were recorded in the cluster.", taken)
	s.Counter("spike_audit_anchor_failures_total",
		"Failed attempts to record the audit log's hash (anchor) in the cluster.", failed)
}

// collectKeepers exports the state of the Keepers at the peer that checks them. That is the
// leader, or every unsealed peer while the leader is sealed.
func (m metricsCollector) collectKeepers(s metrics.Sink) {
	reports, ok := m.node.keyManager.RecentKeeperReports()
	if !ok {
		return
	}
	good := 0
	for _, r := range reports {
		s.BoolGauge("spike_keeper_good",
			"1 when this Keeper holds its share; exported by the peer that checks the Keepers.",
			r.Health == seal.HealthGood, "keeper", r.Name)
		if r.Health == seal.HealthGood {
			good++
		}
	}
	s.Gauge("spike_keepers_good", "Keepers that hold their share; exported by the peer that checks the Keepers.",
		float64(good))
	if set := replica.SealState(m.node.replica.View()).CommittedShareSet; set != nil {
		s.Gauge("spike_keepers_threshold", "Shares needed to reconstruct the root key.", float64(set.Threshold))
	}
}

func (m metricsCollector) collectArchive(s metrics.Sink) {
	st := m.node.backup.ArchiveStatus()
	if st == nil || st.Rehearsal {
		return
	}
	m.collectRestoreDrills(s)
	if a := st.Audit; a != nil {
		s.Gauge("spike_archive_audit_waiting", "Closed files of this peer's audit log that are not in the archive.",
			float64(a.PendingFiles))
		s.BoolGauge("spike_archive_audit_failing", "1 while uploads of audit files to the archive fail.", a.Error != "")
	}
	if !st.IsShipping {
		return
	}
	s.Gauge("spike_archive_behind_seconds",
		"Maximum age of the oldest write that is not in the archive yet; exported by the peer that uploads.",
		st.LagSeconds)
	s.Gauge("spike_archive_shipped_index", "Everything up to this Raft index is in the archive.",
		float64(st.ShippedIndex))
	s.BoolGauge("spike_archive_failing", "1 while uploads to the archive fail.", st.Error != "")
	for _, store := range st.Backends {
		s.BoolGauge("spike_archive_store_lags", "1 while this archive backend is missing objects or failing.",
			!store.LaggingSince.IsZero(), "store", store.Name)
	}
	if st.SnapshotIndex > 0 {
		s.Gauge("spike_archive_snapshot_timestamp_seconds", "When the newest snapshot went into the archive.",
			float64(st.SnapshotTime.Unix()))
	}
}

// collectRestoreDrills exports the drills at every peer that has an archive, because they are part of the
// replicated state.
func (m metricsCollector) collectRestoreDrills(s metrics.Sink) {
	view := m.node.replica.View()
	every := backup.RestoreDrillInterval(view)
	s.Gauge("spike_archive_drill_interval_seconds", "Interval between restore drills; 0 means disabled.",
		every.Seconds())
	verified := 0.0
	if d := fsm.LastGoodRestoreDrill(view.RestoreDrills()); d != nil {
		verified = float64(d.Time) / 1e9
	}
	s.Gauge("spike_archive_drill_success_timestamp_seconds", "When the archive was last restored in a drill; 0: never.",
		verified)
	last := backup.LastRestoreDrill(view)
	s.BoolGauge("spike_archive_drill_failed", "1 when the last drill of the archive failed.", last.GetReason() != "")
	s.Gauge("spike_archive_drill_seconds", "How long the last drill took.", float64(last.GetMilliseconds())/1000)
}
