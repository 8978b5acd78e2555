# Alerts for SPIKE HA. Every peer is scraped at its --metrics-listen; scrape each
# cluster as a job of its own, or add the label that tells clusters apart to "by".
# docs/monitoring.md says what to do about each.
groups:
  - name: spike-ha
    rules:
      - alert: SpikePeerSealed
        expr: spike_core_unsealed == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikepeersealed"
          summary: "{{ $labels.instance }} has no keys and answers no request"
          description: "With enough good Keepers a peer unseals itself within seconds; spikectl status says why this one did not."
      - alert: SpikeNoLeader
        expr: max by (job) (spike_raft_has_leader) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikenoleader"
          summary: "No peer of {{ $labels.job }} knows a leader: nothing is answered"
          description: "A majority of the peers must be up and reach each other on the peer port."
      - alert: SpikePeerWithoutLeader
        expr: spike_raft_has_leader == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikepeerwithoutleader"
          summary: "{{ $labels.instance }} knows no leader"
      - alert: SpikeFailureToleranceGone
        # Not for a cluster that was never to lose a peer.
        expr: max by (job) (spike_raft_failure_tolerance) == 0 and on (job) max by (job) (spike_raft_members) > 2
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikefailuretolerancegone"
          summary: "The next peer of {{ $labels.job }} that fails stops the cluster"
          description: "Bring back the peers that spikectl status does not reach, or replace them (spikectl cluster replace)."
      - alert: SpikeArchiveBehind
        expr: max by (job) (spike_archive_behind_seconds) > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikearchivebehind"
          summary: "The archive of {{ $labels.job }} lacks the last {{ $value }} seconds of changes"
          description: "They would be lost with all peers. spikectl status shows what the store answers; writes go on, and it catches up by itself."
      - alert: SpikeArchiveSnapshotOld
        expr: time() - max by (job) (spike_archive_snapshot_timestamp_seconds) > 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikearchivesnapshotold"
          summary: "The newest snapshot in the archive of {{ $labels.job }} is older than a day"
          description: "Normal when nothing was written; else see the log of the leader. Restoring takes longer, and needs every segment since."
      - alert: SpikeArchiveNeverVerified
        expr: max by (job) (spike_archive_drill_success_timestamp_seconds) == 0 and on (job) max by (job) (spike_archive_drill_interval_seconds) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikearchiveneververified"
          summary: "The archive of {{ $labels.job }} has never been proven to be restorable"
          description: "The leader drills by itself; spikectl snapshot schedule says when, and what the last drill came to. Peers need the right to read the archive (deploy/s3)."
      - alert: SpikeArchiveDrillFailed
        expr: max by (job) (spike_archive_drill_failed) == 1
        labels: {severity: critical}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikearchivedrillfailed"
          summary: "The archive of {{ $labels.job }} could not be restored in the last drill"
          description: "spikectl status says why. Nothing is pruned meanwhile. Have a new snapshot made (spikectl snapshot save), drill again (spikectl snapshot drill), and find out who changed the store."
      - alert: SpikeArchiveDrillOld
        expr: time() - max by (job) (spike_archive_drill_success_timestamp_seconds > 0) > 2 * max by (job) (spike_archive_drill_interval_seconds > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikearchivedrillold"
          summary: "The archive of {{ $labels.job }} was not proven to be restorable for two intervals"
          description: "spikectl snapshot schedule shows the drills; the log of the leader says why none is made."
      - alert: SpikeKeepersFew
        expr: min by (job) (spike_keepers_good) < max by (job) (spike_keepers_threshold) + 1
        for: 2m
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikekeepersfew"
          summary: "{{ $labels.job }} has {{ $value }} good Keepers: if one more fails, a peer that restarts stays sealed"
          description: "Bring the others back; spikectl keeper verify says what is wrong with each. Where every share is needed this never ends: rekey to more shares than the threshold."
      - alert: SpikeKeepersTooFew
        expr: min by (job) (spike_keepers_good) < max by (job) (spike_keepers_threshold)
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikekeeperstoofew"
          summary: "{{ $labels.job }} has {{ $value }} good Keepers, fewer than it needs: a peer that restarts stays sealed"
          description: "Restart no peer. Bring Keepers back: an unsealed peer gives them their shares again. Without one, restore from recovery files."
      - alert: SpikeRecoverySharesMissing
        expr: max by (job) (spike_alarm{kind="recovery-missing"}) == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikerecoverysharesmissing"
          summary: "There are no recovery shares of {{ $labels.job }}: if its Keepers restart while no peer is unsealed, all secrets are lost"
          description: "Write them: spikectl operator recover. It takes an unsealed cluster; until then restart no Keeper."
      - alert: SpikeAuditFailing
        expr: spike_audit_failed == 1 or increase(spike_audit_failures_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikeauditfailing"
          summary: "{{ $labels.instance }} cannot write its audit log, and gives no answer without a record"
      - alert: SpikeAuditChainBroken
        expr: spike_audit_chain_broken == 1
        labels: {severity: critical}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikeauditchainbroken"
          summary: "The audit log of {{ $labels.instance }} was cut or exchanged; spikectl audit verify says where"
      - alert: SpikeIdentityExpiring
        # SPIRE renews at half of a life; ten minutes suit lives of an hour.
        expr: spike_svid_expiry_timestamp_seconds - time() < 600
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikeidentityexpiring"
          summary: "The SVID of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}: is its SPIRE agent up?"
      - alert: SpikeAlarm
        expr: spike_alarm{kind!~"recovery-missing|state-differs"} == 1
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikealarm"
          summary: "{{ $labels.instance }}: alarm {{ $labels.kind }}; spikectl status says what to do"
      - alert: SpikeStateDiffers
        expr: spike_alarm{kind="state-differs"} == 1
        labels: {severity: critical}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikestatediffers"
          summary: "{{ $labels.instance }} has another state than another peer, after the same entry of the log"
          description: "The data of one peer was changed. It may serve secrets to callers whose rights were revoked."
      - alert: SpikeDrainForgotten
        expr: spike_core_draining == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikedrainforgotten"
          summary: "{{ $labels.instance }} has been drained for hours: spikectl cluster drain ID --undo"
      - alert: SpikePeerBehind
        expr: spike_raft_lag_entries > 1024
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikepeerbehind"
          summary: "{{ $labels.instance }} is {{ $value }} entries behind the leader"
      - alert: SpikeElections
        expr: changes(spike_raft_term[15m]) > 5
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikeelections"
          summary: "{{ $labels.instance }} saw {{ $value }} terms in a quarter of an hour: slow disks, or a bad network"
      - alert: SpikeStateNearlyFull
        expr: spike_state_bytes / spike_state_limit_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikestatenearlyfull"
          summary: "{{ $labels.instance }} holds {{ $value | humanizePercentage }} of the state's limit; at the limit writes get 507"
      - alert: SpikeQuotaNearlyFull
        expr: spike_state_quota_fullest_ratio > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikequotanearlyfull"
          summary: "the fullest quota is at {{ $value | humanizePercentage }}; at its limit writes to its path get 507"
      - alert: SpikeRecordsDamaged
        expr: spike_state_damaged_records > 0
        labels: {severity: critical}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikerecordsdamaged"
          summary: "{{ $labels.instance }} cannot decrypt {{ $value }} records and does not serve them"
      - alert: SpikeSnapshotsFail
        expr: increase(spike_raft_snapshot_failures_total[15m]) > 1
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikesnapshotsfail"
          summary: "{{ $labels.instance }}: snapshots ({{ $labels.kind }}) fail"
      - alert: SpikeServerErrors
        expr: |
          sum by (job, instance) (rate(spike_api_requests_total{code=~"5..|other"}[5m]))
            / sum by (job, instance) (rate(spike_api_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikeservererrors"
          summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of its requests"
      - alert: SpikeRequestsRefused
        expr: rate(spike_api_requests_refused_total[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikerequestsrefused"
          summary: "{{ $labels.instance }} refuses requests ({{ $labels.lane }}) for want of places"
      - alert: SpikeFlood
        expr: rate(spike_connections_refused_total{reason=~"crowded|full"}[5m]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: "https://github.com/spike-ha/spike-ha/blob/main/docs/monitoring.md#spikeflood"
          summary: "{{ $labels.instance }} refuses connections to its port {{ $labels.port }}: {{ $labels.reason }}"
