# Run with `promtool test rules alerts.test.yml`.
#
# In each test east has the fault, mostly from minute 5, and west stays just short of it. The alert must be quiet until
# its delay has passed, and then fire for east alone.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: TidemarkNotMonitored
    interval: 1m
    input_series:
      - {series: 'up{region="east",instance="1",job="tidemark"}', values: '1x4 stale'}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkNotMonitored",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkNotMonitored",alertstate="firing"})
        exp_samples: [{labels: '{}', value: 1}]

  - name: TidemarkRegionSilent
    interval: 1m
    input_series:
      - {series: 'up{region="east",instance="1",job="tidemark"}', values: '1x4 0x35'}
      - {series: 'up{region="east",instance="2",job="tidemark"}', values: '1x4 stale'}
      - {series: 'up{region="west",instance="1",job="tidemark"}', values: '1x40'}
      - {series: 'up{region="west",instance="2",job="tidemark"}', values: '0x40'}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="TidemarkRegionSilent",alertstate="firing"}'}
      - eval_time: 9m
        expr: count by (region) (ALERTS{alertname="TidemarkRegionSilent",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkNodeNotScraped
    interval: 1m
    input_series:
      - {series: 'up{region="east",instance="1",job="tidemark"}', values: '1x4 0x35'}
      - {series: 'up{region="west",instance="1",job="tidemark"}', values: '1x2 0 1x36'}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkNodeNotScraped",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkNodeNotScraped",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkNodeDown
    interval: 1m
    input_series:
      - {series: 'tidemark_cluster_problems{region="east",instance="1",kind="NODE_DOWN"}', values: '0x4 1x2 0x32'}
      - {series: 'tidemark_cluster_problems{region="east",instance="1",kind="NODE_DEAD"}', values: '0x7 1x32'}
      - {series: 'tidemark_cluster_problems{region="west",instance="1",kind="NODE_DOWN"}', values: '0x2 1 0x36'}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkNodeDown",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkNodeDown",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkNodeFailed
    interval: 1m
    input_series:
      - {series: 'tidemark_cluster_problems{region="east",instance="1",kind="NODE_FAILED"}', values: '0x4 1x35'}
      - {series: 'tidemark_cluster_problems{region="west",instance="1",kind="NODE_FAILED"}', values: '0x40'}
      - {series: 'tidemark_cluster_problems{region="west",instance="1",kind="NODE_DOWN"}', values: '1x40'}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="TidemarkNodeFailed",alertstate="firing"}'}
      - eval_time: 9m
        expr: count by (region) (ALERTS{alertname="TidemarkNodeFailed",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkTabletsLeaderless
    interval: 1m
    input_series:
      - {series: 'tidemark_cluster_leaderless_tablets{region="east",instance="1"}', values: '0x4 3x35'}
      - {series: 'tidemark_cluster_leaderless_tablets{region="west",instance="1"}', values: '0x40'}
      - {series: 'tidemark_cluster_leaderless_tablets{region="west",instance="2"}', values: '9x40'}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="TidemarkTabletsLeaderless",alertstate="firing"}'}
      - eval_time: 9m
        expr: count by (region) (ALERTS{alertname="TidemarkTabletsLeaderless",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkCatalogUnavailable
    interval: 1m
    input_series:
      - {series: 'tidemark_cluster_problems{region="east",instance="1",kind="CATALOG_QUORUM_LOST"}', values: '0x4 1x35'}
      - {series: 'tidemark_cluster_problems{region="east",instance="1",kind="CATALOG_LEADERLESS"}', values: '0x40'}
      - {series: 'tidemark_cluster_problems{region="west",instance="1",kind="CATALOG_QUORUM_LOST"}', values: '0x40'}
      - {series: 'tidemark_cluster_problems{region="west",instance="2",kind="CATALOG_QUORUM_LOST"}', values: '1x40'}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="TidemarkCatalogUnavailable",alertstate="firing"}'}
      - eval_time: 9m
        expr: count by (region) (ALERTS{alertname="TidemarkCatalogUnavailable",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkRedundancyLost
    interval: 1m
    input_series:
      - {series: 'tidemark_cluster_under_replicated_tablets{region="east",instance="1"}', values: '0x4 5x35'}
      - {series: 'tidemark_cluster_under_replicated_tablets{region="west",instance="1"}', values: '5x10 0x29'}
    promql_expr_test:
      - {eval_time: 19m, expr: 'ALERTS{alertname="TidemarkRedundancyLost",alertstate="firing"}'}
      - eval_time: 23m
        expr: count by (region) (ALERTS{alertname="TidemarkRedundancyLost",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkHealthProblem
    interval: 1m
    input_series:
      - {series: 'tidemark_cluster_problems{region="east",instance="1",kind="DRAIN_STUCK"}', values: '0x4 1x35'}
      - {series: 'tidemark_cluster_problems{region="west",instance="1",kind="VIEW_STALE"}', values: '0x2 1 0x36'}
      - {series: 'tidemark_cluster_problems{region="west",instance="1",kind="NODE_DOWN"}', values: '1x40'}
    promql_expr_test:
      - {eval_time: 19m, expr: 'ALERTS{alertname="TidemarkHealthProblem",alertstate="firing"}'}
      - eval_time: 23m
        expr: count by (region) (ALERTS{alertname="TidemarkHealthProblem",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkErrorRate
    interval: 1m
    input_series:
      - series: 'tidemark_grpc_requests_total{region="east",instance="1",method="Data.Write",kind="OK"}'
        values: '0+1000x40'
      - series: 'tidemark_grpc_requests_total{region="east",instance="1",method="Data.Write",kind="UNAVAILABLE"}'
        values: '0x4 500+500x35'
      - series: 'tidemark_grpc_requests_total{region="west",instance="1",method="Data.Scan",kind="UNAVAILABLE"}'
        values: '0+1x40'
      - series: 'tidemark_grpc_requests_total{region="west",instance="1",method="Data.Write",kind="OK"}'
        values: '0+1000x40'
      - series: 'tidemark_grpc_requests_total{region="west",instance="1",method="Data.Write",kind="BUSY"}'
        values: '0+40x40'
      - series: 'tidemark_grpc_requests_total{region="west",instance="1",method="Data.Write",kind="NOT_LEADER"}'
        values: '0+500x40'
      - series: 'tidemark_grpc_requests_total{region="west",instance="1",method="Data.Write",kind="INVALID_ARGUMENT"}'
        values: '0+500x40'
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkErrorRate",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkErrorRate",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkFrequentElections
    interval: 1m
    input_series:
      - {series: 'tidemark_raft_elections_total{region="east",instance="1"}', values: '0x4 100+100x35'}
      - {series: 'tidemark_cluster_tablets{region="east",instance="1"}', values: '100x40'}
      - {series: 'tidemark_raft_elections_total{region="west",instance="1"}', values: '0x4 100x35'}
      - {series: 'tidemark_cluster_tablets{region="west",instance="1"}', values: '100x40'}
    promql_expr_test:
      - {eval_time: 19m, expr: 'ALERTS{alertname="TidemarkFrequentElections",alertstate="firing"}'}
      - eval_time: 23m
        expr: count by (region) (ALERTS{alertname="TidemarkFrequentElections",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkNodeRestarting
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{region="east",instance="1",job="tidemark"}', values: '1x2 2 3 4x35'}
      - {series: 'process_start_time_seconds{region="west",instance="1",job="tidemark"}', values: '1x2 2 3x36'}
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertname="TidemarkNodeRestarting",alertstate="firing"}'}
      - eval_time: 8m
        expr: count by (region) (ALERTS{alertname="TidemarkNodeRestarting",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkRpoHigh
    interval: 1m
    input_series:
      - {series: 'tidemark_replication_rpo_seconds{region="east",instance="1",table="t",peer="p"}', values: '1x4 90x35'}
      - {series: 'tidemark_replication_rpo_seconds{region="west",instance="1",table="t",peer="p"}', values: '55x40'}
    promql_expr_test:
      - {eval_time: 6m, expr: 'ALERTS{alertname="TidemarkRpoHigh",alertstate="firing"}'}
      - eval_time: 10m
        expr: count by (region) (ALERTS{alertname="TidemarkRpoHigh",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]
    alert_rule_test:
      - eval_time: 10m
        alertname: TidemarkRpoHigh
        exp_alerts:
          - exp_labels: {severity: critical, region: east, table: t, peer: p}
            exp_annotations:
              summary: If p is lost now, east may lack its last 1m 30s of writes to t.
              runbook_url: docs/runbooks/link-blocked.md#find-the-cause

  - name: TidemarkMaxRpoExceeded
    interval: 1m
    input_series:
      - series: 'tidemark_replication_max_rpo_exceeded{region="east",instance="1",table="t",peer="p"}'
        values: '0x4 1x35'
      - {series: 'tidemark_replication_max_rpo_exceeded{region="west",instance="1",table="t",peer="p"}', values: '0x40'}
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertname="TidemarkMaxRpoExceeded",alertstate="firing"}'}
      - eval_time: 7m
        expr: count by (region) (ALERTS{alertname="TidemarkMaxRpoExceeded",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]
    alert_rule_test:
      - eval_time: 7m
        alertname: TidemarkMaxRpoExceeded
        exp_alerts:
          - exp_labels: {severity: critical, region: east, table: t, peer: p}
            exp_annotations:
              summary: Replication of t between east and p lags by more than the table's max-rpo.
              runbook_url: docs/operations/disaster-recovery.md#when-the-limit-is-exceeded

  - name: TidemarkWritesStopped
    interval: 1m
    input_series:
      - series: 'tidemark_cluster_problems{region="east",instance="1",kind="WRITES_STOPPED"}'
        values: '0x4 1x35'
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertname="TidemarkWritesStopped",alertstate="firing"}'}
    alert_rule_test:
      - eval_time: 5m
        alertname: TidemarkWritesStopped
        exp_alerts:
          - exp_labels: {severity: critical, region: east}
            exp_annotations:
              summary: Writes have stopped, and no region takes over. Run `tidemark cluster health` in east.
              runbook_url: docs/operations/automatic-failover.md#when-writes-have-stopped

  - name: TidemarkTableUnprotected
    interval: 1m
    input_series:
      - series: 'tidemark_replication_protected{region="east",instance="1",table="t"}'
        values: '1x4 0x35'
      - series: 'tidemark_replication_protected{region="west",instance="1",table="t"}'
        values: '1x9 0 1x30'
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertname="TidemarkTableUnprotected",alertstate="firing"}'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TidemarkTableUnprotected
        exp_alerts:
          - exp_labels: {severity: warning, region: east, table: t}
            exp_annotations:
              summary: t has a witness, but would not fail over by itself now.
              runbook_url: docs/operations/automatic-failover.md#when-a-table-is-not-protected

  - name: TidemarkFailedOver
    interval: 1m
    input_series:
      - series: 'tidemark_replication_last_failover_timestamp_seconds{region="east",instance="1",table="t"}'
        values: '_x5 300x35'
      - series: 'tidemark_replication_last_failover_timestamp_seconds{region="west",instance="1",table="t"}'
        values: '-3600x40'
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertname="TidemarkFailedOver",alertstate="firing"}'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TidemarkFailedOver
        exp_alerts:
          - exp_labels: {severity: critical, region: east, table: t}
            exp_annotations:
              summary: t failed over 5m 0s ago.
              runbook_url: docs/operations/automatic-failover.md#after-a-failover

  - name: TidemarkReplicationLagging
    interval: 1m
    input_series:
      - {series: 'tidemark_replication_lag_seconds{region="east",instance="1",table="t",peer="p"}', values: '0x4 45x35'}
      - {series: 'tidemark_replication_lag_seconds{region="west",instance="1",table="t",peer="p"}', values: '25x40'}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkReplicationLagging",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkReplicationLagging",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkLinkDown
    interval: 1m
    input_series:
      - series: 'tidemark_replication_link_state{region="east",instance="1",table="t",peer="p",state="unknown"}'
        values: '0x4 1x2 0x32'
      - series: 'tidemark_replication_link_state{region="east",instance="1",table="t",peer="p",state="blocked"}'
        values: '0x7 1x32'
      - series: 'tidemark_replication_link_state{region="west",instance="1",table="t",peer="p",state="healthy"}'
        values: '1x40'
      - series: 'tidemark_replication_link_state{region="west",instance="1",table="t",peer="p",state="syncing"}'
        values: '1x40'
      - series: 'tidemark_replication_link_state{region="west",instance="1",table="t",peer="p",state="blocked"}'
        values: '0x2 1 0x36'
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkLinkDown",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkLinkDown",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkLinkBroken
    interval: 1m
    input_series:
      - series: 'tidemark_replication_link_state{region="east",instance="1",table="t",peer="p",state="broken"}'
        values: '0x4 1x35'
      - series: 'tidemark_replication_link_state{region="west",instance="1",table="t",peer="p",state="broken"}'
        values: '0x40'
      - series: 'tidemark_replication_link_state{region="west",instance="1",table="t",peer="p",state="healthy"}'
        values: '1x40'
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="TidemarkLinkBroken",alertstate="firing"}'}
      - eval_time: 9m
        expr: count by (region) (ALERTS{alertname="TidemarkLinkBroken",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkLinkDegraded
    interval: 1m
    input_series:
      - series: 'tidemark_replication_link_state{region="east",instance="1",table="t",peer="p",state="paused"}'
        values: '0x4 1x35'
      - series: 'tidemark_replication_link_state{region="west",instance="1",table="t",peer="p",state="paused"}'
        values: '1x20 0x19'
    promql_expr_test:
      - {eval_time: 34m, expr: 'ALERTS{alertname="TidemarkLinkDegraded",alertstate="firing"}'}
      - eval_time: 38m
        expr: count by (region) (ALERTS{alertname="TidemarkLinkDegraded",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkBacklogHigh
    interval: 1m
    input_series:
      - series: 'tidemark_replication_backlog_bytes{region="east",instance="1",table="t",peer="p"}'
        values: '0x4 60x35'
      - series: 'tidemark_replication_backlog_budget_bytes{region="east",instance="1",table="t",peer="p"}'
        values: '100x40'
      - {series: 'tidemark_replication_backlog_bytes{region="west",instance="1",table="t",peer="p"}', values: '45x40'}
      - series: 'tidemark_replication_backlog_budget_bytes{region="west",instance="1",table="t",peer="p"}'
        values: '100x40'
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkBacklogHigh",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkBacklogHigh",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkLinkExpiresSoon
    interval: 1m
    input_series:
      - series: 'tidemark_replication_backlog_seconds_left{region="east",instance="1",table="t",peer="p"}'
        values: '_x5 7200x35'
      - series: 'tidemark_replication_backlog_seconds_left{region="west",instance="1",table="t",peer="p"}'
        values: '18000x40'
    promql_expr_test:
      - {eval_time: 14m, expr: 'ALERTS{alertname="TidemarkLinkExpiresSoon",alertstate="firing"}'}
      - eval_time: 18m
        expr: count by (region) (ALERTS{alertname="TidemarkLinkExpiresSoon",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkRowsQuarantined
    interval: 1m
    input_series:
      - series: 'tidemark_replication_quarantined_rows{region="east",instance="1",table="t",peer="p"}'
        values: '0x4 2x35'
      - series: 'tidemark_replication_quarantined_rows{region="west",instance="1",table="t",peer="p"}'
        values: '0x2 2 0x36'
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkRowsQuarantined",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkRowsQuarantined",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkSchemaChangePending
    interval: 1m
    input_series:
      - series: 'tidemark_replication_pending_schema_changes{region="east",instance="1",table="t",peer="p"}'
        values: '0x4 1x35'
      - series: 'tidemark_replication_pending_schema_changes{region="west",instance="1",table="t",peer="p"}'
        values: '0x2 1 0x36'
    promql_expr_test:
      - {eval_time: 14m, expr: 'ALERTS{alertname="TidemarkSchemaChangePending",alertstate="firing"}'}
      - eval_time: 18m
        expr: count by (region) (ALERTS{alertname="TidemarkSchemaChangePending",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkDiskFull
    interval: 1m
    input_series:
      - {series: 'tidemark_cluster_problems{region="east",instance="1",kind="DISK_LOW"}', values: '0x4 1x35'}
      - {series: 'tidemark_cluster_problems{region="west",instance="1",kind="DISK_LOW"}', values: '0x40'}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="TidemarkDiskFull",alertstate="firing"}'}
      - eval_time: 9m
        expr: count by (region) (ALERTS{alertname="TidemarkDiskFull",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkDiskFilling
    interval: 1m
    input_series:
      - {series: 'tidemark_disk_free_bytes{region="east",instance="1"}', values: '15000x40'}
      - {series: 'tidemark_disk_used_bytes{region="east",instance="1"}', values: '100000x40'}
      - {series: 'tidemark_disk_reserve_bytes{region="east",instance="1"}', values: '1000x40'}
      - {series: 'tidemark_disk_free_bytes{region="east",instance="2"}', values: '900000-5000x40'}
      - {series: 'tidemark_disk_used_bytes{region="east",instance="2"}', values: '100000x40'}
      - {series: 'tidemark_disk_reserve_bytes{region="east",instance="2"}', values: '1000x40'}
      - {series: 'tidemark_disk_free_bytes{region="west",instance="1"}', values: '30000-10x40'}
      - {series: 'tidemark_disk_used_bytes{region="west",instance="1"}', values: '100000x40'}
      - {series: 'tidemark_disk_reserve_bytes{region="west",instance="1"}', values: '1000x40'}
    promql_expr_test:
      - {eval_time: 29m, expr: 'ALERTS{alertname="TidemarkDiskFilling",alertstate="firing"}'}
      - eval_time: 33m
        expr: count by (region) (ALERTS{alertname="TidemarkDiskFilling",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 2}]

  - name: TidemarkReplicaDamaged
    interval: 1m
    input_series:
      - {series: 'tidemark_replica_corruptions_total{region="east",instance="1"}', values: '0x4 1x35'}
      - {series: 'tidemark_replica_corruptions_total{region="west",instance="1"}', values: '1x40'}
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertname="TidemarkReplicaDamaged",alertstate="firing"}'}
      - eval_time: 8m
        expr: count by (region) (ALERTS{alertname="TidemarkReplicaDamaged",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkReplicaNotHealed
    interval: 1m
    input_series:
      - {series: 'tidemark_cluster_damaged_replicas{region="east",instance="1"}', values: '0x4 1x35'}
      - {series: 'tidemark_cluster_damaged_replicas{region="west",instance="1"}', values: '1x20 0x19'}
    promql_expr_test:
      - {eval_time: 34m, expr: 'ALERTS{alertname="TidemarkReplicaNotHealed",alertstate="firing"}'}
      - eval_time: 38m
        expr: count by (region) (ALERTS{alertname="TidemarkReplicaNotHealed",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkReplicasDisagree
    interval: 1m
    input_series:
      - {series: 'tidemark_scrub_unresolved_slices_total{region="east",instance="1"}', values: '0x4 1x35'}
      - {series: 'tidemark_scrub_unresolved_slices_total{region="west",instance="1"}', values: '1x40'}
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertname="TidemarkReplicasDisagree",alertstate="firing"}'}
      - eval_time: 8m
        expr: count by (region) (ALERTS{alertname="TidemarkReplicasDisagree",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkSlowDisk
    interval: 1m
    input_series:
      - series: 'tidemark_raft_log_sync_seconds_bucket{region="east",instance="1",le="0.1024"}'
        values: '0+100x4 410+10x35'
      - {series: 'tidemark_raft_log_sync_seconds_bucket{region="east",instance="1",le="0.8192"}', values: '0+100x40'}
      - {series: 'tidemark_raft_log_sync_seconds_bucket{region="east",instance="1",le="+Inf"}', values: '0+100x40'}
      - {series: 'tidemark_raft_log_sync_seconds_bucket{region="west",instance="1",le="0.1024"}', values: '0+995x40'}
      - {series: 'tidemark_raft_log_sync_seconds_bucket{region="west",instance="1",le="0.8192"}', values: '0+1000x40'}
      - {series: 'tidemark_raft_log_sync_seconds_bucket{region="west",instance="1",le="+Inf"}', values: '0+1000x40'}
    promql_expr_test:
      - {eval_time: 14m, expr: 'ALERTS{alertname="TidemarkSlowDisk",alertstate="firing"}'}
      - eval_time: 18m
        expr: count by (region) (ALERTS{alertname="TidemarkSlowDisk",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkWritesStalled
    interval: 1m
    input_series:
      - {series: 'tidemark_rocksdb_stalled_replicas{region="east",instance="1"}', values: '0x4 1x35'}
      - {series: 'tidemark_rocksdb_stall_seconds_total{region="east",instance="2"}', values: '0x4 60+60x35'}
      - {series: 'tidemark_rocksdb_stalled_replicas{region="west",instance="1"}', values: '0x2 1 0x36'}
      - {series: 'tidemark_rocksdb_stall_seconds_total{region="west",instance="1"}', values: '0+3x40'}
      - {series: 'tidemark_write_pressure{region="east",instance="3"}', values: '0x4 0.8x35'}
      - {series: 'tidemark_write_pressure{region="west",instance="1"}', values: '0.2x40'}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkWritesStalled",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkWritesStalled",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 3}]

  - name: TidemarkSealingBehind
    interval: 1m
    input_series:
      - {series: 'tidemark_series_sealing_backlog_bytes{region="east",instance="1"}', values: '0x4 500000000x35'}
      - {series: 'tidemark_series_sealing_backlog_bytes{region="west",instance="1"}', values: '0x4 500000000x9 0x25'}
      - {series: 'tidemark_series_sealing_backlog_bytes{region="west",instance="2"}', values: '1000000x40'}
    promql_expr_test:
      - {eval_time: 19m, expr: 'ALERTS{alertname="TidemarkSealingBehind",alertstate="firing"}'}
      - eval_time: 23m
        expr: count by (region) (ALERTS{alertname="TidemarkSealingBehind",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkClockUntrusted
    interval: 1m
    input_series:
      - {series: 'tidemark_cluster_problems{region="east",instance="1",kind="CLOCK_UNTRUSTED"}', values: '0x4 1x35'}
      - {series: 'tidemark_cluster_problems{region="west",instance="1",kind="CLOCK_UNTRUSTED"}', values: '0x40'}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="TidemarkClockUntrusted",alertstate="firing"}'}
      - eval_time: 9m
        expr: count by (region) (ALERTS{alertname="TidemarkClockUntrusted",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkClockOffset
    interval: 1m
    input_series:
      - {series: 'tidemark_clock_offset_seconds{region="east",instance="1"}', values: '0x4 -0.2x35'}
      - {series: 'tidemark_clock_offset_seconds{region="west",instance="1"}', values: '0.1x40'}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkClockOffset",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkClockOffset",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkPeerClockOffset
    interval: 1m
    input_series:
      - {series: 'tidemark_peer_clock_offset_seconds{region="east",instance="1",peer="p"}', values: '0x4 -0.6x35'}
      - {series: 'tidemark_peer_clock_offset_seconds{region="west",instance="1",peer="p"}', values: '0.4x40'}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkPeerClockOffset",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkPeerClockOffset",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkRollupBehind
    interval: 1m
    input_series:
      - {series: 'tidemark_rollup_lag_seconds{region="east",instance="1",table="t"}', values: '0x4 3700+60x35'}
      - {series: 'tidemark_rollup_lag_seconds{region="west",instance="1",table="t"}', values: '0x4 600x35'}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkRollupBehind",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkRollupBehind",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkRollupIncomplete
    interval: 1m
    input_series:
      - {series: 'tidemark_rollup_hole_seconds{region="east",instance="1",table="t"}', values: '0x4 3600x35'}
      - {series: 'tidemark_rollup_hole_seconds{region="west",instance="1",table="t"}', values: '0x40'}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkRollupIncomplete",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkRollupIncomplete",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkCertificateExpiresSoon
    interval: 1m
    input_series:
      - series: 'tidemark_tls_certificate_expiry_timestamp_seconds{region="east",instance="1",kind="node"}'
        values: '7776000x4 1728000x35'
      - series: 'tidemark_tls_certificate_expiry_timestamp_seconds{region="west",instance="1",kind="node"}'
        values: '1900800x40'
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkCertificateExpiresSoon",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkCertificateExpiresSoon",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkCertificateExpiring
    interval: 1m
    input_series:
      - series: 'tidemark_tls_certificate_expiry_timestamp_seconds{region="east",instance="1",kind="node"}'
        values: '7776000x4 172800x35'
      - series: 'tidemark_tls_certificate_expiry_timestamp_seconds{region="west",instance="1",kind="node"}'
        values: '345600x40'
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkCertificateExpiring",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkCertificateExpiring",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  # In west, the token is replaced within minutes.
  - name: TidemarkCredentialExpiresSoon
    interval: 1m
    input_series:
      - series: 'tidemark_credential_expiry_timestamp_seconds{region="east",instance="1",principal="token:ingest"}'
        values: '_x5 1209600x35'
      - series: 'tidemark_credential_expiry_timestamp_seconds{region="west",instance="1",principal="token:ingest"}'
        values: '_x5 1209600x2 stale'
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkCredentialExpiresSoon",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkCredentialExpiresSoon",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  # In west, one token has more than three days left, and the other is valid for only a day.
  - name: TidemarkCredentialExpiring
    interval: 1m
    input_series:
      - series: 'tidemark_credential_expiry_timestamp_seconds{region="east",instance="1",principal="token:ingest"}'
        values: '_x5 259200x1460'
      - series: 'tidemark_credential_expiry_timestamp_seconds{region="west",instance="1",principal="token:ingest"}'
        values: '432000x1465'
      - series: 'tidemark_credential_expiry_timestamp_seconds{region="west",instance="1",principal="token:ana"}'
        values: '_x1200 93600x265'
    promql_expr_test:
      - {eval_time: 24h9m, expr: 'ALERTS{alertname="TidemarkCredentialExpiring",alertstate="firing"}'}
      - eval_time: 24h13m
        expr: count by (region) (ALERTS{alertname="TidemarkCredentialExpiring",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkCertificateReloadFails
    interval: 1m
    input_series:
      - {series: 'tidemark_tls_reload_failures_total{region="east",instance="1"}', values: '0x4 60+60x35'}
      - {series: 'tidemark_tls_reload_failures_total{region="west",instance="1"}', values: '0x4 9x35'}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkCertificateReloadFails",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkCertificateReloadFails",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkJwtKeysReloadFails
    interval: 1m
    input_series:
      - {series: 'tidemark_jwt_keys_reload_failures_total{region="east",instance="1"}', values: '0x4 60+60x35'}
      - {series: 'tidemark_jwt_keys_reload_failures_total{region="west",instance="1"}', values: '0x4 9x35'}
    promql_expr_test:
      - {eval_time: 9m, expr: 'ALERTS{alertname="TidemarkJwtKeysReloadFails",alertstate="firing"}'}
      - eval_time: 13m
        expr: count by (region) (ALERTS{alertname="TidemarkJwtKeysReloadFails",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkNodeTlsFails
    interval: 1m
    input_series:
      - {series: 'tidemark_cluster_problems{region="east",instance="1",kind="NODE_TLS_FAILED"}', values: '0x4 1x35'}
      - {series: 'tidemark_cluster_problems{region="west",instance="1",kind="NODE_TLS_FAILED"}', values: '0x40'}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="TidemarkNodeTlsFails",alertstate="firing"}'}
      - eval_time: 9m
        expr: count by (region) (ALERTS{alertname="TidemarkNodeTlsFails",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkHandshakesFail
    interval: 1m
    input_series:
      - series: 'tidemark_tls_handshake_failures_total{region="east",instance="1",listener="grpc"}'
        values: '0x4 600+600x35'
      - {series: 'tidemark_tls_handshake_failures_total{region="west",instance="1",listener="grpc"}', values: '0+30x40'}
    promql_expr_test:
      - {eval_time: 19m, expr: 'ALERTS{alertname="TidemarkHandshakesFail",alertstate="firing"}'}
      - eval_time: 23m
        expr: count by (region) (ALERTS{alertname="TidemarkHandshakesFail",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkAccessDenied
    interval: 1m
    input_series:
      - series: 'tidemark_access_denials_total{region="east",instance="1",reason="TOKEN_REJECTED"}'
        values: '0x4 600+600x35'
      - {series: 'tidemark_access_denials_total{region="west",instance="1",reason="TOKEN_REJECTED"}', values: '0+30x40'}
    promql_expr_test:
      - {eval_time: 19m, expr: 'ALERTS{alertname="TidemarkAccessDenied",alertstate="firing"}'}
      - eval_time: 23m
        expr: count by (region) (ALERTS{alertname="TidemarkAccessDenied",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkAuditLogFails
    interval: 1m
    input_series:
      - {series: 'tidemark_audit_failures_total{region="east",instance="1"}', values: '0x4 1x35'}
      - {series: 'tidemark_audit_failures_total{region="west",instance="1"}', values: '1x40'}
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertname="TidemarkAuditLogFails",alertstate="firing"}'}
      - eval_time: 8m
        expr: count by (region) (ALERTS{alertname="TidemarkAuditLogFails",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkAccessPolicyStale
    interval: 1m
    input_series:
      - {series: 'tidemark_access_import_age_seconds{region="east",instance="1",peer="p"}', values: '1x4 400x35'}
      - {series: 'tidemark_access_import_age_seconds{region="west",instance="1",peer="p"}', values: '200x40'}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="TidemarkAccessPolicyStale",alertstate="firing"}'}
      - eval_time: 9m
        expr: count by (region) (ALERTS{alertname="TidemarkAccessPolicyStale",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkConnectionsNearLimit
    interval: 1m
    input_series:
      - {series: 'tidemark_connections{region="east",instance="1",listener="grpc"}', values: '10x4 90x35'}
      - {series: 'tidemark_connections_limit{region="east",instance="1",listener="grpc"}', values: '100x40'}
      - {series: 'tidemark_connections{region="west",instance="1",listener="grpc"}', values: '75x40'}
      - {series: 'tidemark_connections_limit{region="west",instance="1",listener="grpc"}', values: '100x40'}
    promql_expr_test:
      - {eval_time: 14m, expr: 'ALERTS{alertname="TidemarkConnectionsNearLimit",alertstate="firing"}'}
      - eval_time: 18m
        expr: count by (region) (ALERTS{alertname="TidemarkConnectionsNearLimit",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkConnectionsEvicted
    interval: 1m
    input_series:
      - series: 'tidemark_connections_closed_total{region="east",instance="1",listener="grpc",reason="evicted"}'
        values: '0x4 5+5x35'
      - series: 'tidemark_connections_closed_total{region="west",instance="1",listener="grpc",reason="idle"}'
        values: '0+50x40'
      - series: 'tidemark_connections_closed_total{region="west",instance="1",listener="grpc",reason="memory"}'
        values: '0x4 5x35'
    promql_expr_test:
      - {eval_time: 14m, expr: 'ALERTS{alertname="TidemarkConnectionsEvicted",alertstate="firing"}'}
      - eval_time: 18m
        expr: count by (region) (ALERTS{alertname="TidemarkConnectionsEvicted",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  - name: TidemarkOpenFilesNearLimit
    interval: 1m
    input_series:
      - {series: 'process_open_fds{region="east",instance="1",job="tidemark"}', values: '10x4 95x35'}
      - {series: 'process_max_fds{region="east",instance="1",job="tidemark"}', values: '100x40'}
      - {series: 'process_open_fds{region="west",instance="1",job="tidemark"}', values: '85x40'}
      - {series: 'process_max_fds{region="west",instance="1",job="tidemark"}', values: '100x40'}
    promql_expr_test:
      - {eval_time: 14m, expr: 'ALERTS{alertname="TidemarkOpenFilesNearLimit",alertstate="firing"}'}
      - eval_time: 18m
        expr: count by (region) (ALERTS{alertname="TidemarkOpenFilesNearLimit",alertstate="firing"})
        exp_samples: [{labels: '{region="east"}', value: 1}]

  # East's jobs succeed once, at hour 1, and west's all the time. North's never do.
  # The monthly job has last succeeded 32 days before hour 0 in south, and 31 days before it in west.
  - name: TidemarkJobOverdue
    interval: 5m
    input_series:
      - {series: 'tidemark_job_last_success_timestamp_seconds{region="east",task="backup"}', values: '3600x480'}
      - {series: 'tidemark_job_last_success_timestamp_seconds{region="west",task="backup"}', values: '0+300x480'}
      - {series: 'kube_cronjob_created{region="east",cronjob="tidemark-prune"}', values: '1x480'}
      - {series: 'kube_cronjob_status_last_successful_time{region="east",cronjob="tidemark-prune"}', values: '3600x480'}
      - {series: 'kube_cronjob_created{region="north",cronjob="db-tidemark-verify"}', values: '129600x480'}
      - series: 'kube_cronjob_status_last_successful_time{region="south",cronjob="tidemark-verify-full"}'
        values: '-2764800x480'
      - series: 'tidemark_job_last_success_timestamp_seconds{region="west",task="verify-full"}'
        values: '-2678400x480'
      - {series: 'kube_cronjob_created{region="north",cronjob="other-backup"}', values: '1x480'}
    promql_expr_test:
      - eval_time: 37h30m
        expr: count by (region, task) (ALERTS{alertname="TidemarkJobOverdue",alertstate="firing"})
        exp_samples:
          - {labels: '{region="north",task="verify"}', value: 1}
          - {labels: '{region="south",task="verify-full"}', value: 1}
      - eval_time: 38h30m
        expr: count by (region, task, severity) (ALERTS{alertname="TidemarkJobOverdue",alertstate="firing"})
        exp_samples:
          - {labels: '{region="east",task="backup",severity="critical"}', value: 1}
          - {labels: '{region="east",task="prune",severity="warning"}', value: 1}
          - {labels: '{region="north",task="verify",severity="warning"}', value: 1}
          - {labels: '{region="south",task="verify-full",severity="warning"}', value: 1}

  # The task verify is expected only once a table is replicated.
  - name: TidemarkJobMissing
    interval: 1m
    input_series:
      - {series: 'tidemark_job_last_success_timestamp_seconds{task="prune"}', values: '1x150'}
      - {series: 'tidemark_replication_link_state{region="east",state="healthy"}', values: '_x70 1x80'}
    promql_expr_test:
      - {eval_time: 59m, expr: 'ALERTS{alertname="TidemarkJobMissing",alertstate="firing"}'}
      - eval_time: 65m
        expr: count by (task) (ALERTS{alertname="TidemarkJobMissing",alertstate="firing"})
        exp_samples: [{labels: '{task="backup"}', value: 1}]
      - eval_time: 140m
        expr: count by (task) (ALERTS{alertname="TidemarkJobMissing",alertstate="firing"})
        exp_samples: [{labels: '{task="backup"}', value: 1}, {labels: '{task="verify"}', value: 1}]

  - name: TidemarkKafkaIngestStopped
    interval: 1m
    input_series:
      - {series: 'tidemark_kafka_stopped_seconds{job="bad"}', values: '0x20 60+60x30'}
      - {series: 'tidemark_kafka_stopped_seconds{job="good"}', values: '1x50'}
    promql_expr_test:
      - {eval_time: 22m, expr: 'ALERTS{alertname="TidemarkKafkaIngestStopped",alertstate="firing"}'}
      - eval_time: 24m
        expr: count by (job) (ALERTS{alertname="TidemarkKafkaIngestStopped",alertstate="firing"})
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: TidemarkKafkaIngestMissing
    interval: 1m
    input_series:
      - {series: 'tidemark_kafka_partitions{job="bad"}', values: '4x20 stale'}
      - {series: 'tidemark_kafka_partitions{job="good"}', values: '4x50'}
    promql_expr_test:
      - {eval_time: 22m, expr: 'ALERTS{alertname="TidemarkKafkaIngestMissing",alertstate="firing"}'}
      - eval_time: 25m
        expr: count by (job) (ALERTS{alertname="TidemarkKafkaIngestMissing",alertstate="firing"})
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: TidemarkKafkaIngestBehind
    interval: 1m
    input_series:
      - {series: 'tidemark_kafka_lag_messages{job="bad"}', values: '0x20 50000x30'}
      - {series: 'tidemark_kafka_lag_messages{job="good"}', values: '20000x50'}
      - {series: 'tidemark_kafka_messages_total{job="bad"}', values: '0+6000x50'}
      - {series: 'tidemark_kafka_messages_total{job="good"}', values: '0+6000x50'}
    promql_expr_test:
      - {eval_time: 29m, expr: 'ALERTS{alertname="TidemarkKafkaIngestBehind",alertstate="firing"}'}
      - eval_time: 33m
        expr: count by (job) (ALERTS{alertname="TidemarkKafkaIngestBehind",alertstate="firing"})
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: TidemarkKafkaCommitsStalled
    interval: 1m
    input_series:
      - {series: 'tidemark_kafka_stalled_seconds{job="bad"}', values: '0+60x50'}
      - {series: 'tidemark_kafka_stalled_seconds{job="good"}', values: '1x50'}
    promql_expr_test:
      - {eval_time: 14m, expr: 'ALERTS{alertname="TidemarkKafkaCommitsStalled",alertstate="firing"}'}
      - eval_time: 17m
        expr: count by (job) (ALERTS{alertname="TidemarkKafkaCommitsStalled",alertstate="firing"})
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: TidemarkKafkaOffsetDiscarded
    interval: 1m
    input_series:
      - {series: 'tidemark_kafka_offset_resets_total{job="bad"}', values: '_x20 2x30'}
      - {series: 'tidemark_kafka_offset_resets_total{job="good"}', values: '0x50'}
    promql_expr_test:
      - {eval_time: 19m, expr: 'ALERTS{alertname="TidemarkKafkaOffsetDiscarded",alertstate="firing"}'}
      - eval_time: 23m
        expr: count by (job) (ALERTS{alertname="TidemarkKafkaOffsetDiscarded",alertstate="firing"})
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: TidemarkArchiveBehind
    interval: 1m
    input_series:
      - {series: 'tidemark_archive_lag_seconds{table="bad"}', values: '0+60x50'}
      - {series: 'tidemark_archive_lag_seconds{table="good"}', values: '1800000000x5 600x45'}
    promql_expr_test:
      - {eval_time: 39m, expr: 'ALERTS{alertname="TidemarkArchiveBehind",alertstate="firing"}'}
      - eval_time: 43m
        expr: count by (table) (ALERTS{alertname="TidemarkArchiveBehind",alertstate="firing"})
        exp_samples: [{labels: '{table="bad"}', value: 1}]

  - name: TidemarkArchiveMissing
    interval: 1m
    input_series:
      - {series: 'tidemark_archive_lag_seconds{table="bad"}', values: '300x20 stale'}
      - {series: 'tidemark_archive_lag_seconds{table="good"}', values: '300x50'}
    promql_expr_test:
      - {eval_time: 29m, expr: 'ALERTS{alertname="TidemarkArchiveMissing",alertstate="firing"}'}
      - eval_time: 33m
        expr: count by (table) (ALERTS{alertname="TidemarkArchiveMissing",alertstate="firing"})
        exp_samples: [{labels: '{table="bad"}', value: 1}]

  - name: TidemarkArchiveUncovered
    interval: 1m
    input_series:
      - {series: 'tidemark_archive_uncovered_ranges{table="bad"}', values: '2x40'}
      - {series: 'tidemark_archive_uncovered_ranges{table="good"}', values: '2x10 0x30'}
    promql_expr_test:
      - {eval_time: 29m, expr: 'ALERTS{alertname="TidemarkArchiveUncovered",alertstate="firing"}'}
      - eval_time: 32m
        expr: count by (table) (ALERTS{alertname="TidemarkArchiveUncovered",alertstate="firing"})
        exp_samples: [{labels: '{table="bad"}', value: 1}]

  - name: TidemarkArchiveUnlinked
    interval: 1m
    input_series:
      - {series: 'tidemark_archive_unlinked_regions{table="bad"}', values: '2x40'}
      - {series: 'tidemark_archive_unlinked_regions{table="good"}', values: '2x10 0x30'}
    promql_expr_test:
      - {eval_time: 29m, expr: 'ALERTS{alertname="TidemarkArchiveUnlinked",alertstate="firing"}'}
      - eval_time: 32m
        expr: count by (table) (ALERTS{alertname="TidemarkArchiveUnlinked",alertstate="firing"})
        exp_samples: [{labels: '{table="bad"}', value: 1}]

  - name: TidemarkArchivePermanentGap
    interval: 1m
    input_series:
      - {series: 'tidemark_archive_permanent_gap_timestamp_seconds{table="bad"}', values: '0x5 300x1500'}
      - {series: 'tidemark_archive_permanent_gap_timestamp_seconds{table="good"}', values: '0x1505'}
    promql_expr_test:
      - eval_time: 8m
        expr: count by (table) (ALERTS{alertname="TidemarkArchivePermanentGap",alertstate="firing"})
        exp_samples: [{labels: '{table="bad"}', value: 1}]
      - {eval_time: 25h, expr: 'ALERTS{alertname="TidemarkArchivePermanentGap",alertstate="firing"}'}

  - name: TidemarkArchiveLacksPast
    interval: 1m
    input_series:
      - {series: 'tidemark_archive_backfill_pending{table="bad"}', values: '1x70'}
      - {series: 'tidemark_archive_backfill_pending{table="good"}', values: '1x30 0x40'}
    promql_expr_test:
      - {eval_time: 59m, expr: 'ALERTS{alertname="TidemarkArchiveLacksPast",alertstate="firing"}'}
      - eval_time: 62m
        expr: count by (table) (ALERTS{alertname="TidemarkArchiveLacksPast",alertstate="firing"})
        exp_samples: [{labels: '{table="bad"}', value: 1}]

  - name: TidemarkArchiveIncomplete
    interval: 1m
    input_series:
      - {series: 'tidemark_archive_snapshots_pending{table="bad"}', values: '4x370'}
      - {series: 'tidemark_archive_snapshots_pending{table="good"}', values: '4x300 0x70'}
    promql_expr_test:
      - {eval_time: 359m, expr: 'ALERTS{alertname="TidemarkArchiveIncomplete",alertstate="firing"}'}
      - eval_time: 362m
        expr: count by (table) (ALERTS{alertname="TidemarkArchiveIncomplete",alertstate="firing"})
        exp_samples: [{labels: '{table="bad"}', value: 1}]
