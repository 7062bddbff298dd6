//! Corrupt metadata in the WAL: a single-bit error is repaired. Anything else fails startup with
//! the file, the position and a remedy.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_shards::sim::{ProcessExit, Simulation};
use tailwater_shards::{dir, sleep};
use tailwater_storage::{
    Corrupt, RecoveryReport, Storage, StorageConfig, StorageError, recover, verify,
};

use crate::corruption::{large_wal, wal};
use crate::harness::DATA;
use crate::single_shard::{Started, both, fill, solo};

const BLOCK: u64 = 4096;
/// Position of the first entry header in a WAL batch. `NUMBER` is the position of its metadata
/// entry number.
const ENTRY: usize = 96;
const NUMBER: usize = ENTRY + 24;
/// Position of the body in a WAL batch with a single entry.
const BODY: u64 = 2 * 96;
/// Entry kind code of a metadata entry.
const METADATA: u8 = 5;

async fn write_entry(started: &Started, entry: u8) {
    started
        .storage
        .append_metadata(Bytes::from(vec![entry; 40]));
    started.storage.wait_metadata_durable().await.unwrap();
}

/// Writes metadata entries, each followed by a record, all in separate WAL batches. No metadata
/// snapshot callback is set, so no WAL file is freed.
fn write(sim: &mut Simulation, entries: std::ops::Range<u8>) {
    let process = sim.boot(1, move |_| {
        let entries = entries.clone();
        async move {
            let recovered = recover(&large_wal(), 1, 1, |_| Ok(both())).await.unwrap();
            let generation = recovered.generation.0;
            let report = recovered.report;
            let seed = recovered.shard_states.into_iter().next().unwrap();
            let storage = Storage::start(seed, &large_wal()).await.unwrap();
            let started = Started {
                storage,
                report,
                generation,
            };
            for entry in entries {
                write_entry(&started, entry).await;
                fill(&started, &started.log(0), 1, 100).await;
            }
            // Wait for the no-op batch and the end marker.
            sleep(Duration::from_secs(1)).await;
        }
    });
    let exit = sim.run_until_ended(process);
    assert!(matches!(exit, ProcessExit::Returned), "{exit:?}");
    sim.run_until_idle();
}

/// Writes two generations with three metadata entries each.
fn two_generations(seed: u64) -> Simulation {
    let mut sim = Simulation::new(seed);
    write(&mut sim, 0..3);
    write(&mut sim, 3..6);
    sim
}

/// Returns the number, file and WAL batch position of each metadata entry.
fn entry_locations(sim: &mut Simulation) -> Vec<(u64, PathBuf, u64)> {
    let wal_dir = Path::new(DATA).join("wal");
    let listed = sim.run({
        let wal_dir = wal_dir.clone();
        async move { dir::list(&wal_dir).await.unwrap() }
    });
    let mut entry_locations = Vec::new();
    for entry in listed.iter().filter(|entry| entry.name.ends_with(".wal")) {
        let path = wal_dir.join(&entry.name);
        let bytes = sim.read_file(&path).unwrap();
        for (at, block) in (0..).step_by(4096).zip(bytes.chunks(4096)) {
            if block.starts_with(b"MCWT") && block[ENTRY] == METADATA {
                let number = block[NUMBER..NUMBER + 8].try_into().unwrap();
                entry_locations.push((u64::from_le_bytes(number), path.clone(), at));
            }
        }
    }
    entry_locations.sort();
    entry_locations
}

/// Runs recovery and returns the recovered metadata entries.
fn start(
    sim: &mut Simulation,
    config: &StorageConfig,
) -> Result<(Vec<Bytes>, RecoveryReport), StorageError> {
    let output = Rc::new(RefCell::new(None));
    let slot = Rc::clone(&output);
    let config = config.clone();
    let process = sim.boot(1, move |_| {
        let slot = Rc::clone(&slot);
        let config = config.clone();
        async move {
            let recovered = recover(&config, 1, 1, |_| Ok(both())).await;
            let found = recovered.map(|found| (found.metadata.entries, found.report));
            *slot.borrow_mut() = Some(found);
        }
    });
    sim.run_until_ended(process);
    output.borrow_mut().take().unwrap()
}

fn startup_error(sim: &mut Simulation, config: &StorageConfig) -> Corrupt {
    let root = sim.read_file(Path::new("/data/root")).unwrap();
    let error = start(sim, config).map(drop).unwrap_err();
    let StorageError::Corrupt(corruption) = error else {
        panic!("{error}");
    };
    assert_eq!(root, sim.read_file(Path::new("/data/root")).unwrap());
    assert!(
        corruption.what.contains("restore this file"),
        "{corruption}"
    );
    let verified = sim.run(async { verify(Path::new(DATA), None).await });
    let named = |problem: &Corrupt| problem.file == corruption.file;
    assert!(verified.problems.iter().any(named), "{verified:?}");
    corruption
}

#[test]
fn lost_metadata_fails_startup_with_file_and_position() {
    for index in 0..6 {
        let mut sim = two_generations(index);
        let entry_locations = entry_locations(&mut sim);
        let numbers: Vec<u64> = entry_locations.iter().map(|(number, ..)| *number).collect();
        assert_eq!(numbers, [0, 1, 2, 3, 4, 5]);
        let (number, path, at) = entry_locations[usize::try_from(index).unwrap()].clone();
        sim.faults().unreadable(&path, at).unwrap();
        let corruption = startup_error(&mut sim, &large_wal());
        assert_eq!(
            (&corruption.file, corruption.position),
            (&path, at),
            "{corruption}"
        );
        let entries = format!("metadata entries {number}..{}", number + 1);
        assert!(corruption.what.contains(&entries), "{corruption}");
    }
}

#[test]
fn multi_bit_metadata_corruption_is_reported_at_entry_position() {
    let mut sim = two_generations(7);
    let (_, path, at) = entry_locations(&mut sim)[4].clone();
    sim.faults().corrupt(&path, at + BODY + 3, 0x11).unwrap();
    let corruption = startup_error(&mut sim, &large_wal());
    assert_eq!((corruption.file, corruption.position), (path, at + BODY));
    assert!(corruption.what.contains("metadata entries 4..5"));
}

#[test]
fn repairs_single_bit_error_in_metadata() {
    for index in 0..6 {
        let mut sim = two_generations(20 + index);
        let (_, path, at) = entry_locations(&mut sim)[usize::try_from(index).unwrap()].clone();
        let position = at + BODY + 5 * index;
        sim.faults().corrupt(&path, position, 1 << index).unwrap();
        let (entries, report) = start(&mut sim, &large_wal()).unwrap();
        let expected: Vec<Bytes> = (0..6).map(|entry| Bytes::from(vec![entry; 40])).collect();
        assert_eq!(entries, expected);
        assert_eq!(report.corruption.len(), 1, "{report:?}");
        let corruption = &report.corruption[0];
        assert_eq!((&corruption.file, corruption.position), (&path, at + BODY));
        assert!(report.offline_partitions.is_empty() && !report.unknown_losses);
    }
}

/// Writes WAL batches that no end marker covers, so that lost metadata is detectable only as a gap
/// in the entry numbers.
fn without_end_marker() -> (Simulation, StorageConfig) {
    let mut sim = Simulation::new(9);
    let config = StorageConfig {
        end_marker_interval_ms: 60_000,
        ..large_wal()
    };
    solo(&mut sim, &config, |started| async move {
        for entry in 0..3 {
            for _ in 0..2 {
                fill(&started, &started.log(0), 1, 100).await;
            }
            write_entry(&started, entry).await;
        }
        for _ in 0..3 {
            fill(&started, &started.log(1), 1, 100).await;
        }
    });
    sim.power_cut();
    (sim, config)
}

#[test]
fn reports_the_lost_batch_that_held_metadata() {
    let (mut sim, config) = without_end_marker();
    for block in [1, 6] {
        let at = BLOCK * block;
        sim.faults().unreadable(&wal(1, 1), at).unwrap();
    }
    let corruption = startup_error(&mut sim, &config);
    assert_eq!(
        (&corruption.file, corruption.position),
        (&wal(1, 1), 6 * BLOCK)
    );
    assert!(corruption.what.contains("entries 1..2"), "{corruption}");
    assert!(!corruption.what.contains("or at byte"), "{corruption}");
}

#[test]
fn reports_all_candidate_batches_for_lost_metadata() {
    let (mut sim, config) = without_end_marker();
    for block in [1, 4, 6] {
        let at = BLOCK * block;
        sim.faults().unreadable(&wal(1, 1), at).unwrap();
    }
    let corruption = startup_error(&mut sim, &config);
    assert_eq!(
        (&corruption.file, corruption.position),
        (&wal(1, 1), 4 * BLOCK)
    );
    let others = format!("or at byte {} of {}:", 6 * BLOCK, wal(1, 1).display());
    assert!(corruption.what.contains(&others), "{corruption}");
}
