//! Data in the staging buffer survives a process crash and is acknowledged without waiting for the
//! disk.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::sim::{CutKind, CutMoment, IoKind, Matching, Simulation};
use tailwater_shards::{IoClass, io_stats, now, sleep};
use tailwater_storage::{Durability, LogConfig, STAGING_DIR_NAME, StorageConfig};

use crate::checks::read_all;
use crate::harness::small;
use crate::single_shard::{
    Started, append, boot, both, fill, logged, one, restore, solo, until_files_are_ready,
};

/// The number of WAL batches that can be in flight or held without delay.
const RECORDS: i64 = 4;

fn staged() -> StorageConfig {
    StorageConfig {
        staging_dir: Some(PathBuf::from("/memory")),
        staging_bytes: 1 << 20,
        memory_bytes: 4 << 20,
        wal_first_file_bytes: 512 << 10,
        wal_bytes: 4 << 20,
        ..small()
    }
}

/// Returns a configuration with the staging buffer in the data directory.
fn staged_on_disk() -> StorageConfig {
    StorageConfig {
        staging_dir: Some(PathBuf::from(STAGING_DIR_NAME)),
        ..staged()
    }
}

/// Returns a machine whose process acknowledged records without any disk write completing, and then
/// exited immediately.
fn acknowledge_and_exit(seed: u64, config: &StorageConfig) -> Simulation {
    let mut sim = Simulation::new(seed);
    solo(&mut sim, config, |started| async move {
        let log = started.log(0);
        let start = now();
        for at in 0..RECORDS {
            let sync = match at % 2 {
                0 => Durability::Durable,
                _ => Durability::Cached,
            };
            let appended = append(&log, one(700, 0), sync).unwrap();
            log.wait_written(appended.end_offset()).await.unwrap();
        }
        assert_eq!(start, now(), "acknowledgement must not wait for the disk");
        assert_eq!(log.written_offset().0, RECORDS);
        assert_eq!(log.durable_offset().0, 0);
        assert_eq!(read_all(&log).await.len() as i64, RECORDS);
    });
    sim
}

#[test]
fn staged_data_survives_kill_and_config_change() {
    let mut sim = acknowledge_and_exit(1, &staged());
    // Kill each of the next four startups before it serves any request.
    for nth in [1, 4, 9, 16] {
        sim.cut_at_io(nth, CutMoment::Submitted, CutKind::Kill);
        let (process, _) = boot(&mut sim, &staged(), both(), |_| {
            std::future::pending::<()>()
        });
        sim.run_until_ended(process);
    }
    let read = solo(&mut sim, &small(), |started| async move {
        assert!(started.report.corruption.is_empty(), "{:?}", started.report);
        read_all(&started.log(0)).await
    });
    assert_eq!(read.len() as i64, RECORDS);
}

#[test]
fn losing_staged_data_on_power_loss_is_not_corruption() {
    let mut sim = acknowledge_and_exit(1, &staged());
    sim.power_cut();
    solo(&mut sim, &staged(), |started| async move {
        assert!(started.report.corruption.is_empty(), "{:?}", started.report);
        assert_eq!(started.report.staging_replayed_bytes, 0);
        assert!((read_all(&started.log(0)).await.len() as i64) < RECORDS);
    });
}

#[test]
fn partial_on_disk_staging_ring_is_not_corruption() {
    let read = |seed| {
        let mut sim = acknowledge_and_exit(seed, &staged_on_disk());
        sim.power_cut();
        solo(&mut sim, &staged(), |started| async move {
            assert!(started.report.corruption.is_empty(), "{:?}", started.report);
            read_all(&started.log(0)).await.len() as i64
        })
    };
    let read: BTreeSet<i64> = (0..40).map(read).collect();
    assert!(
        read.len() > 2,
        "expected none, some and all records to survive across seeds: {read:?}"
    );
}

#[test]
fn staging_ring_in_data_directory_survives_kill() {
    let mut sim = acknowledge_and_exit(1, &staged_on_disk());
    let read = solo(&mut sim, &small(), |started| async move {
        assert!(started.report.staging_replayed_bytes > 0);
        read_all(&started.log(0)).await
    });
    assert_eq!(read.len() as i64, RECORDS);
}

/// Appends write-cached records to two logs, each after the previous one is acknowledged.
async fn append_cached(started: &Started, records: usize) {
    let logs = [started.log(0), started.log(1)];
    for number in 0..records {
        let log = &logs[usize::from(number % 3 == 2)];
        let appended = append(log, one(500 + number, 0), Durability::Cached).unwrap();
        log.wait_written(appended.end_offset()).await.unwrap();
    }
}

async fn count_records(started: &Started) -> usize {
    read_all(&started.log(0)).await.len() + read_all(&started.log(1)).await.len()
}

/// Kills the process while a batch is open, which for most seeds follows closed batches and has
/// wrapped around the ring.
pub fn check_open_batch_survives_kill(seed: u64) {
    let config = StorageConfig {
        staging_bytes: 48 << 10,
        ..staged()
    };
    let records = seed as usize % 12 * 17;
    let mut sim = Simulation::new(seed);
    solo(&mut sim, &config, move |started| async move {
        append_cached(&started, records).await;

        // The last two records follow a pause, so that they find room in the ring.
        until_files_are_ready().await;
        append_cached(&started, 2).await;
        assert_eq!(count_records(&started).await, records + 2);
        started.storage.check_invariants();
    });

    solo(&mut sim, &config, move |started| async move {
        assert!(started.report.corruption.is_empty(), "{:?}", started.report);
        assert!(started.report.staging_replayed_bytes > 0);
        assert_eq!(count_records(&started).await, records + 2);
    });
}

#[test]
fn open_batch_survives_kill() {
    for seed in 0..12 {
        check_open_batch_survives_kill(seed);
        crate::encryption::encrypted(check_open_batch_survives_kill, seed);
    }
}

/// Cuts the power after an open batch has become durable. The ring may then lack its last entry.
/// For every second seed, the batch's header in the WAL is corrupt too.
pub fn check_stale_ring_spares_durable_batch(seed: u64) {
    const ENTRIES: usize = 3;
    let mut sim = Simulation::new(seed);
    solo(&mut sim, &staged_on_disk(), |started| async move {
        append_cached(&started, ENTRIES).await;
        started.storage.sync().await.unwrap();
        sleep(Duration::from_millis(50)).await;
    });
    sim.power_cut();

    if seed % 2 == 1 {
        let mut paths = logged(&mut sim).into_iter().map(|(path, _)| path);
        let first_file = paths.find(|path| path.to_string_lossy().ends_with("0000000001.wal"));
        sim.faults()
            .corrupt(&first_file.unwrap(), 4096 + 20, 0xff)
            .unwrap();
    }
    solo(&mut sim, &staged(), |started| async move {
        assert_eq!(count_records(&started).await, ENTRIES);
    });
}

#[test]
fn stale_ring_spares_durable_batch() {
    (0..24).for_each(check_stale_ring_spares_durable_batch);
}

#[test]
fn open_batch_is_written_after_linger_and_is_no_stall() {
    solo(&mut Simulation::new(4), &staged(), |started| async move {
        let config = LogConfig {
            flush_ms: 60_000,
            ..LogConfig::default()
        };
        let log = started.log_with(0, config);
        until_files_are_ready().await;

        let writes = || io_stats().class(IoClass::Wal).writes;
        let before = writes();
        for _ in 0..9 {
            append(&log, one(700, 0), Durability::Cached).unwrap();
            sleep(Duration::from_millis(10)).await;
        }
        assert_eq!((writes() - before, log.written_offset().0), (0, 9));
        assert_eq!(started.storage.wal_stall(), Duration::ZERO);

        sleep(Duration::from_millis(50)).await;
        assert_eq!((writes() - before, log.durable_offset().0), (1, 0));
    });
}

/// Returns the default configuration, except that no append bypasses the WAL.
fn full_size() -> StorageConfig {
    StorageConfig {
        staging_dir: Some(PathBuf::from("/memory")),
        disk_reserve_bytes: 0,
        ..StorageConfig::new(crate::harness::DATA)
    }
}

#[test]
fn write_cached_record_is_written_about_twice() {
    const RECORDS: u64 = 6000;
    let config = StorageConfig {
        wal_file_bytes: 8 << 20,
        ..full_size()
    };
    for (interval_us, partitions) in [(1000, 1), (1000, 3), (100, 1), (20, 3)] {
        solo(
            &mut Simulation::new(4),
            &config,
            move |started| async move {
                let logs = Vec::from_iter((0..partitions).map(|index| started.log(index)));
                for log in logs.iter().cycle().take(RECORDS as usize) {
                    let appended = append(log, one(1024, 0), Durability::Cached).unwrap();
                    log.wait_written(appended.end_offset()).await.unwrap();
                    sleep(Duration::from_micros(interval_us)).await;
                }
                started.storage.sync().await.unwrap();

                // Count every record as flushed to its segment, which the last ones are not yet.
                let wal_bytes = io_stats().class(IoClass::Wal).bytes_written;
                let segment_bytes = RECORDS * one(1024, 0).len() as u64;
                let ratio = (wal_bytes + segment_bytes) as f64 / (RECORDS * 1024) as f64;
                assert!(ratio < 2.3, "{ratio} at {interval_us} µs");
            },
        );
    }
}

/// Appends 384 MiB in write-cached batches of 128 KiB at about 250 MB/s, which turns the WAL over.
/// Returns the device flushes per batch, as on a journaling file system: two for a sync that
/// changes metadata, which any but the WAL's may do.
fn flushes_per_large_batch(partitions: i32, flush_bytes: u64) -> f64 {
    const BATCHES: usize = 3072;
    let config = StorageConfig {
        memory_bytes: 240 << 20,
        ..full_size()
    };
    solo(
        &mut Simulation::new(6),
        &config,
        move |started| async move {
            let log_config = LogConfig {
                retention_ms: -1,
                flush_bytes,
                ..LogConfig::default()
            };
            let open = |index| started.log_with(index, log_config.clone());
            let logs = Vec::from_iter((0..partitions).map(open));
            let batch = one(128 << 10, 0);
            let before = io_stats();
            for log in logs.iter().cycle().take(BATCHES) {
                let appended = append(log, batch.clone(), Durability::Cached).unwrap();
                log.wait_written(appended.end_offset()).await.unwrap();
                sleep(Duration::from_micros(500)).await;
            }

            let after = io_stats();
            let all = after.total().syncs - before.total().syncs;
            let wal = after.class(IoClass::Wal).syncs - before.class(IoClass::Wal).syncs;
            (2 * all - wal) as f64 / BATCHES as f64
        },
    )
}

#[test]
fn large_write_cached_batches_share_device_flushes() {
    // With few partitions, the default `flush.bytes` itself asks for more fsyncs.
    let default_bytes = LogConfig::default().flush_bytes;
    for (partitions, flush_bytes) in [(1, 16 << 20), (12, 16 << 20), (40, default_bytes)] {
        let flushes = flushes_per_large_batch(partitions, flush_bytes);
        println!("{flushes} flushes per batch with {partitions} partitions");
        assert!(flushes < 0.1, "{flushes} with {partitions} partitions");
    }
}

#[test]
fn large_batches_with_acks_1_wait_for_no_fsync() {
    let mut sim = Simulation::new(7);
    let syncs = Matching::kind(IoKind::Sync).on(".wal");
    sim.faults().slow(syncs, 10_000, Duration::from_millis(50));
    solo(&mut sim, &full_size(), |started| async move {
        let log = started.log(0);
        sleep(Duration::from_secs(1)).await;

        let batch = one(128 << 10, 0);
        for number in 0..300 {
            let start = now();
            let appended = append(&log, batch.clone(), Durability::EarlyAck).unwrap();
            log.wait_written(appended.end_offset()).await.unwrap();
            assert_eq!(now(), start, "batch {number} has waited");

            // Send bursts of five, as a producer's requests in flight.
            if number % 5 == 4 {
                sleep(Duration::from_millis(10)).await;
            }
        }
    });
}

/// Appends 4 MB of write-cached records over about 0.2 s, and returns the mean size of the segment
/// writes.
fn mean_segment_write_bytes(has_durable_appends: bool) -> u64 {
    let config = StorageConfig {
        staging_dir: Some(PathBuf::from("/memory")),
        wal_file_bytes: 8 << 20,
        disk_reserve_bytes: 0,
        ..StorageConfig::new(crate::harness::DATA)
    };
    solo(
        &mut Simulation::new(5),
        &config,
        move |started| async move {
            let cached = started.log(0);
            let durable = started.log(1);
            for number in 0..250 {
                if has_durable_appends && number % 50 == 0 {
                    append(&durable, one(100, 0), Durability::Durable).unwrap();
                }
                let appended = append(&cached, one(16_000, 0), Durability::Cached).unwrap();
                cached.wait_written(appended.end_offset()).await.unwrap();
                sleep(Duration::from_micros(800)).await;
            }
            let flushed = io_stats().class(IoClass::SegmentFlush);
            flushed.bytes_written / flushed.writes
        },
    )
}

#[test]
fn segment_writes_are_larger_while_no_append_waits_for_disk() {
    let cached_only = mean_segment_write_bytes(false);
    let mixed = mean_segment_write_bytes(true);
    assert!(cached_only > 96 << 10, "{cached_only} bytes");
    assert!(mixed <= 32 << 10, "{mixed} bytes");
}

#[test]
fn batch_that_does_not_fit_staging_ring_waits_for_write() {
    let config = StorageConfig {
        staging_bytes: 16 << 10,
        ..staged()
    };
    let mut sim = Simulation::new(2);
    let read = solo(&mut sim, &config, |started| async move {
        let log = started.log(0);
        let start = now();
        let large = append(&log, one(20_000, 0), Durability::Cached).unwrap();
        log.wait_written(large.end_offset()).await.unwrap();
        assert!(
            now() > start,
            "a batch larger than the ring must wait for its write"
        );
        for _ in 0..100 {
            let small = append(&log, one(3000, 0), Durability::Cached).unwrap();
            log.wait_written(small.end_offset()).await.unwrap();
            started.storage.check_invariants();
        }
        read_all(&log).await
    });
    let after = solo(&mut sim, &small(), |started| async move {
        read_all(&started.log(0)).await
    });
    assert_eq!(after, read);
}

/// A backup of the WAL that predates the staged batches is restored after a kill.
#[test]
fn restored_older_wal_ignores_staging_ring() {
    let mut sim = Simulation::new(3);
    let is_saved = Rc::new(Cell::new(false));
    let may_resume = Rc::new(Cell::new(false));
    let saved = Rc::clone(&is_saved);
    let resume = Rc::clone(&may_resume);
    let (process, _) = boot(&mut sim, &staged(), both(), move |started| async move {
        let log = started.log(0);
        fill(&started, &log, 20, 900).await;
        sleep(Duration::from_millis(100)).await;
        saved.set(true);
        while !resume.get() {
            sleep(Duration::from_millis(1)).await;
        }
        fill(&started, &log, 10, 900).await;
        let last = append(&log, one(900, 0), Durability::Cached).unwrap();
        log.wait_written(last.end_offset()).await.unwrap();
    });
    sim.run_until(|| is_saved.get());
    let before = logged(&mut sim);
    may_resume.set(true);
    sim.run_until_ended(process);
    sim.run_until_idle();
    assert_ne!(logged(&mut sim), before);
    for (path, bytes) in before {
        restore(&mut sim, &path, &bytes);
    }
    solo(&mut sim, &staged(), |started| async move {
        assert!(started.report.corruption.is_empty(), "{:?}", started.report);
        assert_eq!(started.report.staging_replayed_bytes, 0);
        assert_eq!(read_all(&started.log(0)).await.len(), 20);
    });
}
