//! Compaction edge cases: unreadable records, corruption, a full disk and concurrent changes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use tailwater_record::{BatchBuilder, BatchHeader, Codec, Compression, NewRecord, batches};
use tailwater_shards::sim::{ENOSPC, IoKind, Matching, Simulation};
use tailwater_shards::{dir, sleep, wall_clock_ms};
use tailwater_storage::{Compaction, Durability, Log, LogConfig, ReadError, StorageConfig, verify};

use crate::corruption::{checkpoint, groups, large_wal};
use crate::harness::{DATA, small};
use crate::single_shard::{Started, append, rejected, solo, tp};

fn compacted() -> LogConfig {
    LogConfig {
        segment_bytes: 16 << 10,
        delete: false,
        compact: Some(Compaction {
            dirty_ratio_min: 0,
            ..Compaction::default()
        }),
        ..LogConfig::default()
    }
}

/// Builds a batch with one record of 1,000 bytes.
fn keyed(key: Option<&[u8]>, codec_is_wrong: bool) -> Bytes {
    let mut builder = BatchBuilder::new();
    builder.push(NewRecord {
        timestamp: wall_clock_ms(),
        key,
        value: Some(&[7; 1000]),
        headers: &[],
    });
    let mut batch = builder.build().to_vec();
    if codec_is_wrong {
        // Simulate a topic whose records are not validated: the header and CRC are valid, but the
        // records are not.
        let header = BatchHeader::parse(&batch).unwrap();
        let attributes = header.attributes.with_codec(Codec::Zstd);
        let timestamp = header.max_timestamp;
        tailwater_record::set_max_timestamp_and_attributes(&mut batch, timestamp, attributes);
    }
    batch.into()
}

async fn fill(started: &Started, log: &Log, batches: usize, key: impl Fn(usize) -> Option<u8>) {
    for number in 0..batches {
        started.storage.wait_for_capacity().await;
        let key = key(number).map(|key| [key]);
        let batch = keyed(key.as_ref().map(|key| &key[..]), false);
        let appended = append(log, batch, Durability::Durable).unwrap();
        log.wait_durable(appended.end_offset()).await.unwrap();
    }
}

/// Returns the base offsets of all batches.
async fn offsets(log: &Log) -> Vec<i64> {
    let mut at = log.log_start();
    let end = log.durable_offset().0;
    let mut found = Vec::new();
    while at < end {
        let read = log.read(at, end, 1 << 20, usize::MAX).await.unwrap();
        let bytes = read.slices.concat();
        found.extend(batches(&bytes).map(|batch| batch.unwrap().header.base_offset));
        at = read.next;
    }
    found
}

#[test]
fn keeps_unreadable_batches_and_keyless_records() {
    solo(&mut Simulation::new(1), &small(), |started| async move {
        let log = started.log_with(0, compacted());
        append(&log, keyed(Some(b"\x01"), true), Durability::Durable).unwrap();
        append(&log, keyed(None, false), Durability::Durable).unwrap();
        fill(&started, &log, 40, |_| Some(1)).await;
        sleep(Duration::from_secs(2)).await;
        let left = offsets(&log).await;
        assert_eq!(
            left[..2],
            [0, 1],
            "the unreadable batch and the keyless record must be kept"
        );
        assert!(
            left.len() < 20,
            "superseded records must be removed: {left:?}"
        );
    });
}

/// A producer can send a record that is too large for the cleaner to decompress but that consumers
/// can read. Its batch must be kept, and so must the tombstone that deletes it.
#[test]
fn keeps_tombstone_after_unreadable_batch() {
    // With this little memory, the cleaner cannot decompress records larger than 4 MiB.
    for (bytes, is_readable) in [(3 << 20, true), ((4 << 20) + 1, false)] {
        solo(&mut Simulation::new(1), &small(), move |started| {
            check_large_record_and_tombstone(started, bytes, is_readable)
        });
    }
}

async fn check_large_record_and_tombstone(started: Started, bytes: usize, is_readable: bool) {
    let mut config = compacted();
    config.compact = config.compact.map(|compact| Compaction {
        delete_retention_ms: 0,
        ..compact
    });
    let log = started.log_with(0, config);
    let mut large = BatchBuilder::new().compression(Compression::of(Codec::Zstd));
    large.push(NewRecord {
        timestamp: wall_clock_ms(),
        key: Some(b"\x09"),
        value: Some(&vec![0; bytes]),
        headers: &[],
    });
    append(&log, large.build(), Durability::Durable).unwrap();
    for key in [b"\x09", b"\x08"] {
        let mut tombstone = BatchBuilder::new();
        tombstone.push(NewRecord {
            timestamp: wall_clock_ms(),
            key: Some(key),
            value: None,
            headers: &[],
        });
        append(&log, tombstone.build(), Durability::Durable).unwrap();
    }
    for _ in 0..3 {
        fill(&started, &log, 40, |_| Some(1)).await;
        sleep(Duration::from_secs(2)).await;
    }
    let left = offsets(&log).await;
    if is_readable {
        assert!(
            left[0] > 2,
            "the record and both tombstones must be removed: {left:?}"
        );
    } else {
        assert_eq!(
            left[..3],
            [0, 1, 2],
            "tombstones after an unreadable batch must be kept"
        );
    }
    assert!(
        left.len() < 20,
        "superseded records must be removed: {left:?}"
    );
}

/// A reader that started before a compaction may have an end offset that is now inside a gap.
#[test]
fn read_ending_in_offset_gap_terminates() {
    solo(&mut Simulation::new(1), &small(), |started| async move {
        let log = started.log_with(0, compacted());
        fill(&started, &log, 60, |number| Some((number % 5) as u8)).await;
        sleep(Duration::from_secs(1)).await;
        let start = log.log_start();
        let end = log.durable_offset().0;
        let all = offsets(&log).await;
        assert!(all.len() < 40, "log must be compacted: {all:?}");
        for upto in start + 1..=end {
            let mut at = start;
            let mut found = Vec::new();
            while at < upto {
                let read = log.read(at, upto, 200, usize::MAX).await.unwrap();
                assert!(read.next > at, "stuck at {at} below {upto}");
                let bytes = read.slices.concat();
                found.extend(batches(&bytes).map(|batch| batch.unwrap().header.base_offset));
                at = read.next;
            }
            let below: Vec<i64> = all.iter().copied().filter(|base| *base < upto).collect();
            assert_eq!(found, below);
        }
    });
}

/// Creates an uncompacted log with a hundred records over three keys.
async fn dirty(started: &Started) -> Log {
    let config = LogConfig {
        compact: None,
        ..compacted()
    };
    let log = started.log_with(0, config);
    fill(started, &log, 100, |number| Some((number % 3) as u8)).await;
    log
}

#[test]
fn compaction_aborts_on_enospc_without_data_loss() {
    let mut sim = Simulation::new(2);
    let faults = sim.faults();
    solo(&mut sim, &small(), move |started| async move {
        let log = dirty(&started).await;
        faults.fail_all(Matching::kind(IoKind::Write).on(".1.log"), ENOSPC);
        log.configure(compacted());
        sleep(Duration::from_secs(3)).await;
        // Writes of the new segment file fail with an injected `ENOSPC`. Segments with no retained
        // records are still removed, because that needs no space. The next segment has the latest
        // record of each key so far, and stays unchanged.
        assert_eq!(offsets(&log).await, (75..100).collect::<Vec<_>>());
        faults.clear();
        sleep(Duration::from_secs(3)).await;
        let left = offsets(&log).await;
        assert!(
            left.len() < 25,
            "log must be compacted once space is available: {left:?}"
        );
    });
}

#[test]
fn skips_compaction_on_full_disk() {
    let mut sim = Simulation::new(2);
    let faults = sim.faults();
    solo(&mut sim, &small(), move |started| async move {
        let log = dirty(&started).await;
        let space = dir::free_bytes(Path::new(DATA)).await.unwrap();
        faults.disk_bytes((space.total_bytes - space.free_bytes) / 2);
        // The shard samples free space once a second.
        sleep(Duration::from_secs(2)).await;
        log.configure(compacted());
        sleep(Duration::from_secs(3)).await;
        assert_eq!(offsets(&log).await, (0..100).collect::<Vec<_>>());
        faults.disk_bytes(64 << 20);
        sleep(Duration::from_secs(3)).await;
        let left = offsets(&log).await;
        assert!(
            left.len() < 25,
            "log must be compacted once space is available: {left:?}"
        );
    });
}

/// Compaction does not copy a corrupt segment, and reading it fails with a corruption error.
#[test]
fn corrupt_segment_is_neither_compacted_nor_served() {
    let mut sim = Simulation::new(3);
    let faults = sim.faults();
    let directory = solo(&mut sim, &small(), move |started| async move {
        drop(dirty(&started).await);
        started.storage.shutdown().await;
        Path::new(DATA).join(tp(0).topic.to_string()).join("0")
    });
    let path = directory.join("00000000000000000075.log");
    faults.corrupt(&path, 500, 1).unwrap();
    solo(&mut sim, &small(), move |started| async move {
        let log = started.log_with(0, compacted());
        sleep(Duration::from_secs(3)).await;
        let names = dir::list(&directory).await.unwrap();
        let exists = |name: &str| names.iter().any(|entry| entry.name == name);
        assert!(exists("00000000000000000075.log"), "{names:?}");
        assert!(!exists("00000000000000000075.1.log"), "{names:?}");
        let end = log.durable_offset().0;
        let read = log.read(75, end, 1 << 20, usize::MAX).await;
        assert!(
            matches!(read, Err(ReadError::Corrupt(_))),
            "{:?}",
            read.map(|read| read.bytes)
        );
    });
}

/// Kafka's batch CRC does not cover the base offset, so a corrupt offset inside a compaction gap
/// looks plausible.
#[test]
fn corrupt_offset_inside_gap_is_neither_compacted_nor_served() {
    for compacts in [false, true] {
        let mut sim = Simulation::new(4);
        solo(&mut sim, &small(), move |started| async move {
            let log = started.log_with(0, compacted());
            // One record in four is retained.
            let key = |number: usize| if number % 4 == 3 { number as u8 } else { 255 };
            fill(&started, &log, 100, |number| Some(key(number))).await;
            sleep(Duration::from_secs(3)).await;
            started.storage.shutdown().await;
        });
        let directory = Path::new(DATA).join(tp(0).topic.to_string()).join("0");
        let (path, position, bit) = sim
            .run(async move { dir::list(&directory).await.unwrap() })
            .into_iter()
            .filter(|entry| entry.name.ends_with(".1.log"))
            .find_map(|entry| {
                let path = Path::new(DATA).join(tp(0).topic.to_string()).join("0");
                let path = path.join(&entry.name);
                let (position, bit) = gap(&sim.read_file(&path).unwrap())?;
                Some((path, position, bit))
            })
            .expect("a compacted segment with an offset gap exists");
        sim.faults().corrupt(&path, position + 7, bit).unwrap();
        let checked = sim.run(async { verify(Path::new(DATA), None).await });
        assert_eq!(checked.problems.len(), 1, "{:?}", checked.problems);
        assert_eq!(checked.problems[0].file, path);
        solo(&mut sim, &small(), move |started| async move {
            let log = started.log_with(0, compacted());
            if compacts {
                fill(&started, &log, 60, |number| Some((number % 5) as u8)).await;
                sleep(Duration::from_secs(3)).await;
            }
            let read = log
                .read(0, log.durable_offset().0, 1 << 20, usize::MAX)
                .await;
            assert!(matches!(read, Err(ReadError::Corrupt(_))));
        });
    }
}

/// Without the index's checksums, the segment's offsets cannot be validated.
#[test]
fn compacted_segment_without_index_is_not_recompacted() {
    let mut sim = Simulation::new(5);
    solo(&mut sim, &small(), move |started| async move {
        let log = started.log_with(0, compacted());
        fill(&started, &log, 100, |number| Some((number % 50) as u8)).await;
        sleep(Duration::from_secs(3)).await;
        started.storage.shutdown().await;
    });
    let directory = Path::new(DATA).join(tp(0).topic.to_string()).join("0");
    let listed = directory.clone();
    let names = sim.run(async move { dir::list(&listed).await.unwrap() });
    let mut names = names.into_iter().map(|entry| entry.name);
    let index = names.find(|name| name.ends_with(".1.index"));
    let index = index.expect("a compacted segment exists");
    sim.faults()
        .corrupt(&directory.join(&index), 100, 1)
        .unwrap();
    solo(&mut sim, &small(), move |started| async move {
        let log = started.log_with(0, compacted());
        fill(&started, &log, 60, |number| Some((number % 50) as u8)).await;
        sleep(Duration::from_secs(3)).await;
        let names = dir::list(&directory).await.unwrap();
        let exists = |name: String| names.iter().any(|entry| entry.name == name);
        assert!(exists(index.replace(".1.index", ".1.log")), "{names:?}");
        assert!(!exists(index.replace(".1.index", ".2.log")), "{names:?}");
    });
}

/// Finds a batch after an offset gap. Returns its position and a bit whose flip moves its offset
/// into the gap.
fn gap(segment: &[u8]) -> Option<(u64, u8)> {
    let mut position = 0;
    let mut next = None;
    for batch in batches(segment) {
        let header = batch.unwrap().header;
        let base = header.base_offset;
        let fits =
            |bit: &u8| next.is_some_and(|next| (next..base).contains(&(base ^ i64::from(*bit))));
        if let Some(bit) = (0..8).map(|bit| 1 << bit).find(fits) {
            return Some((position, bit));
        }
        position += header.total_bytes() as u64;
        next = Some(header.next_offset());
    }
    None
}

#[test]
fn dropping_log_during_compaction_leaves_no_files() {
    for seed in 0..20 {
        solo(
            &mut Simulation::new(seed),
            &small(),
            move |started| async move {
                let log = started.log_with(
                    0,
                    LogConfig {
                        compact: None,
                        ..compacted()
                    },
                );
                fill(&started, &log, 60, |number| Some((number % 5) as u8)).await;
                log.configure(compacted());
                // Drop the log during compaction, at a different point for each seed.
                sleep(Duration::from_micros(20_000 + seed * 700)).await;
                started.storage.drop_log(tp(0)).await;
                sleep(Duration::from_secs(1)).await;
                let directory = Path::new(DATA).join(tp(0).topic.to_string());
                assert!(
                    !dir::exists(&directory).await.unwrap(),
                    "the dropped log's files must be deleted"
                );
            },
        );
    }
}

const ORPHANS: [&str; 2] = ["00000000000000000000.7.log", "00000000000000000003.log"];

/// Creates a compacted log with the orphan files of an interrupted compaction. Returns its
/// directory.
fn with_orphans(sim: &mut Simulation) -> PathBuf {
    solo(sim, &small(), move |started| async move {
        let log = started.log_with(0, compacted());
        fill(&started, &log, 60, |number| Some((number % 5) as u8)).await;
        sleep(Duration::from_secs(1)).await;
        started.storage.shutdown().await;
        let directory = Path::new(DATA).join(tp(0).topic.to_string()).join("0");
        for name in ORPHANS {
            let options = tailwater_shards::OpenOptions::CREATE;
            let file = tailwater_shards::File::open(&directory.join(name), options).await;
            file.unwrap().close().await;
        }
        directory
    })
}

async fn orphans_in(directory: &Path) -> usize {
    let names = dir::list(directory).await.unwrap();
    let exists = |name: &&&str| names.iter().any(|entry| entry.name == **name);
    ORPHANS.iter().filter(exists).count()
}

#[test]
fn removes_orphans_after_compaction_is_disabled() {
    for at_the_start in [true, false] {
        let mut sim = Simulation::new(5);
        let directory = with_orphans(&mut sim);
        solo(&mut sim, &small(), move |started| async move {
            let plain = LogConfig {
                compact: None,
                ..compacted()
            };
            let log = if at_the_start {
                started.log_with(0, plain)
            } else {
                let log = started.log_with(0, compacted());
                log.configure(plain);
                log
            };
            assert_eq!(orphans_in(&directory).await, 2);
            let before = offsets(&log).await;
            sleep(Duration::from_secs(1)).await;
            assert_eq!(orphans_in(&directory).await, 0);
            assert_eq!(offsets(&log).await, before);
        });
    }
}

#[test]
fn next_compaction_removes_orphans() {
    let mut sim = Simulation::new(5);
    let directory = with_orphans(&mut sim);
    solo(&mut sim, &small(), move |started| async move {
        let log = started.log_with(0, compacted());
        fill(&started, &log, 60, |number| Some((number % 5) as u8)).await;
        sleep(Duration::from_secs(1)).await;
        let names = dir::list(&directory).await.unwrap();
        assert_eq!(orphans_in(&directory).await, 0);
        let bases = names.iter().filter(|entry| entry.name.ends_with(".log"));
        let mut bases: Vec<_> = bases.map(|entry| entry.name[..20].to_owned()).collect();
        let count = bases.len();
        bases.dedup();
        assert_eq!(
            bases.len(),
            count,
            "expected one file per segment: {names:?}"
        );
        assert!(offsets(&log).await.len() < 40);
    });
}

/// The previous checkpoint references files that compaction has deleted. Recovery must not fall
/// back to it, or the new files would be deleted as orphans.
#[test]
fn corrupt_checkpoint_after_compaction_fails_startup_and_keeps_files() {
    let config = StorageConfig {
        cleaner_interval_ms: 20,
        ..large_wal()
    };
    let mut sim = Simulation::new(6);
    let faults = sim.faults();
    solo(&mut sim, &config, move |started| async move {
        drop(dirty(&started).await);
        started.storage.shutdown().await;
    });
    let (left, directory) = solo(&mut sim, &config, move |started| async move {
        let log = started.log_with(
            0,
            LogConfig {
                compact: None,
                ..compacted()
            },
        );
        // Checkpoint the recovered state.
        assert!(started.storage.checkpoint_now().await.unwrap());
        log.configure(compacted());
        sleep(Duration::from_secs(1)).await;
        let left = offsets(&log).await;
        assert!(left.len() < 30, "{left:?}");
        let directory = Path::new(DATA).join(tp(0).topic.to_string()).join("0");
        (left, directory)
    });
    sim.run_until_idle();
    let path = checkpoint(2);
    let last = *groups(&mut sim, &path).last().unwrap();
    faults.corrupt(&path, last + 60, 1).unwrap();
    let listed = |sim: &mut Simulation| {
        let directory = directory.clone();
        let entries = sim.run(async move { dir::list(&directory).await.unwrap() });
        entries
            .into_iter()
            .map(|entry| entry.name)
            .collect::<Vec<_>>()
    };
    let before = listed(&mut sim);
    let error = rejected(&mut sim, &config, 1).to_string();
    assert!(error.contains("0000000002-00000.a"), "{error}");
    assert!(error.contains("segment 00000000000000000000 of"), "{error}");
    assert_eq!(listed(&mut sim), before);
    faults.corrupt(&path, last + 60, 1).unwrap();
    solo(&mut sim, &config, move |started| async move {
        let log = started.log_with(
            0,
            LogConfig {
                compact: None,
                ..compacted()
            },
        );
        assert_eq!(offsets(&log).await, left);
    });
}
