//! Corruption of acknowledged data is reported and contained. A torn tail is not corruption.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tailwater_shards::sim::{EIO, IoKind, Matching, Simulation};
use tailwater_shards::{File, OpenOptions, dir, sleep};
use tailwater_storage::{Durability, LogConfig, ReadError, StorageConfig, StorageError, verify};

use crate::checks::read_all;
use crate::harness::{DATA, small};
use crate::single_shard::{
    append, fill, logged, one, rejected, restore, solo, tp, until_files_are_ready,
};

/// Returns a configuration whose WAL is large enough that no file is freed, and takes every batch
/// that fits.
pub fn large_wal() -> StorageConfig {
    StorageConfig {
        wal_bytes: 16 << 20,
        wal_first_file_bytes: 1 << 20,
        wal_file_bytes: 1 << 20,
        bypass_bytes_min: usize::MAX,
        disk_reserve_bytes: 0,
        ..StorageConfig::new(DATA)
    }
}

pub fn wal(generation: u64, seq: u64) -> PathBuf {
    PathBuf::from(format!("{DATA}/wal/{generation:010}-00000-{seq:010}.wal"))
}

/// Appends to three partitions, each record batch in its own WAL batch, followed by a no-op batch.
pub fn write_three(sim: &mut Simulation) {
    solo(sim, &large_wal(), |started| async move {
        for _ in 0..3 {
            for partition in 0..3 {
                fill(&started, &started.log(partition), 1, 100).await;
            }
        }
        sleep(Duration::from_secs(1)).await;
    });
    sim.run_until_idle();
}

#[test]
fn corrupt_record_takes_only_its_partition_offline() {
    let mut sim = Simulation::new(1);
    write_three(&mut sim);
    // Block 0 is the file header, followed by WAL batches of one block each. The fifth holds the
    // second record batch of partition 1, whose body starts after the two headers.
    let position = 4096 * 5 + 96 + 96 + 80;
    sim.faults().corrupt(&wal(1, 1), position, 0x20).unwrap();
    for start in 0..3 {
        solo(&mut sim, &large_wal(), move |started| async move {
            if start == 0 {
                assert_eq!(started.report.offline_partitions, [tp(1)]);
                let corruption = &started.report.corruption[0];
                assert_eq!(corruption.file, wal(1, 1));
                assert!((4096 * 5..4096 * 6).contains(&corruption.position));
                assert!(corruption.what.contains("records 1..2"), "{corruption}");
                assert!(!started.report.unknown_losses);
            }
            let corrupted = started.log(1);
            corrupted.health().unwrap_err();
            assert!(matches!(
                corrupted.read(0, 9, 100, usize::MAX).await,
                Err(ReadError::Corrupt(_))
            ));
            let rejected = append(&corrupted, one(10, 0), Durability::Durable);
            assert!(matches!(rejected, Err(StorageError::Offline(_))));
            for partition in [0, 2] {
                let log = started.log(partition);
                log.health().unwrap();
                assert_eq!(read_all(&log).await.len(), 3 + start);
                fill(&started, &log, 1, 100).await;
            }
            // Wait until the old WAL files are deleted. The corruption must still be remembered.
            sleep(Duration::from_secs(10)).await;
            if start == 2 {
                assert!(
                    !dir::exists(&wal(1, 1)).await.unwrap(),
                    "old WAL files must be deleted"
                );
            }
        });
        sim.power_cut();
    }
}

/// Corrupts one record that is not the last of its partition, and checks that other partitions'
/// later records are still served.
pub fn check_replay_continues_after_corrupt_record(seed: u64) {
    let mut sim = Simulation::new(seed);
    write_three(&mut sim);
    let block = 1 + seed % 8;
    let corrupt_partition = i32::try_from((block - 1) % 3).unwrap();
    let position = 4096 * block + 96 + 96 + 80;
    sim.faults().corrupt(&wal(1, 1), position, 0x20).unwrap();
    solo(&mut sim, &large_wal(), move |started| async move {
        assert_eq!(started.report.offline_partitions, [tp(corrupt_partition)]);
        for partition in (0..3).filter(|partition| *partition != corrupt_partition) {
            assert_eq!(read_all(&started.log(partition)).await.len(), 3);
        }
    });
}

#[test]
fn replay_continues_after_corrupt_record() {
    for seed in 0..8 {
        check_replay_continues_after_corrupt_record(seed);
    }
}

#[test]
fn corrupt_batch_header_is_reported_and_entries_are_recovered() {
    let mut sim = Simulation::new(2);
    write_three(&mut sim);
    // Corrupt the header of a batch with an entry, and of the final no-op batch, which has none.
    for block in [5, 10] {
        sim.faults()
            .corrupt(&wal(1, 1), 4096 * block + 20, 0x20)
            .unwrap();
        let checked = sim.run(async { verify(Path::new(DATA), None).await });
        let found = checked
            .problems
            .iter()
            .any(|corruption| corruption.file == wal(1, 1) && corruption.position == 4096 * block);
        assert_eq!(
            found,
            block == 5,
            "the no-op batch was never acknowledged, so it must not be reported"
        );
    }
    solo(&mut sim, &large_wal(), |started| async move {
        assert!(started.report.offline_partitions.is_empty());
        assert!(!started.report.unknown_losses);
        assert_eq!(started.report.corruption.len(), 1, "{:?}", started.report);
        for partition in 0..3 {
            assert_eq!(read_all(&started.log(partition)).await.len(), 3);
        }
    });
}

#[test]
fn batch_without_valid_headers_is_detected_by_offset_gap() {
    let mut sim = Simulation::new(2);
    write_three(&mut sim);
    for position in [20, 96 + 20] {
        sim.faults()
            .corrupt(&wal(1, 1), 4096 * 5 + position, 0x20)
            .unwrap();
    }
    solo(&mut sim, &large_wal(), |started| async move {
        assert_eq!(
            started.report.offline_partitions,
            [tp(1)],
            "the offset gap must take the partition offline"
        );
        assert!(
            !started.report.unknown_losses,
            "the end marker must account for the whole loss"
        );
        assert_eq!(started.report.corruption.len(), 2);
        assert_eq!(read_all(&started.log(0)).await.len(), 3);
        assert_eq!(read_all(&started.log(2)).await.len(), 3);
    });
}

#[test]
fn unreadable_block_is_reported_as_corruption() {
    let mut sim = Simulation::new(3);
    write_three(&mut sim);
    sim.faults().unreadable(&wal(1, 1), 4096 * 5).unwrap();
    solo(&mut sim, &large_wal(), |started| async move {
        assert_eq!(started.report.offline_partitions, [tp(1)]);
        assert_eq!(read_all(&started.log(0)).await.len(), 3);
    });
}

#[test]
fn unreadable_block_does_not_fail_the_read_ahead_for_each_block_before_it() {
    let mut sim = Simulation::new(3);
    write_three(&mut sim);
    sim.faults().unreadable(&wal(1, 1), 4096 * 200).unwrap();
    sim.faults()
        .volume_limits(Some(tailwater_shards::sim::VolumeLimits::GP3));
    let began = sim.now();
    solo(&mut sim, &large_wal(), |started| async move {
        assert_eq!(read_all(&started.log(0)).await.len(), 3);
    });
    // Each failed read-ahead takes 8 ms of simulated time.
    let took = sim.now() - began;
    assert!(took.as_millis() < 1_000, "{took:?}");
}

#[test]
fn transient_read_errors_lose_no_data() {
    for first in 0..12 {
        let mut sim = Simulation::new(3);
        // No no-op batch follows the last batches, so nothing else proves that they were durable.
        solo(&mut sim, &large_wal(), |started| async move {
            for _ in 0..3 {
                for partition in 0..3 {
                    fill(&started, &started.log(partition), 1, 100).await;
                }
            }
        });
        sim.power_cut();
        let reads = || Matching::kind(IoKind::Read).on(".wal");
        let faults = sim.faults();
        faults.fail(reads(), first, EIO);
        faults.fail(reads(), first + 1, EIO);
        solo(&mut sim, &large_wal(), |started| async move {
            // Clear the injected faults, so that only the reads during recovery fail.
            faults.clear();
            assert!(started.report.corruption.is_empty());
            for partition in 0..3 {
                assert_eq!(read_all(&started.log(partition)).await.len(), 3);
            }
        });
    }
}

#[test]
fn used_wal_file_with_unreadable_start_fails_startup() {
    for wal_batches in [3, 24] {
        let mut sim = Simulation::new(6);
        solo(&mut sim, &large_wal(), move |started| async move {
            until_files_are_ready().await;
            for _ in 0..wal_batches {
                fill(&started, &started.log(0), 1, 60_000).await;
            }
        });
        sim.power_cut();
        // This file is created in advance. The eighteenth WAL batch is the first in it.
        let path = wal(1, 2);
        for block in [0, 1] {
            sim.faults().unreadable(&path, 4096 * block).unwrap();
        }
        if wal_batches == 3 {
            // An unused file looks like one whose creation was interrupted by power loss.
            solo(&mut sim, &large_wal(), |started| async move {
                assert!(started.report.corruption.is_empty());
                assert_eq!(read_all(&started.log(0)).await.len(), 3);
            });
            continue;
        }
        let root = sim.read_file(Path::new("/data/root")).unwrap();
        for _ in 0..2 {
            let error = rejected(&mut sim, &large_wal(), 1);
            let StorageError::Corrupt(corruption) = error else {
                panic!("{error}");
            };
            assert_eq!((corruption.file, corruption.position), (path.clone(), 0));
        }
        assert_eq!(root, sim.read_file(Path::new("/data/root")).unwrap());
    }
}

#[test]
fn detects_corruption_in_last_acknowledged_batch() {
    let mut sim = Simulation::new(4);
    write_three(&mut sim);
    // The ninth WAL batch is the last before the no-op batch.
    sim.faults()
        .corrupt(&wal(1, 1), 4096 * 9 + 96 + 96 + 80, 0x20)
        .unwrap();
    solo(&mut sim, &large_wal(), |started| async move {
        assert_eq!(started.report.offline_partitions, [tp(2)]);
    });
}

/// Several WAL batches, each almost filling a file, are not yet fsynced at power loss, so any
/// subset of the files may survive.
#[test]
fn reports_corrupt_record_before_unsynced_files() {
    let mut left = 0;
    for seed in 0..40 {
        let mut sim = Simulation::new(seed);
        solo(&mut sim, &large_wal(), |started| async move {
            fill(&started, &started.log(0), 1, 600_000).await;
            fill(&started, &started.log(1), 1, 100).await;
            let config = LogConfig {
                flush_ms: 10_000,
                flush_bytes: u64::MAX,
                ..LogConfig::default()
            };
            let cached = started.log_with(2, config);
            for _ in 0..3 {
                let batch = one(900_000, tailwater_shards::wall_clock_ms());
                let appended = append(&cached, batch, Durability::Cached).unwrap();
                cached.wait_written(appended.end_offset()).await.unwrap();
            }
        });
        sim.power_cut();
        let is_left = |seq| {
            let bytes = sim.read_file(&wal(1, seq));
            bytes.is_ok_and(|bytes| bytes[4096..].starts_with(b"MCWT"))
        };
        if ![2, 3, 4].into_iter().any(is_left) {
            continue;
        }
        left += 1;
        // Find the second WAL batch, which follows one of 148 blocks.
        let batch_position = (1..).map(|block| 4096 * block).find(|at| {
            let bytes = sim.read_file(&wal(1, 1)).unwrap();
            *at > 600_000 && bytes[*at..].starts_with(b"MCWT")
        });
        let position = batch_position.unwrap() as u64 + 96 + 96 + 80;
        sim.faults().corrupt(&wal(1, 1), position, 0x20).unwrap();
        solo(&mut sim, &large_wal(), move |started| async move {
            let is_named = started.report.offline_partitions == [tp(1)];
            // The record may already be in its segment.
            let is_whole = !is_named && read_all(&started.log(1)).await.len() == 1;
            assert!(is_named || is_whole, "seed {seed}: {:?}", started.report);
        });
    }
    assert!(left > 10, "{left}");
}

/// If a file holds a single WAL batch, only the next file may prove that it was durable.
#[test]
fn next_file_reveals_corruption_of_single_batch_file() {
    for byte in [20, 96 + 96 + 80] {
        let mut sim = Simulation::new(6);
        solo(&mut sim, &large_wal(), |started| async move {
            fill(&started, &started.log(0), 1, 600_000).await;
            fill(&started, &started.log(1), 1, 900_000).await;
            fill(&started, &started.log(2), 1, 900_000).await;
        });
        sim.power_cut();
        let position = 4096 + byte;
        sim.faults().corrupt(&wal(1, 2), position, 0b111).unwrap();
        solo(&mut sim, &large_wal(), move |started| async move {
            let report = &started.report;
            assert!(!report.corruption.is_empty(), "byte {byte}: {report:?}");
            // The entries of a WAL batch are readable even if its header is corrupt.
            let lost = report.offline_partitions == [tp(1)];
            let end = |index| started.log(index).durable_offset().0;
            assert!(lost || end(1) == 1, "byte {byte}: {report:?}");
            assert_eq!(end(2), 1, "byte {byte}");
        });
    }
}

#[test]
fn torn_tail_is_not_corruption() {
    let mut sim = Simulation::new(5);
    solo(&mut sim, &large_wal(), |started| async move {
        for _ in 0..3 {
            fill(&started, &started.log(0), 1, 100).await;
        }
    });
    sim.run_until_idle();
    // The process exited before writing a no-op batch, so nothing proves that the third batch was
    // durable.
    sim.faults()
        .corrupt(&wal(1, 1), 4096 * 3 + 96 + 96 + 80, 0x20)
        .unwrap();
    solo(&mut sim, &large_wal(), |started| async move {
        assert!(started.report.corruption.is_empty(), "{:?}", started.report);
        let log = started.log(0);
        assert_eq!(log.durable_offset().0, 2);
        fill(&started, &log, 1, 100).await;
    });
}

/// Checks that a torn WAL batch is never replayed once recovery has sealed the WAL (recorded its
/// end) before that batch, even if the batch's offsets are reused and the batch later becomes valid
/// again.
pub fn check_sealed_torn_batch_is_not_replayed(seed: u64) {
    let mut sim = Simulation::new(seed);
    solo(&mut sim, &large_wal(), |started| async move {
        let log = started.log(0);
        fill(&started, &log, 1, 100).await;
        fill(&started, &log, 1, 100).await;
        // One WAL batch with two record batches.
        fill(&started, &log, 2, 100).await;
    });
    sim.run_until_idle();
    let position = 4096 * 3 + 96 + 96 + 80;
    sim.faults().corrupt(&wal(1, 1), position, 0x20).unwrap();
    let second = solo(&mut sim, &large_wal(), |started| async move {
        let log = started.log(0);
        assert_eq!(log.durable_offset().0, 2);
        fill(&started, &log, 1, 100).await;
        read_all(&log).await
    });
    sim.power_cut();
    // Undo the injected corruption. The old WAL batch is valid again, but it lies beyond the WAL's
    // recorded end (its seal) and must not be replayed.
    sim.faults().corrupt(&wal(1, 1), position, 0x20).unwrap();
    let third = solo(&mut sim, &large_wal(), |started| async move {
        let log = started.log(0);
        read_all(&log).await
    });
    assert_eq!(second, third, "data beyond the seal was replayed");
}

#[test]
fn ignores_batches_past_seal() {
    check_sealed_torn_batch_is_not_replayed(6);
}

#[test]
fn missing_wal_file_is_reported_as_corruption() {
    let mut sim = Simulation::new(7);
    solo(&mut sim, &large_wal(), |started| async move {
        // Each partition stays below the segment flush threshold, so the data is only in the WAL.
        for round in 0..40 {
            for partition in 0..3 {
                fill(&started, &started.log(partition), 1, 16_000).await;
            }
            let _ = round;
        }
        sleep(Duration::from_secs(1)).await;
    });
    sim.run_until_idle();
    sim.run(async { dir::remove_file(&wal(1, 1)).await.unwrap() });
    solo(&mut sim, &large_wal(), |started| async move {
        assert!(!started.report.corruption.is_empty());
        assert!(
            !started.report.offline_partitions.is_empty(),
            "{:?}",
            started.report
        );
    });
}

pub fn checkpoint(generation: u64) -> PathBuf {
    PathBuf::from(format!("{DATA}/checkpoint/{generation:010}-00000.a"))
}

/// Returns the positions of the records in a checkpoint file.
pub fn groups(sim: &mut Simulation, path: &Path) -> Vec<u64> {
    let bytes = sim.read_file(path).unwrap();
    let blocks = bytes.chunks(4096).enumerate().skip(1);
    blocks
        .filter(|(_, block)| block.starts_with(b"pcWT"))
        .map(|(index, _)| index as u64 * 4096)
        .collect()
}

async fn segments_exist(log: &tailwater_storage::Log) -> bool {
    let tp = log.topic_partition();
    let path = format!(
        "{DATA}/{}/{}/00000000000000000000.log",
        tp.topic, tp.partition
    );
    dir::exists(Path::new(&path)).await.unwrap()
}

#[test]
fn corrupt_only_checkpoint_fails_startup_after_wal_was_freed() {
    // The second broker run differs from the first: its WAL starts with a separate file of seal
    // records, and the first run's files are deleted.
    for generation in [1, 2] {
        let mut sim = Simulation::new(8 + generation);
        for _ in 0..generation {
            solo(&mut sim, &small(), |started| async move {
                let log = started.log(0);
                fill(&started, &log, 300, 8_000).await;
                sleep(Duration::from_secs(10)).await;
                assert!(segments_exist(&log).await);
            });
            sim.run_until_idle();
        }
        let path = checkpoint(generation);
        let first = groups(&mut sim, &path)[0];
        assert_eq!(first, 4096);
        for position in [20, first + 20, first + 60] {
            sim.faults().corrupt(&path, position, 1).unwrap();
            let before = sim.read_file(Path::new("/data/root")).unwrap();
            let error = rejected(&mut sim, &small(), 1);
            let StorageError::Corrupt(corruption) = error else {
                panic!("{error}");
            };
            assert_eq!(corruption.file, path, "{corruption}");
            assert_eq!(corruption.position, if position < 4096 { 0 } else { 4096 });
            assert_eq!(before, sim.read_file(Path::new("/data/root")).unwrap());
            sim.faults().corrupt(&path, position, 1).unwrap();
        }
        solo(&mut sim, &small(), move |started| async move {
            let records = 300 * generation as usize;
            assert_eq!(read_all(&started.log(0)).await.len(), records);
        });
    }
}

/// Power loss can undo the deletion of only some obsolete files, bringing back an old WAL without
/// its checkpoint. If the newer checkpoint that made both obsolete is corrupt, the error must name
/// that newer checkpoint, not the missing one.
#[test]
fn reports_corrupt_checkpoint_instead_of_the_one_it_retired() {
    let mut sim = Simulation::new(10);
    solo(&mut sim, &small(), |started| async move {
        fill(&started, &started.log(0), 300, 8_000).await;
        sleep(Duration::from_secs(10)).await;
    });
    sim.run_until_idle();
    let past = logged(&mut sim);
    solo(&mut sim, &small(), |started| async move {
        fill(&started, &started.log(0), 2, 100).await;
        while dir::exists(&checkpoint(1)).await.unwrap() {
            sleep(Duration::from_nanos(100)).await;
        }
    });
    sim.run_until_idle();
    for (path, bytes) in past
        .iter()
        .filter(|(path, _)| path.starts_with("/data/wal"))
    {
        let target = path.clone();
        let len = bytes.len() as u64;
        sim.run(async move {
            let create_new = !dir::exists(&target).await.unwrap();
            let write = true;
            let file = File::open(&target, OpenOptions { create_new, write }).await;
            file.unwrap().truncate(len).await.unwrap();
        });
        restore(&mut sim, path, bytes);
    }
    let last = *groups(&mut sim, &checkpoint(2)).last().unwrap();
    sim.faults().corrupt(&checkpoint(2), last + 60, 1).unwrap();
    let StorageError::Corrupt(corruption) = rejected(&mut sim, &small(), 1) else {
        panic!("startup failed with an unexpected error");
    };
    assert_eq!(
        (&corruption.file, corruption.position),
        (&checkpoint(2), last)
    );
}

#[test]
fn corrupt_last_checkpoint_is_reported_and_recovered_from_wal() {
    let mut sim = Simulation::new(11);
    solo(&mut sim, &large_wal(), |started| async move {
        for _ in 0..3 {
            fill(&started, &started.log(0), 2, 100).await;
            assert!(started.storage.checkpoint_now().await.unwrap());
        }
        sleep(Duration::from_secs(1)).await;
    });
    sim.run_until_idle();
    let groups = groups(&mut sim, &checkpoint(1));
    assert_eq!(groups.len(), 3);
    sim.faults()
        .corrupt(&checkpoint(1), groups[2] + 60, 1)
        .unwrap();
    solo(&mut sim, &large_wal(), move |started| async move {
        assert_eq!(started.report.corruption.len(), 1, "{:?}", started.report);
        assert_eq!(started.report.corruption[0].file, checkpoint(1));
        assert_eq!(started.report.corruption[0].position, groups[2]);
        assert!(!started.report.unknown_losses);
        assert_eq!(read_all(&started.log(0)).await.len(), 6);
    });
}

#[test]
fn torn_checkpoint_is_not_corruption() {
    let mut sim = Simulation::new(12);
    solo(&mut sim, &large_wal(), |started| async move {
        fill(&started, &started.log(0), 2, 100).await;
        assert!(started.storage.checkpoint_now().await.unwrap());
        // Exit before any WAL batch can reference the checkpoint as durable.
    });
    sim.run_until_idle();
    sim.faults().corrupt(&checkpoint(1), 4096 + 60, 1).unwrap();
    solo(&mut sim, &large_wal(), |started| async move {
        assert!(started.report.corruption.is_empty(), "{:?}", started.report);
        assert_eq!(read_all(&started.log(0)).await.len(), 2);
    });
}
