//! When the disk fills up, through appends or another process, appends are rejected while reads and
//! deletions continue. Appends resume once space is available.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_shards::sim::{ENOSPC, IoKind, Matching, ProcessExit, Simulation};
use tailwater_shards::{dir, sleep, timeout, wall_clock_ms};
use tailwater_storage::{Durability, LogConfig, StorageConfig, StorageError};

use crate::checks::read_all;
use crate::harness::{DATA, small};
use crate::single_shard::{Started, append, boot, both, fill, one, solo, tp};

#[test]
fn rejects_appends_at_disk_reserve_and_recovers() {
    let mut sim = Simulation::new(6);
    let config = StorageConfig {
        disk_reserve_bytes: 4 << 20,
        ..small()
    };
    sim.faults().disk_bytes(10 << 20);
    solo(&mut sim, &config, |started| async move {
        let log = started.log_with(
            0,
            LogConfig {
                segment_bytes: 500_000,
                ..LogConfig::default()
            },
        );
        let mut appended = 0;
        loop {
            started.storage.wait_for_capacity().await;
            match append(&log, one(3000, wall_clock_ms()), Durability::Durable) {
                Ok(done) => {
                    log.wait_durable(done.end_offset()).await.unwrap();
                    appended += 1;
                }
                Err(StorageError::DiskFull) => break,
                Err(error) => panic!("{error}"),
            }
            sleep(Duration::from_millis(20)).await;
        }
        assert!(started.storage.is_full());
        assert_eq!(
            read_all(&log).await.len(),
            appended,
            "reads must work on a full disk"
        );
        let end = log.durable_offset().0;
        log.advance_log_start(end).unwrap();
        log.wait_log_start_durable(end).await.unwrap();
        sleep(Duration::from_secs(3)).await;
        assert!(
            !started.storage.is_full(),
            "deletions must free space on a full disk"
        );
        fill(&started, &log, 1, 100).await;
    });
}

#[test]
fn fast_appends_do_not_overrun_disk_reserve() {
    let mut sim = Simulation::new(6);
    let config = StorageConfig {
        disk_reserve_bytes: 4 << 20,
        ..small()
    };
    let disk_bytes = 24 << 20;
    sim.faults().disk_bytes(disk_bytes);
    solo(&mut sim, &config, |started| async move {
        let log = started.log(0);
        sleep(Duration::from_millis(10)).await;
        // The disk fills before the next periodic free space check.
        loop {
            started.storage.wait_for_capacity().await;
            match append(&log, one(30_000, wall_clock_ms()), Durability::Durable) {
                Ok(done) => log.wait_durable(done.end_offset()).await.unwrap(),
                Err(StorageError::DiskFull) => break,
                Err(error) => panic!("{error}"),
            }
        }
        let appended = log.log_end_offset().0;
        assert!(appended > 100, "{appended} batches of 30 KB in 20 MB");
        sleep(Duration::from_secs(3)).await;
        assert!(dir::free_bytes(Path::new(DATA)).await.unwrap().free_bytes >= 4 << 20);
    });
}

/// Appends until the disk is full. Returns the number of acknowledged batches per partition.
async fn append_until_full(started: &Started, partitions: i32, bytes: usize) -> Vec<usize> {
    let mut acknowledged = vec![0; usize::try_from(partitions).unwrap()];
    for partition in (0..partitions).cycle() {
        let log = started.log(partition);
        started.storage.wait_for_capacity().await;
        match append(&log, one(bytes, wall_clock_ms()), Durability::Durable) {
            Ok(done) => {
                let durable = log.wait_durable(done.end_offset());
                let waited = timeout(Duration::from_secs(30), durable).await;
                waited.expect("append timed out").unwrap();
                acknowledged[usize::try_from(partition).unwrap()] += 1;
            }
            Err(StorageError::DiskFull) => break,
            Err(error) => panic!("{error}"),
        }
    }
    acknowledged
}

#[test]
fn snapshot_on_full_disk_fails_with_disk_full() {
    let mut sim = Simulation::new(6);
    let config = StorageConfig {
        disk_reserve_bytes: 4 << 20,
        ..small()
    };
    sim.faults().disk_bytes(64 << 20);
    let faults = sim.faults();
    solo(&mut sim, &config, move |started| async move {
        let log = started.log(0);
        let mut writer = log.begin_snapshot(0).await.unwrap();
        let space = dir::free_bytes(Path::new(DATA)).await.unwrap();
        faults.disk_bytes(space.total_bytes - space.free_bytes);
        sleep(Duration::from_secs(3)).await;
        assert!(started.storage.is_full());
        let errors = (
            log.begin_snapshot(0).await.unwrap_err(),
            writer.push(b"state").await.unwrap_err(),
        );
        assert!(
            matches!(errors, (StorageError::DiskFull, StorageError::DiskFull)),
            "{errors:?}"
        );
    });
}

#[test]
fn snapshot_of_dropped_log_fails_with_dropped() {
    solo(&mut Simulation::new(6), &small(), |started| async move {
        let log = started.log(0);
        let mut writer = log.begin_snapshot(0).await.unwrap();
        started.storage.drop_log(tp(0)).await;
        let errors = [
            log.begin_snapshot(0).await.unwrap_err(),
            writer.push(b"state").await.unwrap_err(),
            writer.finish().await.unwrap_err(),
        ];
        let is_dropped = |error| matches!(error, &StorageError::Dropped);
        assert!(errors.iter().all(is_dropped), "{errors:?}");
    });
}

/// After `before` batches are acknowledged, another process fills the whole disk at once, during
/// segment flushes, checkpoints and WAL file creation.
fn fill_disk_externally(seed: u64, before: usize) {
    let mut sim = Simulation::new(seed);
    let config = StorageConfig {
        disk_reserve_bytes: 2 << 20,
        ..small()
    };
    sim.faults().disk_bytes(64 << 20);
    let faults = sim.faults();
    let acknowledged = solo(&mut sim, &config, move |started| async move {
        for count in 0..before {
            let log = started.log(i32::try_from(count % 20).unwrap());
            fill(&started, &log, 1, 4000).await;
        }
        let space = dir::free_bytes(Path::new(DATA)).await.unwrap();
        faults.disk_bytes(space.total_bytes - space.free_bytes);
        append_until_full(&started, 20, 4000).await;
        // Give every background writer time to hit the full disk.
        sleep(Duration::from_secs(5)).await;
        assert!(started.storage.is_full());
        let mut counts = Vec::new();
        for partition in 0..20 {
            let log = started.log(partition);
            let end = usize::try_from(log.log_end_offset().0).unwrap();
            assert_eq!(
                read_all(&log).await.len(),
                end,
                "reads must work on a full disk"
            );
            counts.push(end);
        }
        // Deletions, both metadata entries and log start changes, must be logged even with no free
        // space. The WAL may have only its reserve for them, which here is about ten batches.
        for partition in 10..20 {
            started.storage.append_metadata(Bytes::from_static(b"gone"));
            started.log(partition - 10).advance_log_start(1).unwrap();
            if partition % 5 < 4 {
                continue;
            }
            let durable = timeout(
                Duration::from_secs(5),
                started.storage.wait_metadata_durable(),
            );
            durable.await.expect("deletion timed out").unwrap();
        }
        for partition in 10..20 {
            started.storage.drop_log(tp(partition)).await;
            let log = started.log(partition - 10);
            let durable = timeout(Duration::from_secs(5), log.wait_log_start_durable(1));
            durable.await.expect("log start change timed out").unwrap();
        }
        faults.disk_bytes(64 << 20);
        sleep(Duration::from_secs(3)).await;
        assert!(!started.storage.is_full());
        for partition in 0..10 {
            fill(&started, &started.log(partition), 40, 4000).await;
        }
        started.storage.check_invariants();
        counts
    });
    sim.power_cut();
    solo(&mut sim, &config, move |started| async move {
        for partition in 0..10 {
            let log = started.log(partition);
            let expected =
                i64::try_from(acknowledged[usize::try_from(partition).unwrap()]).unwrap();
            assert_eq!(
                log.log_end_offset().0,
                expected + 40,
                "partition {partition}"
            );
            let kept = usize::try_from(expected + 40 - log.log_start()).unwrap();
            assert_eq!(read_all(&log).await.len(), kept);
        }
    });
}

#[test]
fn survives_disk_filled_by_another_process() {
    for seed in 0..12 {
        fill_disk_externally(seed, 60 + usize::try_from(seed).unwrap() * 37);
    }
}

#[test]
fn accepts_deletions_when_wal_cannot_grow() {
    let mut sim = Simulation::new(3);
    let config = StorageConfig {
        disk_reserve_bytes: 4 << 20,
        ..small()
    };
    let faults = sim.faults();
    solo(&mut sim, &config, move |started| async move {
        sleep(Duration::from_secs(1)).await;
        // Leave some space above the reserve, but not enough for another WAL file.
        let space = dir::free_bytes(Path::new(DATA)).await.unwrap();
        faults.disk_bytes(space.total_bytes - space.free_bytes + (4 << 20) + (100 << 10));
        sleep(Duration::from_secs(2)).await;
        // Each append gets its own WAL batch, so the WAL fills long before the disk does.
        let acknowledged = append_until_full(&started, 3, 10).await;
        assert!(acknowledged.iter().sum::<usize>() > 10, "{acknowledged:?}");
        for _ in 0..20 {
            started.storage.append_metadata(Bytes::from_static(b"gone"));
            let durable = timeout(
                Duration::from_secs(5),
                started.storage.wait_metadata_durable(),
            );
            durable.await.expect("deletion timed out").unwrap();
        }
        faults.disk_bytes(64 << 20);
        sleep(Duration::from_secs(2)).await;
        fill(&started, &started.log(0), 100, 1000).await;
    });
}

/// Writes unflushed data to several logs, then limits the disk to `left` free bytes.
fn write_tails_and_limit_disk(sim: &mut Simulation, config: &StorageConfig, left: u64) {
    solo(sim, config, |started| async move {
        for partition in 0..40 {
            fill(&started, &started.log(partition), 3, 2000).await;
        }
        started.storage.check_invariants();
    });
    sim.power_cut();
    sim.faults().disk_bytes(sim.disk_used_bytes() + left);
}

#[test]
fn removes_previous_generations_when_wal_cannot_grow() {
    let mut sim = Simulation::new(8);
    let config = StorageConfig {
        disk_reserve_bytes: 4 << 20,
        ..small()
    };
    // Leave more unflushed data than can be copied into the new WAL at once, and no disk space for
    // another WAL file.
    write_tails_and_limit_disk(&mut sim, &config, 4 << 20);
    solo(&mut sim, &config, |started| async move {
        sleep(Duration::from_secs(5)).await;
        let files = dir::list(&Path::new(DATA).join("wal")).await.unwrap();
        let current = format!("{:010}-", started.generation);
        assert!(
            files.iter().all(|file| file.name.starts_with(&current)),
            "{files:?}"
        );
        for partition in 0..10 {
            assert_eq!(read_all(&started.log(partition)).await.len(), 3);
        }
    });
}

#[test]
fn startup_on_full_disk_allows_reads_and_deletions_only() {
    let mut sim = Simulation::new(9);
    let config = StorageConfig {
        wal_first_file_bytes: 1 << 20,
        wal_bytes: 8 << 20,
        disk_reserve_bytes: 4 << 20,
        ..small()
    };
    // Leave only enough space for the `root` file, the seal records that end the previous run's
    // WAL, and a much smaller first WAL file than configured.
    write_tails_and_limit_disk(&mut sim, &config, 160 << 10);
    let faults = sim.faults();
    solo(&mut sim, &config, move |started| async move {
        for partition in 0..10 {
            assert_eq!(read_all(&started.log(partition)).await.len(), 3);
        }
        sleep(Duration::from_secs(2)).await;
        let rejected = append(
            &started.log(0),
            one(100, wall_clock_ms()),
            Durability::Durable,
        );
        assert!(matches!(rejected, Err(StorageError::DiskFull)));
        for partition in 0..10 {
            let log = started.log(partition);
            log.advance_log_start(1).unwrap();
            let durable = timeout(Duration::from_secs(5), log.wait_log_start_durable(1));
            durable.await.expect("log start change timed out").unwrap();
        }
        faults.disk_bytes(64 << 20);
        sleep(Duration::from_secs(3)).await;
        // These batches are larger than the reduced first WAL file.
        fill(&started, &started.log(0), 5, 100_000).await;
        fill(&started, &started.log(1), 40, 4000).await;
        started.storage.check_invariants();
    });
    sim.power_cut();
    solo(&mut sim, &config, |started| async move {
        assert_eq!(started.log(0).log_start(), 1);
        assert_eq!(read_all(&started.log(0)).await.len(), 7);
        assert_eq!(read_all(&started.log(1)).await.len(), 42);
    });
}

#[test]
fn startup_without_free_space_fails_without_data_loss() {
    let mut sim = Simulation::new(10);
    let config = small();
    write_tails_and_limit_disk(&mut sim, &config, 0);
    let rejected = sim.run(async {
        let recovered = tailwater_storage::recover(&small(), 1, 1, |_| Ok(both())).await;
        recovered.err().map(|error| error.to_string())
    });
    assert!(rejected.unwrap().contains("No space left"));
    sim.faults().disk_bytes(64 << 20);
    solo(&mut sim, &config, |started| async move {
        for partition in 0..10 {
            assert_eq!(read_all(&started.log(partition)).await.len(), 3);
        }
    });
}

/// Fails the `nth` write to the WAL with `ENOSPC`.
fn fail_nth_write_with_enospc(nth: u64, seed: u64) {
    let mut sim = Simulation::new(seed);
    let faults = sim.faults();
    let acknowledged = Rc::new(Cell::new(0));
    let count = acknowledged.clone();
    let (process, _) = boot(&mut sim, &small(), both(), move |started| async move {
        faults.fail(Matching::kind(IoKind::Write).on(".wal"), nth, ENOSPC);
        // Continue until the next file is in use, but stop before it is freed.
        let mut more = 20;
        while more > 0 {
            more -= i32::from(!faults.errors_left());
            let log = started.log(0);
            started.storage.wait_for_capacity().await;
            match append(&log, one(9000, wall_clock_ms()), Durability::Durable) {
                Ok(done) => {
                    log.wait_durable(done.end_offset()).await.unwrap();
                    count.set(count.get() + 1);
                }
                Err(StorageError::DiskFull) => sleep(Duration::from_millis(100)).await,
                Err(error) => panic!("{error}"),
            }
        }
    });
    let exit = sim.run_until_ended(process);
    assert!(
        matches!(exit, ProcessExit::Returned | ProcessExit::Fatal(_)),
        "{exit:?}"
    );
    if seed == 0 {
        sim.power_cut();
    }
    solo(&mut sim, &small(), move |started| async move {
        let corruption = &started.report.corruption;
        assert!(
            corruption.is_empty(),
            "write {nth}, seed {seed}: {corruption:?}"
        );
        let recovered = read_all(&started.log(0)).await.len();
        let expected = acknowledged.get();
        assert!(
            recovered >= expected,
            "write {nth}, seed {seed}: recovered only {recovered} of {expected} acknowledged batches"
        );
    });
}

/// A write that fails with `ENOSPC` may still have reached the disk. That includes a file header
/// whose LSN range is then reassigned to the next file.
#[test]
fn enospc_on_any_wal_write_loses_no_acknowledged_data() {
    for nth in 0..40 {
        (0..4).for_each(|seed| fail_nth_write_with_enospc(nth, seed));
    }
}
