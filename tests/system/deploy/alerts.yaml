# Unit tests of the alert rules, for `promtool test rules`. Series have one sample a minute. Each step lists all alerts
# that fire at that time, so it also shows that no others do.
rule_files: [../../../packaging/monitoring/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a broker is down for a restart and then for long
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1 0 1 1 1 0x10}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="TailwaterBrokerDown"}', value: 1}

  - name: only another job exists
    interval: 1m
    input_series:
      - {series: 'up{job="node", instance="a"}', values: 0x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="TailwaterMetricsAbsent"}', value: 1}

  - name: a broker keeps restarting and never becomes ready
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_ready{job="tailwater", instance="a"}', values: 0x10}
      - {series: 'process_start_time_seconds{job="tailwater", instance="a"}', values: 0+60x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="TailwaterBrokerNotReady"}', value: 1}
          - {labels: '{alertname="TailwaterBrokerRestarting"}', value: 1}

  - name: one of three brokers is lost
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_active_controller{job="tailwater", instance="a"}', values: 1x20}
      - {series: 'tailwater_active_controller{job="tailwater", instance="b"}', values: 0x20}
      - {series: 'tailwater_fenced_brokers{job="tailwater", instance="a"}', values: 1x20}
      - {series: 'tailwater_fenced_brokers{job="tailwater", instance="b"}', values: 1x20}
      - {series: 'tailwater_under_replicated_partitions{job="tailwater", instance="a"}', values: 4x20}
      - {series: 'tailwater_under_replicated_partitions{job="tailwater", instance="b"}', values: 3x20}
      - {series: 'tailwater_under_min_isr_partitions{job="tailwater", instance="a"}', values: 0x20}
      - {series: 'tailwater_offline_partitions{job="tailwater", instance="a"}', values: 0x20}
      - {series: 'tailwater_raft_term{job="tailwater", instance="a"}', values: 1 2x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="TailwaterBrokerFenced"}', value: 1}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="TailwaterBrokerFenced"}', value: 1}
          - {labels: '{alertname="TailwaterUnderReplicatedPartitions"}', value: 1}

  - name: the quorum is lost
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_active_controller{job="tailwater", instance="a"}', values: 0x20}
      - {series: 'tailwater_under_min_isr_partitions{job="tailwater", instance="a"}', values: 2x20}
      - {series: 'tailwater_offline_partitions{job="tailwater", instance="a"}', values: 1x20}
      - {series: 'tailwater_raft_term{job="tailwater", instance="a"}', values: 1+1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="TailwaterNoActiveController"}', value: 1}
          - {labels: '{alertname="TailwaterOfflinePartitions"}', value: 1}
          - {labels: '{alertname="TailwaterUnderMinIsrPartitions"}', value: 1}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="TailwaterNoActiveController"}', value: 1}
          - {labels: '{alertname="TailwaterOfflinePartitions"}', value: 1}
          - {labels: '{alertname="TailwaterUnderMinIsrPartitions"}', value: 1}
          - {labels: '{alertname="TailwaterFrequentControllerElections"}', value: 1}

  - name: a disk fills in 95 minutes
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_disk_size_bytes{job="tailwater", instance="a"}', values: 100x120}
      - {series: 'tailwater_disk_reserve_bytes{job="tailwater", instance="a"}', values: 5x120}
      - {series: 'tailwater_disk_free_bytes{job="tailwater", instance="a"}', values: 100-1x95 5x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 80m
        exp_samples: []
      - expr: *firing
        eval_time: 81m
        exp_samples:
          - {labels: '{alertname="TailwaterDiskFillingUp"}', value: 1}
      - expr: *firing
        eval_time: 86m
        exp_samples:
          - {labels: '{alertname="TailwaterDiskFillingUp"}', value: 1}
          - {labels: '{alertname="TailwaterDiskSpaceLow"}', value: 1}
      - expr: *firing
        eval_time: 96m
        exp_samples:
          - {labels: '{alertname="TailwaterDiskFillingUp"}', value: 1}
          - {labels: '{alertname="TailwaterDiskSpaceLow"}', value: 1}
          - {labels: '{alertname="TailwaterDiskFull"}', value: 1}

  - name: retention holds a disk at 70%
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_disk_size_bytes{job="tailwater", instance="a"}', values: 100x120}
      - {series: 'tailwater_disk_reserve_bytes{job="tailwater", instance="a"}', values: 5x120}
      - {series: 'tailwater_disk_free_bytes{job="tailwater", instance="a"}', values: 30x120}
    promql_expr_test:
      - expr: *firing
        eval_time: 100m
        exp_samples: []

  - name: stored records are corrupt, discarded or unprotected
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_corrupt_partitions_total{job="tailwater", instance="a", shard="0"}', values: 0 0 1}
      - {series: 'tailwater_committed_truncations_total{job="tailwater", instance="a", shard="0"}', values: 0 0 1}
      - {series: 'tailwater_unconfirmed_elections_total{job="tailwater", instance="a", shard="0"}', values: 0 0 1}
      - {series: 'tailwater_peer_storage_mismatches_total{job="tailwater", instance="a", shard="0"}', values: 0 0 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="TailwaterCorruptPartitions"}', value: 1}
          - {labels: '{alertname="TailwaterCommittedRecordsDiscarded"}', value: 1}
          - {labels: '{alertname="TailwaterUnconfirmedElection"}', value: 1}
          - {labels: '{alertname="TailwaterStorageSettingsDiffer"}', value: 1}

  - name: one of two brokers is overloaded
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_request_seconds_bucket{job="tailwater", instance="a", api="Produce", le="0.1"}', values: 0+90x20}
      - {series: 'tailwater_request_seconds_bucket{job="tailwater", instance="a", api="Produce", le="1"}', values: 0+100x20}
      - {series: 'tailwater_request_seconds_bucket{job="tailwater", instance="a", api="Produce", le="+Inf"}', values: 0+100x20}
      - {series: 'tailwater_request_seconds_bucket{job="tailwater", instance="b", api="Produce", le="0.1"}', values: 0+100x20}
      - {series: 'tailwater_request_seconds_bucket{job="tailwater", instance="b", api="Produce", le="1"}', values: 0+100x20}
      - {series: 'tailwater_request_seconds_bucket{job="tailwater", instance="b", api="Produce", le="+Inf"}', values: 0+100x20}
      - {series: 'tailwater_latency_error_budget_remaining_ratio{job="tailwater", instance="a"}', values: -1x20}
      - {series: 'tailwater_latency_error_budget_remaining_ratio{job="tailwater", instance="b"}', values: 0.5x20}
      - {series: 'tailwater_shard_busy_seconds_total{job="tailwater", instance="a", shard="0"}', values: 0+57x20}
      - {series: 'tailwater_shard_busy_seconds_total{job="tailwater", instance="a", shard="1"}', values: 0+6x20}
      - {series: 'tailwater_shard_busy_seconds_total{job="tailwater", instance="b", shard="0"}', values: 0+30x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TailwaterProduceLatencyHigh"}', value: 1}
          - {labels: '{alertname="TailwaterLatencyBudgetSpent"}', value: 1}
          - {labels: '{alertname="TailwaterShardSaturated"}', value: 1}

  - name: a client leaks connections
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_connections_rejected_total{job="tailwater", instance="a", reason="max_connections"}', values: 0+5x20}
      - {series: 'tailwater_connections_rejected_total{job="tailwater", instance="a", reason="max_connections_per_ip"}', values: 7x20}
      - {series: 'process_open_fds{job="tailwater", instance="a"}', values: 900x20}
      - {series: 'process_max_fds{job="tailwater", instance="a"}', values: 1000x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="TailwaterConnectionsRejected"}', value: 1}
          - {labels: '{alertname="TailwaterFileDescriptorsLow"}', value: 1}

  - name: a certificate nears its expiry, and is renewed
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      # The first value is 14 days and 10 minutes.
      - {series: 'tailwater_tls_certificate_expiry_timestamp_seconds{job="tailwater", instance="a", file="a.pem"}', values: 1210200x20 9000000x10}
      - {series: 'tailwater_tls_certificate_expiry_timestamp_seconds{job="tailwater", instance="a", file="ca.pem"}', values: 9000000x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: []
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="TailwaterCertificateExpiring"}', value: 1}
      - expr: *firing
        eval_time: 21m
        exp_samples: []

  - name: one of two groups stops consuming
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_consumer_lag_seconds{job="tailwater", instance="a", group="g", topic="t"}', values: 0+60x30}
      - {series: 'tailwater_consumer_lag_seconds{job="tailwater", instance="a", group="h", topic="t"}', values: 5x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 25m
        exp_samples: []
      - expr: *firing
        eval_time: 26m
        exp_samples:
          - {labels: '{alertname="TailwaterConsumerLagHigh"}', value: 1}

  - name: a clock is wrong, and retention overtakes a group
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_clock_trusted{job="tailwater", instance="a"}', values: 1 0x10}
      - {series: 'tailwater_consumer_skipped_records{job="tailwater", instance="a", group="g", topic="t"}', values: 0 240x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="TailwaterClockUntrusted"}', value: 1}
          - {labels: '{alertname="TailwaterConsumerRecordsSkipped"}', value: 1}

  - name: a dead-letter topic is missing
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_share_pending_dead_letters{job="tailwater", instance="a", group="g", topic="t"}', values: 3x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="TailwaterDeadLettersPending"}', value: 1}

  - name: the source of a link is unreachable
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_link_stalled{job="tailwater", instance="a", link="l"}', values: 1x30}
      - {series: 'tailwater_link_lag_seconds{job="tailwater", instance="a", link="l", topic="t"}', values: 0+60x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="TailwaterLinkStalled"}', value: 1}
          - {labels: '{alertname="TailwaterLinkLagHigh"}', value: 1}

  - name: the source of a link has deleted records before they were mirrored
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_link_warnings{job="tailwater", instance="a", link="l"}', values: 0 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: []
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="TailwaterLinkIncomplete"}', value: 1}

  - name: a service is down alone, and another one with its broker
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'up{job="tailwater", instance="a", tailwater_service="registry"}', values: 0x30}
      - {series: 'up{job="tailwater", instance="b"}', values: 1x5 0x30}
      - {series: 'up{job="tailwater", instance="b", tailwater_service="registry"}', values: 1x5 0x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TailwaterServiceDown"}', value: 1}
          - {labels: '{alertname="TailwaterBrokerDown"}', value: 1}

  - name: a job retries briefly, and later fails and moves to another instance
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_analytics_job_failing{job="tailwater", instance="a", kind="sink", name="s"}', values: 1 1 1 0 0 1 1 1 stale}
      - {series: 'tailwater_analytics_job_failing{job="tailwater", instance="b", kind="sink", name="s"}', values: _x8 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="TailwaterJobFailing"}', value: 1}

  - name: the bucket is down
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_remote_errors_total{job="tailwater", instance="a", kind="unavailable"}', values: 0+3x40}
      - {series: 'tailwater_remote_snapshot_errors_total{job="tailwater", instance="a"}', values: 0+1x40}
      - {series: 'tailwater_topic_upload_lag_seconds{job="tailwater", instance="a", topic="t"}', values: 0+60x40}
      - {series: 'tailwater_diskless_recovering_partitions{job="tailwater", instance="a"}', values: 0x12 1x28}
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="TailwaterRemoteRequestsFailing"}', value: 1}
          - {labels: '{alertname="TailwaterUploadLagHigh"}', value: 1}
          - {labels: '{alertname="TailwaterDisklessPartitionsUnavailable"}', value: 1}
          - {labels: '{alertname="TailwaterBackupFailing"}', value: 1}

  - name: one bucket request fails, and later a manifest is lost and an object is corrupt
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_remote_errors_total{job="tailwater", instance="a", kind="unavailable"}', values: 0 1x40}
      - {series: 'tailwater_remote_errors_total{job="tailwater", instance="a", kind="corrupt"}', values: 0x20 1x20}
      - {series: 'tailwater_remote_conflicted_partitions{job="tailwater", instance="a"}', values: 0x20 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 17m
        exp_samples: []
      - expr: *firing
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="TailwaterRemoteStorageConflict"}', value: 1}
          - {labels: '{alertname="TailwaterRemoteDataUnreadable"}', value: 1}

  - name: a hanging transaction holds back a snapshot
    interval: 1m
    input_series:
      - {series: 'up{job="tailwater", instance="a"}', values: 1x120}
      - {series: 'tailwater_remote_snapshot_lag_seconds{job="tailwater", instance="a"}', values: 0+60x50}
    promql_expr_test:
      - expr: *firing
        eval_time: 34m
        exp_samples: []
      - expr: *firing
        eval_time: 38m
        exp_samples:
          - {labels: '{alertname="TailwaterSnapshotLagHigh"}', value: 1}
