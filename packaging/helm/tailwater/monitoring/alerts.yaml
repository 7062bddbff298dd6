# Prometheus alert rules for Tailwater. They select the scrape jobs whose name contains "tailwater", and treat each job
# as one cluster. The Helm chart replaces that selector with its own job. tests/system/deploy/alerts.yaml tests every rule.
# The target of a service, such as the registry, has the job and instance of its broker, and the label tailwater_service.
groups:
  - name: tailwater-availability
    rules:
      - alert: TailwaterBrokerDown
        expr: up{job=~".*tailwater.*", tailwater_service=""} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot scrape broker {{ $labels.instance }}.
          description: Check that the process is running, and that Prometheus has its admin token.
      - alert: TailwaterMetricsAbsent
        expr: absent(up{job=~".*tailwater.*", tailwater_service=""})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus has no Tailwater targets.
          description: Check that the brokers exist, and that the name of their scrape job matches these rules.
      - alert: TailwaterBrokerNotReady
        expr: tailwater_ready{job=~".*tailwater.*"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Broker {{ $labels.instance }} is running but does not serve clients.
          description: Its /readyz gives the reason. A cluster node needs a majority of the voters to start.
      - alert: TailwaterBrokerRestarting
        expr: changes(process_start_time_seconds{job=~".*tailwater.*"}[30m]) > 3
        labels: {severity: warning}
        annotations:
          summary: Broker {{ $labels.instance }} restarted {{ $value }} times in 30 minutes.
          description: Read the end of its previous log, and check whether it was killed for lack of memory.
  - name: tailwater-replication
    rules:
      - alert: TailwaterNoActiveController
        expr: sum by (job) (tailwater_active_controller{job=~".*tailwater.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.job }} has no active controller.
          description: Leaders cannot fail over, and topics cannot change. Bring back a majority of the voters.
      - alert: TailwaterOfflinePartitions
        expr: max by (job) (tailwater_offline_partitions{job=~".*tailwater.*"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.job }} have no leader."
          description: They cannot be read or written. `tailwater cluster status` lists them; bring back one of their replicas.
      - alert: TailwaterUnderMinIsrPartitions
        expr: sum by (job) (tailwater_under_min_isr_partitions{job=~".*tailwater.*"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.job }} reject acks=all."
          description: They have fewer in-sync replicas than min.insync.replicas. `tailwater cluster status` lists them.
      - alert: TailwaterUnderReplicatedPartitions
        expr: sum by (job) (tailwater_under_replicated_partitions{job=~".*tailwater.*"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.job }} are under-replicated."
          description: Do not restart another broker. `tailwater cluster status` shows which replicas are behind.
      - alert: TailwaterBrokerFenced
        expr: max by (job) (tailwater_fenced_brokers{job=~".*tailwater.*"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} brokers of {{ $labels.job }} are fenced."
          description: They are down or cannot reach the controller. Restart or replace them, or run `tailwater cluster decommission`.
      - alert: TailwaterFrequentControllerElections
        expr: max by (job) (changes(tailwater_raft_term{job=~".*tailwater.*"}[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.job }} keeps electing controllers.
          description: Check the voters' disks and network, or raise controller.quorum.election.timeout.ms.
      - alert: TailwaterClockUntrusted
        expr: tailwater_clock_trusted{job=~".*tailwater.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Most nodes do not confirm the clock of broker {{ $labels.instance }}.
          description: Nothing expires on this broker. Synchronize the hosts' clocks, and start the nodes that are down.
  - name: tailwater-storage
    rules:
      - alert: TailwaterDiskFull
        expr: tailwater_disk_free_bytes{job=~".*tailwater.*"} <= tailwater_disk_reserve_bytes{job=~".*tailwater.*"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of broker {{ $labels.instance }} is full.
          description: The broker accepts no records. Grow the volume, lower retention or delete topics; it then resumes by itself.
      - alert: TailwaterDiskSpaceLow
        expr: |-
          (tailwater_disk_free_bytes{job=~".*tailwater.*"} - tailwater_disk_reserve_bytes{job=~".*tailwater.*"})
            / tailwater_disk_size_bytes{job=~".*tailwater.*"} < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Broker {{ $labels.instance }} can use only {{ $value | humanizePercentage }} more of its disk.
          description: Grow the volume, lower retention or run `tailwater cluster rebalance`.
      - alert: TailwaterDiskFillingUp
        expr: |-
          predict_linear(tailwater_disk_free_bytes{job=~".*tailwater.*"}[1h], 4 * 3600)
            < tailwater_disk_reserve_bytes{job=~".*tailwater.*"}
          and tailwater_disk_free_bytes{job=~".*tailwater.*"} / tailwater_disk_size_bytes{job=~".*tailwater.*"} < 0.5
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The disk of broker {{ $labels.instance }} will be full within four hours.
          description: Find the growing topics on the dashboard, and lower their retention or grow the volume.
      - alert: TailwaterCorruptPartitions
        expr: sum by (job, instance) (tailwater_corrupt_partitions_total{job=~".*tailwater.*"}) > 0
        labels: {severity: warning}
        annotations:
          summary: Broker {{ $labels.instance }} has found corrupt partitions since it started.
          description: Its log names them. Check the disk. A cluster node copies them from the other replicas.
      - alert: TailwaterCommittedRecordsDiscarded
        expr: |-
          sum by (job, instance) (tailwater_committed_truncations_total{job=~".*tailwater.*"}) > 0
          or sum by (job, instance) (tailwater_remote_truncations_total{job=~".*tailwater.*"}) > 0
        labels: {severity: critical}
        annotations:
          summary: Broker {{ $labels.instance }} has discarded committed records since it started.
          description: This follows an unclean election or a recovery. Its log names the partitions and offsets.
      - alert: TailwaterUnconfirmedElection
        expr: sum by (job, instance) (tailwater_unconfirmed_elections_total{job=~".*tailwater.*"}) > 0
        labels: {severity: warning}
        annotations:
          summary: Controller {{ $labels.instance }} has elected a leader that may lack records.
          description: No other replica was running to compare logs with. Its log names the partitions.
      - alert: TailwaterStorageSettingsDiffer
        expr: sum by (job) (rate(tailwater_peer_storage_mismatches_total{job=~".*tailwater.*"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: The nodes of {{ $labels.job }} differ in their bucket or encryption setting.
          description: Their logs name the node. Give all the same --remote-storage and --encryption-key.
  - name: tailwater-tiered-storage
    rules:
      - alert: TailwaterRemoteStorageConflict
        expr: |-
          tailwater_remote_conflicted_partitions{job=~".*tailwater.*"} > 0
          or sum by (job, instance) (rate(tailwater_remote_metadata_backup_conflicts_total{job=~".*tailwater.*"}[15m])) > 0
        labels: {severity: critical}
        annotations:
          summary: Broker {{ $labels.instance }} has stopped tiering, because the bucket does not match its logs.
          description: Another cluster writes to the same prefix, the URL is wrong, or objects were lost. Its log says which.
      - alert: TailwaterRemoteDataUnreadable
        expr: |-
          sum by (job, instance, kind) (rate(tailwater_remote_errors_total{job=~".*tailwater.*", kind=~"corrupt|wrong_key|unsupported"}[15m])) > 0
        labels: {severity: critical}
        annotations:
          summary: Broker {{ $labels.instance }} cannot use objects in the bucket ({{ $labels.kind }}).
          description: Its log names them. Check the bucket with `tailwater verify`.
      - alert: TailwaterRemoteRequestsFailing
        expr: |-
          sum by (job, instance, kind) (rate(tailwater_remote_errors_total{job=~".*tailwater.*", kind=~"unavailable|denied|full|missing"}[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Bucket requests of broker {{ $labels.instance }} keep failing ({{ $labels.kind }}).
          description: Its log has the response. Segments stay on the local disk until they are uploaded, so watch its free space.
      - alert: TailwaterUploadLagHigh
        expr: |-
          max by (job, topic) (tailwater_topic_upload_lag_seconds{job=~".*tailwater.*"}) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Uploads of topic {{ $labels.topic }} are {{ $value | humanizeDuration }} behind.
          description: Check the bucket and its bandwidth. An open transaction also delays uploads; see `tailwater transactions find-hanging`.
      - alert: TailwaterBackupFailing
        expr: |-
          sum by (job, instance) (rate(tailwater_remote_metadata_backup_errors_total{job=~".*tailwater.*"}[15m])) > 0
          or sum by (job, instance) (rate(tailwater_remote_snapshot_errors_total{job=~".*tailwater.*"}[15m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Broker {{ $labels.instance }} cannot back up metadata or compacted topics.
          description: A restore would return outdated configurations and offsets. Its log has the cause.
      - alert: TailwaterDisklessPartitionsUnavailable
        expr: |-
          tailwater_diskless_recovering_partitions{job=~".*tailwater.*"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Broker {{ $labels.instance }} cannot load {{ $value }} diskless partitions from the bucket.
          description: They serve no requests. Check the bucket, and look for `diskless takeover failed` in the broker's log.
      - alert: TailwaterSnapshotLagHigh
        expr: |-
          tailwater_remote_snapshot_lag_seconds{job=~".*tailwater.*"} > 1800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Snapshots of compacted topics on broker {{ $labels.instance }} are {{ $value | humanizeDuration }} late.
          description: A restore would return outdated records and group offsets. Check the bucket's bandwidth and `tailwater transactions find-hanging`.
  - name: tailwater-clients
    rules:
      - alert: TailwaterProduceLatencyHigh
        expr: |-
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(tailwater_request_seconds_bucket{job=~".*tailwater.*", api="Produce"}[5m])
          )) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The p99 produce latency of broker {{ $labels.instance }} is {{ $value | humanizeDuration }}.
          description: "`tailwater latency` shows which stage takes the time."
      - alert: TailwaterLatencyBudgetSpent
        expr: tailwater_latency_error_budget_remaining_ratio{job=~".*tailwater.*"} < 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Broker {{ $labels.instance }} has missed its latency target over the last hour.
          description: More than 1 in 1,000 durable acknowledgements were late. `tailwater latency` shows which stage takes the time.
      - alert: TailwaterConsumerLagHigh
        expr: max by (job, group, topic) (tailwater_consumer_lag_seconds{job=~".*tailwater.*"}) > 600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Group {{ $labels.group }} is {{ $value | humanizeDuration }} behind in topic {{ $labels.topic }}.
          description: "`tailwater groups describe` shows its members and lag. Delete the group if it is no longer used."
      - alert: TailwaterConsumerRecordsSkipped
        expr: max by (job, group, topic) (tailwater_consumer_skipped_records{job=~".*tailwater.*"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Records of topic {{ $labels.topic }} were deleted before group {{ $labels.group }} consumed them.
          description: "`tailwater groups lag` shows how many. Raise the topic's retention, or delete the group if it is no longer used."
      - alert: TailwaterDeadLettersPending
        expr: max by (job, group, topic) (tailwater_share_pending_dead_letters{job=~".*tailwater.*"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Share group {{ $labels.group }} cannot write the dead letters of topic {{ $labels.topic }}.
          description: "`tailwater groups describe` shows the reason. Delivery stops once they use up a partition's locks."
      - alert: TailwaterConnectionsRejected
        expr: sum by (job, instance, reason) (rate(tailwater_connections_rejected_total{job=~".*tailwater.*"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Broker {{ $labels.instance }} rejects connections at the limit {{ $labels.reason }}.
          description: "`tailwater connections` shows who holds them. Fix the client or raise the limit."
  - name: tailwater-links
    rules:
      - alert: TailwaterLinkStalled
        expr: max by (job, link) (tailwater_link_stalled{job=~".*tailwater.*"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Link {{ $labels.link }} cannot mirror all its topics and groups.
          description: "`tailwater links status` shows the reason. A failover would lose what is not mirrored."
      - alert: TailwaterLinkLagHigh
        expr: max by (job, link) (tailwater_link_lag_seconds{job=~".*tailwater.*"}) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Link {{ $labels.link }} is {{ $value | humanizeDuration }} behind its source.
          description: "`tailwater links status` shows the topics. Check the link's rate limit, the network and the source's quotas."
      - alert: TailwaterLinkIncomplete
        expr: max by (job, link) (tailwater_link_warnings{job=~".*tailwater.*"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} mirrors of link {{ $labels.link }} may differ from their source."
          description: They may lack records, deletions or configurations. `tailwater links status` has the warnings.
  - name: tailwater-services
    rules:
      - alert: TailwaterServiceDown
        expr: |-
          up{job=~".*tailwater.*", tailwater_service!=""} == 0
          unless on (job, instance) up{job=~".*tailwater.*", tailwater_service=""} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape the {{ $labels.tailwater_service }} service of broker {{ $labels.instance }}.
          description: Look for the service in the broker's log, and check the user with which Prometheus signs in.
      - alert: TailwaterJobFailing
        expr: max by (job, kind, name) (tailwater_analytics_job_failing{job=~".*tailwater.*"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.kind }} {{ $labels.name }} has failed, or keeps retrying.
          description: Its `status` command shows the reason. Retention can delete the records that it has not read yet.
  - name: tailwater-resources
    rules:
      - alert: TailwaterShardSaturated
        expr: max by (job, instance) (rate(tailwater_shard_busy_seconds_total{job=~".*tailwater.*"}[5m])) > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A shard of broker {{ $labels.instance }} is {{ $value | humanizePercentage }} busy.
          description: If other shards are idle, check the topic's shard.width and partition count, and --log-shards. Otherwise batch more in the clients (linger.ms), or add CPUs.
      - alert: TailwaterCertificateExpiring
        expr: min by (job, instance, file) (tailwater_tls_certificate_expiry_timestamp_seconds{job=~".*tailwater.*"}) - time() < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The certificate {{ $labels.file }} of broker {{ $labels.instance }} expires within 14 days, or has expired.
          description: Replace the file, which the broker then reloads. If you already have, the log says why the reload failed.
      - alert: TailwaterFileDescriptorsLow
        expr: process_open_fds{job=~".*tailwater.*"} / process_max_fds{job=~".*tailwater.*"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Broker {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors.
          description: Raise the hard limit on open files, or reduce the number of connections.
