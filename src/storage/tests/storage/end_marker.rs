//! The end marker lets recovery report the file, position and partition of data lost at the very
//! end of a WAL, where no later batch reveals the loss.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use tailwater_shards::sim::Simulation;
use tailwater_shards::{File, IoClass, OpenOptions, dir, sleep};
use tailwater_storage::{Corrupt, StorageConfig, StorageError, verify};

use crate::checks::read_all;
use crate::corruption::{large_wal, wal, write_three};
use crate::harness::DATA;
use crate::single_shard::{boot, fill, rejected, solo, tp, until_files_are_ready};

/// Position of the first entry header in a WAL batch. `RELOCATED` is the entry kind code of a
/// relocated extent.
const ENTRY: usize = 96;
const RELOCATED: u8 = 2;

fn unreadable(sim: &Simulation, seq: u64, blocks: std::ops::Range<u64>) {
    for block in blocks {
        sim.faults().unreadable(&wal(1, seq), 4096 * block).unwrap();
    }
}

#[test]
fn lost_final_batches_are_reported_per_partition() {
    // The WAL has nine one-block batches, cycling through three partitions, and a no-op batch.
    for first in 1..10 {
        let mut sim = Simulation::new(first);
        write_three(&mut sim);
        unreadable(&sim, 1, first..11);
        let verified = sim.run(async { verify(Path::new(DATA), None).await });
        assert!(!verified.problems.is_empty());
        let short: Vec<_> = (0..3).filter(|p| 7 + p >= first).collect();
        solo(&mut sim, &large_wal(), move |started| async move {
            let report = &started.report;
            let expected: Vec<_> = short.iter().map(|p| tp(*p as i32)).collect();
            assert_eq!(report.offline_partitions, expected, "{report:?}");
            assert!(!report.unknown_losses);
            let named = report
                .corruption
                .iter()
                .filter(|d| d.file == wal(1, 1) && d.position == 4096 * first);
            assert_eq!(named.count(), 1 + expected.len(), "{report:?}");
            for partition in (0..3).filter(|p| !short.contains(p)) {
                assert_eq!(read_all(&started.log(partition as i32)).await.len(), 3);
            }
        });
    }
}

#[test]
fn detects_lost_last_file_with_single_batch() {
    let mut sim = Simulation::new(2);
    solo(&mut sim, &large_wal(), |started| async move {
        // Seventeen batches fill the first file.
        for _ in 0..18 {
            fill(&started, &started.log(0), 1, 60_000).await;
        }
        sleep(Duration::from_secs(1)).await;
    });
    sim.run_until_idle();
    unreadable(&sim, 2, 0..40);
    solo(&mut sim, &large_wal(), |started| async move {
        assert_eq!(started.report.offline_partitions, [tp(0)]);
        let corruption = &started.report.corruption;
        assert!(
            corruption
                .iter()
                .all(|d| d.file == wal(1, 2) && d.position == 0)
        );
        assert!(corruption.iter().any(|d| d.what.contains("records 17..18")));
    });
}

#[test]
fn lost_final_metadata_fails_startup() {
    let mut sim = Simulation::new(3);
    solo(&mut sim, &large_wal(), |started| async move {
        for entry in 0..3 {
            started.storage.append_metadata(Bytes::from(vec![entry; 8]));
            started.storage.wait_metadata_durable().await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
    });
    sim.run_until_idle();
    unreadable(&sim, 1, 3..5);
    let StorageError::Corrupt(corruption) = rejected(&mut sim, &large_wal(), 1) else {
        panic!("startup failed with an unexpected error");
    };
    assert_eq!(
        (corruption.file, corruption.position),
        (wal(1, 1), 4096 * 3)
    );
    assert!(
        corruption.what.contains("metadata entries 2..3"),
        "{}",
        corruption.what
    );
}

#[test]
fn recovers_log_start_from_end_marker() {
    let mut sim = Simulation::new(4);
    solo(&mut sim, &large_wal(), |started| async move {
        let log = started.log(0);
        fill(&started, &log, 3, 100).await;
        log.advance_log_start(2).unwrap();
        log.wait_log_start_durable(2).await.unwrap();
        sleep(Duration::from_secs(1)).await;
    });
    sim.run_until_idle();
    // The WAL has one batch with the three appends, one with the log start change, and a no-op
    // batch.
    unreadable(&sim, 1, 2..4);
    solo(&mut sim, &large_wal(), |started| async move {
        assert!(started.report.offline_partitions.is_empty());
        assert_eq!(started.report.corruption.len(), 1, "{:?}", started.report);
        assert_eq!(started.log(0).log_start(), 2);
    });
}

#[test]
fn repairs_single_bit_error_in_entry_header() {
    for bit in (0..96 * 8).step_by(5) {
        let mut sim = Simulation::new(5);
        write_three(&mut sim);
        let position = 4096 * 9 + 96 + bit / 8;
        sim.faults()
            .corrupt(&wal(1, 1), position, 1 << (bit % 8))
            .unwrap();
        solo(&mut sim, &large_wal(), move |started| async move {
            let report = &started.report;
            assert!(report.offline_partitions.is_empty() && !report.unknown_losses);
            assert_eq!(report.corruption.len(), 1, "{report:?}");
            assert_eq!(report.corruption[0].position, 4096 * 9);
            assert_eq!(read_all(&started.log(2)).await.len(), 3);
        });
    }
}

#[test]
fn corrupt_header_of_first_batch_loses_no_data() {
    let mut sim = Simulation::new(6);
    solo(&mut sim, &large_wal(), |started| async move {
        for _ in 0..19 {
            fill(&started, &started.log(0), 1, 60_000).await;
        }
        sleep(Duration::from_secs(1)).await;
    });
    sim.run_until_idle();
    sim.faults().corrupt(&wal(1, 2), 4096 + 20, 1).unwrap();
    solo(&mut sim, &large_wal(), |started| async move {
        let report = &started.report;
        assert!(report.offline_partitions.is_empty(), "{report:?}");
        assert_eq!(report.corruption.len(), 1, "{report:?}");
        let corruption = &report.corruption[0];
        assert_eq!((&corruption.file, corruption.position), (&wal(1, 2), 4096));
        assert_eq!(read_all(&started.log(0)).await.len(), 19);
    });
}

#[test]
fn zeroed_batch_is_not_mistaken_for_noop() {
    // Zero a batch in the middle, a partition's last batch, and the WAL's last batch.
    for (block, partition, records) in [(5, 1, "1..2"), (8, 1, "2..3"), (9, 2, "2..3")] {
        let mut sim = Simulation::new(7);
        write_three(&mut sim);
        sim.run(async move {
            let file = File::open(&wal(1, 1), OpenOptions::WRITE).await.unwrap();
            let zeros = tailwater_shards::DmaBuf::zeroed(4096).freeze();
            let at = 4096 * block;
            file.write_durable(IoClass::Maintenance, at, &zeros)
                .await
                .unwrap();
            file.close().await;
        });
        solo(&mut sim, &large_wal(), move |started| async move {
            let report = &started.report;
            assert_eq!(report.offline_partitions, [tp(partition)], "{report:?}");
            let reported = report.corruption.iter().any(|d| d.what.contains(records));
            assert!(reported && !report.unknown_losses, "{report:?}");
        });
    }
}

#[test]
fn busy_wal_writes_end_marker_periodically() {
    let mut sim = Simulation::new(8);
    solo(&mut sim, &large_wal(), |started| async move {
        fill(&started, &started.log(1), 1, 100).await;
        // Append often enough that the WAL is never idle long enough to write a no-op batch.
        for _ in 0..200 {
            fill(&started, &started.log(0), 1, 100).await;
            sleep(Duration::from_millis(10)).await;
        }
    });
    sim.run_until_idle();
    unreadable(&sim, 1, 1..2);
    solo(&mut sim, &large_wal(), |started| async move {
        let report = &started.report;
        assert_eq!(report.offline_partitions, [tp(1)], "{report:?}");
        assert!(!report.unknown_losses);
        assert_eq!(read_all(&started.log(0)).await.len(), 200);
    });
}

#[test]
fn offset_gap_is_attributed_to_lost_batch() {
    // No end marker identifies the partitions in the two lost batches.
    let config = StorageConfig {
        end_marker_interval_ms: 60_000,
        ..large_wal()
    };
    let mut sim = Simulation::new(10);
    solo(&mut sim, &config, |started| async move {
        for _ in 0..4 {
            for partition in 0..2 {
                fill(&started, &started.log(partition), 1, 100).await;
            }
        }
        fill(&started, &started.log(2), 1, 100).await;
    });
    sim.power_cut();
    unreadable(&sim, 1, 3..4);
    unreadable(&sim, 1, 6..7);
    solo(&mut sim, &config, |started| async move {
        let report = &started.report;
        assert_eq!(report.offline_partitions, [tp(0), tp(1)], "{report:?}");
        assert!(
            report.unknown_losses,
            "other partitions may have lost their last records"
        );
        for (partition, records, block) in [(0, "1..2", 3), (1, "2..3", 6)] {
            let records = format!("records {records} of {}", tp(partition));
            let named = report.corruption.iter().find(|d| d.what.contains(&records));
            let named = named.unwrap_or_else(|| panic!("{report:?}"));
            assert_eq!((&named.file, named.position), (&wal(1, 1), 4096 * block));
        }
    });
}

#[test]
fn lost_first_batch_of_file_is_detected_by_later_batches() {
    // No end marker covers the file's batches. The three cases are flipped bits, an unreadable
    // block and a lost write.
    let config = StorageConfig {
        end_marker_interval_ms: 60_000,
        ..large_wal()
    };
    for fault in 0..3 {
        let mut sim = Simulation::new(12);
        solo(&mut sim, &config, |started| async move {
            // Seventeen batches fill the first file.
            for _ in 0..18 {
                fill(&started, &started.log(0), 1, 60_000).await;
            }
            for partition in [0, 1, 1] {
                fill(&started, &started.log(partition), 1, 100).await;
            }
        });
        sim.power_cut();
        let file = wal(1, 2);
        match fault {
            0 => {
                sim.faults().corrupt(&file, 4096 + 20, 3).unwrap();
                sim.faults().corrupt(&file, 4096 + 100, 3).unwrap();
            }
            1 => unreadable(&sim, 2, 1..2),
            _ => sim.faults().restore(&file, 4096, &[0; 4096]).unwrap(),
        }
        solo(&mut sim, &config, |started| async move {
            let report = &started.report;
            assert_eq!(report.offline_partitions, [tp(0)], "{report:?}");
            let missing = |d: &&Corrupt| d.what.contains("records 17..18");
            let named = report.corruption.iter().find(missing);
            let named = named.unwrap_or_else(|| panic!("{report:?}"));
            assert_eq!((&named.file, named.position), (&wal(1, 2), 4096));
            assert!(!read_all(&started.log(1)).await.is_empty());
        });
    }
}

/// Builds a WAL in which old records were relocated (copied forward) to positions after newer
/// records of their partitions. Also returns the locations of the WAL batches that hold the copies.
fn with_relocations(config: &StorageConfig) -> (Simulation, Vec<(PathBuf, u64)>) {
    let mut sim = Simulation::new(11);
    solo(&mut sim, config, |started| async move {
        until_files_are_ready().await;
        fill(&started, &started.log(0), 2, 100).await;
        fill(&started, &started.log(1), 20, 6_000).await;
        fill(&started, &started.log(0), 1, 100).await;
        // Force WAL files to be freed, so that data held only in those files is copied to the head
        // of the WAL.
        fill(&started, &started.log(1), 38, 6_000).await;
        for _ in 0..3 {
            fill(&started, &started.log(2), 1, 100).await;
        }
    });
    sim.power_cut();
    let wal_dir = Path::new(DATA).join("wal");
    let listed = sim.run(async { dir::list(&Path::new(DATA).join("wal")).await.unwrap() });
    let mut found = Vec::new();
    for entry in listed.iter().filter(|entry| entry.name.ends_with(".wal")) {
        let path = wal_dir.join(&entry.name);
        let bytes = sim.read_file(&path).unwrap();
        for (at, block) in (0..).step_by(4096).zip(bytes.chunks(4096)) {
            if block.starts_with(b"MCWT") && block[ENTRY] == RELOCATED {
                found.push((path.clone(), at));
            }
        }
    }
    (sim, found)
}

#[test]
fn missing_relocated_records_are_attributed_to_lost_batch() {
    let config = StorageConfig {
        end_marker_interval_ms: 60_000,
        ..crate::harness::small()
    };
    let (_, locations) = with_relocations(&config);
    let mut missed = 0;
    for (path, at) in locations {
        let (mut sim, _) = with_relocations(&config);
        sim.faults().unreadable(&path, at).unwrap();
        missed += solo(&mut sim, &config, move |started| async move {
            let report = &started.report;
            let missing = report
                .corruption
                .iter()
                .filter(|d| d.what.contains("missing"));
            for corruption in missing.clone() {
                assert_eq!(
                    (&corruption.file, corruption.position),
                    (&path, at),
                    "{report:?}"
                );
            }
            assert_eq!(
                missing.count(),
                report.offline_partitions.len(),
                "{report:?}"
            );
            report.offline_partitions.len()
        });
    }
    assert!(missed > 0, "no relocated extent was needed for recovery");
}

#[test]
fn directory_of_possibly_lost_topic_is_kept_across_restarts() {
    let mut sim = Simulation::new(9);
    let small = crate::harness::small();
    let config = StorageConfig {
        end_marker_interval_ms: 60_000,
        ..small
    };
    solo(&mut sim, &config, |started| async move {
        // Write enough for a segment, then a batch that will be lost and later batches that prove
        // it was durable.
        fill(&started, &started.log(0), 10, 4_000).await;
        sleep(Duration::from_millis(15)).await;
        for _ in 0..3 {
            fill(&started, &started.log(1), 1, 100).await;
        }
    });
    sim.power_cut();
    let topic = Path::new(DATA).join(tp(0).topic.to_string());
    let last = sim.read_file(&wal(1, 1)).unwrap();
    let wal_batches =
        (1..last.len() / 4096).filter(|block| last[block * 4096..].starts_with(b"MCWT"));
    let wal_batches: Vec<_> = wal_batches.collect();
    let lost = wal_batches[wal_batches.len() - 3] as u64;
    sim.faults().unreadable(&wal(1, 1), 4096 * lost).unwrap();
    for start in 0..3 {
        let topic = topic.clone();
        let (process, _) = boot(
            &mut sim,
            &config,
            BTreeMap::new(),
            move |started| async move {
                assert_eq!(
                    started.report.unknown_losses,
                    start == 0,
                    "{:?}",
                    started.report
                );
                assert_eq!(
                    started.report.kept_directories,
                    std::slice::from_ref(&topic)
                );
                // Wait until the old WAL files are deleted.
                sleep(Duration::from_secs(10)).await;
                assert!(dir::exists(&topic).await.unwrap());
            },
        );
        sim.run_until_ended(process);
    }
}
