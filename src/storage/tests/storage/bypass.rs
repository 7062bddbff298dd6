//! Large appends that bypass the WAL. The random histories of the other modules also mix them with
//! small ones.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join;
use tailwater_record::BatchHeader;
use tailwater_shards::sim::{Faults, IoKind, Matching, Simulation};
use tailwater_shards::{IoClass, dir, io_stats, sleep, timeout};
use tailwater_storage::{
    Appended, Durability, Log, LogConfig, ReadError, StorageConfig, StorageError, verify,
};

use crate::checks::read_all;
use crate::cluster_node::{assert_verifies, node};
use crate::harness::{DATA, below, small};
use crate::single_shard::{TOPIC, append, fill, one, solo, tp, until_files_are_ready};

const LARGE: usize = 20_000;
const SECOND: Duration = Duration::from_secs(1);
const ENOSPC: i32 = 28;

fn put(log: &Log, bytes: usize) -> Appended {
    append(log, one(bytes, 1), Durability::Durable).unwrap()
}

fn segment_writes() -> Matching {
    Matching::kind(IoKind::Write).on(".log")
}

/// Makes the disk too full for any segment to grow.
fn fail_segment_growth(faults: &Faults) {
    for kind in [IoKind::Preallocate, IoKind::Write] {
        faults.fail_all(Matching::kind(kind).on(".log"), ENOSPC);
    }
}

fn segment(partition: i32, base: i64) -> PathBuf {
    format!("{DATA}/{TOPIC}/{partition}/{base:020}.log").into()
}

#[test]
fn large_batches_are_written_once() {
    let config = StorageConfig {
        disk_reserve_bytes: 0,
        wal_bytes: 16 << 20,
        wal_first_file_bytes: 2 << 20,
        ..StorageConfig::new(DATA)
    };
    solo(&mut Simulation::new(1), &config, |started| async move {
        let log = started.log(0);
        sleep(SECOND).await;
        let before = io_stats().total().bytes_written;
        for _ in 0..20 {
            fill(&started, &log, 1, 256 << 10).await;
        }
        started.storage.shutdown().await;
        let written = io_stats().total().bytes_written - before;
        assert!(written * 100 < log.bytes() * 110, "{written} bytes written");
    });
}

#[test]
fn announced_run_of_small_batches_is_written_once() {
    let bypassed = |announced_bytes| {
        solo(
            &mut Simulation::new(2),
            &small(),
            move |started| async move {
                let log = started.log(0);
                log.expect_appends(announced_bytes);
                for _ in 0..20 {
                    put(&log, 1000);
                }
                log.wait_durable(20).await.unwrap();
                io_stats().class(IoClass::Bypass).writes
            },
        )
    };
    assert_eq!((bypassed(1000), bypassed(20_000)), (0, 1));
}

#[test]
fn batch_larger_than_the_wal_and_the_caches_survives_power_loss() {
    let mut sim = Simulation::new(3);
    let written = solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        for bytes in [100, 3 << 20, 100, 2 << 20] {
            fill(&started, &log, 1, bytes).await;
        }
        // Recycle the whole WAL, which relocates the last entry of the idle log.
        fill(&started, &started.log(1), 600, 3000).await;
        read_all(&log).await
    });
    sim.power_cut();
    assert_verifies(&mut sim);
    solo(&mut sim, &small(), |started| async move {
        assert_eq!(written.len(), 4);
        assert_eq!(read_all(&started.log(0)).await, written);
    });
}

#[test]
fn slow_segment_delays_only_its_own_log() {
    let mut sim = Simulation::new(4);
    sim.faults().slow(segment_writes(), 1, 5 * SECOND);
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        let other = started.log(1);
        put(&log, LARGE);
        let behind = put(&log, 100).end_offset();
        let overtaking = fill(&started, &other, 3, 100);
        timeout(SECOND, overtaking).await.unwrap();
        sleep(2 * SECOND).await;
        assert_eq!(log.written_offset().0, 0);
        assert!(log.is_bypassing_wal() && started.storage.wal_stall() >= SECOND);
        log.wait_durable(behind).await.unwrap();
        assert_eq!(read_all(&log).await.len(), 2);
        sleep(SECOND).await;
        assert!(!log.is_bypassing_wal());
        assert_eq!(started.storage.pending_bytes(), 0);
    });
}

#[test]
fn queued_appends_count_against_the_pending_limit() {
    let mut sim = Simulation::new(5);
    sim.faults().slow(segment_writes(), 1, 5 * SECOND);
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        let storage = &started.storage;
        put(&log, LARGE);
        while storage.has_capacity() {
            assert!(put(&log, 1000).end_offset() < 20);
        }
        assert!(timeout(SECOND, storage.wait_for_capacity()).await.is_err());
        storage.wait_for_capacity().await;
    });
}

/// If the new log start offset were durable without the records below it, it would later delete the
/// records that take their offsets.
pub fn check_log_start_does_not_outlive_its_records(seed: u64) {
    let mut sim = Simulation::new(seed);
    sim.faults().slow(segment_writes(), 1, 5 * SECOND);
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        let end = put(&log, LARGE).end_offset();
        log.advance_log_start(end).unwrap();
        let durable = timeout(SECOND, log.wait_log_start_durable(end)).await;
        assert!(durable.is_err(), "the records are not durable yet");
    });
    sim.power_cut();
    solo(&mut sim, &small(), |started| async move {
        fill(&started, &started.log(0), 1, 100).await;
    });
    sim.power_cut();
    solo(&mut sim, &small(), |started| async move {
        assert_eq!(read_all(&started.log(0)).await.len(), 1);
    });
}

#[test]
fn log_start_does_not_outlive_its_records() {
    check_log_start_does_not_outlive_its_records(6);
}

/// Takes a checkpoint while a batch is complete in its segment but its WAL entry is not durable,
/// and cuts the power after some WAL files have been freed.
pub fn check_checkpoint_during_commit(seed: u64) {
    let mut sim = Simulation::new(seed);
    let faults = sim.faults();
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        let other = started.log(1);
        until_files_are_ready().await;
        fill(&started, &other, below(20) as usize, 3000).await;
        for kind in [IoKind::Write, IoKind::Sync] {
            faults.slow(Matching::kind(kind).on("/wal/"), 4, SECOND);
        }
        put(&other, 100);
        let appends = async {
            for _ in 0..2 {
                sleep(SECOND / 10).await;
                put(&log, LARGE);
                sleep(SECOND / 10).await;
                for _ in 0..8 {
                    put(&other, 3000);
                }
            }
        };
        join(started.storage.checkpoint_now(), appends)
            .await
            .0
            .unwrap();
        log.wait_durable(2).await.unwrap();
        faults.clear();
        fill(&started, &other, below(300) as usize, 3000).await;
    });
    sim.power_cut();
    solo(&mut sim, &small(), |started| async move {
        assert_eq!(read_all(&started.log(0)).await.len(), 2);
    });
}

#[test]
fn batches_survive_a_checkpoint_during_their_commit() {
    (0..40).for_each(check_checkpoint_during_commit);
}

#[test]
fn full_disk_sends_accepted_batch_through_the_wal() {
    let mut sim = Simulation::new(7);
    fail_segment_growth(&sim.faults());
    solo(&mut sim, &small(), |started| async move {
        until_files_are_ready().await;
        fill(&started, &started.log(0), 1, LARGE).await;
        assert!(started.storage.is_full());
    });
    sim.power_cut();
    sim.faults().clear();
    solo(&mut sim, &small(), |started| async move {
        assert_eq!(read_all(&started.log(0)).await.len(), 1);
    });
}

#[test]
fn batch_too_large_for_the_wal_waits_for_space_without_blocking_retention() {
    let mut sim = Simulation::new(8);
    let faults = sim.faults();
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        let storage = &started.storage;
        fill(&started, &log, 1, 100).await;
        fail_segment_growth(&faults);
        let mut durable = log.wait_durable(put(&log, 500_000).end_offset());
        assert!(timeout(SECOND, &mut durable).await.is_err());
        // The task that deletes segments also takes checkpoints, so a checkpoint must not wait for
        // space.
        storage.checkpoint_now().await.unwrap_err();
        log.advance_log_start(1).unwrap();
        log.wait_log_start_durable(1).await.unwrap();
        faults.clear();
        durable.await.unwrap();
        assert_eq!(read_all(&log).await.len(), 1);
    });
}

#[test]
fn drop_fails_queued_appends_and_leaves_a_consistent_checkpoint() {
    for nth_io in 1..40 {
        let mut sim = Simulation::new(nth_io);
        sim.faults().slow(segment_writes(), 1, SECOND);
        let cut_after = Duration::from_micros(1_000_000 + 100 * nth_io);
        node(&mut sim, &small(), move |started| async move {
            let log = started.log(0);
            let storage = &started.storage;
            let durable = log.wait_durable(put(&log, LARGE).end_offset());
            let drop = async {
                sleep(SECOND / 2).await;
                storage.drop_log(tp(0)).await;
            };
            let failure = async { assert!(matches!(durable.await, Err(StorageError::Dropped))) };
            let all = futures_util::future::join3(storage.checkpoint_now(), drop, failure);
            let _unfinished = timeout(cut_after, all.boxed_local()).await;
        });
        sim.power_cut();
        node(&mut sim, &small(), |started| async move {
            assert_eq!(started.report.corruption, []);
            assert!(!started.storage.has_loss_mark());
        });
    }
}

#[test]
fn shutdown_without_space_abandons_the_batch_and_writes_no_checkpoint_with_it() {
    let mut sim = Simulation::new(9);
    fail_segment_growth(&sim.faults());
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        fill(&started, &log, 1, 100).await;
        let durable = log.wait_durable(put(&log, 500_000).end_offset());
        sleep(SECOND / 10).await;
        started.storage.shutdown().await;
        assert!(matches!(durable.await, Err(StorageError::ShuttingDown)));
    });
    sim.faults().clear();
    solo(&mut sim, &small(), |started| async move {
        assert_eq!(started.report.corruption, []);
        assert_eq!(read_all(&started.log(0)).await.len(), 1);
    });
}

#[test]
fn corruption_in_the_last_large_batch_is_reported() {
    let mut sim = Simulation::new(10);
    solo(&mut sim, &small(), |started| async move {
        fill(&started, &started.log(0), 1, LARGE).await;

        // Until the idle WAL has confirmed the batch, damage looks like a torn write.
        sleep(SECOND).await;
    });
    assert_verifies(&mut sim);
    sim.faults().corrupt(&segment(0, 0), 10_000, 1).unwrap();
    let problems = sim.run(verify(Path::new(DATA), None)).problems;
    let files: Vec<_> = problems.into_iter().map(|problem| problem.file).collect();
    assert_eq!(files, [segment(0, 0)]);
    solo(&mut sim, &small(), |started| async move {
        let read = started.log(0).read(0, 1, usize::MAX, usize::MAX).await;
        assert!(matches!(read, Err(ReadError::Corrupt(found)) if found.file == segment(0, 0)));
    });
}

#[test]
fn closed_segment_contains_exactly_its_batches() {
    let mut sim = Simulation::new(11);
    let expected = solo(&mut sim, &small(), |started| async move {
        let config = LogConfig {
            segment_bytes: 70_000,
            ..LogConfig::default()
        };
        let log = started.log_with(0, config);
        for bytes in [LARGE, 100, LARGE, LARGE, LARGE] {
            fill(&started, &log, 1, bytes).await;
        }
        sleep(SECOND).await;
        let first_segment = log.read(0, 4, usize::MAX, usize::MAX).await.unwrap();
        first_segment.slices.concat()
    });
    let file = sim.read_file(&segment(0, 0)).unwrap();
    assert!(file == expected && BatchHeader::parse(&file).is_ok());
}

#[test]
fn segment_file_of_uncommitted_batch_is_removed() {
    let mut sim = Simulation::new(12);
    let faults = sim.faults();
    let rolling = |segment_bytes| LogConfig {
        segment_bytes,
        ..LogConfig::default()
    };
    solo(&mut sim, &small(), move |started| async move {
        let log = started.log_with(0, rolling(30_000));
        fill(&started, &log, 1, LARGE).await;
        faults.slow(segment_writes(), 1, 5 * SECOND);
        put(&log, LARGE);
        sleep(SECOND).await;
    });
    sim.power_cut();
    solo(&mut sim, &small(), move |started| async move {
        // This time the segment does not roll there. Until the log has passed the orphan's base
        // offset, it still could.
        let log = started.log_with(0, rolling(1 << 20));
        sleep(SECOND).await;
        assert!(dir::exists(&segment(0, 1)).await.unwrap());
        fill(&started, &log, 1, 100).await;
    });
    solo(&mut sim, &small(), move |started| async move {
        let log = started.log_with(0, rolling(1 << 20));
        sleep(SECOND).await;
        assert!(!dir::exists(&segment(0, 1)).await.unwrap());
        assert_eq!(read_all(&log).await.len(), 2);
    });
}

/// The second segment is complete in its file, but its extents stay in the tail behind those of the
/// first.
#[test]
fn flushing_continues_after_incomplete_segment_is_deleted() {
    let mut sim = Simulation::new(13);
    let faults = sim.faults();
    node(&mut sim, &small(), move |started| {
        let faults = faults.clone();
        async move {
            let config = LogConfig {
                segment_bytes: 50_000,
                retention_ms: -1,
                ..LogConfig::default()
            };
            let log = started.log_with(0, config);
            fill(&started, &log, 2, LARGE).await;
            let first_segment = Matching::kind(IoKind::Write).on("00000000000000000000.log");
            faults.fail_all(first_segment, ENOSPC);
            let last = [put(&log, LARGE), put(&log, 10_000)][1];
            log.wait_durable(last.end_offset()).await.unwrap();
            assert_eq!(log.truncate_to(3, drop).await.unwrap(), 3);
            log.advance_log_start(2).unwrap();
            sleep(3 * SECOND).await;
            // This is more than the WAL holds.
            fill(&started, &log, 600, 3000).await;
            assert_eq!(read_all(&log).await.len(), 601);
        }
    });
}

#[test]
fn more_logs_than_open_files_survive_power_loss() {
    let mut sim = Simulation::new(14);
    solo(&mut sim, &small(), |started| async move {
        for partition in (0..50).cycle().take(150) {
            fill(&started, &started.log(partition), 1, 7000).await;
        }
    });
    sim.power_cut();
    solo(&mut sim, &small(), |started| async move {
        for partition in 0..50 {
            assert_eq!(read_all(&started.log(partition)).await.len(), 3);
        }
    });
}

#[test]
fn corruption_anywhere_in_a_mixed_active_segment_is_never_served() {
    for position in (0..2 * LARGE as u64).step_by(997) {
        let mut sim = Simulation::new(position);
        solo(&mut sim, &small(), |started| async move {
            for bytes in [3000, LARGE, 3000, LARGE, 100] {
                fill(&started, &started.log(0), 1, bytes).await;
            }
        });
        sim.power_cut();
        sim.faults().corrupt(&segment(0, 0), position, 1).unwrap();
        let problems = sim.run(verify(Path::new(DATA), None)).problems;
        assert!(!problems.is_empty(), "verify misses position {position}");
        solo(&mut sim, &small(), move |started| async move {
            let log = started.log(0);
            let mut next = 0;
            while let Ok(read) = log.read(next, 5, 1, usize::MAX).await {
                assert!(
                    tailwater_record::crc_is_valid(&read.slices.concat()),
                    "position {position}"
                );
                next = read.next;
            }
            assert!(log.health().is_err(), "position {position}");
        });
    }
}

/// Such a batch is copied and validated in several steps, between which the log can change.
#[test]
fn huge_batch_can_be_truncated_while_it_is_read_or_written() {
    for seed in 0..24 {
        let mut sim = Simulation::new(seed);
        solo(&mut sim, &small(), |started| async move {
            for bytes in [100, 5 << 20, 5 << 20] {
                fill(&started, &started.log(0), 1, bytes).await;
            }
        });
        solo(&mut sim, &small(), move |started| async move {
            let log = started.log(0);
            if seed % 3 == 0 {
                put(&log, 5 << 20);
            }
            let truncate = async {
                sleep(Duration::from_micros(seed * seed * 20)).await;
                log.truncate_to(1, |_| ()).await.unwrap();
                fill(&started, &log, 2, LARGE).await;
            };
            let read = log.read(1 + i64::from(seed % 2 == 0), 3, 1, usize::MAX);
            if let (Ok(read), ()) = futures_util::join!(read, truncate) {
                assert!(tailwater_record::crc_is_valid(&read.slices.concat()));
            }
            log.health().unwrap();
            assert_eq!(read_all(&log).await.len(), 3);
        });
        sim.power_cut();
        assert_verifies(&mut sim);
    }
}
