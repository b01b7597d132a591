# Prefix each runbook_url with the address where you publish the docs.
groups:
  - name: raftkv
    rules:
      - alert: RaftkvNodeDown
        expr: up{job="raftkv"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape the node.
          runbook_url: docs/MONITORING.md#raftkvnodedown

      - alert: RaftkvClusterDown
        expr: max without (instance, pod) (up{job="raftkv"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot scrape any node.
          runbook_url: docs/MONITORING.md#raftkvclusterdown

      - alert: RaftkvQuorumLost
        expr: max without (instance, pod) (raftkv_has_quorum) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No node is in contact with a majority.
          runbook_url: docs/MONITORING.md#raftkvquorumlost

      - alert: RaftkvNoLeader
        expr: raftkv_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The node knows no leader.
          runbook_url: docs/MONITORING.md#raftkvnoleader

      - alert: RaftkvNodeUnavailable
        # A node has 15 minutes to load its snapshot and replay its log.
        expr: >-
          raftkv_available == 0 and raftkv_has_leader == 1
          unless (raftkv_loading == 1 unless raftkv_available offset 15m == 0)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The node knows a leader but cannot serve commands.
          runbook_url: docs/MONITORING.md#raftkvnodeunavailable

      - alert: RaftkvPeerUnreachable
        expr: raftkv_peer_reachable == 0 and ignoring (peer) raftkv_is_leader == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The leader cannot reach a member.
          runbook_url: docs/MONITORING.md#raftkvpeerunreachable

      - alert: RaftkvNodeRecovering
        expr: raftkv_role{role="recovering"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node lost its data and does not vote.
          runbook_url: docs/MONITORING.md#raftkvnoderecovering

      - alert: RaftkvFrequentElections
        expr: increase(raftkv_elections_total[15m]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node saw more than 5 elections in 15 minutes.
          runbook_url: docs/MONITORING.md#raftkvfrequentelections

      - alert: RaftkvFollowerLagging
        expr: raftkv_peer_lag_entries > 1000 and ignoring (peer) raftkv_is_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A member lacks more than 1000 committed entries.
          runbook_url: docs/MONITORING.md#raftkvfollowerlagging

      - alert: RaftkvReplicasDiverged
        expr: raftkv_diverging_peers > 0
        labels: {severity: critical}
        annotations:
          summary: Replicas disagree on their state.
          runbook_url: docs/MONITORING.md#raftkvreplicasdiverged

      - alert: RaftkvContentsDiffer
        expr: raftkv_contents_mismatch > 0
        labels: {severity: critical}
        annotations:
          summary: A comparison has found replicas with different contents.
          runbook_url: docs/MONITORING.md#raftkvcontentsdiffer

      - alert: RaftkvFileDamaged
        expr: raftkv_damaged_files > 0 or increase(raftkv_repaired_files_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A node has found a damaged file.
          runbook_url: docs/MONITORING.md#raftkvfiledamaged

      - alert: RaftkvNodeHalted
        expr: raftkv_halted_members > 0
        labels: {severity: critical}
        annotations:
          summary: Applying a committed entry makes a member panic.
          runbook_url: docs/MONITORING.md#raftkvnodehalted

      - alert: RaftkvCommandPanicked
        expr: raftkv_panicked_commands > 0
        labels: {severity: warning}
        annotations:
          summary: The node refuses a command that has made it panic.
          runbook_url: docs/MONITORING.md#raftkvcommandpanicked

      - alert: RaftkvTaskPanicked
        expr: raftkv_panicked_tasks > 0
        labels: {severity: warning}
        annotations:
          summary: The node postpones a background task that has made it panic.
          runbook_url: docs/MONITORING.md#raftkvtaskpanicked

      - alert: RaftkvRequestsFailing
        expr: rate(raftkv_errors_total{error=~"CLUSTERDOWN|INDOUBT|OOM|MISCONF"}[2m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Commands keep failing for lack of quorum, memory or disk space.
          runbook_url: docs/MONITORING.md#raftkvrequestsfailing

      - alert: RaftkvDiskStalled
        expr: raftkv_disk_stalled == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A log write does not complete.
          runbook_url: docs/MONITORING.md#raftkvdiskstalled

      - alert: RaftkvSlowFsync
        expr: histogram_quantile(0.99, rate(raftkv_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The 99th percentile of fsync latency exceeds 100 ms.
          runbook_url: docs/MONITORING.md#raftkvslowfsync

      - alert: RaftkvDiskSpaceLow
        # The estimate after `or` is for releases that do not report their need.
        expr: raftkv_disk_free_bytes < (raftkv_disk_needed_bytes or 2 * raftkv_memory_used_bytes + 256 * 1024 * 1024)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node has less free disk space than it needs.
          runbook_url: docs/MONITORING.md#raftkvdiskspacelow

      - alert: RaftkvSnapshotFailing
        expr: raftkv_snapshot_failing == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: There is no disk space for a snapshot.
          runbook_url: docs/MONITORING.md#raftkvsnapshotfailing

      - alert: RaftkvMemoryNearLimit
        # A full cache is normal. The term after `or` is for releases that cannot evict.
        expr: (raftkv_memory_used_bytes - raftkv_memory_evictable_bytes or raftkv_memory_used_bytes) / (raftkv_memory_limit_bytes > 0) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The data that cannot be evicted exceeds 90% of the memory limit.
          runbook_url: docs/MONITORING.md#raftkvmemorynearlimit

      - alert: RaftkvMemoryLimitReached
        expr: (raftkv_memory_used_bytes - raftkv_memory_evictable_bytes or raftkv_memory_used_bytes) >= (raftkv_memory_limit_bytes > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The data that cannot be evicted has reached the memory limit.
          runbook_url: docs/MONITORING.md#raftkvmemorylimitreached

      - alert: RaftkvClientsNearLimit
        expr: raftkv_clients / raftkv_clients_limit > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Connections exceed 90% of limits.max_clients.
          runbook_url: docs/MONITORING.md#raftkvclientsnearlimit

      - alert: RaftkvLimitReached
        # Memory and disk space have their own alerts, and so do connections that stay near their limit.
        expr: >-
          increase(raftkv_limit_reached_total{limit!~"memory|disk|clients"}[5m]) > 0
          or (increase(raftkv_limit_reached_total{limit="clients"}[5m]) > 0
          unless ignoring (limit) min_over_time(raftkv_clients[5m]) / raftkv_clients_limit > 0.9)
        labels: {severity: warning}
        annotations:
          summary: A limit that all clients share has refused a command or closed a client.
          runbook_url: docs/MONITORING.md#raftkvlimitreached

      - alert: RaftkvLongScript
        # The range keeps the alert from flapping while a client retries its script.
        expr: max_over_time(raftkv_script_running_seconds[2m]) >= 5
        labels: {severity: warning}
        annotations:
          summary: A script has kept other commands waiting for 5 seconds or more.
          runbook_url: docs/MONITORING.md#raftkvlongscript

      - alert: RaftkvSlowWrites
        # Commits cover all writes. The common commands add the time that a write waits before that.
        expr: >-
          histogram_quantile(0.99, rate(raftkv_commit_duration_seconds_bucket[2m])) > 0.5
          or histogram_quantile(0.99, sum without (command) (rate(raftkv_command_duration_seconds_bucket{
          command=~"[mh]?set|setex|del|incr(by)?|[lr]push|[sxz]add|publish|eval(sha)?|fcall|exec"}[2m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The 99th percentile of write latency exceeds 500 ms.
          runbook_url: docs/MONITORING.md#raftkvslowwrites

      - alert: RaftkvClockSkew
        expr: abs(raftkv_clock_skew_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The wall clock is more than a second from the cluster time.
          runbook_url: docs/MONITORING.md#raftkvclockskew

      - alert: RaftkvCertificateExpiring
        expr: raftkv_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A TLS certificate expires within 14 days.
          runbook_url: docs/MONITORING.md#raftkvcertificateexpiring

      - alert: RaftkvBackupStale
        # A node that is cut off misses the backup's reports.
        expr: max without (instance, pod) (raftkv_backup_age_seconds and raftkv_available == 1) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The continuous backup is more than 5 minutes behind.
          runbook_url: docs/MONITORING.md#raftkvbackupstale

      - alert: RaftkvBackupMissing
        # The age is absent until a backup's first report, so RaftkvBackupStale cannot fire.
        expr: >-
          max without (instance, pod) (raftkv_available) == 1
          unless max without (instance, pod) (raftkv_backup_age_seconds)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The cluster has served for an hour, and no continuous backup has reported.
          runbook_url: docs/MONITORING.md#raftkvbackupmissing

      - alert: RaftkvBackupGap
        expr: time() - max without (instance, pod) (raftkv_backup_gap_timestamp_seconds) < 3600
        labels: {severity: warning}
        annotations:
          summary: The continuous backup has a period that it cannot restore.
          runbook_url: docs/MONITORING.md#raftkvbackupgap

      - alert: RaftkvMigrationUnfinished
        expr: max without (instance, pod) (raftkv_mirror) == 1
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: A live migration has blocked other writes for 6 hours.
          runbook_url: docs/MONITORING.md#raftkvmigrationunfinished

      - alert: RaftkvRivalCluster
        expr: max without (instance, pod) (raftkv_rival) == 1
        labels: {severity: critical}
        annotations:
          summary: Another lineage of this cluster serves too, so both can grant the same lock.
          runbook_url: docs/MONITORING.md#raftkvrivalcluster

      - alert: RaftkvFenced
        expr: max without (instance, pod) (raftkv_fenced) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The cluster is fenced, and refuses writes and linearizable reads.
          runbook_url: docs/MONITORING.md#raftkvfenced

      - alert: RaftkvProxyDown
        expr: up{job="raftkv-proxy"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot scrape the proxy.
          runbook_url: docs/MONITORING.md#raftkvproxydown

      - alert: RaftkvProxyNotReady
        expr: max without (node) (raftkv_proxy_node_ready) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The proxy reaches no node that is ready.
          runbook_url: docs/MONITORING.md#raftkvproxynotready

      - alert: RaftkvProxyLacksNodes
        # A node that is down has its own alert, and must not raise another for every proxy.
        expr: >-
          (sum without (node) (raftkv_proxy_node_ready) > 0)
          < on (cluster) group_left sum by (cluster) (raftkv_available)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The proxy can use fewer nodes than are available.
          runbook_url: docs/MONITORING.md#raftkvproxylacksnodes

      - alert: RaftkvProxyClientsFailing
        expr: >-
          increase(raftkv_proxy_timeouts_total[5m])
          + increase(raftkv_proxy_in_doubt_total[5m])
          + increase(raftkv_proxy_closed_total[5m])
          + increase(raftkv_proxy_abandoned_total[5m]) > 0
          or increase(raftkv_proxy_connections_refused_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A client of the proxy has seen a failure.
          runbook_url: docs/MONITORING.md#raftkvproxyclientsfailing
