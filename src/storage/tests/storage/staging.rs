//! Data in the staging buffer survives a process crash and is acknowledged without waiting for the
//! disk.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::sim::{CutKind, CutMoment, IoKind, Matching, Simulation};
use tailwater_shards::{IoClass, io_stats, now, sleep};
use tailwater_storage::{Durability, STAGING_DIR_NAME, StorageConfig};

use crate::checks::read_all;
use crate::harness::small;
use crate::single_shard::{append, boot, both, fill, logged, one, restore, solo};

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

#[test]
fn lingering_batches_are_coalesced_into_one_write() {
    let mut sim = Simulation::new(4);
    let writes = Matching::kind(IoKind::Write).on(".wal");
    sim.faults()
        .slow(writes, 10_000, Duration::from_micros(500));
    let config = StorageConfig {
        wal_batch_bytes_max: 256 << 10,
        wal_file_bytes: 1 << 20,
        wal_bytes: 8 << 20,
        ..staged()
    };
    solo(&mut sim, &config, |started| async move {
        let log = started.log(0);
        sleep(Duration::from_millis(100)).await;
        let before = io_stats().class(IoClass::Wal).writes;
        let start = now();
        for _ in 0..200 {
            let appended = append(&log, one(700, 0), Durability::Cached).unwrap();
            log.wait_written(appended.end_offset()).await.unwrap();
            sleep(Duration::from_micros(50)).await;
        }
        let elapsed_ms = (now() - start).as_millis() as u64;
        let writes = io_stats().class(IoClass::Wal).writes - before;
        // A write is due after 5 ms or 32 batches.
        assert!(
            writes <= elapsed_ms / 5 + 200 / 32 + 2,
            "{writes} writes in {elapsed_ms} ms"
        );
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
