//! Gives names, labels and help texts to the metrics that the server collects from its *shards*
//! (its per-CPU threads).
//!
//! When the admin API renders `/metrics`, it obtains a [`MetricsReport`] and converts it with
//! [`families`]. Each of the other functions builds the metrics of one subject. `docs/metrics.md`
//! lists them all.

use std::time::Duration;

use tailwater_admin::{MetricFamily, SampleValue};
use tailwater_client::BrokerRuntime;
use tailwater_server::{
    ApiError, BrokerTotals, ConsumerLag, GroupLag, LogMetrics, MetricsReport, PollMode,
    QuotaSeries, RemoteTotals, SeriesKey, ShareProgress, TopicSeries, error_name,
};

/// Converts a report to the metric families that the admin API renders.
pub(crate) fn families(report: &MetricsReport) -> Vec<MetricFamily> {
    let totals = report.totals.as_ref();
    let lag = report.lag.as_ref();
    let is_complete = totals.is_some() && lag.is_some();

    // Count the series that were left out because of a limit, such as `metrics-max-topics`.
    let mut omitted = Vec::new();
    if let Some(totals) = totals {
        omitted.push(("topic", totals.topics_omitted));
        omitted.push(("partition", totals.partitions_omitted));
        omitted.push(("quota", totals.quotas_omitted));
    }
    if let Some(lag) = lag {
        omitted.push(("group", lag.omitted));
    }
    if let Some(totals) = totals {
        let client_metrics = totals.clients.values().map(|client| client.omitted).sum();
        if client_metrics > 0 {
            omitted.push(("client_metric", client_metrics));
        }
    }
    let omitted = omitted
        .into_iter()
        .map(|(kind, count)| ([kind.to_owned()], count));

    let mut families = vec![
        MetricFamily::gauge(
            "tailwater_metrics_complete",
            "1 if all shards responded to this scrape in time. Otherwise 0, and some metrics are \
             missing.",
        )
        .value(Some(u64::from(is_complete))),
        MetricFamily::gauge(
            "tailwater_metrics_omitted",
            "Topics, partitions, quotas, or pairs of group and topic that have no series of their \
             own because of a limit.",
        )
        .samples(["kind"], omitted),
        MetricFamily::gauge("tailwater_memory_limit_bytes", "The value of --memory.")
            .value(Some(report.memory_limit_bytes)),
        MetricFamily::gauge(
            "tailwater_disk_reserve_bytes",
            "Free space below which produce requests are rejected.",
        )
        .value(Some(report.disk_reserve_bytes)),
        MetricFamily::gauge(
            "tailwater_disk_size_bytes",
            "Size of the data directory's file system.",
        )
        .value(report.disk.map(|disk| disk.size_bytes)),
        MetricFamily::gauge(
            "tailwater_disk_free_bytes",
            "Free space on the data directory's file system, including the reserve.",
        )
        .value(report.disk.map(|disk| disk.free_bytes)),
        certificate_expiries(),
    ];

    // The remaining families are absent if a shard did not respond in time.
    if let Some(totals) = totals {
        families.extend(broker(totals));
        families.extend(topics(totals));
        families.push(clients(totals));
        families.push(move_pauses(totals));
        families.extend(partitions(totals));
        families.extend(quotas(totals));
        families.extend(tiered_storage(totals));
    }
    if let Some(lag) = lag {
        families.extend(consumer_lag(lag));
        families.extend(share_groups(lag));
    }
    families
}

/// Builds the metrics of the engine, the shards' CPUs and the poll mode. Every poll mode has a
/// series, so that a query sees a change of mode as a change of values.
pub(crate) fn runtime(runtime: &BrokerRuntime) -> [MetricFamily; 5] {
    let cpus = runtime.cpus.iter().flatten().enumerate();
    let cpus = cpus.map(|(shard, cpu)| ([shard.to_string()], *cpu));
    let modes = PollMode::NAMES.map(|mode| ([mode.to_owned()], u64::from(mode == runtime.poll)));
    let spin = Duration::from_micros(runtime.spin_us.unwrap_or(0));

    let gauge = MetricFamily::gauge;
    [
        gauge("tailwater_engine", "1 for the I/O engine in use.")
            .samples(["engine"], [([runtime.engine.clone()], 1_u64)]),
        gauge("tailwater_shards", "Number of shards.").value(Some(runtime.shards)),
        gauge(
            "tailwater_shard_cpu",
            "The CPU that the shard is pinned to.",
        )
        .samples(["shard"], cpus),
        gauge(
            "tailwater_poll_mode",
            "1 for the poll mode in use, and 0 for the others.",
        )
        .samples(["mode"], modes),
        gauge(
            "tailwater_poll_spin_seconds",
            "Time for which an idle shard busy-polls in the adaptive mode, or 0 in another mode.",
        )
        .value(Some(spin.as_secs_f64())),
    ]
}

fn certificate_expiries() -> MetricFamily {
    let expiries = tailwater_security::tls::expiries_in_use().into_iter();
    let samples = expiries.map(|(file, expiry_s)| ([file], expiry_s.max(0).unsigned_abs()));
    MetricFamily::gauge(
        "tailwater_tls_certificate_expiry_timestamp_seconds",
        "Unix time at which the certificates that were last loaded from this file expire.",
    )
    .samples(["file"], samples)
}

fn move_pauses(totals: &BrokerTotals) -> MetricFamily {
    MetricFamily::histogram(
        "tailwater_partition_move_pause_seconds",
        "Time for which a move to another shard made the produces of its partitions wait.",
        totals.move_pauses.total.as_secs_f64(),
        totals.move_pauses.buckets(),
    )
}

fn broker(totals: &BrokerTotals) -> [MetricFamily; 7] {
    let memory = totals.memory.iter();
    let memory = memory.map(|(pool, bytes)| ([(*pool).to_owned()], *bytes));
    let errors = totals.errors.iter();
    let errors = errors.map(|(ApiError { api, code }, count)| {
        ([api.name().to_owned(), error_name(*code)], *count)
    });

    let gauge = MetricFamily::gauge;
    [
        gauge("tailwater_connections", "Open client connections.").value(Some(totals.connections)),
        gauge("tailwater_topics", "Topics in the cluster.").value(Some(totals.topic_count)),
        gauge("tailwater_partitions", "Partitions in the cluster.")
            .value(Some(totals.partition_count)),
        gauge(
            "tailwater_producer_states",
            "Idempotent and transactional producers, counted once for each local replica.",
        )
        .value(Some(totals.producer_states)),
        gauge("tailwater_memory_used_bytes", "Memory in use, by pool.").samples(["pool"], memory),
        MetricFamily::counter(
            "tailwater_request_errors",
            "Errors in responses to clients, one for each failed partition, topic, group or \
             request.",
        )
        .samples(["api", "error"], errors),
        MetricFamily::counter(
            "tailwater_share_gaps",
            "Times that a share group skipped records because they were deleted or compacted \
             before it consumed them.",
        )
        .value(Some(totals.share_gaps)),
    ]
}

fn quotas(totals: &BrokerTotals) -> [MetricFamily; 3] {
    let by_quota = |family: MetricFamily, value: fn(&QuotaSeries) -> Option<f64>| {
        let sample = |series: &QuotaSeries| {
            let labels = [series.quota, &*series.user, &*series.client_id];
            Some((labels.map(str::to_owned), value(series)?))
        };
        family.samples(
            ["quota", "user", "client_id"],
            totals.quotas.iter().filter_map(sample),
        )
    };

    [
        by_quota(
            MetricFamily::counter(
                "tailwater_quota_used",
                "Use of a client quota. Its rate per second has the unit of the quota.",
            ),
            |series| Some(series.used),
        ),
        by_quota(
            MetricFamily::gauge("tailwater_quota_limit", "The client quota that applies."),
            |series| series.limit,
        ),
        by_quota(
            MetricFamily::counter(
                "tailwater_quota_throttle_seconds",
                "Throttle time that a client quota has imposed, summed over all responses.",
            ),
            |series| Some(series.throttle.as_secs_f64()),
        ),
    ]
}

fn topics(totals: &BrokerTotals) -> [MetricFamily; 5] {
    let by_topic = |family: MetricFamily, value: fn(&TopicSeries) -> u64| {
        let sample = |topic: &TopicSeries| ([topic.name.to_string()], value(topic));
        family.samples(["topic"], totals.topics.iter().map(sample))
    };

    let counter = MetricFamily::counter;
    let gauge = MetricFamily::gauge;
    [
        by_topic(
            counter("tailwater_topic_bytes_in", "Bytes appended by producers."),
            |topic| topic.traffic.bytes_in,
        ),
        by_topic(
            counter("tailwater_topic_bytes_out", "Bytes fetched by consumers."),
            |topic| topic.traffic.bytes_out,
        ),
        by_topic(
            counter(
                "tailwater_topic_records_in",
                "Records appended by producers.",
            ),
            |topic| topic.traffic.records_in,
        ),
        by_topic(
            counter(
                "tailwater_topic_records_out",
                "Offsets fetched by consumers.",
            ),
            |topic| topic.traffic.records_out,
        ),
        by_topic(
            gauge(
                "tailwater_topic_log_size_bytes",
                "Size of the local replicas.",
            ),
            |topic| topic.size_bytes,
        ),
    ]
}

fn partitions(totals: &BrokerTotals) -> [MetricFamily; 3] {
    let by_partition = |name, help, value: fn(&LogMetrics) -> u64| {
        let samples = totals.partitions.iter().map(|(topic, log)| {
            (
                [topic.to_string(), log.tp.partition.to_string()],
                value(log),
            )
        });
        MetricFamily::gauge(name, help).samples(["topic", "partition"], samples)
    };
    [
        by_partition(
            "tailwater_partition_log_size_bytes",
            "Size of the local replica.",
            |log| log.size_bytes,
        ),
        by_partition(
            "tailwater_partition_log_start_offset",
            "Log start offset of the local replica.",
            |log| log.log_start.unsigned_abs(),
        ),
        by_partition(
            "tailwater_partition_high_watermark",
            "High watermark of the local replica.",
            |log| log.high_watermark.unsigned_abs(),
        ),
    ]
}

/// Builds the metrics of the topics that use object storage. These include *diskless* topics, whose
/// records are acknowledged once they are in the bucket.
fn tiered_storage(totals: &BrokerTotals) -> [MetricFamily; 8] {
    let by_topic = |name, help, value: fn(RemoteTotals) -> SampleValue| {
        let sample = |topic: &TopicSeries| {
            topic
                .remote
                .map(|remote| ([topic.name.to_string()], value(remote)))
        };
        MetricFamily::gauge(name, help).samples(["topic"], totals.topics.iter().filter_map(sample))
    };

    [
        by_topic(
            "tailwater_topic_remote_size_bytes",
            "Size of the remote segments of the partitions that this broker leads.",
            |remote| remote.size_bytes.into(),
        ),
        by_topic(
            "tailwater_topic_remote_segments",
            "Remote segments of the partitions that this broker leads.",
            |remote| remote.segments.into(),
        ),
        by_topic(
            "tailwater_topic_upload_lag_bytes",
            "Size of the closed segments that this broker has yet to upload.",
            |remote| remote.upload_lag_bytes.into(),
        ),
        by_topic(
            "tailwater_topic_upload_lag_seconds",
            "Age of the oldest closed segment that this broker has yet to upload, or 0 if there \
             is none.",
            |remote| {
                Duration::from_millis(remote.upload_lag_ms)
                    .as_secs_f64()
                    .into()
            },
        ),
        MetricFamily::gauge(
            "tailwater_remote_conflicted_partitions",
            "Replicas that have stopped uploading and deleting because the bucket does not match \
             their logs.",
        )
        .value(Some(totals.remote_conflicts)),
        MetricFamily::gauge(
            "tailwater_remote_snapshot_lag_seconds",
            "Longest time for which the snapshot of a compacted partition has been due, or 0 if \
             all are complete.",
        )
        .value(Some(totals.snapshot_lag.as_secs_f64())),
        MetricFamily::gauge(
            "tailwater_diskless_pending_bytes",
            "Bytes of diskless topics that are appended but not yet stored in the bucket.",
        )
        .value(Some(totals.journal_pending_bytes)),
        MetricFamily::gauge(
            "tailwater_diskless_recovering_partitions",
            "Diskless partitions that are unavailable until this broker has loaded them from the \
             bucket.",
        )
        .value(Some(totals.recovering_partitions)),
    ]
}

fn consumer_lag(lag: &ConsumerLag) -> [MetricFamily; 4] {
    let labels = |lag: &GroupLag| [lag.group.to_string(), lag.topic.to_string()];
    let groups = || lag.groups.iter();
    let records = groups().filter_map(|lag| Some((labels(lag), lag.records?)));
    let seconds = groups().filter_map(|lag| Some((labels(lag), lag.age?.as_secs_f64())));
    let skipped = groups().map(|lag| (labels(lag), lag.skipped));

    [
        MetricFamily::gauge(
            "tailwater_consumer_lag_records",
            "Offsets that remain to be consumed, summed over the partitions.",
        )
        .samples(["group", "topic"], records),
        MetricFamily::gauge(
            "tailwater_consumer_skipped_records",
            "Offsets beyond the committed ones that were deleted before the group consumed them.",
        )
        .samples(["group", "topic"], skipped),
        MetricFamily::gauge(
            "tailwater_consumer_lag_seconds",
            "Age of the oldest batch beyond the committed offsets, or 0 if there is none.",
        )
        .samples(["group", "topic"], seconds),
        MetricFamily::gauge(
            "tailwater_consumer_lag_unknown",
            "Pairs of group and topic whose lag in records or seconds could not be computed.",
        )
        .value(Some(lag.unknown)),
    ]
}

fn share_groups(lag: &ConsumerLag) -> [MetricFamily; 4] {
    let by_group = |family: MetricFamily, value: fn(&ShareProgress) -> u64| {
        family.samples(
            ["group", "topic"],
            lag.shares.iter().map(|share| {
                (
                    [share.group.to_string(), share.topic.to_string()],
                    value(share),
                )
            }),
        )
    };

    let counter = MetricFamily::counter;
    let gauge = MetricFamily::gauge;
    [
        by_group(
            gauge(
                "tailwater_share_lag_records",
                "Offsets that a share group has not finished.",
            ),
            |share| share.lag,
        ),
        by_group(
            gauge(
                "tailwater_share_in_flight_records",
                "Records that the members of a share group hold.",
            ),
            |share| share.in_flight,
        ),
        by_group(
            counter(
                "tailwater_share_redeliveries",
                "Deliveries of records after their first.",
            ),
            |share| share.redeliveries,
        ),
        by_group(
            gauge(
                "tailwater_share_pending_dead_letters",
                "Records that wait for the dead-letter topic.",
            ),
            |share| share.pending_dead_letters,
        ),
    ]
}

fn clients(totals: &BrokerTotals) -> MetricFamily {
    let samples = totals.clients.values().flat_map(|client| {
        client
            .series
            .iter()
            .map(move |(SeriesKey { attributes, name }, value)| {
                (
                    [&client.client_id, &client.instance, name, attributes].map(String::clone),
                    *value,
                )
            })
    });

    MetricFamily::gauge(
        "tailwater_client_metric",
        "The latest value that a client has pushed (KIP-714).",
    )
    .samples(
        ["client_id", "client_instance", "name", "attributes"],
        samples,
    )
}
