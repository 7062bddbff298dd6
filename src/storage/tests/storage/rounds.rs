//! Large appends whose WAL entry is written at the same time as their segment: their latency, their
//! recovery, and the reuse of segment files.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::sim::{EIO, IoKind, Matching, ProcessExit, Simulation};
use tailwater_shards::{IoClass, dir, io_stats, now, sleep, spawn, timeout};
use tailwater_storage::{Durability, Log, LogConfig, StorageConfig};

use crate::checks::{read_all, set_producers};
use crate::cluster_node::{CUTS, assert_verifies, node};
use crate::erasure::{has_secret, secret};
use crate::harness::{DATA, below, small};
use crate::single_shard::{
    Started, TOPIC, append, boot, both, fill, one, solo, until_files_are_ready,
};

const LARGE: usize = 20_000;
const SECOND: Duration = Duration::from_secs(1);

/// The time that each write and each fsync takes, in the tests that count them.
const DISK_LATENCY: Duration = Duration::from_millis(100);

fn put(log: &Log, bytes: usize) -> i64 {
    let appended = append(log, one(bytes, 1), Durability::Durable);
    appended.unwrap().end_offset()
}

fn on_segments(kind: IoKind) -> Matching {
    Matching::kind(kind).on(".log")
}

/// Returns the default configuration with a staging buffer and a smaller WAL.
fn production() -> StorageConfig {
    StorageConfig {
        disk_reserve_bytes: 0,
        wal_bytes: 64 << 20,
        staging_dir: Some("staging".into()),
        idle_noop_ms: 10_000,
        end_marker_interval_ms: 10_000,
        ..StorageConfig::new(DATA)
    }
}

/// Returns how many disk operations in sequence fit in the time since `began`.
fn operations_since(began: tailwater_shards::Instant) -> u128 {
    (now() - began).as_nanos() / DISK_LATENCY.as_nanos()
}

#[test]
fn durable_large_append_waits_for_one_write_and_one_fsync() {
    let mut sim = Simulation::new(1);
    let faults = sim.faults();
    solo(&mut sim, &production(), |started| async move {
        let log = started.log(0);
        sleep(SECOND).await;
        fill(&started, &log, 1, 128 << 10).await;
        for kind in [IoKind::Write, IoKind::Sync] {
            faults.slow(Matching::kind(kind), u64::MAX, DISK_LATENCY);
        }

        // Small appends leave bytes in the WAL that the large append has to write too.
        for small_appends in [0, 3] {
            fill(&started, &log, small_appends, 10_000).await;
            let began = now();
            log.wait_durable(put(&log, 128 << 10)).await.unwrap();
            assert_eq!(operations_since(began), 2);
        }

        // An append does not wait for the fsync of the previous one.
        put(&log, 128 << 10);
        sleep(DISK_LATENCY * 11 / 10).await;
        let began = now();
        log.wait_durable(put(&log, 128 << 10)).await.unwrap();
        assert_eq!(operations_since(began), 2);
    });
}

#[test]
fn large_append_with_early_acknowledgement_waits_for_no_disk_operation() {
    for durability in [Durability::Cached, Durability::EarlyAck] {
        let mut sim = Simulation::new(2);
        let faults = sim.faults();
        solo(&mut sim, &production(), move |started| async move {
            let log = started.log(0);
            sleep(SECOND).await;
            faults.stall_until_released();
            for _ in 0..8 {
                let appended = append(&log, one(128 << 10, 1), durability).unwrap();
                let written = log.wait_written(appended.end_offset());
                timeout(SECOND, written).await.unwrap().unwrap();
            }
            faults.release();
        });

        solo(&mut sim, &production(), |started| async move {
            assert_eq!(read_all(&started.log(0)).await.len(), 8);
        });
    }
}

#[test]
fn round_is_written_before_its_fsync_and_survives_a_kill() {
    let mut sim = Simulation::new(3);
    sim.faults().slow(on_segments(IoKind::Sync), 1, 5 * SECOND);
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        let written = log.wait_written(put(&log, LARGE));
        timeout(SECOND, written).await.unwrap().unwrap();
        sleep(SECOND).await;
        assert_eq!(log.durable_offset().0, 0);
    });

    solo(&mut sim, &small(), |started| async move {
        assert_eq!(read_all(&started.log(0)).await.len(), 1);
    });
}

#[test]
fn followers_can_read_a_round_before_its_write_even_if_it_is_evicted() {
    let mut sim = Simulation::new(10);
    sim.faults().slow(on_segments(IoKind::Write), 1, 5 * SECOND);
    let config = StorageConfig {
        wal_bytes: 8 << 20,
        ..small()
    };
    node(&mut sim, &config, |started| async move {
        let log = started.log(0);
        set_producers(&Rc::default(), &log);
        let end = put(&log, LARGE);
        sleep(SECOND).await;
        fill(&started, &started.log(1), 200, 3000).await;

        assert_eq!(log.written_offset().0, 0);
        let read = log.read(0, end, usize::MAX, usize::MAX).await.unwrap();
        assert_eq!(read.next, end);
    });
}

#[test]
fn full_wal_waits_for_a_slow_round_and_then_continues() {
    let mut sim = Simulation::new(11);
    sim.faults().slow(on_segments(IoKind::Sync), 1, 5 * SECOND);
    solo(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        put(&log, LARGE);
        sleep(SECOND).await;
        fill(&started, &started.log(1), 600, 3000).await;
        assert_eq!(read_all(&log).await.len(), 1);
    });
}

#[test]
fn recovery_reads_only_the_rounds_in_flight() {
    let rounds_read = |logs: i32| {
        let mut sim = Simulation::new(4);
        solo(&mut sim, &small(), move |started| async move {
            for partition in (0..logs).chain(0..logs) {
                fill(&started, &started.log(partition), 1, LARGE).await;
            }
        });

        // A round that recovery cannot read counts as torn.
        sim.faults().fail_all(on_segments(IoKind::Read), EIO);
        solo(&mut sim, &small(), |started| async move {
            started.report.torn_tails
        })
    };
    assert_eq!([3, 30].map(rounds_read), [1, 1]);
}

/// A log that rolls its segment after three large batches.
fn rolling_log(started: &Started) -> Log {
    let config = LogConfig {
        segment_bytes: 3 * (LARGE as u64 + 100),
        retention_ms: -1,
        ..LogConfig::default()
    };
    started.log_with(0, config)
}

/// Writes four segments and deletes the first three, whose files become spares.
async fn make_spares(started: &Started, log: &Log) {
    until_files_are_ready().await;
    for _ in 0..10 {
        fill(started, log, 1, LARGE).await;
    }
    sleep(SECOND / 10).await;
    log.advance_log_start(9).unwrap();
    sleep(SECOND / 10).await;
}

/// Returns the files in all subdirectories of `directory`.
async fn files_under(directory: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for child in dir::list(Path::new(directory)).await.unwrap() {
        let child = Path::new(directory).join(child.name);
        let entries = dir::list(&child).await.unwrap_or_default();
        files.extend(entries.iter().map(|entry| child.join(&entry.name)));
    }
    files
}

async fn spare_count() -> usize {
    files_under("/data/spare").await.len()
}

#[test]
fn new_segments_reuse_expired_files_and_contain_only_their_own_batches() {
    let mut sim = Simulation::new(5);
    let faults = sim.faults();
    let expected = solo(&mut sim, &small(), |started| async move {
        let log = rolling_log(&started);
        make_spares(&started, &log).await;
        assert_eq!(spare_count().await, 3);

        // The segment at 12 is shorter than the old contents of its file, and needs no new space.
        fill(&started, &log, 2, LARGE).await;
        faults.fail(on_segments(IoKind::Preallocate), 0, EIO);
        for bytes in [LARGE, 100, LARGE] {
            fill(&started, &log, 1, bytes).await;
        }
        assert!(faults.errors_left());
        assert_eq!(spare_count().await, 2);

        let read = log.read(12, 15, usize::MAX, usize::MAX).await.unwrap();
        started.storage.shutdown().await;
        assert_eq!(spare_count().await, 0);
        read.slices.concat()
    });

    let path = PathBuf::from(format!("{DATA}/{TOPIC}/0/{:020}.log", 12));
    let file = sim.read_file(&path).unwrap();
    assert!(file == expected);
    assert_verifies(&mut sim);
}

#[test]
fn spare_files_are_deleted_after_a_minute_a_crash_or_when_the_disk_fills() {
    let mut sim = Simulation::new(6);
    solo(&mut sim, &small(), |started| async move {
        make_spares(&started, &rolling_log(&started)).await;
        sleep(62 * SECOND).await;
        assert_eq!(spare_count().await, 0);
    });

    let mut sim = Simulation::new(7);
    solo(&mut sim, &small(), |started| async move {
        make_spares(&started, &rolling_log(&started)).await;
    });
    solo(&mut sim, &small(), |_| async move {
        sleep(SECOND).await;
        assert_eq!(spare_count().await, 0);
    });

    let mut sim = Simulation::new(8);
    let faults = sim.faults();
    solo(&mut sim, &small(), |started| async move {
        make_spares(&started, &rolling_log(&started)).await;
        let space = dir::free_bytes(Path::new(DATA)).await.unwrap();
        faults.disk_bytes(space.total_bytes - space.free_bytes + (1 << 20));
        sleep(2 * SECOND).await;
        assert_eq!(spare_count().await, 0);
    });
}

#[test]
fn reused_file_of_a_quiet_log_is_cut_to_its_records() {
    let mut sim = Simulation::new(12);
    solo(&mut sim, &small(), |started| async move {
        let log = rolling_log(&started);
        make_spares(&started, &log).await;
        fill(&started, &log, 3, LARGE).await;
        sleep(62 * SECOND).await;
    });

    let path = PathBuf::from(format!("{DATA}/{TOPIC}/0/{:020}.log", 12));
    assert!(sim.read_file(&path).unwrap().len() <= LARGE);
    assert_verifies(&mut sim);
}

/// Reuses a file with expired records for the segment at offset 2, and then appends to it every
/// 30 s. Returns whether the file still has the records when the process ends.
fn reuse_slowly(sim: &mut Simulation, appends: usize) -> bool {
    const SEGMENT_BYTES: usize = 20 * LARGE;
    solo(sim, &small(), move |started| async move {
        let config = LogConfig {
            segment_bytes: SEGMENT_BYTES as u64,
            ..LogConfig::default()
        };
        let log = started.log_with(0, config);
        until_files_are_ready().await;
        for _ in 0..2 {
            let appended = append(&log, secret(SEGMENT_BYTES / 16), Durability::Durable);
            let end = appended.unwrap().end_offset();
            log.wait_durable(end).await.unwrap();
        }
        sleep(SECOND).await;
        log.advance_log_start(2).unwrap();
        sleep(SECOND).await;

        for _ in 0..appends {
            fill(&started, &log, 1, LARGE).await;
            sleep(30 * SECOND).await;
        }
    });
    has_expired_records(sim)
}

fn has_expired_records(sim: &Simulation) -> bool {
    let path = PathBuf::from(format!("{DATA}/{TOPIC}/0/{:020}.log", 2));
    has_secret(&sim.read_file(&path).unwrap())
}

#[test]
fn reused_file_loses_its_expired_records_in_time_and_after_a_crash() {
    let mut sim = Simulation::new(13);
    assert!(!reuse_slowly(&mut sim, 6));
    assert_verifies(&mut sim);

    let mut sim = Simulation::new(14);
    assert!(reuse_slowly(&mut sim, 1));
    solo(&mut sim, &small(), |started| async move {
        sleep(SECOND).await;
        assert_eq!(read_all(&started.log(0)).await.len(), 1);
    });
    assert!(!has_expired_records(&sim));
    assert_verifies(&mut sim);
}

/// The checksums of a log's batches that must survive every crash, from offset 9 on.
type Promised = Rc<RefCell<Vec<u32>>>;

async fn checksums(log: &Log) -> Vec<u32> {
    let mut checksums = Vec::new();
    for offset in log.log_start()..log.durable_offset().0 {
        let read = log.read(offset, offset + 1, usize::MAX, usize::MAX).await;
        checksums.push(tailwater_record::crc32c(&read.unwrap().slices.concat()));
    }
    checksums
}

/// Checks that the log starts with the promised batches, and promises all that are durable now.
async fn check_and_promise(started: &Started, log: &Log, promised: &Promised) {
    assert_eq!(started.report.corruption, []);
    let found = checksums(log).await;
    assert!(found.starts_with(&promised.borrow()), "a batch was lost");
    promised.replace(found);
}

/// Crashes while rounds are in flight to reused files, and then repeatedly during recovery. Every
/// batch that was acknowledged, or that any recovery has served, must be served ever after.
pub fn history(seed: u64) {
    let mut sim = Simulation::new(seed);
    let faults = sim.faults();
    let promised = Promised::default();

    let acknowledged = Rc::clone(&promised);
    let (process, _) = boot(&mut sim, &small(), both(), move |started| async move {
        let log = rolling_log(&started);
        make_spares(&started, &log).await;
        fill(&started, &log, 2 + below(2) as usize, LARGE).await;

        // Let the WAL get ahead of the segment, and keep another log's appends going.
        match seed % 3 {
            0 => faults.slow(on_segments(IoKind::Sync), 2, SECOND),
            1 => faults.fail(on_segments(IoKind::Sync), below(2), EIO),
            _ => {}
        }
        let other = started.clone();
        let other_appends = async move { fill(&other, &other.log(1), 3, 100).await };
        for _ in 0..1 + below(3) {
            put(&log, if below(4) == 0 { 100 } else { LARGE });
            sleep(Duration::from_micros(below(500))).await;
        }
        spawn("other", other_appends).detach();

        sleep(Duration::from_micros(below(10_000))).await;
        check_and_promise(&started, &log, &acknowledged).await;
    });
    sim.run_until_ended(process);
    sim.faults().clear();
    if seed.is_multiple_of(2) {
        sim.power_cut();
    }

    for restart in 0..6 {
        // Every second restart ends in a crash, often during recovery.
        let random = sim.run(async { below(1 << 20) });
        if restart % 2 == 0 {
            let (moment, kind) = CUTS[random as usize % CUTS.len()];
            sim.cut_at_io(20 + random / 4 % 80, moment, kind);
        }

        let promised = Rc::clone(&promised);
        let (process, _) = boot(&mut sim, &small(), both(), move |started| async move {
            let log = rolling_log(&started);
            check_and_promise(&started, &log, &promised).await;
            if restart >= 3 {
                fill(&started, &log, 1, if below(2) == 0 { 100 } else { LARGE }).await;
                check_and_promise(&started, &log, &promised).await;
            }
        });
        let exit = sim.run_until_ended(process);
        sim.cancel_cut();
        if matches!(exit, ProcessExit::Returned) {
            sim.power_cut();
        }
    }

    assert_verifies(&mut sim);
    let files = sim.run(async { files_under(&format!("{DATA}/{TOPIC}")).await });
    let is_copy = |path: &PathBuf| path.extension().is_some_and(|end| end == "round");
    assert!(!files.iter().any(is_copy), "{files:?}");
}

#[test]
fn rounds_in_flight_are_kept_or_cancelled_for_good() {
    (0..60).for_each(history);
}

#[test]
fn small_backlog_shares_the_write_of_its_round() {
    solo(&mut Simulation::new(9), &small(), |started| async move {
        let log = started.log(0);
        for bytes in [3000, LARGE, LARGE] {
            fill(&started, &log, 1, bytes).await;
        }
        let bypass = io_stats().class(IoClass::Bypass);
        assert_eq!((bypass.writes, bypass.syncs), (2, 2));
    });
}
