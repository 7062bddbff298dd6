//! A request with one batch for each of many partitions costs about one sync, including its share
//! of segment flushes.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::sim::{CutKind, CutMoment, ProcessExit, Simulation};
use tailwater_shards::{IoClass, io_stats, sleep};
use tailwater_storage::{Durability, Log, StorageConfig, verify, verify_directory};

use crate::checks::read_all;
use crate::harness::{DATA, small};
use crate::single_shard::{Started, append, boot, both, fill, one, solo, until_files_are_ready};

/// Returns a configuration in which one request is larger than a WAL batch, and no log alone
/// triggers a segment flush.
fn config(wal_file_bytes: u64) -> StorageConfig {
    StorageConfig {
        wal_bytes: 8 * wal_file_bytes,
        wal_first_file_bytes: wal_file_bytes,
        wal_file_bytes,
        pending_bytes_max: 1 << 20,
        memory_bytes: 8 << 20,
        segment_flush_bytes: 1 << 20,
        end_marker_interval_ms: 1_000,
        ..small()
    }
}

fn open_logs(started: &Started, partitions: i32) -> Vec<Log> {
    (0..partitions).map(|index| started.log(index)).collect()
}

/// Appends a record to every log as one group, and waits until all are durable. `bytes` maps a
/// log's index to the size.
async fn request(started: &Started, logs: &[Log], bytes: impl Fn(usize) -> usize) {
    started.storage.wait_for_capacity().await;
    let group = started.storage.group_appends();
    for (index, log) in logs.iter().enumerate() {
        append(log, one(bytes(index), 0), Durability::Durable).unwrap();
    }
    drop(group);
    for log in logs {
        log.wait_durable(log.log_end_offset().0).await.unwrap();
    }
}

#[test]
fn group_extends_wal_batch_up_to_limit() {
    solo(
        &mut Simulation::new(1),
        &config(2 << 20),
        |started| async move {
            let logs = open_logs(&started, 100);
            until_files_are_ready().await;
            // The limit is 32 KiB, or 128 KiB for a group. Each round has 117 KiB with its headers.
            for (grouped_rounds, wal_batches) in [([true, false], 1 + 4), ([true, true], 2)] {
                let before = io_stats().class(IoClass::Wal).writes;
                for is_grouped in grouped_rounds {
                    let _group = is_grouped.then(|| started.storage.group_appends());
                    for log in &logs {
                        append(log, one(1024, 0), Durability::Durable).unwrap();
                    }
                }
                started.storage.sync().await.unwrap();
                assert_eq!(io_stats().class(IoClass::Wal).writes - before, wal_batches);
            }
            let before = io_stats().class(IoClass::Wal).writes;
            request(&started, &logs, |_| 2048).await;
            assert_eq!(io_stats().class(IoClass::Wal).writes - before, 2);
        },
    );
}

#[test]
fn request_for_many_partitions_costs_about_one_sync() {
    const REQUESTS: u64 = 80;
    // Between two flushes, each log receives more than the first limit for relocation and less than
    // the second.
    for relocate_below_bytes in [8 << 10, 64 << 10] {
        let config = StorageConfig {
            relocate_below_bytes,
            ..config(1 << 20)
        };
        solo(&mut Simulation::new(2), &config, |started| async move {
            let logs = open_logs(&started, 100);
            until_files_are_ready().await;
            let before = io_stats();
            for _ in 0..REQUESTS {
                request(&started, &logs, |_| 1024).await;
            }
            let after = io_stats();
            let syncs = |class| after.class(class).syncs - before.class(class).syncs;
            let wal = syncs(IoClass::Wal);
            let segments = syncs(IoClass::SegmentFlush);

            // Relocations add a few WAL syncs. Their number depends on the disk's timing.
            assert!(wal <= REQUESTS + REQUESTS / 5, "{wal} WAL syncs");
            // Every log is flushed about three times. A few that are out of step with the others
            // are synced separately.
            assert!((1..100).contains(&segments), "{segments} segment syncs");
            let all = after.total().syncs - before.total().syncs;
            assert!(all < 2 * REQUESTS, "{all} syncs");
        });
    }
}

/// Appends records of 1 KiB to the logs in turn until the WAL has turned over, and returns the
/// bytes read from the WAL for each byte appended. Half of the logs get only a few records.
fn bytes_read_back_per_byte(partitions: usize) -> f64 {
    // For 10,000 partitions, this is the default WAL and the cache of a shard with 640 MiB.
    let config = StorageConfig {
        wal_bytes: partitions as u64 * (52 << 10),
        wal_first_file_bytes: 1 << 20,
        memory_bytes: partitions * (23 << 10),
        disk_reserve_bytes: 0,
        ..StorageConfig::new(DATA)
    };
    solo(
        &mut Simulation::new(4),
        &config,
        move |started| async move {
            let logs = open_logs(&started, partitions as i32);
            let batch = one(1024, 0);

            let mut appended_bytes = 0;
            let mut round = 0;
            while appended_bytes < config.wal_bytes {
                let active = if round % 16 == 0 {
                    partitions
                } else {
                    partitions / 2
                };
                for some_logs in logs[..active].chunks(25) {
                    for log in some_logs {
                        append(log, batch.clone(), Durability::Durable).unwrap();
                        appended_bytes += batch.len() as u64;
                    }
                    let last = some_logs.last().unwrap();
                    last.wait_durable(last.log_end_offset().0).await.unwrap();
                    sleep(Duration::from_millis(1)).await;
                }
                round += 1;
            }

            started.storage.check_invariants();
            let read_bytes = io_stats().class(IoClass::TailRead).bytes_read;
            for log in [&logs[0], &logs[partitions - 1]] {
                assert_eq!(read_all(log).await.len() as i64, log.log_end_offset().0);
            }
            read_bytes as f64 / appended_bytes as f64
        },
    )
}

#[test]
fn many_active_logs_are_flushed_from_memory() {
    for partitions in [300, 1000] {
        let read = bytes_read_back_per_byte(partitions);
        assert!(read < 0.1, "{read} with {partitions} logs");
    }
}

/// The reads from the WAL that it took to move tiny records out of it.
#[derive(Debug)]
struct ReadBackCost {
    records: u64,
    reads: u64,
    read_bytes: u64,
    wal_bytes: u64,
}

/// Appends one tiny record to every log in each request, with a cache that holds less than a block
/// of each log. Then turns the WAL over with another log's records.
fn read_back_cost(partitions: usize, requests: u64, memory_bytes: usize) -> ReadBackCost {
    let config = StorageConfig {
        memory_bytes,
        bypass_bytes_min: 96 << 10,
        relocate_below_bytes: 64 << 10,
        segment_flush_bytes: 64 << 10,
        ..config(2 << 20)
    };
    solo(
        &mut Simulation::new(5),
        &config,
        move |started| async move {
            // The order of the logs in the WAL differs from the order in which they are flushed.
            let shuffled = (0..partitions).map(|index| index * 37 % partitions);
            let logs: Vec<Log> = shuffled.map(|index| started.log(index as i32)).collect();
            until_files_are_ready().await;
            for _ in 0..requests {
                request(&started, &logs, |_| 1).await;
            }
            let wal_bytes = io_stats().class(IoClass::Wal).bytes_written;

            // These appends are slow enough to be flushed from memory, so they add no reads.
            let other = [started.log(partitions as i32)];
            for _ in 0..config.wal_bytes / (64 << 10) {
                request(&started, &other, |_| 64 << 10).await;
                sleep(Duration::from_millis(200)).await;
            }
            started.storage.check_invariants();
            let stats = io_stats();
            let cost = ReadBackCost {
                records: partitions as u64 * requests,
                reads: stats.class(IoClass::TailRead).reads,
                read_bytes: stats.class(IoClass::TailRead).bytes_read,
                wal_bytes,
            };

            for log in &logs {
                assert_eq!(read_all(log).await.len() as u64, requests);
            }
            cost
        },
    )
}

#[test]
fn evicted_records_of_many_logs_are_flushed_with_shared_reads() {
    let cost = read_back_cost(200, 200, 2 << 20);
    assert!((1..cost.records / 10).contains(&cost.reads), "{cost:?}");
    assert!(cost.read_bytes < 5 * cost.wal_bytes, "{cost:?}");
}

#[test]
fn evicted_records_of_many_logs_are_relocated_with_shared_reads() {
    let cost = read_back_cost(200, 20, 2 << 20);
    assert!((1..cost.records / 10).contains(&cost.reads), "{cost:?}");
    assert!(cost.read_bytes < 5 * cost.wal_bytes, "{cost:?}");
}

#[test]
fn evicted_records_of_one_log_are_flushed_with_shared_reads() {
    // These logs are too few for a group.
    let cost = read_back_cost(10, 400, 128 << 10);
    assert!((1..cost.records / 5).contains(&cost.reads), "{cost:?}");
}

/// Gives the logs tails that are below one block, and together too large to relocate. Then appends
/// more than the WAL can take without freeing their file.
async fn close_tails(started: &Started, logs: &[Log], on_durable: impl FnOnce()) {
    request(started, logs, |_| 3000).await;
    on_durable();
    fill(started, &logs[0], 600, 5000).await;
}

#[test]
fn tails_that_exceed_relocation_limit_are_synced_together() {
    let mut sim = Simulation::new(3);
    solo(&mut sim, &config(512 << 10), |started| async move {
        let logs = open_logs(&started, 130);
        until_files_are_ready().await;
        close_tails(&started, &logs, || ()).await;
        let syncs = io_stats().class(IoClass::SegmentFlush).syncs;
        assert!(syncs < 20, "{syncs} segment syncs");
    });
    let report = sim.run(verify(Path::new(DATA), None));
    assert!(
        report.problems.is_empty() && report.indexes > 64,
        "{report:?}"
    );
}

#[test]
fn group_flush_loses_nothing_in_crashes() {
    [0, 3, 5, 6].into_iter().for_each(history);
}

#[test]
fn closing_tails_loses_nothing_in_crashes() {
    (0..8).for_each(tails_history);
}

/// Crashes twice while segments are closed in groups, and checks the records and the indexes.
pub fn tails_history(seed: u64) {
    // The larger group syncs the file system, and the smaller one each file.
    let partitions = [130, 70][usize::from(seed % 2 == 1)];
    let mut sim = Simulation::new(seed);
    let config = config(512 << 10);
    let acknowledged = Rc::new(Cell::new(0));
    let first = [CutKind::Kill, CutKind::PowerCut][usize::from(seed % 4 < 2)];
    for (kind, spread) in [(first, 337), (CutKind::PowerCut, 511)] {
        sim.cut_at_io(200 + (seed + 1) * spread % 2500, CutMoment::Completed, kind);
        let acknowledged = Rc::clone(&acknowledged);
        let (process, _) = boot(&mut sim, &config, both(), move |started| async move {
            let logs = open_logs(&started, partitions);
            for _ in 0..100 {
                close_tails(&started, &logs, || acknowledged.update(|count| count + 1)).await;
            }
        });
        let exit = sim.run_until_ended(process);
        assert!(
            matches!(exit, ProcessExit::Killed | ProcessExit::PowerCut),
            "{exit:?}"
        );
    }
    check_records(&mut sim, &config, partitions, acknowledged.get());
}

/// Crashes twice while requests are running, and checks that every log has all acknowledged
/// records.
pub fn history(seed: u64) {
    // The larger group syncs the file system, and the smaller one each file.
    let (partitions, bytes) = [(70, 600), (20, 2500)][usize::from(seed % 2 == 1)];
    let config = StorageConfig {
        wal_batch_bytes_max: 16 << 10,
        bypass_bytes_min: 16 << 10,
        ..config(256 << 10)
    };
    let mut sim = Simulation::new(seed);
    let acknowledged = Rc::new(Cell::new(0));
    let first = [CutKind::Kill, CutKind::PowerCut][usize::from(seed % 4 < 2)];
    for (kind, spread) in [(first, 137), (CutKind::PowerCut, 211)] {
        sim.cut_at_io(200 + (seed + 1) * spread % 900, CutMoment::Completed, kind);
        let acknowledged = Rc::clone(&acknowledged);
        let (process, _) = boot(&mut sim, &config, both(), move |started| async move {
            assert!(started.report.corruption.is_empty(), "{:?}", started.report);
            let logs = open_logs(&started, partitions);
            for number in 0..10_000 {
                // For some seeds, appends that bypass the WAL compete with the group for its
                // segments.
                let large = (seed % 8 >= 4).then_some(number * 7 % logs.len());
                let size = |index| if Some(index) == large { 20_000 } else { bytes };
                request(&started, &logs, size).await;
                acknowledged.set(acknowledged.get() + 1);
            }
        });
        let exit = sim.run_until_ended(process);
        assert!(
            matches!(exit, ProcessExit::Killed | ProcessExit::PowerCut),
            "{exit:?}"
        );
    }
    check_records(&mut sim, &config, partitions, acknowledged.get());
}

fn check_records(
    sim: &mut Simulation,
    config: &StorageConfig,
    partitions: i32,
    acknowledged: usize,
) {
    let owned = config.clone();
    let report = sim.run(async move { verify_directory(&owned).await });
    assert!(report.problems.is_empty(), "{report:?}");
    solo(sim, config, move |started| async move {
        assert!(started.report.corruption.is_empty(), "{:?}", started.report);
        for log in open_logs(&started, partitions) {
            assert!(read_all(&log).await.len() >= acknowledged);
        }
    });
}
