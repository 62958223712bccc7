# Prometheus alert rules for Tidemark. See docs/operations/monitoring.md; alerts.test.yml tests them.
#
# Targets need job="tidemark" and a label `region`. A label `cluster` is optional. Runbook paths are relative to the
# repository's root. Severity `critical` means that data or availability is at risk now; `warning` can wait for hours.
groups:
  - name: tidemark-availability
    rules:
      - alert: TidemarkNotMonitored
        expr: absent(up{job="tidemark"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has no target in the job tidemark, so no other alert can fire."
          runbook_url: docs/operations/monitoring.md#a-node-is-not-scraped

      # The range covers targets that service discovery has removed.
      - alert: TidemarkRegionSilent
        expr: |
          group by (cluster, region) (present_over_time(up{job="tidemark"}[6h]))
          unless on (cluster, region) up{job="tidemark"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.region }} can be scraped."
          runbook_url: docs/runbooks/region-down.md#fail-over

      - alert: TidemarkNodeNotScraped
        expr: up{job="tidemark"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} in {{ $labels.region }} cannot be scraped."
          runbook_url: docs/operations/monitoring.md#a-node-is-not-scraped

      - alert: TidemarkNodeDown
        expr: max by (cluster, region) (tidemark_cluster_problems{kind=~"NODE_DOWN|NODE_DEAD"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.region }} do not respond to the others."
          runbook_url: docs/operations/monitoring.md#problems

      - alert: TidemarkNodeFailed
        expr: max by (cluster, region, kind) (tidemark_cluster_problems{kind=~"NODE_(FAILED|SLOW)|REPLICA_FAILED"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A disk or a replica in {{ $labels.region }} has failed, or is too slow to commit in time."
          runbook_url: docs/runbooks/disk-failed.md#a-disk-hangs-or-fails

      # The minimum, because an isolated node sees no leaders although the others have them.
      - alert: TidemarkTabletsLeaderless
        expr: min by (cluster, region) (tidemark_cluster_leaderless_tablets) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} tablets of {{ $labels.region }} have no leader, and reject reads and writes."
          runbook_url: docs/operations/monitoring.md#problems

      - alert: TidemarkCatalogUnavailable
        expr: |
          min by (cluster, region) (
            sum without (kind) (tidemark_cluster_problems{kind=~"CATALOG_QUORUM_LOST|CATALOG_LEADERLESS"})
          ) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            The catalog of {{ $labels.region }} has no leader: tables and grants cannot change, and no replica is
            replaced.
          runbook_url: docs/operations/monitoring.md#problems

      # Longer than a restart takes.
      - alert: TidemarkRedundancyLost
        expr: max by (cluster, region) (tidemark_cluster_under_replicated_tablets) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $value }} tablets of {{ $labels.region }} lack a healthy replica. Another failure may make them
            unavailable.
          runbook_url: docs/operations/monitoring.md#problems

      # The kinds without an alert of their own.
      - alert: TidemarkHealthProblem
        expr: |
          max by (cluster, region, kind) (tidemark_cluster_problems{
            kind=~"VIEW_STALE|NODE_(FULL|PARTITIONED|TLS_FAILED)|(CATALOG_UNDER_|TABLE_UN)REPLICATED|ZONE_SHARED"
          } or tidemark_cluster_problems{
            kind=~".*_(STUCK|SHORT)|NODE_(OVERLOADED|LINK_SLOW)"
          }) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "`tidemark cluster health` reports {{ $labels.kind }} in {{ $labels.region }}."
          runbook_url: docs/operations/monitoring.md#problems

      # Redirects, cancellations and the callers' own mistakes are not the server's faults.
      # The first threshold, in failures per second, keeps one failure of a rare call from firing the alert.
      - alert: TidemarkErrorRate
        expr: |
          (sum by (cluster, region, method) (rate(tidemark_grpc_requests_total{
            method=~"Data[.].*",
            kind=~"UNAVAILABLE|BUSY|UNKNOWN_OUTCOME|DEADLINE_EXCEEDED|STORAGE_FULL|CORRUPTION|INTERNAL"
          }[5m])) > 0.05)
          / sum by (cluster, region, method) (rate(tidemark_grpc_requests_total{method=~"Data[.].*"}[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.method }} calls in {{ $labels.region }} fail."
          runbook_url: docs/operations/monitoring.md#requests-fail

      - alert: TidemarkFrequentElections
        expr: |
          sum by (cluster, region) (increase(tidemark_raft_elections_total[5m]))
          > max by (cluster, region) (tidemark_cluster_tablets) / 2 + 5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The tablets of {{ $labels.region }} keep electing leaders."
          runbook_url: docs/runbooks/node-overloaded.md#elections-are-frequent

      - alert: TidemarkNodeRestarting
        expr: changes(process_start_time_seconds{job="tidemark"}[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes."
          runbook_url: docs/operations/monitoring.md#a-node-keeps-restarting

  - name: tidemark-replication
    rules:
      # Measured by the receiving region, so it also fires when the peer is silent. Set the threshold to your objective.
      - alert: TidemarkRpoHigh
        expr: max by (cluster, region, table, peer) (tidemark_replication_rpo_seconds) > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            If {{ $labels.peer }} is lost now, {{ $labels.region }} may lack its last {{ $value | humanizeDuration }}
            of writes to {{ $labels.table }}.
          runbook_url: docs/runbooks/link-blocked.md#find-the-cause

      # The threshold is the table's own: tidemark table alter TABLE --max-rpo 30s.
      - alert: TidemarkMaxRpoExceeded
        expr: max by (cluster, region, table, peer) (tidemark_replication_max_rpo_exceeded) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: >-
            Replication of {{ $labels.table }} between {{ $labels.region }} and {{ $labels.peer }} lags by more than
            the table's max-rpo.
          runbook_url: docs/operations/disaster-recovery.md#when-the-limit-is-exceeded

      # The nodes report this only after the time that a takeover may need, so the alert does not wait again.
      - alert: TidemarkWritesStopped
        expr: max by (cluster, region) (tidemark_cluster_problems{kind="WRITES_STOPPED"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "Writes have stopped, and no region takes over. Run `tidemark cluster health` in {{ $labels.region }}."
          runbook_url: docs/operations/automatic-failover.md#when-writes-have-stopped

      - alert: TidemarkTableUnprotected
        expr: min by (cluster, region, table) (tidemark_replication_protected) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.table }} has a witness, but would not fail over by itself now."
          runbook_url: docs/operations/automatic-failover.md#when-a-table-is-not-protected

      - alert: TidemarkFailedOver
        expr: time() - max by (cluster, region, table) (tidemark_replication_last_failover_timestamp_seconds) < 1800
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.table }} failed over {{ $value | humanizeDuration }} ago."
          runbook_url: docs/operations/automatic-failover.md#after-a-failover

      - alert: TidemarkReplicationLagging
        expr: max by (cluster, region, table, peer) (tidemark_replication_lag_seconds) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.peer }} has not applied the last {{ $value | humanizeDuration }} of writes to
            {{ $labels.table }} in {{ $labels.region }}.
          runbook_url: docs/runbooks/link-blocked.md#find-the-cause

      - alert: TidemarkLinkDown
        expr: max by (cluster, region, table, peer) (tidemark_replication_link_state{state=~"blocked|unknown"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.region }} does not ship {{ $labels.table }} to {{ $labels.peer }}, or cannot tell."
          runbook_url: docs/runbooks/link-blocked.md#find-the-cause

      - alert: TidemarkLinkBroken
        expr: max by (cluster, region, table, peer) (tidemark_replication_link_state{state="broken"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            The link of {{ $labels.table }} between {{ $labels.region }} and {{ $labels.peer }} has expired or was
            rolled back, and needs a resync.
          runbook_url: docs/runbooks/link-blocked.md#resync-a-region

      - alert: TidemarkLinkDegraded
        expr: |
          max by (cluster, region, table, peer, state) (tidemark_replication_link_state{state=~"paused|degraded"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: >-
            The link of {{ $labels.table }} from {{ $labels.region }} to {{ $labels.peer }} is {{ $labels.state }}.
          runbook_url: docs/runbooks/link-blocked.md#find-the-cause

      - alert: TidemarkBacklogHigh
        expr: |
          max by (cluster, region, table, peer) (
            tidemark_replication_backlog_bytes / tidemark_replication_backlog_budget_bytes
          ) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The backlog of {{ $labels.table }} for {{ $labels.peer }} has {{ $value | humanizePercentage }} of its
            budget in {{ $labels.region }}.
          runbook_url: docs/runbooks/link-blocked.md#the-backlog-grows

      # Set the threshold to the time that you need to restore a region.
      - alert: TidemarkLinkExpiresSoon
        expr: min by (cluster, region, table, peer) (tidemark_replication_backlog_seconds_left) < 4 * 3600
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.region }} expires the link of {{ $labels.table }} with {{ $labels.peer }} in
            {{ $value | humanizeDuration }}. It then needs a resync.
          runbook_url: docs/runbooks/link-blocked.md#the-backlog-grows

      - alert: TidemarkRowsQuarantined
        expr: sum by (cluster, region, table, peer) (tidemark_replication_quarantined_rows) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.region }} cannot apply {{ $value }} row mutations of {{ $labels.table }} from
            {{ $labels.peer }}.
          runbook_url: docs/runbooks/rows-to-review.md#quarantined-rows

      - alert: TidemarkSchemaChangePending
        expr: max by (cluster, region, table, peer) (tidemark_replication_pending_schema_changes) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The schemas of {{ $labels.table }} in {{ $labels.region }} and {{ $labels.peer }} differ."
          runbook_url: docs/operations/replication.md#pending-changes

  - name: tidemark-storage
    rules:
      - alert: TidemarkDiskFull
        expr: max by (cluster, region) (tidemark_cluster_problems{kind="DISK_LOW"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.region }} reject writes for lack of disk space."
          runbook_url: docs/runbooks/disk-full.md

      - alert: TidemarkDiskFilling
        expr: |
          tidemark_disk_free_bytes < 0.15 * (tidemark_disk_free_bytes + tidemark_disk_used_bytes)
          or predict_linear(tidemark_disk_free_bytes[1h], 6 * 3600) < tidemark_disk_reserve_bytes
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is 85 % full, or will reach its reserve within 6 hours."
          runbook_url: docs/runbooks/disk-full.md#free-up-space

      - alert: TidemarkReplicaDamaged
        expr: increase(tidemark_replica_corruptions_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found a damaged replica. Its disk may be failing."
          runbook_url: docs/runbooks/disk-failed.md#a-replica-is-damaged

      - alert: TidemarkReplicaNotHealed
        expr: max by (cluster, region) (tidemark_cluster_damaged_replicas) > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} replicas in {{ $labels.region }} remain damaged."
          runbook_url: docs/runbooks/disk-failed.md#a-replica-is-damaged

      - alert: TidemarkReplicasDisagree
        expr: increase(tidemark_scrub_unresolved_slices_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "A scrub on {{ $labels.instance }} found data on which no majority of the replicas agrees."
          runbook_url: docs/runbooks/disk-failed.md#scrub

      - alert: TidemarkSlowDisk
        expr: histogram_quantile(0.99, rate(tidemark_raft_log_sync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the log syncs on {{ $labels.instance }} take more than {{ $value | humanizeDuration }}."
          runbook_url: docs/runbooks/node-overloaded.md#syncs-are-slow

      - alert: TidemarkWritesStalled
        expr: >-
          tidemark_rocksdb_stalled_replicas > 0 or rate(tidemark_rocksdb_stall_seconds_total[5m]) > 0.1
          or tidemark_write_pressure > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes on {{ $labels.instance }} wait for flushes or compactions."
          runbook_url: docs/runbooks/node-overloaded.md#writes-are-throttled

      - alert: TidemarkSealingBehind
        expr: tidemark_series_sealing_backlog_bytes > 256 * 1024 * 1024
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize1024 }}B of series writes on {{ $labels.instance }} are overdue for sealing."
          runbook_url: docs/runbooks/node-overloaded.md#sealing-falls-behind

  - name: tidemark-clocks
    rules:
      - alert: TidemarkClockUntrusted
        expr: max by (cluster, region) (tidemark_cluster_problems{kind="CLOCK_UNTRUSTED"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.region }} reject writes because of their clocks."
          runbook_url: docs/runbooks/clock-skew.md#within-a-region

      - alert: TidemarkClockOffset
        expr: abs(tidemark_clock_offset_seconds) > 0.125
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} from its region's median."
          runbook_url: docs/runbooks/clock-skew.md#within-a-region

      - alert: TidemarkPeerClockOffset
        expr: min by (cluster, region, peer) (abs(tidemark_peer_clock_offset_seconds)) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The clocks of {{ $labels.region }} and {{ $labels.peer }} are {{ $value | humanizeDuration }} apart.
          runbook_url: docs/runbooks/clock-skew.md#between-regions

  - name: tidemark-rollups
    rules:
      - alert: TidemarkRollupBehind
        expr: max by (cluster, region, table) (tidemark_rollup_lag_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The next bucket of the rollup {{ $labels.table }} is over an hour overdue."
          runbook_url: docs/guides/rollups.md#see-how-far-it-is-complete

      - alert: TidemarkRollupIncomplete
        expr: max by (cluster, region, table) (tidemark_rollup_hole_seconds) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Some buckets of the rollup {{ $labels.table }} lack readings."
          runbook_url: docs/guides/rollups.md#holes

  - name: tidemark-security
    rules:
      # Lower both thresholds if your certificates are renewed later than this.
      - alert: TidemarkCertificateExpiresSoon
        expr: tidemark_tls_certificate_expiry_timestamp_seconds - time() < 21 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The {{ $labels.kind }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook_url: docs/operations/security.md#rotate-a-certificate

      - alert: TidemarkCertificateExpiring
        expr: tidemark_tls_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            The {{ $labels.kind }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook_url: docs/operations/security.md#rotate-a-certificate

      # The nodes export only the credentials that are in use and in their last 14 days.
      - alert: TidemarkCredentialExpiresSoon
        expr: min by (cluster, region, principal) (tidemark_credential_expiry_timestamp_seconds) - time()
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.principal }} is in use in {{ $labels.region }}, and expires in {{ $value | humanizeDuration }}.
          runbook_url: docs/operations/security.md#renew-credentials

      # The offset keeps a credential that is valid for only a day or two from paging anyone.
      - alert: TidemarkCredentialExpiring
        expr: |
          min by (cluster, region, principal) (tidemark_credential_expiry_timestamp_seconds) - time() < 3 * 86400
          and on (cluster, region, principal) tidemark_credential_expiry_timestamp_seconds offset 1d
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.principal }} is in use in {{ $labels.region }}, and expires in {{ $value | humanizeDuration }}.
          runbook_url: docs/operations/security.md#renew-credentials

      - alert: TidemarkCertificateReloadFails
        expr: increase(tidemark_tls_reload_failures_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} cannot load its TLS files. It uses the previous ones, but would not start again.
          runbook_url: docs/operations/security.md#rotate-a-certificate

      - alert: TidemarkJwtKeysReloadFails
        expr: increase(tidemark_jwt_keys_reload_failures_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load its JWT keys. It still accepts the previous ones, and no others."
          runbook_url: docs/operations/security.md#rotate-jwt-keys

      - alert: TidemarkNodeTlsFails
        expr: max by (cluster, region) (tidemark_cluster_problems{kind="NODE_TLS_FAILED"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Nodes of {{ $labels.region }} cannot connect to each other because of a certificate."
          runbook_url: docs/operations/security.md#tls-handshakes-fail

      - alert: TidemarkHandshakesFail
        expr: rate(tidemark_tls_handshake_failures_total[5m]) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "TLS handshakes keep failing on the {{ $labels.listener }} listener of {{ $labels.instance }}."
          runbook_url: docs/operations/security.md#tls-handshakes-fail

      - alert: TidemarkAccessDenied
        expr: sum by (cluster, region, reason) (rate(tidemark_access_denials_total[5m])) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.region }} keeps denying requests with {{ $labels.reason }}."
          runbook_url: docs/operations/security.md#requests-keep-being-denied

      - alert: TidemarkAuditLogFails
        expr: increase(tidemark_audit_failures_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log."
          runbook_url: docs/operations/security.md#the-log-cannot-be-written

      - alert: TidemarkAccessPolicyStale
        expr: max by (cluster, region, peer) (tidemark_access_import_age_seconds) > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.region }} has not imported the grants and revocations of {{ $labels.peer }} for
            {{ $value | humanizeDuration }}.
          runbook_url: docs/operations/security.md#check-what-another-region-has

  - name: tidemark-limits
    rules:
      - alert: TidemarkConnectionsNearLimit
        expr: tidemark_connections / tidemark_connections_limit > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The {{ $labels.listener }} listener of {{ $labels.instance }} has {{ $value | humanizePercentage }} of its
            connections.
          runbook_url: docs/runbooks/node-overloaded.md#too-many-connections

      - alert: TidemarkConnectionsEvicted
        expr: rate(tidemark_connections_closed_total{reason=~"evicted|memory"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps closing connections to stay within its limits ({{ $labels.reason }})."
          runbook_url: docs/runbooks/node-overloaded.md

      - alert: TidemarkOpenFilesNearLimit
        expr: process_open_fds{job="tidemark"} / process_max_fds{job="tidemark"} > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors."
          runbook_url: docs/runbooks/node-overloaded.md#too-many-connections

  - name: tidemark-jobs
    rules:
      # From node_exporter's textfile collector or from kube-state-metrics. 0 for a job that has never succeeded,
      # except that the monthly CronJob counts from its creation.
      - record: task:tidemark_job_last_success:timestamp_seconds
        expr: |
          tidemark_job_last_success_timestamp_seconds
          or label_replace(
            max by (cluster, region, namespace, cronjob) (
              kube_cronjob_status_last_successful_time{cronjob=~".*tidemark.*-(backup|prune|maintain|verify|verify-full)"}
              or 0 * kube_cronjob_created{cronjob=~".*tidemark.*-(backup|prune|maintain|verify)"}
              or kube_cronjob_created{cronjob=~".*tidemark.*-verify-full"}
            ),
            "task", "$1", "cronjob", ".*-(backup|prune|maintain|verify|verify-full)"
          )

      - alert: TidemarkJobOverdue
        expr: |
          time() - task:tidemark_job_last_success:timestamp_seconds{task!="verify-full"} > 36 * 3600
          or time() - task:tidemark_job_last_success:timestamp_seconds{task="verify-full"} > 33 * 86400
        for: 1h
        labels: {severity: '{{ if eq $labels.task "backup" }}critical{{ else }}warning{{ end }}'}
        annotations:
          summary: >-
            The scheduled {{ $labels.task }} of {{ or $labels.cronjob $labels.instance }} has not succeeded in time.
          runbook_url: docs/operations/backup.md#a-job-is-overdue-or-missing

      - alert: TidemarkJobMissing
        expr: |
          absent(task:tidemark_job_last_success:timestamp_seconds{task="backup"})
          or absent(task:tidemark_job_last_success:timestamp_seconds{task="prune"})
          or (absent(task:tidemark_job_last_success:timestamp_seconds{task="verify"})
            and on () tidemark_replication_link_state)
        for: 1h
        labels: {severity: '{{ if eq $labels.task "backup" }}critical{{ else }}warning{{ end }}'}
        annotations:
          summary: "No scheduled {{ $labels.task }} reports to Prometheus."
          runbook_url: docs/operations/backup.md#a-job-is-overdue-or-missing

  - name: tidemark-kafka
    rules:
      - alert: TidemarkKafkaIngestStopped
        expr: tidemark_kafka_stopped_seconds > 120
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has stored nothing from a partition for two minutes."
          runbook_url: docs/guides/kafka.md#ingest-has-stopped

      - alert: TidemarkKafkaIngestMissing
        expr: |
          group by (cluster, job) (present_over_time(tidemark_kafka_partitions[6h]))
          unless on (cluster, job) tidemark_kafka_partitions
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No process of the job {{ $labels.job }} reports any more."
          runbook_url: docs/guides/kafka.md#ingest-has-stopped

      - alert: TidemarkKafkaIngestBehind
        expr: tidemark_kafka_lag_messages > 300 * rate(tidemark_kafka_messages_total[5m]) + 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} needs more than five minutes to read its backlog."
          runbook_url: docs/guides/kafka.md#ingest-has-stopped

      - alert: TidemarkKafkaCommitsStalled
        expr: tidemark_kafka_stalled_seconds > 900
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has committed no offset for 15 minutes."
          runbook_url: docs/guides/kafka.md#regions

      - alert: TidemarkKafkaOffsetDiscarded
        expr: |
          increase(tidemark_kafka_offset_resets_total[30m]) > 0
          or (tidemark_kafka_offset_resets_total > 0 unless tidemark_kafka_offset_resets_total offset 30m)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has discarded an offset, or uses one set by hand; its log says why."
          runbook_url: docs/guides/kafka.md#discarded-offsets

  - name: tidemark-archive
    rules:
      # Not the least lag of a table's archivers, because they may write different archives.
      - alert: TidemarkArchiveBehind
        expr: tidemark_archive_lag_seconds > 1800
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.table }} at {{ $labels.instance }} is more than 30 minutes behind."
          runbook_url: docs/guides/archive.md#the-archive-is-behind

      - alert: TidemarkArchiveMissing
        expr: |
          group by (cluster, table, rows) (present_over_time(tidemark_archive_lag_seconds[24h]))
          unless on (cluster, table, rows) tidemark_archive_lag_seconds
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "No archiver of {{ $labels.table }} reports any more."
          runbook_url: docs/guides/archive.md#the-archive-is-behind

      - alert: TidemarkArchiveIncomplete
        expr: tidemark_archive_snapshots_pending > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.table }} has been waiting for a snapshot for six hours."
          runbook_url: docs/guides/archive.md#the-archive-is-behind

      - alert: TidemarkArchiveLacksPast
        expr: tidemark_archive_backfill_pending > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.table }} lacks the readings from before it began, and they keep expiring."
          runbook_url: docs/guides/archive.md#the-archive-is-behind

      - alert: TidemarkArchiveUncovered
        expr: tidemark_archive_uncovered_ranges > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "No archiver covers some rows of {{ $labels.table }}."
          runbook_url: docs/guides/archive.md#the-archive-is-behind

      - alert: TidemarkArchiveUnlinked
        expr: tidemark_archive_unlinked_regions > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.table }} misses the writes of a region that has no link."
          runbook_url: docs/guides/archive.md#the-archive-is-behind

      - alert: TidemarkArchivePermanentGap
        expr: time() - (tidemark_archive_permanent_gap_timestamp_seconds > 0) < 86400
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.table }} can lack changes that no snapshot replaces."
          runbook_url: docs/guides/archive.md#the-archive-is-behind
