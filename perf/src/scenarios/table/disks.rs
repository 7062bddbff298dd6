//! The benchmarks of a steady producer while the broker does other work, on local disks and on
//! emulated cloud volumes. Each is run for two of the broker's I/O engines.
//!
//! Each `t.row` adds one benchmark to the table, starting from `t.template`. A target such as
//! `metric(P99).over(id).at_most(2.0)` limits the ratio of its result to that of the row `id`.

use super::*;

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
    });
    for &disturbance in disturbances {
        let row = t
            .row(
                format!("{prefix}/{disturbance:?}").to_lowercase(),
                move |deployment| disturbance.measure(deployment, is_cached),
            )
            .target(metric(P99).over(&alone).at_most(ratio_max));
        // Kafka works on these partitions' files for so long that it would slow its next
        // measurements.
        if matches!(disturbance, Disturbance::Rebalance | Disturbance::Topics) {
            row.on(Tailwater);
        }
    }
}

pub(super) fn local_disk(t: &mut Table<'_>) {
    use Disturbance::{Backlog, Bulk, Compaction, Deletion, Gzip, Rebalance, Retention, Topics};
    t.row("disk/raw-2000", |deployment| {
        host::group_commit(deployment, 2000)
    })
    .on(Host);
    let with_engine = |t: &mut Table<'_>, engine| {
        t.defaults()
            .nodes(1)
            .chart(Bars)
            .flags(&format!("--engine={engine}"));
    };

    for engine in COMPARED_ENGINES {
        with_engine(t, engine);
        if engine == COMPARED_ENGINES[0] {
            t.template.beside(Kafka);
        }
        disturbed(
            t,
            &format!("local/{engine}"),
            false,
            &[
                Gzip, Retention, Compaction, Backlog, Bulk, Deletion, Rebalance, Topics,
            ],
            2.0,
        );
    }

    for engine in COMPARED_ENGINES {
        with_engine(t, engine);
        t.template.flags(SPINNING);
        disturbed(t, &format!("cached/{engine}"), true, &[Gzip, Backlog], 3.0);
    }
}

pub(super) fn cloud_volumes(t: &mut Table<'_>) {
    let with_engine = |t: &mut Table<'_>, engine| {
        t.defaults()
            .in_cloud()
            .fresh()
            .placement(Shared)
            .chart(Bars)
            .flags(&format!("--engine={engine}"));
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

    for engine in COMPARED_ENGINES {
        with_engine(t, engine);
        let id = |shards| format!("cloud/{engine}/shards-{shards}");
        t.row(id(1), settled(4000, 48));
        for shards in [4, 16] {
            t.row(id(shards), settled(4000, 48))
                .shards(shards)
                .target(metric(P50).over(&id(1)).at_most(1.5));
        }
        disturbed(
            t,
            &format!("cloud/{engine}"),
            false,
            &[Disturbance::Bulk],
            3.0,
        );
        t.template.flags("--disk-iops=3000 --disk-bandwidth=125MiB");
        disturbed(
            t,
            &format!("cloud/{engine}/limits-set"),
            false,
            &[Disturbance::Bulk],
            3.0,
        );
    }

    // Measure the share of the volume's bandwidth that producers get.
    for engine in COMPARED_ENGINES {
        with_engine(t, engine);
        for (kib, shards, share_min) in [(4, 1, 0.45), (4, 8, 0.4), (16, 1, 0.8), (64, 1, 0.8)] {
            // A larger WAL would absorb a short measurement.
            t.row(
                format!("bandwidth/{engine}/{kib}KiB-shards-{shards}"),
                move |deployment| disturbance::bandwidth_share(deployment, kib),
            )
            .shards(shards)
            .flags(&format!("--wal-size={}MiB", 256 / shards))
            .target(metric(disturbance::BANDWIDTH_SHARE).at_least(share_min));
        }
    }

    // Measure replication between three nodes.
    for engine in COMPARED_ENGINES {
        with_engine(t, engine);
        t.template.nodes(3);
        // Without load, a request takes one round trip and one durable write.
        let idle = format!("replication/{engine}/idle");
        t.row(&idle, settled(200, 1));
        t.row(format!("replication/{engine}/loaded"), settled(2000, 1))
            .target(metric(P50).over(&idle).at_most(1.3));
    }
}
