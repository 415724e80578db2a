# Tests of `alerts.yml`: `promtool test rules alerts_test.yml`. Samples are one minute apart.
#
# Each alert has a test with its name. `alert_rule_test` shows a time at which it does not fire yet,
# and `promql_expr_test` lists all series for which it fires later; the others are healthy.
rule_files:
  - alerts.yml

tests:
  - name: CatenaProcessDown
    interval: 1m
    input_series:
      - series: up{instance="a", job="catena-node"}
        values: 1 0x9
      - series: up{instance="b", job="catena-node"}
        values: 1x10
      - series: up{instance="c", job="catena-master"}
        values: 1 0x9
      - series: up{instance="d", job="other"}
        values: 0x10
    alert_rule_test:
      - {alertname: CatenaProcessDown, eval_time: 2m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaProcessDown", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{instance="a", job="catena-node"}', value: 1}
          - {labels: '{instance="c", job="catena-master"}', value: 1}

  - name: CatenaProcessRestarting
    interval: 1m
    input_series:
      - series: process_start_time_seconds{instance="a", job="catena-node"}
        values: 1 2 3 4 4
      - series: process_start_time_seconds{instance="b", job="catena-node"}
        values: 1 1 2 2 2
    alert_rule_test:
      - {alertname: CatenaProcessRestarting, eval_time: 2m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaProcessRestarting", alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{instance="a", job="catena-node"}', value: 1}

  - name: CatenaFileDescriptorsLow
    interval: 1m
    input_series:
      - series: process_open_fds{instance="a", job="catena-node"}
        values: 81x20
      - series: process_open_fds{instance="b", job="catena-node"}
        values: 79x20
      - series: process_max_fds{instance="a", job="catena-node"}
        values: 100x20
      - series: process_max_fds{instance="b", job="catena-node"}
        values: 100x20
    alert_rule_test:
      - {alertname: CatenaFileDescriptorsLow, eval_time: 9m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaFileDescriptorsLow", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{instance="a", job="catena-node"}', value: 1}

  - name: CatenaNodeAlarm
    interval: 1m
    input_series:
      - series: catena_open_alarms{instance="a", alarm="REPLICA_FENCED"}
        values: 0 1x5
      - series: catena_open_alarms{instance="b", alarm="REPLICA_FENCED"}
        values: 0x6
      - series: catena_open_alarms{instance="b", alarm="DISK_LOW"}
        values: 1x6
      - series: catena_open_alarms{instance="b", alarm="STANDBY_LAG"}
        values: 1x6
      - series: catena_open_alarms{instance="b", alarm="CLUSTER_FENCED"}
        values: 1x6
    alert_rule_test:
      - {alertname: CatenaNodeAlarm, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaNodeAlarm", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{instance="a", alarm="REPLICA_FENCED"}', value: 1}

  - name: CatenaMasterAlarm
    interval: 1m
    input_series:
      - series: catena_master_open_alarms{instance="a", alarm="CONTROL_ALARM"}
        values: 0 1x5
      - series: catena_master_open_alarms{instance="b", alarm="CONTROL_ALARM"}
        values: 0x6
    alert_rule_test:
      - {alertname: CatenaMasterAlarm, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaMasterAlarm", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{instance="a", alarm="CONTROL_ALARM"}', value: 1}

  - name: CatenaNoLeader
    interval: 1m
    input_series:
      - series: up{cluster="no-quorum", job="catena-master"}
        values: 1x5
      - series: catena_master_is_leader{cluster="no-quorum"}
        values: 1 0x4
      - series: up{cluster="all-down", job="catena-master"}
        values: 1 0x4
      - series: catena_master_is_leader{cluster="all-down"}
        values: 1 stale
      - series: up{cluster="healthy", job="catena-master"}
        values: 1x5
      - series: catena_master_is_leader{cluster="healthy", instance="a"}
        values: 1x5
      - series: catena_master_is_leader{cluster="healthy", instance="b"}
        values: 0x5
    alert_rule_test:
      - {alertname: CatenaNoLeader, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaNoLeader", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{cluster="no-quorum"}', value: 1}
          - {labels: '{cluster="all-down"}', value: 1}

  - name: CatenaNodesNotReporting
    interval: 1m
    input_series:
      - series: catena_master_nodes_down{cluster="a"}
        values: 1x20
      - series: catena_master_nodes_down{cluster="b"}
        values: 0x20
    alert_rule_test:
      - {alertname: CatenaNodesNotReporting, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaNodesNotReporting", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{cluster="a"}', value: 1}

  - name: CatenaChainsUnderReplicated
    interval: 1m
    input_series:
      - series: catena_master_chains_under_replicated{cluster="a"}
        values: 1x20
      - series: catena_master_chains_under_replicated{cluster="b"}
        values: 0x20
    alert_rule_test:
      - {alertname: CatenaChainsUnderReplicated, eval_time: 9m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaChainsUnderReplicated", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{cluster="a"}', value: 1}

  - name: CatenaChainsSingleCopy
    interval: 1m
    input_series:
      - series: catena_master_chains_single_copy{cluster="a"}
        values: 1x5
      - series: catena_master_chains_single_copy{cluster="b"}
        values: 1 0x4
    alert_rule_test:
      - {alertname: CatenaChainsSingleCopy, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaChainsSingleCopy", alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{cluster="a"}', value: 1}

  - name: CatenaChainsBelowFloor
    interval: 1m
    input_series:
      - series: catena_master_chains_below_floor{cluster="a"}
        values: 0 1x4
      - series: catena_master_chains_below_floor{cluster="b"}
        values: 0x5
    alert_rule_test:
      - {alertname: CatenaChainsBelowFloor, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaChainsBelowFloor", alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{cluster="a"}', value: 1}

  - name: CatenaFloorLow
    interval: 1m
    input_series:
      - series: catena_master_chain_min_copies{cluster="lowered", shard="1"}
        values: 1x70
      - series: catena_master_chain_copies{cluster="lowered", shard="1"}
        values: 3x70
      - series: catena_master_chain_min_copies{cluster="usual", shard="1"}
        values: 2x70
      - series: catena_master_chain_copies{cluster="usual", shard="1"}
        values: 3x70
      - series: catena_master_chain_min_copies{cluster="two-replicas", shard="1"}
        values: 1x70
      - series: catena_master_chain_copies{cluster="two-replicas", shard="1"}
        values: 2x70
    alert_rule_test:
      - {alertname: CatenaFloorLow, eval_time: 59m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaFloorLow", alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - {labels: '{cluster="lowered"}', value: 1}

  - name: CatenaNodeDistrusted
    interval: 1m
    input_series:
      - series: catena_master_node_state{cluster="a", node="1", state="healthy"}
        values: 1x10
      - series: catena_master_node_state{cluster="a", node="2", state="evicted"}
        values: 1x10
      - series: catena_master_node_state{cluster="a", node="3", state="probation"}
        values: 1x10
    alert_rule_test:
      - {alertname: CatenaNodeDistrusted, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaNodeDistrusted", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{cluster="a", node="2"}', value: 1}

  - name: CatenaReplicasNotServing
    interval: 1m
    input_series:
      - series: catena_replicas_not_serving{instance="a"}
        values: 1x5
      - series: catena_replicas_not_serving{instance="b"}
        values: 1 0x4
    alert_rule_test:
      - {alertname: CatenaReplicasNotServing, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaReplicasNotServing", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}

  - name: CatenaConfigRefused
    interval: 1m
    input_series:
      - series: catena_master_nodes_refusing{cluster="a"}
        values: 1x20
      - series: catena_master_nodes_refusing{cluster="b"}
        values: 0x20
    alert_rule_test:
      - {alertname: CatenaConfigRefused, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaConfigRefused", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{cluster="a"}', value: 1}

  - name: CatenaRequestErrors
    interval: 1m
    input_series:
      - series: catena_request_duration_seconds_count{instance="a"}
        values: 0+94x20
      - series: catena_request_duration_seconds_count{instance="b"}
        values: 0+96x20
      - series: catena_request_errors_total{instance="a", reason="NOT_READY"}
        values: 0+6x20
      - series: catena_request_errors_total{instance="b", reason="NOT_READY"}
        values: 0+4x20
      - series: catena_request_errors_total{instance="b", reason="WRONG_CHAIN"}
        values: 0+10x20
      - series: catena_request_duration_seconds_count{instance="c"}
        values: 0x20
      - series: catena_request_errors_total{instance="c", reason="CANCELLED"}
        values: 0+1x20
      - series: catena_request_duration_seconds_count{instance="idle"}
        values: 0x20
      - series: catena_request_errors_total{instance="idle", reason="CANCELLED"}
        values: 0x20
    alert_rule_test:
      - {alertname: CatenaRequestErrors, eval_time: 5m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaRequestErrors", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}
          - {labels: '{instance="c"}', value: 1}

  - name: CatenaRequestsSlow
    interval: 1m
    input_series:
      - series: catena_request_duration_seconds_bucket{instance="a", op="put", le="0.25"}
        values: 0+95x20
      - series: catena_request_duration_seconds_bucket{instance="a", op="put", le="1"}
        values: 0+100x20
      - series: catena_request_duration_seconds_bucket{instance="a", op="put", le="+Inf"}
        values: 0+100x20
      - series: catena_request_duration_seconds_bucket{instance="b", op="put", le="0.25"}
        values: 0+995x20
      - series: catena_request_duration_seconds_bucket{instance="b", op="put", le="1"}
        values: 0+1000x20
      - series: catena_request_duration_seconds_bucket{instance="b", op="put", le="+Inf"}
        values: 0+1000x20
      - series: catena_request_duration_seconds_bucket{instance="b", op="scan", le="1"}
        values: 0x20
      - series: catena_request_duration_seconds_bucket{instance="b", op="scan", le="+Inf"}
        values: 0+100x20
    alert_rule_test:
      - {alertname: CatenaRequestsSlow, eval_time: 10m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaRequestsSlow", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{instance="a", op="put"}', value: 1}

  - name: CatenaDiskLow
    interval: 1m
    input_series:
      - series: catena_disk_space_level{instance="a"}
        values: 1x9
      - series: catena_disk_space_level{instance="b"}
        values: 0x9
    alert_rule_test:
      - {alertname: CatenaDiskLow, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaDiskLow", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}

  - name: CatenaDiskFull
    interval: 1m
    input_series:
      - series: catena_disk_space_level{instance="a"}
        values: 1 2 2
      - series: catena_disk_space_level{instance="b"}
        values: 1 1 1
    alert_rule_test:
      - {alertname: CatenaDiskFull, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaDiskFull", alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}

  - name: CatenaDiskFillingUp
    interval: 1m
    input_series:
      - series: catena_disk_free_bytes{instance="a"}
        values: 300-1x90
      - series: catena_disk_free_bytes{instance="b"}
        values: 300x90
      - series: catena_disk_total_bytes{instance="a"}
        values: 1000x90
      - series: catena_disk_total_bytes{instance="b"}
        values: 1000x90
      - series: catena_disk_free_bytes{instance="c"}
        values: 900-1x90
      - series: catena_disk_total_bytes{instance="c"}
        values: 1000x90
    alert_rule_test:
      - {alertname: CatenaDiskFillingUp, eval_time: 30m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaDiskFillingUp", alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}

  - name: CatenaDiskSlow
    interval: 1m
    input_series:
      - series: catena_log_sync_seconds_bucket{instance="a", le="0.1"}
        values: 0+95x20
      - series: catena_log_sync_seconds_bucket{instance="a", le="1"}
        values: 0+100x20
      - series: catena_log_sync_seconds_bucket{instance="a", le="+Inf"}
        values: 0+100x20
      - series: catena_log_sync_seconds_bucket{instance="b", le="0.1"}
        values: 0+100x20
      - series: catena_log_sync_seconds_bucket{instance="b", le="+Inf"}
        values: 0+100x20
    alert_rule_test:
      - {alertname: CatenaDiskSlow, eval_time: 10m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaDiskSlow", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}

  - name: CatenaWriteStalls
    interval: 1m
    input_series:
      - series: catena_write_stall_seconds_total{instance="a"}
        values: 0+12x20
      - series: catena_write_stall_seconds_total{instance="b"}
        values: 0+3x20
    alert_rule_test:
      - {alertname: CatenaWriteStalls, eval_time: 10m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaWriteStalls", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}

  - name: CatenaRowsRepaired
    interval: 1m
    input_series:
      - series: catena_rows_repaired_total{instance="a"}
        values: 0 0 0 1 1
      - series: catena_rows_repaired_total{instance="b"}
        values: 5x4
    alert_rule_test:
      - {alertname: CatenaRowsRepaired, eval_time: 2m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaRowsRepaired", alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}

  - name: CatenaBackupBehind
    interval: 1m
    input_series:
      - series: catena_node_backup_age_seconds{instance="a"}
        values: 5+60x10
      - series: catena_node_backup_age_seconds{instance="b"}
        values: 5 90 5x8
    alert_rule_test:
      - {alertname: CatenaBackupBehind, eval_time: 5m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaBackupBehind", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}

  - name: CatenaStandbyBehind
    interval: 1m
    input_series:
      - series: catena_open_alarms{cluster="a", instance="a1", alarm="STANDBY_LAG"}
        values: 0 1x8
      - series: catena_open_alarms{cluster="a", instance="a2", alarm="STANDBY_LAG"}
        values: 0x9
      - series: catena_open_alarms{cluster="b", instance="b1", alarm="DISK_LOW"}
        values: 1x9
    alert_rule_test:
      - {alertname: CatenaStandbyBehind, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaStandbyBehind", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{cluster="a"}', value: 1}

  - name: CatenaClusterFenced
    interval: 1m
    input_series:
      - series: catena_open_alarms{cluster="a", instance="a1", alarm="CLUSTER_FENCED"}
        values: 0 1x8
      - series: catena_open_alarms{cluster="a", instance="a2", alarm="CLUSTER_FENCED"}
        values: 0x9
      - series: catena_open_alarms{cluster="b", instance="b1", alarm="DISK_LOW"}
        values: 1x9
    alert_rule_test:
      - {alertname: CatenaClusterFenced, eval_time: 0m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaClusterFenced", alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{cluster="a"}', value: 1}

  - name: CatenaEtcdNotServing
    interval: 1m
    input_series:
      - series: catena_etcd_ready{instance="a"}
        values: 1 0x9
      - series: catena_etcd_ready{instance="b"}
        values: 1 0 1x8
      - series: catena_etcd_ready{cluster="standby", instance="c"}
        values: 0x10
      - series: catena_standby_lag_seconds{cluster="standby", instance="d"}
        values: 2x10
    alert_rule_test:
      - {alertname: CatenaEtcdNotServing, eval_time: 5m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaEtcdNotServing", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}

  - name: CatenaEtcdIndexFull
    interval: 1m
    input_series:
      - series: catena_etcd_index_bytes{instance="a"}
        values: 70 90x9
      - series: catena_etcd_index_bytes{instance="b"}
        values: 80x10
      - series: catena_etcd_index_bytes_max{instance="a"}
        values: 100x10
      - series: catena_etcd_index_bytes_max{instance="b"}
        values: 100x10
    alert_rule_test:
      - {alertname: CatenaEtcdIndexFull, eval_time: 5m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaEtcdIndexFull", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}

  - name: CatenaCertificateExpiring
    interval: 1m
    input_series:
      - series: catena_certificate_expiry_timestamp_seconds{instance="a"}
        values: 172900x5
      - series: catena_certificate_expiry_timestamp_seconds{instance="b"}
        values: 999999x5
      - series: catena_master_certificate_expiry_timestamp_seconds{instance="c"}
        values: 172900x5
    alert_rule_test:
      - {alertname: CatenaCertificateExpiring, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaCertificateExpiring", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}
          - {labels: '{instance="c"}', value: 1}

  - name: CatenaAccessTablesDiffer
    interval: 1m
    input_series:
      - series: catena_access_table_version{instance="a", cluster="a"}
        values: 3x9
      - series: catena_access_table_version{instance="b", cluster="a"}
        values: 4x9
      - series: catena_access_table_version{instance="a", cluster="b"}
        values: 3 4x8
      - series: catena_access_table_version{instance="b", cluster="b"}
        values: 4x9
    alert_rule_test:
      - {alertname: CatenaAccessTablesDiffer, eval_time: 4m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaAccessTablesDiffer", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{cluster="a"}', value: 1}

  - name: CatenaTransactionBlocked
    interval: 1m
    input_series:
      - series: catena_transaction_oldest_lock_seconds{instance="a"}
        values: 0 30+60x8
      - series: catena_transaction_oldest_lock_seconds{instance="b"}
        values: 2x9
    alert_rule_test:
      - {alertname: CatenaTransactionBlocked, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaTransactionBlocked", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{instance="a"}', value: 1}

  - name: CatenaQuotaLow
    interval: 1m
    input_series:
      - series: catena_master_open_alarms{cluster="a", alarm="QUOTA_LOW"}
        values: 0 1x8
      - series: catena_master_open_alarms{cluster="b", alarm="CONTROL_ALARM"}
        values: 1x9
    alert_rule_test:
      - {alertname: CatenaQuotaLow, eval_time: 5m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaQuotaLow", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{cluster="a"}', value: 1}

  - name: CatenaQuotaFull
    interval: 1m
    input_series:
      - series: catena_master_open_alarms{cluster="a", alarm="QUOTA_FULL"}
        values: 0 1x8
      - series: catena_master_open_alarms{cluster="b", alarm="QUOTA_LOW"}
        values: 1x9
    alert_rule_test:
      - {alertname: CatenaQuotaFull, eval_time: 1m, exp_alerts: []}
    promql_expr_test:
      - expr: >-
          count without (alertname, alertstate, severity)
          (ALERTS{alertname="CatenaQuotaFull", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{cluster="a"}', value: 1}
