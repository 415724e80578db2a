# Prometheus alert rules for Catena. They need the jobs and the label `cluster` of `prometheus.yml`.
# After a change, run `promtool test rules alerts_test.yml`.
groups:
  - name: catena-processes
    rules:
      - alert: CatenaProcessDown
        expr: up{job=~"catena-node|catena-master"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Prometheus cannot scrape {{ $labels.job }} {{ $labels.instance }}.
          action: >-
            Run `catena status`. If the process is down, read its log and start it. Otherwise
            look up the error on the Targets page of Prometheus.

      - alert: CatenaProcessRestarting
        expr: changes(process_start_time_seconds{job=~"catena-node|catena-master"}[15m]) > 2
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 15 minutes."
          action: Read its log, and look up its exit status in the manual's Troubleshooting page.

      - alert: CatenaFileDescriptorsLow
        expr: process_open_fds{job=~"catena-node|catena-master"} / process_max_fds > 0.8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses more than 80% of its file descriptors."
          action: Look for clients that leak connections, or raise the limit on open files.

      # The alarms that are left out have their own alerts.
      - alert: CatenaNodeAlarm
        expr: >-
          catena_open_alarms{
            alarm!~"DISK_LOW|DISK_FULL|BACKUP_STALE|TRANSACTION_BLOCKED|STANDBY_LAG|CLUSTER_FENCED"
          } > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} has the alarm {{ $labels.alarm }}.
          action: >-
            Run `catena status` for the detail, and look up the alarm in the manual's
            Troubleshooting page.

      - alert: CatenaMasterAlarm
        expr: catena_master_open_alarms{alarm!~"QUOTA_LOW|QUOTA_FULL"} > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Master {{ $labels.instance }} has the alarm {{ $labels.alarm }}.
          action: Run `catena status` for the detail, and `catena why` on its subject.

  - name: catena-replication
    rules:
      # It starts from `up`, so that it also fires when every master is down.
      - alert: CatenaNoLeader
        expr: >-
          count by (cluster) (up{job="catena-master"})
          unless max by (cluster) (catena_master_is_leader) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The masters of {{ $labels.cluster }} have no leader.
          action: >-
            Start a majority of the masters, or repair the network between them. Requests are
            still served, but a node that fails now blocks its chains.

      - alert: CatenaNodesNotReporting
        expr: max by (cluster) (catena_master_nodes_down) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Nodes of {{ $labels.cluster }} do not report to the leader ({{ $value }}).
          action: >-
            Find them with `catena node list`. Start them or repair their network path to the
            masters. Decommission a node that will not return.

      - alert: CatenaChainsUnderReplicated
        expr: max by (cluster) (catena_master_chains_under_replicated) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Chains of {{ $labels.cluster }} lack members in sync ({{ $value }}).
          action: >-
            Run `catena status`. Unless a learner is catching up, start the missing node or a
            spare.

      # A failover ends within the delay, and so does the return of a node that has restarted.
      - alert: CatenaChainsSingleCopy
        expr: max by (cluster) (catena_master_chains_single_copy) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Chains of {{ $labels.cluster }} have at most one running copy ({{ $value }}).
          action: >-
            Stop no further node. Run `catena status`, and start the missing nodes or a spare. One
            lost disk now loses these shards.

      - alert: CatenaChainsBelowFloor
        expr: max by (cluster) (catena_master_chains_below_floor) > 0
        labels:
          severity: critical
        annotations:
          summary: Chains of {{ $labels.cluster }} are below their floor ({{ $value }}).
          action: >-
            They refuse writes. Start the missing nodes or a spare. In an emergency, `catena chain
            min-copies` lowers the floor, and says what that risks.

      # Clusters with fewer than three replicas never have three copies.
      - alert: CatenaFloorLow
        expr: >-
          count by (cluster) (catena_master_chain_min_copies < 2 and catena_master_chain_copies > 2)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Chains of {{ $labels.cluster }} may acknowledge a write on one copy ({{ $value }}).
          action: Run `catena chain min-copies 2`, unless you prefer availability to that guarantee.

      - alert: CatenaNodeDistrusted
        expr: max by (cluster, node) (catena_master_node_state{state=~"slow|stalled|evicted"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.node }} of {{ $labels.cluster }} is slow, stalled or evicted.
          action: >-
            Run `catena why node/ID`, and check its disk and its network. After a repair, `catena
            node undrain` ends its wait.

      - alert: CatenaReplicasNotServing
        expr: catena_replicas_not_serving > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Replicas on {{ $labels.instance }} refuse linearizable reads ({{ $value }}).
          action: >-
            Run `catena status`, which also works without masters. If a chain is blocked, start
            its missing member or the masters.

      - alert: CatenaConfigRefused
        expr: max by (cluster) (catena_master_nodes_refusing) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Nodes of {{ $labels.cluster }} refuse a config or settings ({{ $value }}).
          action: Run `catena config versions` for the nodes and their reasons.

  - name: catena-requests
    rules:
      # Redirects, and errors that the request or its credentials cause, are not the node's fault.
      - alert: CatenaRequestErrors
        expr: >-
          sum by (cluster, instance) (rate(catena_request_errors_total{
            reason=~"NOT_READY|OVERLOADED|DEADLINE|INTERRUPTED|READ_ONLY|INTERNAL|CANCELLED"
          }[5m]))
          / (
            sum by (cluster, instance) (rate(catena_request_duration_seconds_count[5m]))
            + sum by (cluster, instance) (rate(catena_request_errors_total[5m]))
          ) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests to {{ $labels.instance }} fail."
          action: >-
            Find the reason in the dashboard's error panels, and run `catena status`. For
            OVERLOADED, reduce the load or add nodes.

      # The duration of the other operations depends on how many keys they cover.
      - alert: CatenaTransactionBlocked
        expr: catena_transaction_oldest_lock_seconds > 10
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Keys on {{ $labels.instance }} have been locked for {{ $value | humanizeDuration }}.
          action: >-
            Run `catena status`, whose alarm TRANSACTION_BLOCKED names the chain that the locks wait
            for. They are released when that chain serves writes again.

      - alert: CatenaRequestsSlow
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, op, le) (rate(
            catena_request_duration_seconds_bucket{op!~"scan|watch|delete_range|get_many|restore"}[5m]
          ))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            The 99th percentile of {{ $labels.op }} on {{ $labels.instance }} is
            {{ $value | humanizeDuration }}.
          action: >-
            A write waits for the slowest member of its chain. Compare the nodes' fsync latency
            and CPU in the dashboard, and drain a slow node.

  - name: catena-storage
    rules:
      - alert: CatenaDiskLow
        expr: catena_disk_space_level == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} is almost full.
          action: Free space, or delete keys and run `catena node compact`.

      - alert: CatenaDiskFull
        expr: catena_disk_space_level == 2
        labels:
          severity: critical
        annotations:
          summary: The disk of {{ $labels.instance }} is full, and its chains refuse new data.
          action: Free space, delete keys, or start a spare so that the masters replace the node.

      - alert: CatenaDiskFillingUp
        expr: >-
          predict_linear(catena_disk_free_bytes[6h], 24 * 3600) < 0
          and catena_disk_free_bytes / catena_disk_total_bytes < 0.4
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: At the current rate, the disk of {{ $labels.instance }} is full within a day.
          action: Enlarge the disk, add nodes or delete keys.

      - alert: CatenaDiskSlow
        expr: histogram_quantile(0.99, rate(catena_log_sync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            The 99th percentile of fsync on {{ $labels.instance }} is
            {{ $value | humanizeDuration }}.
          action: Check the disk and what else uses it, or run `catena node drain`.

      - alert: CatenaWriteStalls
        expr: rate(catena_write_stall_seconds_total[5m]) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Compaction on {{ $labels.instance }} does not keep up with the writes.
          action: Reduce the write rate, or give the node more CPU or a faster disk.

      - alert: CatenaRowsRepaired
        expr: increase(catena_rows_repaired_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has repaired corrupt rows from its peers."
          action: Check the node's disk and memory. If it recurs, run `catena node drain`.

      - alert: CatenaBackupBehind
        expr: catena_node_backup_age_seconds > 60
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: >-
            The backup lacks the last {{ $value | humanizeDuration }} of writes on
            {{ $labels.instance }}.
          action: >-
            Read the node's log for the error. Check that the backup store is reachable, has
            space and accepts the node's credentials.

  - name: catena-standby
    rules:
      # The threshold is the follower's `--max-lag`.
      - alert: CatenaStandbyBehind
        expr: max by (cluster) (catena_open_alarms{alarm="STANDBY_LAG"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The standby {{ $labels.cluster }} is too far behind its primary.
          action: >-
            Run `catena status` on the standby for its lag and the reason. Check that `catena
            standby follow` runs, and that the primary's backup is current.

      - alert: CatenaClusterFenced
        expr: max by (cluster) (catena_open_alarms{alarm="CLUSTER_FENCED"}) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.cluster }} refuses writes, because its standby was promoted."
          action: >-
            Send the clients to the promoted cluster. Only if no client writes there, lift the
            fence with `catena standby resume`.

  - name: catena-etcd
    rules:
      # A standby serves no clients.
      - alert: CatenaEtcdNotServing
        expr: catena_etcd_ready == 0 unless on (cluster) catena_standby_lag_seconds
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not serve its etcd clients."
          action: Read the node's log, which names the cause or the progress of the load.

      # The listener compacts from three quarters on, so only the current keys can take this much.
      - alert: CatenaEtcdIndexFull
        expr: catena_etcd_index_bytes > 0.85 * catena_etcd_index_bytes_max
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} will soon refuse the puts of etcd clients."
          action: Delete keys, or raise the node's `memory_budget`.

  - name: catena-quotas
    rules:
      # Both alarms count, because a prefix at its limit can alternate between them.
      - alert: CatenaQuotaLow
        expr: max by (cluster) (catena_master_open_alarms{alarm=~"QUOTA_LOW|QUOTA_FULL"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A prefix or user of {{ $labels.cluster }} is at 80% of its limit or more.
          action: Run `catena quota list`. Reduce the use, or raise the limit with `catena quota set`.

      - alert: CatenaQuotaFull
        expr: max by (cluster) (catena_master_open_alarms{alarm="QUOTA_FULL"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A prefix of {{ $labels.cluster }} is over its quota, and refuses new data.
          action: Run `catena quota list`. Delete keys, or raise the limit with `catena quota set`.

  - name: catena-security
    rules:
      # The alarm CERT_EXPIRING gives the earlier warning.
      - alert: CatenaCertificateExpiring
        expr: >-
          (
            catena_certificate_expiry_timestamp_seconds
            or catena_master_certificate_expiry_timestamp_seconds
          ) - time() < 2 * 86400
        labels:
          severity: critical
        annotations:
          summary: >-
            The certificate in {{ $labels.file }} of {{ $labels.instance }} expires within two
            days, or has expired.
          action: Issue a new one with `catena cert`, and replace the file. No restart is needed.

      - alert: CatenaAccessTablesDiffer
        expr: >-
          max by (cluster) (catena_access_table_version)
          != min by (cluster) (catena_access_table_version)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A node of {{ $labels.cluster }} lacks the newest users and revocations.
          action: >-
            Find it with `catena security status`, and repair its connections to the masters and
            its peers. Until then, use its deny file for an urgent revocation.
