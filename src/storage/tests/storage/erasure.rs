//! Deleted records leave the WAL files and the staging buffer in time, and erasing them loses
//! nothing else.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::sim::{ProcessExit, Simulation};
use tailwater_shards::{IoClass, dir, io_stats, now, sleep, staging, wall_clock_ms};
use tailwater_storage::{Compaction, Durability, LOCK_NAME, Log, LogConfig, StorageConfig};
use uuid::Uuid;

use crate::checks::read_all;
use crate::cluster_node::{CUTS, assert_verifies, node};
use crate::harness::{DATA, below, small};
use crate::single_shard::{
    Started, append, boot, both, fill, one, solo, tp, until_files_are_ready,
};
use crate::{bit_rot, compaction, crashes, returning_replicas, rounds, truncation};

const SECRET: &[u8] = b"a deleted record";
const STAGING_DIR: &str = "/memory";
const DELAY: Duration = Duration::from_millis(1200);

thread_local! {
    static IS_EAGER: Cell<bool> = const { Cell::new(false) };
}

/// Returns the erase delay of [`small`]. Within [`eagerly`], it is shorter than most histories.
pub fn default_delay_ms() -> u64 {
    if IS_EAGER.get() { 12 } else { 60_000 }
}

fn eagerly(history: fn(u64), seed: u64) {
    IS_EAGER.set(true);
    history(seed);
    IS_EAGER.set(false);
}

fn config() -> StorageConfig {
    StorageConfig {
        erase_delay_ms: DELAY.as_millis() as u64,
        staging_dir: Some(PathBuf::from(STAGING_DIR)),
        staging_bytes: 64 << 10,
        ..small()
    }
}

pub fn has_secret(bytes: &[u8]) -> bool {
    bytes.windows(SECRET.len()).any(|window| window == SECRET)
}

/// Builds a batch whose value repeats the secret.
pub fn secret(times: usize) -> Bytes {
    keyed(&SECRET.repeat(times))
}

fn keyed(value: &[u8]) -> Bytes {
    let mut builder = BatchBuilder::new();
    builder.push(NewRecord {
        timestamp: wall_clock_ms(),
        key: Some(b"key"),
        value: Some(value),
        headers: &[],
    });
    builder.build()
}

/// Appends a batch through the staging buffer, and waits until it is durable.
async fn put(log: &Log, batch: Bytes) {
    let end = append(log, batch, Durability::Cached).unwrap().end_offset();
    log.wait_written(end).await.unwrap();
    log.wait_durable(end).await.unwrap();
}

/// Returns the files that have the secret, including the staging buffer of shard 0.
fn files_with_secret(sim: &mut Simulation) -> Vec<PathBuf> {
    let mut files = sim.run(async {
        let mut files = Vec::new();
        let mut directories = vec![PathBuf::from(DATA)];
        while let Some(directory) = directories.pop() {
            for entry in dir::list(&directory).await.unwrap() {
                if entry.is_dir {
                    directories.push(directory.join(entry.name));
                } else {
                    files.push(directory.join(entry.name));
                }
            }
        }
        files
    });

    // A file with a torn, unreadable block may have the secret too, unless it is the lock file.
    files.retain(|path| !path.ends_with(LOCK_NAME));
    files.retain(|path| {
        sim.read_file(path)
            .ok()
            .is_none_or(|bytes| has_secret(&bytes))
    });

    // The staging buffer is named after an ID that is somewhere in the root file.
    let root = sim.read_file(&Path::new(DATA).join("root")).unwrap();
    let (path, ring) = sim.run(async move {
        for id in root.array_windows::<16>() {
            let name = format!("tailwater-{}-00000", Uuid::from_bytes(*id));
            let path = Path::new(STAGING_DIR).join(name);
            if let Ok(ring) = staging::read(&path, u64::MAX).await {
                return (path, ring);
            }
        }
        panic!("there is no staging buffer");
    });
    if has_secret(&ring) {
        files.push(path);
    }
    files
}

#[derive(Debug, Clone, Copy)]
enum Deletion {
    Drop,
    Retention,
    LogStart,
    Compaction,
    Truncation,
    DropOnAnotherShard,
}

impl Deletion {
    const ALL: [Self; 6] = [
        Self::Drop,
        Self::Retention,
        Self::LogStart,
        Self::Compaction,
        Self::Truncation,
        Self::DropOnAnotherShard,
    ];

    /// Deletes the secret, which is at offset 1 of partition 0.
    async fn apply(self, started: &Started) {
        let log = started.log(0);
        match self {
            Self::Drop => started.storage.drop_log(tp(0)).await,
            Self::Retention => {
                let expiring = LogConfig {
                    retention_ms: 1,
                    ..LogConfig::default()
                };
                started.log_with(0, expiring);
            }
            Self::LogStart => log.advance_log_start(2).unwrap(),
            Self::Compaction => {
                let compacted = LogConfig {
                    segment_bytes: 1,
                    delete: false,
                    compact: Some(Compaction::default()),
                    ..LogConfig::default()
                };
                let log = started.log_with(0, compacted);
                put(&log, keyed(b"new")).await;
                put(&log, keyed(b"newest")).await;
            }
            Self::Truncation => assert_eq!(log.truncate_to(1, |_| {}).await.unwrap(), 1),
            Self::DropOnAnotherShard => {
                let logs = [log];
                logs[0].begin_move().unwrap();
                started.storage.complete_moving_logs(&logs).await.unwrap();
                started.storage.release_log(&logs[0]);
                started.storage.forget_released_logs().await.unwrap();
                let directory = PathBuf::from(format!("{DATA}/{}/0", tp(0).topic));
                dir::remove_dir_all(&directory).await.unwrap();
            }
        }
    }
}

/// Writes the secret between the records of another log, deletes it, and stays idle for less than
/// the delay. Returns the files that still have the secret.
fn delete_and_idle(config: &StorageConfig, deletion: Deletion, is_node: bool) -> Vec<PathBuf> {
    let body = move |started: Started| async move {
        let bystander = started.log(1);
        fill(&started, &bystander, 2, 100).await;
        put(&started.log(0), keyed(b"first")).await;
        put(&started.log(0), secret(3)).await;
        fill(&started, &bystander, 2, 100).await;
        let expected = read_all(&bystander).await;

        deletion.apply(&started).await;
        sleep(DELAY * 3 / 4).await;
        assert_eq!(read_all(&bystander).await, expected);
        started.storage.check_invariants();
    };

    let mut sim = Simulation::new(1);
    if is_node {
        assert!(node(&mut sim, config, body));
    } else {
        solo(&mut sim, config, body);
    }
    files_with_secret(&mut sim)
}

#[test]
fn idle_shard_erases_every_kind_of_deletion() {
    let never = StorageConfig {
        erase_delay_ms: 3_600_000,
        ..config()
    };
    for deletion in Deletion::ALL {
        for is_node in [false, true] {
            let copies = delete_and_idle(&never, deletion, is_node);
            assert_eq!(copies.len(), 2, "{deletion:?}: {copies:?}");
            let copies = delete_and_idle(&config(), deletion, is_node);
            assert!(copies.is_empty(), "{deletion:?}: {copies:?}");
        }
    }
}

/// Spreads the secret over recycled files, deletes it, and keeps the WAL from becoming idle.
pub fn check_residue_is_erased(seed: u64) {
    let mut sim = Simulation::new(seed);
    solo(&mut sim, &config(), |started| async move {
        let bystander = started.log(1);
        for _ in 0..below(250) {
            started.storage.wait_for_capacity().await;
            put(&started.log(0), secret(1 + below(350) as usize)).await;
        }
        fill(&started, &bystander, below(120) as usize, 5_000).await;
        started.storage.drop_log(tp(0)).await;

        let until = now() + DELAY * 3 / 2;
        while now() < until {
            fill(&started, &bystander, 1, 100).await;
            sleep(DELAY / 24).await;
        }
        started.storage.check_invariants();
    });
    let copies = files_with_secret(&mut sim);
    assert!(copies.is_empty(), "seed {seed}: {copies:?}");
    assert_verifies(&mut sim);
}

#[test]
fn slow_appends_do_not_postpone_erasure() {
    (0..12).for_each(check_residue_is_erased);
}

/// Returns the bytes that the shard has written to prepare WAL files, and for checkpoints.
fn background_bytes() -> u64 {
    io_stats().class(IoClass::Maintenance).bytes_written
}

#[test]
fn erasure_writes_only_what_the_deletions_need() {
    let config = StorageConfig {
        wal_bytes: 8 << 20,
        wal_first_file_bytes: 1 << 20,
        wal_file_bytes: 1 << 20,
        // Keep the end marker's writes out of the counts.
        idle_noop_ms: 80,
        end_marker_interval_ms: 60_000,
        ..config()
    };
    solo(&mut Simulation::new(2), &config, |started| async move {
        // The zeros cover the used part of the file, and the ring does not grow.
        let log = started.log(0);
        put(&log, secret(1)).await;
        sleep(DELAY).await;
        let before = background_bytes();
        log.advance_log_start(1).unwrap();
        sleep(DELAY).await;
        let written = background_bytes() - before;
        assert!((4096..64 << 10).contains(&written), "{written} bytes");

        // Records that have left the WAL cost nothing to delete, and the shard stays idle.
        let large = started.log(2);
        fill(&started, &large, 1, 20_000).await;
        let logs = [large.clone()];
        large.begin_move().unwrap();
        started.storage.complete_moving_logs(&logs).await.unwrap();
        large.end_move();
        put(&log, secret(1)).await;
        log.advance_log_start(2).unwrap();
        sleep(DELAY).await;
        let before = io_stats().total().writes;
        started.storage.drop_log(tp(2)).await;
        sleep(3 * DELAY).await;
        assert_eq!(io_stats().total().writes, before);

        // Constant deletions turn the ring once per delay, and zero each block at most once.
        let before = io_stats();
        for end in 3..100 {
            put(&log, secret(1)).await;
            log.advance_log_start(end).unwrap();
            sleep(DELAY / 24).await;
        }
        let wal = io_stats().class(IoClass::Wal).bytes_written;
        let wal = wal - before.class(IoClass::Wal).bytes_written;
        let written = background_bytes() - before.class(IoClass::Maintenance).bytes_written;
        assert!(written < wal + (128 << 10), "{written} bytes for {wal}");
    });
}

#[test]
fn busy_wal_overwrites_deleted_records_by_itself() {
    let background_bytes_with = |deletes: bool| {
        let config = StorageConfig {
            erase_delay_ms: 60_000,
            ..config()
        };
        let mut sim = Simulation::new(3);
        let written = solo(&mut sim, &config, move |started| async move {
            let other = started.log(1);
            for _ in 0..400 {
                fill(&started, &other, 1, 3_000).await;
            }
            put(&started.log(0), secret(1)).await;
            let before = background_bytes();
            if deletes {
                started.storage.drop_log(tp(0)).await;
            }
            for _ in 0..400 {
                put(&other, one(3_000, 0)).await;
            }
            sleep(Duration::from_secs(70)).await;
            background_bytes() - before
        });
        assert_eq!(files_with_secret(&mut sim).is_empty(), deletes);
        written
    };
    let extra = background_bytes_with(true).saturating_sub(background_bytes_with(false));
    assert!(extra < 32 << 10, "{extra} bytes");
}

/// Erases the staging buffer while it has the only copy of acknowledged records.
pub fn check_unwritten_batches_are_kept(seed: u64) {
    const RECORDS: usize = 6;
    let mut sim = Simulation::new(seed);
    let faults = sim.faults();
    solo(&mut sim, &config(), |started| async move {
        until_files_are_ready().await;
        put(&started.log(0), secret(1)).await;
        faults.stall_until_released();
        let log = started.log(1);
        for _ in 0..RECORDS {
            let appended = append(&log, one(700, 0), Durability::Durable).unwrap();
            log.wait_written(appended.end_offset()).await.unwrap();
        }
        started.storage.drop_log(tp(0)).await;
        sleep(2 * DELAY).await;
    });
    sim.faults().release();

    solo(&mut sim, &config(), |started| async move {
        assert_eq!(read_all(&started.log(1)).await.len(), RECORDS);
    });
}

#[test]
fn erasure_keeps_the_only_copy_of_staged_records() {
    (0..4).for_each(check_unwritten_batches_are_kept);
}

/// Crashes at the `nth` I/O after a deletion, and checks the restart. With `appends`, another log
/// takes records meanwhile. Returns whether the erasure had ended before that I/O.
fn crash_during_erasure(nth: u64, cut: usize, appends: bool) -> bool {
    const OLD_RECORDS: i64 = 4;
    let config = StorageConfig {
        erase_delay_ms: 120,
        ..config()
    };
    let mut sim = Simulation::new(nth);
    let has_deleted = Rc::new(Cell::new(false));
    let promised = Rc::new(Cell::new(OLD_RECORDS));

    let deleted = Rc::clone(&has_deleted);
    let acknowledged = Rc::clone(&promised);
    let (process, _) = boot(&mut sim, &config, both(), move |started| async move {
        // The secret is in the first file, which is removed, and in one that is zeroed.
        until_files_are_ready().await;
        let bystander = started.log(1);
        for _ in 0..OLD_RECORDS {
            for _ in 0..3 {
                put(&started.log(0), secret(300)).await;
            }
            fill(&started, &bystander, 1, 100).await;
        }
        started.log(0).advance_log_start(3 * OLD_RECORDS).unwrap();
        started.storage.sync().await.unwrap();
        deleted.set(true);

        for _ in 0..25 {
            if appends {
                fill(&started, &bystander, 1, 100).await;
                acknowledged.update(|end| end + 1);
            }
            sleep(Duration::from_millis(if appends { 8 } else { 12 })).await;
        }
    });
    sim.run_until(|| has_deleted.get());
    let (moment, kind) = CUTS[cut];
    sim.cut_at_io(nth, moment, kind);
    let has_ended = matches!(sim.run_until_ended(process), ProcessExit::Returned);
    sim.cancel_cut();

    solo(&mut sim, &config, move |started| async move {
        let report = &started.report;
        assert_eq!(report.corruption, [], "I/O {nth}");
        assert!(!report.unknown_losses, "I/O {nth}");
        assert!(
            appends || report.torn_writes.records.is_empty(),
            "I/O {nth}"
        );
        let records = read_all(&started.log(1)).await.len() as i64;
        assert!(records >= promised.get(), "I/O {nth}");
        started.log(0);
        sleep(Duration::from_millis(200)).await;
    });
    let copies = files_with_secret(&mut sim);
    assert!(copies.is_empty(), "I/O {nth}: {copies:?}");
    assert_verifies(&mut sim);
    has_ended
}

#[test]
fn crash_at_any_step_of_an_idle_erasure_loses_nothing() {
    for cut in 0..CUTS.len() {
        let ios = (1..).find(|nth| crash_during_erasure(*nth, cut, false));
        assert!(ios > Some(20), "the erasure must have run");
    }
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn crash_at_any_step_of_an_erasure_beside_appends_loses_nothing() {
    for cut in 0..CUTS.len() {
        let ios = (1..).find(|nth| crash_during_erasure(*nth, cut, true));
        assert!(ios > Some(50), "the erasure must have run");
    }
}

/// Runs the other modules' crash histories while erasure turns the ring constantly. Set
/// `ERASURE_SEEDS=from..to` to run other seeds.
#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn histories_hold_with_constant_erasure() {
    let range = std::env::var("ERASURE_SEEDS").unwrap_or_else(|_| "0..12".to_owned());
    let (from, to) = range.split_once("..").unwrap();
    for seed in from.parse().unwrap()..to.parse().unwrap() {
        eagerly(crashes::history, seed);
        eagerly(rounds::history, seed);
        eagerly(truncation::history, seed);
        eagerly(returning_replicas::history, seed);
        eagerly(compaction::history, seed);
        eagerly(bit_rot::history, seed);
    }
}
