# Run with `promtool test rules alerts_test.yml`. In each case, only "bad" must fire.
rule_files: [alerts.yml]

tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="raftkv",instance="bad"}', values: '0x30'}
      - {series: 'up{job="raftkv",instance="good"}', values: '1x30'}
    alert_rule_test:
      - alertname: RaftkvNodeDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: "raftkv", instance: "bad", severity: warning}
            exp_annotations:
              summary: Prometheus cannot scrape the node.
              runbook_url: docs/MONITORING.md#raftkvnodedown

  - interval: 1m
    input_series:
      - {series: 'up{job="raftkv",cluster="bad",instance="a"}', values: '0x30'}
      - {series: 'up{job="raftkv",cluster="good",instance="b",pod="b"}', values: '0x30'}
      - {series: 'up{job="raftkv",cluster="good",instance="c",pod="c"}', values: '1x30'}
    alert_rule_test:
      - alertname: RaftkvClusterDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: "raftkv", cluster: "bad", severity: critical}
            exp_annotations:
              summary: Prometheus cannot scrape any node.
              runbook_url: docs/MONITORING.md#raftkvclusterdown

  - interval: 1m
    input_series:
      - {series: 'raftkv_has_quorum{cluster="bad",instance="a"}', values: '0x30'}
      - {series: 'raftkv_has_quorum{cluster="good",instance="b",pod="b"}', values: '0x30'}
      - {series: 'raftkv_has_quorum{cluster="good",instance="c",pod="c"}', values: '1x30'}
      - {series: 'raftkv_has_quorum{cluster="electing",instance="d"}', values: '1x19 0 1x10'}
    alert_rule_test:
      - alertname: RaftkvQuorumLost
        eval_time: 20m
        exp_alerts:
          - exp_labels: {cluster: "bad", severity: critical}
            exp_annotations:
              summary: No node is in contact with a majority.
              runbook_url: docs/MONITORING.md#raftkvquorumlost

  - interval: 1m
    input_series:
      - {series: 'raftkv_has_leader{instance="bad"}', values: '0x30'}
      - {series: 'raftkv_has_leader{instance="good"}', values: '1x18 0 1x10'}
    alert_rule_test:
      - alertname: RaftkvNoLeader
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: critical}
            exp_annotations:
              summary: The node knows no leader.
              runbook_url: docs/MONITORING.md#raftkvnoleader

  - interval: 1m
    input_series:
      - {series: 'raftkv_available{instance="bad"}', values: '0x30'}
      - {series: 'raftkv_has_leader{instance="bad"}', values: '1x30'}
      - {series: 'raftkv_available{instance="good"}', values: '1x19 0 1x10'}
      - {series: 'raftkv_has_leader{instance="good"}', values: '1x30'}
      - {series: 'raftkv_available{instance="leaderless"}', values: '0x30'}
      - {series: 'raftkv_has_leader{instance="leaderless"}', values: '0x30'}
    alert_rule_test:
      - alertname: RaftkvNodeUnavailable
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: warning}
            exp_annotations:
              summary: The node knows a leader but cannot serve commands.
              runbook_url: docs/MONITORING.md#raftkvnodeunavailable

  - interval: 1m
    input_series:
      - {series: 'raftkv_available{instance="stuck"}', values: '0x30'}
      - {series: 'raftkv_has_leader{instance="stuck"}', values: '1x30'}
      - {series: 'raftkv_loading{instance="stuck"}', values: '1x30'}
      - {series: 'raftkv_available{instance="restarted"}', values: '1x9 0x20'}
      - {series: 'raftkv_has_leader{instance="restarted"}', values: '1x30'}
      - {series: 'raftkv_loading{instance="restarted"}', values: '0x9 1x20'}
    alert_rule_test:
      - alertname: RaftkvNodeUnavailable
        eval_time: 10m
      - alertname: RaftkvNodeUnavailable
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "stuck", severity: warning}
            exp_annotations:
              summary: The node knows a leader but cannot serve commands.
              runbook_url: docs/MONITORING.md#raftkvnodeunavailable

  - interval: 1m
    input_series:
      - {series: 'raftkv_peer_reachable{peer="2",instance="bad"}', values: '0x30'}
      - {series: 'raftkv_is_leader{instance="bad"}', values: '1x30'}
      - {series: 'raftkv_peer_reachable{peer="2",instance="good"}', values: '0x30'}
      - {series: 'raftkv_is_leader{instance="good"}', values: '0x30'}
    alert_rule_test:
      - alertname: RaftkvPeerUnreachable
        eval_time: 20m
        exp_alerts:
          - exp_labels: {peer: "2", instance: "bad", severity: warning}
            exp_annotations:
              summary: The leader cannot reach a member.
              runbook_url: docs/MONITORING.md#raftkvpeerunreachable

  - interval: 1m
    input_series:
      - {series: 'raftkv_role{role="recovering",instance="bad"}', values: '1x30'}
      - {series: 'raftkv_role{role="recovering",instance="good"}', values: '_x18 1x12'}
    alert_rule_test:
      - alertname: RaftkvNodeRecovering
        eval_time: 20m
        exp_alerts:
          - exp_labels: {role: "recovering", instance: "bad", severity: warning}
            exp_annotations:
              summary: The node lost its data and does not vote.
              runbook_url: docs/MONITORING.md#raftkvnoderecovering

  - interval: 1m
    input_series:
      - {series: 'raftkv_elections_total{instance="bad"}', values: '0+1x30'}
      - {series: 'raftkv_elections_total{instance="good"}', values: '1x10 4x20'}
    alert_rule_test:
      - alertname: RaftkvFrequentElections
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: warning}
            exp_annotations:
              summary: The node saw more than 5 elections in 15 minutes.
              runbook_url: docs/MONITORING.md#raftkvfrequentelections

  - interval: 1m
    input_series:
      - {series: 'raftkv_peer_lag_entries{peer="2",instance="bad"}', values: '5000x30'}
      - {series: 'raftkv_is_leader{instance="bad"}', values: '1x30'}
      - {series: 'raftkv_peer_lag_entries{peer="2",instance="good"}', values: '20x30'}
      - {series: 'raftkv_is_leader{instance="good"}', values: '1x30'}
    alert_rule_test:
      - alertname: RaftkvFollowerLagging
        eval_time: 20m
        exp_alerts:
          - exp_labels: {peer: "2", instance: "bad", severity: warning}
            exp_annotations:
              summary: A member lacks more than 1000 committed entries.
              runbook_url: docs/MONITORING.md#raftkvfollowerlagging

  - interval: 1m
    input_series:
      - {series: 'raftkv_diverging_peers{instance="bad"}', values: '1x30'}
      - {series: 'raftkv_diverging_peers{instance="good"}', values: '0x30'}
    alert_rule_test:
      - alertname: RaftkvReplicasDiverged
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: critical}
            exp_annotations:
              summary: Replicas disagree on their state.
              runbook_url: docs/MONITORING.md#raftkvreplicasdiverged

  - interval: 1m
    input_series:
      - {series: 'raftkv_contents_mismatch{instance="bad"}', values: '1x30'}
      - {series: 'raftkv_contents_mismatch{instance="good"}', values: '0x30'}
    alert_rule_test:
      - alertname: RaftkvContentsDiffer
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: critical}
            exp_annotations:
              summary: A comparison has found replicas with different contents.
              runbook_url: docs/MONITORING.md#raftkvcontentsdiffer

  - interval: 1m
    input_series:
      - {series: 'raftkv_damaged_files{instance="damaged"}', values: '1x30'}
      - {series: 'raftkv_damaged_files{instance="repaired"}', values: '0x30'}
      - {series: 'raftkv_repaired_files_total{instance="repaired"}', values: '0x9 1x20'}
      - {series: 'raftkv_repaired_files_total{instance="good"}', values: '1x30'}
    alert_rule_test:
      - alertname: RaftkvFileDamaged
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "damaged", severity: warning}
            exp_annotations:
              summary: A node has found a damaged file.
              runbook_url: docs/MONITORING.md#raftkvfiledamaged
          - exp_labels: {instance: "repaired", severity: warning}
            exp_annotations:
              summary: A node has found a damaged file.
              runbook_url: docs/MONITORING.md#raftkvfiledamaged

  - interval: 1m
    input_series:
      - {series: 'raftkv_errors_total{error="INDOUBT",instance="bad"}', values: '0+5x30'}
      - {series: 'raftkv_errors_total{error="INDOUBT",instance="good"}', values: '0x17 9x12'}
    alert_rule_test:
      - alertname: RaftkvRequestsFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {error: "INDOUBT", instance: "bad", severity: critical}
            exp_annotations:
              summary: Commands keep failing for lack of quorum, memory or disk space.
              runbook_url: docs/MONITORING.md#raftkvrequestsfailing

  - interval: 1m
    input_series:
      - {series: 'raftkv_disk_stalled{instance="bad"}', values: '1x30'}
      - {series: 'raftkv_disk_stalled{instance="good"}', values: '0x30'}
    alert_rule_test:
      - alertname: RaftkvDiskStalled
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: critical}
            exp_annotations:
              summary: A log write does not complete.
              runbook_url: docs/MONITORING.md#raftkvdiskstalled

  - interval: 1m
    input_series:
      - {series: 'raftkv_fsync_duration_seconds_bucket{le="0.01",instance="bad"}', values: '0+90x30'}
      - {series: 'raftkv_fsync_duration_seconds_bucket{le="0.5",instance="bad"}', values: '0+100x30'}
      - {series: 'raftkv_fsync_duration_seconds_bucket{le="+Inf",instance="bad"}', values: '0+100x30'}
      - {series: 'raftkv_fsync_duration_seconds_bucket{le="0.01",instance="good"}', values: '0+100x30'}
      - {series: 'raftkv_fsync_duration_seconds_bucket{le="0.5",instance="good"}', values: '0+100x30'}
      - {series: 'raftkv_fsync_duration_seconds_bucket{le="+Inf",instance="good"}', values: '0+100x30'}
    alert_rule_test:
      - alertname: RaftkvSlowFsync
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: warning}
            exp_annotations:
              summary: The 99th percentile of fsync latency exceeds 100 ms.
              runbook_url: docs/MONITORING.md#raftkvslowfsync

  - interval: 1m
    input_series:
      - {series: 'raftkv_disk_free_bytes{instance="bad"}', values: '2000000000x30'}
      - {series: 'raftkv_memory_used_bytes{instance="bad"}', values: '1000000000x30'}
      - {series: 'raftkv_disk_free_bytes{instance="good"}', values: '3000000000x30'}
      - {series: 'raftkv_memory_used_bytes{instance="good"}', values: '1000000000x30'}
    alert_rule_test:
      - alertname: RaftkvDiskSpaceLow
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: warning}
            exp_annotations:
              summary: The node has less free disk space than it needs.
              runbook_url: docs/MONITORING.md#raftkvdiskspacelow

  # Both the free space and the need fall during a snapshot cycle.
  - interval: 1m
    input_series:
      - {series: 'raftkv_disk_free_bytes{instance="bad"}', values: '19e8-1e8x8 19e8-1e8x8 19e8-1e8x8'}
      - {series: 'raftkv_disk_needed_bytes{instance="bad"}', values: '22e8-1e8x8 22e8-1e8x8 22e8-1e8x8'}
      - {series: 'raftkv_memory_used_bytes{instance="bad"}', values: '1e9x30'}
      - {series: 'raftkv_disk_free_bytes{instance="good"}', values: '22e8-1e8x8 22e8-1e8x8 22e8-1e8x8'}
      - {series: 'raftkv_disk_needed_bytes{instance="good"}', values: '22e8-1e8x8 22e8-1e8x8 22e8-1e8x8'}
      - {series: 'raftkv_memory_used_bytes{instance="good"}', values: '1e9x30'}
    alert_rule_test:
      - alertname: RaftkvDiskSpaceLow
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: warning}
            exp_annotations:
              summary: The node has less free disk space than it needs.
              runbook_url: docs/MONITORING.md#raftkvdiskspacelow

  - interval: 1m
    input_series:
      - {series: 'raftkv_snapshot_failing{instance="bad"}', values: '1x30'}
      - {series: 'raftkv_snapshot_failing{instance="good"}', values: '0x30'}
    alert_rule_test:
      - alertname: RaftkvSnapshotFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: critical}
            exp_annotations:
              summary: There is no disk space for a snapshot.
              runbook_url: docs/MONITORING.md#raftkvsnapshotfailing

  - interval: 1m
    input_series:
      - {series: 'raftkv_memory_used_bytes{instance="bad"}', values: '95x30'}
      - {series: 'raftkv_memory_limit_bytes{instance="bad"}', values: '100x30'}
      - {series: 'raftkv_memory_used_bytes{instance="good"}', values: '95x30'}
      - {series: 'raftkv_memory_limit_bytes{instance="good"}', values: '0x30'}
      - {series: 'raftkv_memory_used_bytes{instance="full-cache"}', values: '99x30'}
      - {series: 'raftkv_memory_evictable_bytes{instance="full-cache"}', values: '60x30'}
      - {series: 'raftkv_memory_limit_bytes{instance="full-cache"}', values: '100x30'}
      - {series: 'raftkv_memory_used_bytes{instance="small-cache"}', values: '99x30'}
      - {series: 'raftkv_memory_evictable_bytes{instance="small-cache"}', values: '4x30'}
      - {series: 'raftkv_memory_limit_bytes{instance="small-cache"}', values: '100x30'}
    alert_rule_test:
      - alertname: RaftkvMemoryNearLimit
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: warning}
            exp_annotations:
              summary: The data that cannot be evicted exceeds 90% of the memory limit.
              runbook_url: docs/MONITORING.md#raftkvmemorynearlimit
          - exp_labels: {instance: "small-cache", severity: warning}
            exp_annotations:
              summary: The data that cannot be evicted exceeds 90% of the memory limit.
              runbook_url: docs/MONITORING.md#raftkvmemorynearlimit

  - interval: 1m
    input_series:
      - {series: 'raftkv_memory_used_bytes{instance="bad"}', values: '100x30'}
      - {series: 'raftkv_memory_limit_bytes{instance="bad"}', values: '100x30'}
      - {series: 'raftkv_memory_used_bytes{instance="good"}', values: '99x30'}
      - {series: 'raftkv_memory_limit_bytes{instance="good"}', values: '100x30'}
      - {series: 'raftkv_memory_used_bytes{instance="unlimited"}', values: '100x30'}
      - {series: 'raftkv_memory_limit_bytes{instance="unlimited"}', values: '0x30'}
      - {series: 'raftkv_memory_used_bytes{instance="full-cache"}', values: '105x30'}
      - {series: 'raftkv_memory_evictable_bytes{instance="full-cache"}', values: '60x30'}
      - {series: 'raftkv_memory_limit_bytes{instance="full-cache"}', values: '100x30'}
      - {series: 'raftkv_memory_used_bytes{instance="empty-cache"}', values: '100x30'}
      - {series: 'raftkv_memory_evictable_bytes{instance="empty-cache"}', values: '0x30'}
      - {series: 'raftkv_memory_limit_bytes{instance="empty-cache"}', values: '100x30'}
    alert_rule_test:
      - alertname: RaftkvMemoryLimitReached
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: critical}
            exp_annotations:
              summary: The data that cannot be evicted has reached the memory limit.
              runbook_url: docs/MONITORING.md#raftkvmemorylimitreached
          - exp_labels: {instance: "empty-cache", severity: critical}
            exp_annotations:
              summary: The data that cannot be evicted has reached the memory limit.
              runbook_url: docs/MONITORING.md#raftkvmemorylimitreached

  - interval: 1m
    input_series:
      - {series: 'raftkv_clients{instance="bad"}', values: '95x30'}
      - {series: 'raftkv_clients_limit{instance="bad"}', values: '100x30'}
      - {series: 'raftkv_clients{instance="good"}', values: '50x30'}
      - {series: 'raftkv_clients_limit{instance="good"}', values: '100x30'}
    alert_rule_test:
      - alertname: RaftkvClientsNearLimit
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: warning}
            exp_annotations:
              summary: Connections exceed 90% of limits.max_clients.
              runbook_url: docs/MONITORING.md#raftkvclientsnearlimit

  - interval: 1m
    input_series:
      - {series: 'raftkv_clock_skew_seconds{instance="bad"}', values: '-2+0x30'}
      - {series: 'raftkv_clock_skew_seconds{instance="good"}', values: '0.1x30'}
    alert_rule_test:
      - alertname: RaftkvClockSkew
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: warning}
            exp_annotations:
              summary: The wall clock is more than a second from the cluster time.
              runbook_url: docs/MONITORING.md#raftkvclockskew

  - interval: 1m
    input_series:
      - {series: 'raftkv_certificate_expiry_timestamp_seconds{instance="bad"}', values: '86400x30'}
      - {series: 'raftkv_certificate_expiry_timestamp_seconds{instance="good"}', values: '8640000x30'}
    alert_rule_test:
      - alertname: RaftkvCertificateExpiring
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: warning}
            exp_annotations:
              summary: A TLS certificate expires within 14 days.
              runbook_url: docs/MONITORING.md#raftkvcertificateexpiring

  - interval: 1m
    input_series:
      - {series: 'raftkv_backup_age_seconds{cluster="bad",instance="a"}', values: '0+60x30'}
      - {series: 'raftkv_available{cluster="bad",instance="a"}', values: '1x30'}
      - {series: 'raftkv_backup_age_seconds{cluster="good",instance="b"}', values: '30x30'}
      - {series: 'raftkv_available{cluster="good",instance="b"}', values: '1x30'}
      - {series: 'raftkv_backup_age_seconds{cluster="good",instance="cut-off"}', values: '0+60x30'}
      - {series: 'raftkv_available{cluster="good",instance="cut-off"}', values: '0x30'}
      - {series: 'raftkv_available{cluster="no-backup",instance="c"}', values: '1x30'}
    alert_rule_test:
      - alertname: RaftkvBackupStale
        eval_time: 20m
        exp_alerts:
          - exp_labels: {cluster: "bad", severity: warning}
            exp_annotations:
              summary: The continuous backup is more than 5 minutes behind.
              runbook_url: docs/MONITORING.md#raftkvbackupstale

  - interval: 1m
    input_series:
      - {series: 'raftkv_available{cluster="bad",instance="a",pod="a"}', values: '1x40 0x5 1x40'}
      - {series: 'raftkv_available{cluster="bad",instance="b",pod="b"}', values: '1x90'}
      - {series: 'raftkv_available{cluster="good",instance="c",pod="c"}', values: '1x90'}
      - {series: 'raftkv_backup_age_seconds{cluster="good",instance="c",pod="c"}', values: '30x90'}
      - {series: 'raftkv_available{cluster="good",instance="lagging",pod="d"}', values: '1x90'}
      - {series: 'raftkv_available{cluster="new",instance="e"}', values: '_x30 1x60'}
      - {series: 'raftkv_available{cluster="unavailable",instance="f"}', values: '0x90'}
    alert_rule_test:
      - alertname: RaftkvBackupMissing
        eval_time: 70m
        exp_alerts:
          - exp_labels: {cluster: "bad", severity: warning}
            exp_annotations:
              summary: The cluster has served for an hour, and no continuous backup has reported.
              runbook_url: docs/MONITORING.md#raftkvbackupmissing

  - interval: 1m
    input_series:
      - {series: 'raftkv_backup_gap_timestamp_seconds{cluster="bad",instance="a"}', values: '6000x130'}
      - {series: 'raftkv_backup_gap_timestamp_seconds{cluster="bad",instance="b"}', values: '60x130'}
      - {series: 'raftkv_backup_gap_timestamp_seconds{cluster="long-ago",instance="c"}', values: '60x130'}
    alert_rule_test:
      - alertname: RaftkvBackupGap
        eval_time: 2h
        exp_alerts:
          - exp_labels: {cluster: "bad", severity: warning}
            exp_annotations:
              summary: The continuous backup has a period that it cannot restore.
              runbook_url: docs/MONITORING.md#raftkvbackupgap

  - interval: 5m
    input_series:
      - {series: 'raftkv_mirror{cluster="bad",instance="a"}', values: '1x80'}
      - {series: 'raftkv_mirror{cluster="bad",instance="b"}', values: '1x80'}
      - {series: 'raftkv_mirror{cluster="finished",instance="c"}', values: '1x60 0x20'}
      - {series: 'raftkv_mirror{cluster="recent",instance="d"}', values: '0x20 1x60'}
    alert_rule_test:
      - alertname: RaftkvMigrationUnfinished
        eval_time: 6h10m
        exp_alerts:
          - exp_labels: {cluster: "bad", severity: warning}
            exp_annotations:
              summary: A live migration has blocked other writes for 6 hours.
              runbook_url: docs/MONITORING.md#raftkvmigrationunfinished

  - interval: 1m
    input_series:
      - {series: 'raftkv_rival{cluster="bad",instance="a"}', values: '1x10'}
      - {series: 'raftkv_rival{cluster="bad",instance="b"}', values: '0x10'}
      - {series: 'raftkv_rival{cluster="good",instance="c"}', values: '0x10'}
      - {series: 'raftkv_fenced{cluster="bad",instance="a"}', values: '1x10'}
      - {series: 'raftkv_fenced{cluster="good",instance="c"}', values: '0x10'}
    alert_rule_test:
      - alertname: RaftkvRivalCluster
        eval_time: 5m
        exp_alerts:
          - exp_labels: {cluster: "bad", severity: critical}
            exp_annotations:
              summary: Another lineage of this cluster serves too, so both can grant the same lock.
              runbook_url: docs/MONITORING.md#raftkvrivalcluster
      - alertname: RaftkvFenced
        eval_time: 5m
        exp_alerts:
          - exp_labels: {cluster: "bad", severity: warning}
            exp_annotations:
              summary: The cluster is fenced, and refuses writes and linearizable reads.
              runbook_url: docs/MONITORING.md#raftkvfenced

  - interval: 1m
    input_series:
      - {series: 'raftkv_halted_members{instance="bad"}', values: '1x30'}
      - {series: 'raftkv_halted_members{instance="good"}', values: '0x30'}
    alert_rule_test:
      - alertname: RaftkvNodeHalted
        eval_time: 1m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: critical}
            exp_annotations:
              summary: Applying a committed entry makes a member panic.
              runbook_url: docs/MONITORING.md#raftkvnodehalted

  - interval: 1m
    input_series:
      - {series: 'raftkv_panicked_commands{instance="bad"}', values: '1x30'}
      - {series: 'raftkv_panicked_commands{instance="good"}', values: '0x30'}
    alert_rule_test:
      - alertname: RaftkvCommandPanicked
        eval_time: 1m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: warning}
            exp_annotations:
              summary: The node refuses a command that has made it panic.
              runbook_url: docs/MONITORING.md#raftkvcommandpanicked

  - interval: 1m
    input_series:
      - {series: 'raftkv_panicked_tasks{instance="bad"}', values: '1x30'}
      - {series: 'raftkv_panicked_tasks{instance="good"}', values: '0x30'}
    alert_rule_test:
      - alertname: RaftkvTaskPanicked
        eval_time: 1m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: warning}
            exp_annotations:
              summary: The node postpones a background task that has made it panic.
              runbook_url: docs/MONITORING.md#raftkvtaskpanicked

  - interval: 1m
    input_series:
      - {series: 'up{job="raftkv-proxy",instance="bad"}', values: '0x30'}
      - {series: 'up{job="raftkv-proxy",instance="restarted"}', values: '1x9 0 1x19'}
      - {series: 'up{job="raftkv",instance="node"}', values: '0x30'}
    alert_rule_test:
      - alertname: RaftkvProxyDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: "raftkv-proxy", instance: "bad", severity: critical}
            exp_annotations:
              summary: Prometheus cannot scrape the proxy.
              runbook_url: docs/MONITORING.md#raftkvproxydown

  - interval: 1m
    input_series:
      - {series: 'raftkv_proxy_node_ready{instance="bad",node="a"}', values: '0x30'}
      - {series: 'raftkv_proxy_node_ready{instance="bad",node="b"}', values: '0x30'}
      - {series: 'raftkv_proxy_node_ready{instance="good",node="a"}', values: '0x30'}
      - {series: 'raftkv_proxy_node_ready{instance="good",node="b"}', values: '1x30'}
    alert_rule_test:
      - alertname: RaftkvProxyNotReady
        eval_time: 10m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: critical}
            exp_annotations:
              summary: The proxy reaches no node that is ready.
              runbook_url: docs/MONITORING.md#raftkvproxynotready

  - interval: 1m
    input_series:
      - {series: 'raftkv_available{cluster="main",instance="a"}', values: '1x30'}
      - {series: 'raftkv_available{cluster="main",instance="b"}', values: '1x30'}
      - {series: 'raftkv_available{cluster="main",instance="c"}', values: '0x30'}
      - {series: 'raftkv_available{cluster="other",instance="d"}', values: '1x30'}
      - {series: 'raftkv_proxy_node_ready{cluster="main",instance="bad",node="a"}', values: '1x30'}
      - {series: 'raftkv_proxy_node_ready{cluster="main",instance="bad",node="b"}', values: '0x30'}
      - {series: 'raftkv_proxy_node_ready{cluster="main",instance="good",node="a"}', values: '1x30'}
      - {series: 'raftkv_proxy_node_ready{cluster="main",instance="good",node="b"}', values: '1x30'}
      - {series: 'raftkv_proxy_node_ready{cluster="main",instance="good",node="c"}', values: '0x30'}
      - {series: 'raftkv_proxy_node_ready{cluster="main",instance="unready",node="a"}', values: '0x30'}
    alert_rule_test:
      - alertname: RaftkvProxyLacksNodes
        eval_time: 10m
        exp_alerts:
          - exp_labels: {cluster: "main", instance: "bad", severity: warning}
            exp_annotations:
              summary: The proxy can use fewer nodes than are available.
              runbook_url: docs/MONITORING.md#raftkvproxylacksnodes

  - interval: 1m
    input_series:
      - {series: 'raftkv_proxy_timeouts_total{instance="timeouts"}', values: '0x7 1x22'}
      - {series: 'raftkv_proxy_in_doubt_total{instance="timeouts"}', values: '0x30'}
      - {series: 'raftkv_proxy_closed_total{instance="timeouts"}', values: '0x30'}
      - {series: 'raftkv_proxy_abandoned_total{instance="timeouts"}', values: '0x30'}
      - {series: 'raftkv_proxy_timeouts_total{instance="in_doubt"}', values: '0x30'}
      - {series: 'raftkv_proxy_in_doubt_total{instance="in_doubt"}', values: '0x7 1x22'}
      - {series: 'raftkv_proxy_closed_total{instance="in_doubt"}', values: '0x30'}
      - {series: 'raftkv_proxy_abandoned_total{instance="in_doubt"}', values: '0x30'}
      - {series: 'raftkv_proxy_timeouts_total{instance="closed"}', values: '0x30'}
      - {series: 'raftkv_proxy_in_doubt_total{instance="closed"}', values: '0x30'}
      - {series: 'raftkv_proxy_closed_total{instance="closed"}', values: '0x7 1x22'}
      - {series: 'raftkv_proxy_abandoned_total{instance="closed"}', values: '0x30'}
      - {series: 'raftkv_proxy_timeouts_total{instance="abandoned"}', values: '0x30'}
      - {series: 'raftkv_proxy_in_doubt_total{instance="abandoned"}', values: '0x30'}
      - {series: 'raftkv_proxy_closed_total{instance="abandoned"}', values: '0x30'}
      - {series: 'raftkv_proxy_abandoned_total{instance="abandoned"}', values: '0x7 1x22'}
      - {series: 'raftkv_proxy_connections_refused_total{instance="full"}', values: '0x7 1x22'}
      - {series: 'raftkv_proxy_timeouts_total{instance="restarted"}', values: '3x7 0x22'}
      - {series: 'raftkv_proxy_in_doubt_total{instance="restarted"}', values: '3x7 0x22'}
      - {series: 'raftkv_proxy_closed_total{instance="restarted"}', values: '3x7 0x22'}
      - {series: 'raftkv_proxy_abandoned_total{instance="restarted"}', values: '3x7 0x22'}
    alert_rule_test:
      - alertname: RaftkvProxyClientsFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {instance: "timeouts", severity: warning}
            exp_annotations:
              summary: A client of the proxy has seen a failure.
              runbook_url: docs/MONITORING.md#raftkvproxyclientsfailing
          - exp_labels: {instance: "in_doubt", severity: warning}
            exp_annotations:
              summary: A client of the proxy has seen a failure.
              runbook_url: docs/MONITORING.md#raftkvproxyclientsfailing
          - exp_labels: {instance: "closed", severity: warning}
            exp_annotations:
              summary: A client of the proxy has seen a failure.
              runbook_url: docs/MONITORING.md#raftkvproxyclientsfailing
          - exp_labels: {instance: "full", severity: warning}
            exp_annotations:
              summary: A client of the proxy has seen a failure.
              runbook_url: docs/MONITORING.md#raftkvproxyclientsfailing
          - exp_labels: {instance: "abandoned", severity: warning}
            exp_annotations:
              summary: A client of the proxy has seen a failure.
              runbook_url: docs/MONITORING.md#raftkvproxyclientsfailing
      - {alertname: RaftkvProxyClientsFailing, eval_time: 15m, exp_alerts: []}

  - interval: 1m
    input_series:
      - {series: 'raftkv_limit_reached_total{instance="bad",limit="watches"}', values: '0x7 1x22'}
      - {series: 'raftkv_limit_reached_total{instance="bad",limit="clients"}', values: '0x7 1x22'}
      - {series: 'raftkv_clients{instance="bad"}', values: '10x30'}
      - {series: 'raftkv_clients_limit{instance="bad"}', values: '100x30'}
      - {series: 'raftkv_limit_reached_total{instance="restarted",limit="watches"}', values: '3x7 0x22'}
      - {series: 'raftkv_limit_reached_total{instance="full",limit="memory"}', values: '0x7 1x22'}
      - {series: 'raftkv_limit_reached_total{instance="full",limit="disk"}', values: '0x7 1x22'}
      - {series: 'raftkv_limit_reached_total{instance="full",limit="clients"}', values: '0x7 1x22'}
      - {series: 'raftkv_clients{instance="full"}', values: '100x30'}
      - {series: 'raftkv_clients_limit{instance="full"}', values: '100x30'}
    alert_rule_test:
      - alertname: RaftkvLimitReached
        eval_time: 10m
        exp_alerts:
          - exp_labels: {instance: "bad", limit: "watches", severity: warning}
            exp_annotations:
              summary: A limit that all clients share has refused a command or closed a client.
              runbook_url: docs/MONITORING.md#raftkvlimitreached
          - exp_labels: {instance: "bad", limit: "clients", severity: warning}
            exp_annotations:
              summary: A limit that all clients share has refused a command or closed a client.
              runbook_url: docs/MONITORING.md#raftkvlimitreached
      - {alertname: RaftkvLimitReached, eval_time: 15m, exp_alerts: []}

  - interval: 1m
    input_series:
      - {series: 'raftkv_script_running_seconds{instance="bad"}', values: '0x8 40 0x20'}
      - {series: 'raftkv_script_running_seconds{instance="good"}', values: '2x30'}
    alert_rule_test:
      - alertname: RaftkvLongScript
        eval_time: 10m
        exp_alerts:
          - exp_labels: {instance: "bad", severity: warning}
            exp_annotations:
              summary: A script has kept other commands waiting for 5 seconds or more.
              runbook_url: docs/MONITORING.md#raftkvlongscript
      - {alertname: RaftkvLongScript, eval_time: 15m, exp_alerts: []}

  - interval: 1m
    input_series:
      - {series: 'raftkv_commit_duration_seconds_bucket{instance="bad-commits",le="0.1"}', values: '0+90x30'}
      - {series: 'raftkv_commit_duration_seconds_bucket{instance="bad-commits",le="1"}', values: '0+100x30'}
      - {series: 'raftkv_commit_duration_seconds_bucket{instance="bad-commits",le="+Inf"}', values: '0+100x30'}
      - {series: 'raftkv_command_duration_seconds_bucket{instance="bad-commands",command="set",le="0.1"}', values: '0+90x30'}
      - {series: 'raftkv_command_duration_seconds_bucket{instance="bad-commands",command="set",le="1"}', values: '0+100x30'}
      - {series: 'raftkv_command_duration_seconds_bucket{instance="bad-commands",command="set",le="+Inf"}', values: '0+100x30'}
      - {series: 'raftkv_command_duration_seconds_bucket{instance="good",command="set",le="0.1"}', values: '0+100x30'}
      - {series: 'raftkv_command_duration_seconds_bucket{instance="good",command="set",le="1"}', values: '0+100x30'}
      - {series: 'raftkv_command_duration_seconds_bucket{instance="good",command="set",le="+Inf"}', values: '0+100x30'}
      - {series: 'raftkv_command_duration_seconds_bucket{instance="good",command="keys",le="0.1"}', values: '0x30'}
      - {series: 'raftkv_command_duration_seconds_bucket{instance="good",command="keys",le="1"}', values: '0+100x30'}
      - {series: 'raftkv_command_duration_seconds_bucket{instance="good",command="keys",le="+Inf"}', values: '0+100x30'}
    alert_rule_test:
      - alertname: RaftkvSlowWrites
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: "bad-commits", severity: warning}
            exp_annotations:
              summary: The 99th percentile of write latency exceeds 500 ms.
              runbook_url: docs/MONITORING.md#raftkvslowwrites
          - exp_labels: {instance: "bad-commands", severity: warning}
            exp_annotations:
              summary: The 99th percentile of write latency exceeds 500 ms.
              runbook_url: docs/MONITORING.md#raftkvslowwrites
