//! The benchmarks of a steady producer while the broker does other work, on local disks and on
//! emulated cloud volumes. Each is run on the default I/O engine and on `uring`.
//!
//! Each `t.row` adds one benchmark to the table, starting from `t.template`. A target such as
//! `metric(P99).over(id).at_most(2.0)` limits the ratio of its result to that of the row `id`.

use super::*;
use crate::workloads::disturbance::Disturbance::{
    Backlog, Bulk, Compaction, Deletion, Gzip, Metadata, Partitions, Rebalance, Retention, Topics,
};

/// Adds a row for a steady producer alone, and a row for the producer beside each of
/// `disturbances`. A disturbance may multiply the producer's p99 by at most `ratio_max`. With
/// `is_cached`, the producer's topic has `write.caching`, so its writes do not wait for the disk.
fn disturbed(
    t: &mut Table<'_>,
    prefix: &str,
    is_cached: bool,
    disturbances: &[Disturbance],
    ratio_max: f64,
) {
    let alone = format!("{prefix}/alone");
    t.row(&alone, move |deployment| {
        Disturbance::None.measure(deployment, is_cached)
    })
    .caption(Disturbance::None.caption());
    for &disturbance in disturbances {
        let row = t
            .row(
                format!("{prefix}/{disturbance:?}").to_lowercase(),
                move |deployment| disturbance.measure(deployment, is_cached),
            )
            .caption(disturbance.caption())
            .target(metric(P99).over(&alone).at_most(ratio_max));
        // Kafka works on these partitions' files for so long that it would slow its next
        // measurements.
        if matches!(disturbance, Rebalance | Topics | Partitions | Metadata) {
            row.on(Tailwater).beside(Uring);
        }
    }
}

pub(super) fn local_disk(t: &mut Table<'_>) {
    t.row("disk/raw-2000", |deployment| {
        host::group_commit(deployment, 2000)
    })
    .on(Host);

    t.defaults()
        .nodes(1)
        .beside(Uring)
        .beside(Kafka)
        .chart(Bars("A steady producer beside other work"));
    let disturbances = [
        Gzip, Retention, Compaction, Backlog, Bulk, Deletion, Rebalance, Topics, Partitions,
        Metadata,
    ];
    disturbed(t, "local", false, &disturbances, 2.0);

    t.defaults()
        .nodes(1)
        .beside(Uring)
        .flags(SPINNING)
        .chart(Bars(
            "A steady producer with write.caching beside other work",
        ));
    disturbed(t, "cached", true, &[Gzip, Backlog], 3.0);
}

pub(super) fn cloud_volumes(t: &mut Table<'_>) {
    let in_cloud = |t: &mut Table<'_>, title| {
        t.defaults()
            .in_cloud()
            .fresh()
            .placement(Shared)
            .beside(Uring)
            .chart(Bars(title));
    };

    // `settled(rate, partitions)` is a workload that sends `rate` requests per second, and measures
    // their latency after a warm-up.
    let settled = |rate, partitions| {
        move |deployment: &mut _| {
            disturbance::settled(
                deployment,
                Traffic::open(7, rate).parked().partitions(partitions),
            )
        }
    };

    in_cloud(t, "Latency on an emulated cloud volume");
    t.row("cloud/shards-1", settled(4000, 48));
    for shards in [4, 16] {
        t.row(format!("cloud/shards-{shards}"), settled(4000, 48))
            .shards(shards)
            .target(metric(P50).over("cloud/shards-1").at_most(1.5));
    }
    disturbed(t, "cloud", false, &[Bulk], 3.0);
    t.template.flags("--disk-iops=3000 --disk-bandwidth=125MiB");
    disturbed(t, "cloud/limits-set", false, &[Bulk], 3.0);
    if let [.., alone, bulk] = &mut t.rows[..] {
        alone.caption("Alone, with the limits set");
        bulk.caption("Beside a bulk producer,\nwith the limits set");
    }

    // Measure the share of the volume's bandwidth that producers get.
    in_cloud(t, "Throughput on an emulated cloud volume");
    for (kib, shards, share_min) in [(4, 1, 0.45), (4, 8, 0.4), (16, 1, 0.8), (64, 1, 0.8)] {
        // A larger WAL would absorb a short measurement.
        t.row(
            format!("bandwidth/{kib}KiB-shards-{shards}"),
            move |deployment| disturbance::bandwidth_share(deployment, kib),
        )
        .shards(shards)
        .flags(&format!("--wal-size={}MiB", 256 / shards))
        .target(metric(disturbance::BANDWIDTH_SHARE).at_least(share_min));
    }

    // Without load, a replicated request takes one round trip and one durable write.
    in_cloud(t, "Three nodes with a round trip of 1 ms");
    t.template.nodes(3);
    t.row("replication/idle", settled(200, 1));
    t.row("replication/loaded", settled(2000, 1))
        .target(metric(P50).over("replication/idle").at_most(1.15));
}
