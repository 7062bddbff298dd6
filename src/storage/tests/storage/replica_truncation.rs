//! The cost of a replica's truncation, and its leader epochs when it alternates between leading and
//! following.

use std::time::Duration;

use futures_util::future::{join, join_all};
use tailwater_record::{BatchBuilder, BatchHeader, NewRecord};
use tailwater_shards::sim::Simulation;
use tailwater_shards::sleep;
use tailwater_storage::{AbortedTransaction, Durability, Log, LogConfig, StorageConfig};

use crate::cluster_node::{assert_verifies, node};
use crate::corruption::large_wal;
use crate::harness::small;
use crate::single_shard::{Started, append, fill, one, tp};

fn open(started: &Started, partition: i32) -> Log {
    let config = LogConfig {
        retention_ms: -1,
        ..LogConfig::default()
    };
    started.storage.open_log(tp(partition), config, -1).unwrap()
}

/// Returns the number of I/O operations that `measured` adds to a process that first runs
/// `prepare`.
fn io_count(
    config: &StorageConfig,
    prepare: impl AsyncFn(&Started) + Copy + 'static,
    measured: impl AsyncFn(&Started) + Copy + 'static,
) -> u64 {
    let [without, with] = [false, true].map(|is_measured| {
        let mut sim = Simulation::new(1);
        node(&mut sim, config, move |started| async move {
            prepare(&started).await;
            sleep(Duration::from_millis(1_500)).await;
            if is_measured {
                measured(&started).await;
            }
        });
        sim.io_counts().submitted
    });
    with - without
}

#[test]
fn truncation_io_does_not_grow_with_segment_size() {
    // The first truncation point is in the WAL, and the second in the segment file and no longer in
    // memory.
    for removed in [1, 80] {
        let [short, long] = [100, 2_000].map(|batches| {
            let prepare = async move |started: &Started| {
                let log = started.log(0);
                fill(started, &log, batches, 10_000).await;
                fill(started, &log, 2, 100).await;
            };
            let truncate = async move |started: &Started| {
                let offset = batches as i64 + 2 - removed;
                let end = started.log(0).truncate_to(offset, drop).await;
                assert_eq!(end.unwrap(), offset);
            };
            io_count(&small(), prepare, truncate)
        });
        assert!(
            long <= short + 10 && long < 40,
            "{short} and {long} operations"
        );
    }
}

#[test]
fn concurrent_truncations_share_their_io() {
    let prepare = async |started: &Started| {
        for partition in 0..1_000 {
            started.storage.wait_for_capacity().await;
            for _ in 0..4 {
                append(&started.log(partition), one(100, 0), Durability::Durable).unwrap();
            }
        }
    };
    let truncate = async |started: &Started| {
        let truncate = async |partition| {
            let offset = i64::from(partition % 4);
            let end = open(started, partition).truncate_to(offset, drop).await;
            assert_eq!(end.unwrap(), offset);
        };
        join_all((0..1_000).map(truncate)).await;
    };
    let operations = io_count(&large_wal(), prepare, truncate);
    assert!(operations < 40, "{operations} operations");
}

#[test]
fn shortened_segment_keeps_its_index_and_aborted_transactions() {
    let aborted = |last_offset| AbortedTransaction {
        producer_id: 1,
        first_offset: last_offset - 1,
        last_offset,
    };
    let mut sim = Simulation::new(1);
    node(&mut sim, &small(), move |started| async move {
        let log = started.log(0);
        for end in (10..=100).step_by(10) {
            fill(&started, &log, 10, 3_000).await;
            log.record_aborted(aborted(end - 1));
        }
        started.storage.shutdown().await;
    });
    for offset in [45, 25] {
        node(&mut sim, &small(), move |started| async move {
            let log = started.log(0);
            assert_eq!(log.truncate_to(offset, drop).await.unwrap(), offset);
            fill(&started, &log, 30, 3_000).await;
        });
        sim.power_cut();
    }
    node(&mut sim, &small(), move |started| async move {
        let log = open(&started, 0);
        assert_eq!(log.aborted(0, 55).await.unwrap(), [9, 19].map(aborted));
        assert_eq!(
            log.read(20, 55, usize::MAX, usize::MAX).await.unwrap().next,
            55
        );
    });
    assert_verifies(&mut sim);
}

#[test]
fn truncations_during_shutdown_leave_logs_that_recover() {
    const LOGS: i32 = 8;
    for seed in 0..20 {
        let mut sim = Simulation::new(seed);
        node(&mut sim, &small(), move |started| async move {
            let logs: Vec<_> = (0..LOGS).map(|partition| started.log(partition)).collect();
            // Each log gets a flushed part, whose index a truncation rewrites, and an unflushed
            // tail.
            for batches in [12, 2] {
                for log in &logs {
                    fill(&started, log, batches, 3_000).await;
                }
                sleep(Duration::from_millis(20)).await;
            }
            let truncations = join_all(logs.iter().map(|log| log.truncate_to(5, drop)));
            let shutdown = async {
                sleep(Duration::from_micros(seed * 100)).await;
                started.storage.shutdown().await;
            };
            // A truncation may fail because of the shutdown.
            let _ = join(truncations, shutdown).await;
        });
        node(&mut sim, &small(), move |started| async move {
            for log in (0..LOGS).map(|partition| open(&started, partition)) {
                let end = log.log_end_offset().0;
                assert!([5, 14].contains(&end), "{end}");
                assert_eq!(
                    log.read(4, 5, usize::MAX, usize::MAX).await.unwrap().next,
                    5
                );
            }
        });
        assert_verifies(&mut sim);
    }
}

/// Appends one record of the leader's epoch, waiting as a follower of a `write.caching` topic does.
async fn follow(log: &Log, epoch: i32) {
    log.observe_epoch(epoch);
    let mut builder = BatchBuilder::new()
        .base_offset(log.log_end_offset().0)
        .leader_epoch(epoch);
    builder.push(NewRecord::default());
    let batch = builder.build();
    let header = BatchHeader::parse(&batch).unwrap();
    let appended = log.append_as_follower(batch, &header, Durability::Cached);
    let end = appended.unwrap().end_offset();
    log.wait_written(end).await.unwrap();
    assert!(log.durable_offset().0 < end);
    log.wait_durable(end).await.unwrap();
}

#[test]
fn epoch_history_follows_changes_of_role_across_power_cuts() {
    type Step = (
        fn(Log) -> futures_util::future::LocalBoxFuture<'static, ()>,
        &'static [(i32, i64)],
    );
    // Each step with the epochs that it leaves, and their end offsets.
    let steps: [Step; 6] = [
        (
            |log| Box::pin(async move { follow(&log, 1).await }),
            &[(1, 1)],
        ),
        (|log| Box::pin(lead(log, 3, 0)), &[(1, 1), (3, 1)]),
        // The next leader never heard of epoch 3, and has more records of epoch 1.
        (|log| Box::pin(truncate_and_follow(log, 5, 1)), &[(1, 2)]),
        (|log| Box::pin(lead(log, 5, 2)), &[(1, 2), (5, 4)]),
        (
            |log| Box::pin(truncate_and_follow(log, 3, 6)),
            &[(1, 2), (5, 3), (6, 4)],
        ),
        (
            |log| Box::pin(truncate_and_follow(log, 2, 4)),
            &[(1, 2), (4, 3)],
        ),
    ];
    let mut sim = Simulation::new(1);
    for (step, expected) in steps {
        node(&mut sim, &small(), move |started| async move {
            step(open(&started, 0)).await;
            assert_eq!(epochs(&open(&started, 0)), expected);
        });
        sim.power_cut();
        node(&mut sim, &small(), move |started| async move {
            assert_eq!(epochs(&open(&started, 0)), expected);
        });
    }
}

async fn lead(log: Log, epoch: i32, records: usize) {
    log.begin_epoch(epoch).unwrap().await.unwrap();
    for _ in 0..records {
        append(&log, one(10, 0), Durability::Durable).unwrap();
    }
    log.wait_durable(log.log_end_offset().0).await.unwrap();
}

async fn truncate_and_follow(log: Log, offset: i64, epoch: i32) {
    log.truncate_to(offset, drop).await.unwrap();
    follow(&log, epoch).await;
}

fn epochs(log: &Log) -> Vec<(i32, i64)> {
    let ends = (1..10).filter_map(|epoch| log.epoch_end(epoch, log.log_end_offset().0));
    let mut ends: Vec<_> = ends.collect();
    ends.dedup();
    ends.iter()
        .map(|end| (end.leader_epoch, end.end_offset))
        .collect()
}
