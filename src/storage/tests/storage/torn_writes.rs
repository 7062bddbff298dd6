//! Recovery names the records that it drops with a damaged last write, and prefers a staged copy.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use tailwater_shards::sim::{EIO, IoKind, Matching, Simulation};
use tailwater_shards::sleep;
use tailwater_storage::{Durability, RecoveryReport, StorageConfig, TornWrites};

use crate::checks::read_all;
use crate::cluster_node::node;
use crate::corruption::{large_wal, wal};
use crate::harness::small;
use crate::single_shard::{Started, TOPIC, append, fill, one, solo, tp, until_files_are_ready};

/// The position in the WAL file of the last batch that [`write`] makes, after the file header and
/// two batches of one block each.
const LAST_BATCH: u64 = 3 * 4096;

// The parts of that batch, which has two entries.
const BATCH_HEADER: Range<u64> = 0..96;
const FIRST_ENTRY_HEADER: Range<u64> = 96..192;
const SECOND_ENTRY_HEADER: Range<u64> = 192..288;
const BODIES: Range<u64> = 288..700;
const PADDING: Range<u64> = 1500..4096;

const ONE_BIT: u8 = 0x10;
const EIGHT_BITS: u8 = 0xff;

/// Writes one record each to partitions 0 and 1. The last WAL batch then adds two records to
/// partition 0, and the first record of partition 2.
async fn write(started: Started, durability: Durability) {
    until_files_are_ready().await;
    fill(&started, &started.log(0), 1, 100).await;
    fill(&started, &started.log(1), 1, 100).await;

    let logs = [started.log(0), started.log(0), started.log(2)];
    let mut ends = Vec::new();
    for log in &logs {
        ends.push(append(log, one(100, 0), durability).unwrap().end_offset());
    }
    for (log, end) in logs.iter().zip(ends) {
        // A batch is staged only for a producer that does not wait for the fsync.
        if durability == Durability::EarlyAck {
            log.wait_written(end).await.unwrap();
        }
        log.wait_durable(end).await.unwrap();
    }
}

/// Writes, kills the process, and damages a byte of the last batch. Returns the next startup's
/// report, and the number of records that it has.
fn recover_damaged(
    config: &StorageConfig,
    durability: Durability,
    byte: u64,
    mask: u8,
) -> (RecoveryReport, usize) {
    let mut sim = Simulation::new(5);
    solo(&mut sim, config, move |started| write(started, durability));
    sim.run_until_idle();
    let position = LAST_BATCH + byte;
    sim.faults().corrupt(&wal(1, 1), position, mask).unwrap();

    solo(&mut sim, config, |started| async move {
        let mut records = 0;
        for partition in 0..3 {
            records += read_all(&started.log(partition)).await.len();
        }
        assert!(started.report.corruption.is_empty(), "{:?}", started.report);
        (started.report, records)
    })
}

/// Returns a few bytes of a part, including its first and its last.
fn samples(part: Range<u64>) -> impl Iterator<Item = u64> {
    let last = part.end - 1;
    let step = usize::try_from((part.end - part.start) / 4).unwrap();
    part.step_by(step).chain([last])
}

fn whole_last_batch() -> TornWrites {
    TornWrites {
        records: BTreeMap::from([(tp(0), 1..3), (tp(2), 0..1)]),
        ..TornWrites::default()
    }
}

#[test]
fn damaged_last_write_is_reported_with_its_offsets() {
    let cases = [
        (BATCH_HEADER, ONE_BIT),
        (BATCH_HEADER, EIGHT_BITS),
        (FIRST_ENTRY_HEADER, ONE_BIT),
        (SECOND_ENTRY_HEADER, ONE_BIT),
        (BODIES, ONE_BIT),
    ];
    for (part, mask) in cases {
        for byte in samples(part) {
            let (report, records) = recover_damaged(&large_wal(), Durability::Durable, byte, mask);
            assert_eq!(report.torn_writes, whole_last_batch(), "byte {byte}");
            assert_eq!((report.torn_tails, records), (1, 2), "byte {byte}");
        }
    }
}

#[test]
fn unreadable_entry_header_is_reported_with_the_log_ends() {
    let byte = FIRST_ENTRY_HEADER.start + 30;
    let (report, _) = recover_damaged(&large_wal(), Durability::Durable, byte, EIGHT_BITS);
    assert_eq!(
        report.torn_writes.describe(|_| Some("orders".to_owned())),
        "orders-2 offsets 0 to 0; unreadable entries, which may belong to any partition: \
         orders-1 from offset 1, orders-0 from offset 1"
    );
}

#[test]
fn damaged_padding_loses_nothing() {
    for byte in samples(PADDING) {
        let (report, records) = recover_damaged(&large_wal(), Durability::Durable, byte, ONE_BIT);
        assert!(report.torn_writes.is_empty(), "byte {byte}: {report:?}");
        assert_eq!((report.torn_tails, records), (0, 5), "byte {byte}");
    }
}

#[test]
fn staged_copy_replaces_damaged_last_write() {
    let config = StorageConfig {
        staging_dir: Some("/memory".into()),
        ..large_wal()
    };
    let parts = [
        BATCH_HEADER,
        FIRST_ENTRY_HEADER,
        SECOND_ENTRY_HEADER,
        BODIES,
        PADDING,
    ];
    for byte in parts.into_iter().flat_map(samples) {
        let (report, records) = recover_damaged(&config, Durability::EarlyAck, byte, EIGHT_BITS);
        assert!(report.torn_writes.is_empty(), "byte {byte}: {report:?}");
        assert_eq!(report.staging_replayed_bytes, 4096, "byte {byte}");
        assert_eq!(records, 5, "byte {byte}");
    }
}

#[test]
fn cluster_node_reports_damaged_last_write_once() {
    let mut sim = Simulation::new(5);
    let config = large_wal();
    node(&mut sim, &config, |started| {
        write(started, Durability::Durable)
    });
    sim.run_until_idle();
    let position = LAST_BATCH + BODIES.start;
    sim.faults().corrupt(&wal(1, 1), position, ONE_BIT).unwrap();

    for expected in [whole_last_batch(), TornWrites::default()] {
        let has_finished = node(&mut sim, &config, move |started| {
            assert_eq!(started.report.torn_writes, expected);
            async {}
        });
        assert!(has_finished);
    }
}

#[test]
fn intact_batches_after_a_damaged_one_are_reported_too() {
    // The second batch is built while the first is in flight, and so does not prove it durable.
    let mut sim = Simulation::new(5);
    let slow = Duration::from_millis(20);
    for kind in [IoKind::Write, IoKind::Sync] {
        sim.faults()
            .slow(Matching::kind(kind).on(".wal"), 1000, slow);
    }
    solo(&mut sim, &large_wal(), move |started| async move {
        sleep(100 * slow).await;
        append(&started.log(0), one(100, 0), Durability::Durable).unwrap();
        sleep(slow / 2).await;
        fill(&started, &started.log(1), 1, 40_000).await;
    });
    sim.run_until_idle();
    sim.faults()
        .corrupt(&wal(1, 1), 4096 + 250, ONE_BIT)
        .unwrap();

    let report = solo(&mut sim, &large_wal(), |started| async { started.report });
    let expected = TornWrites {
        records: BTreeMap::from([(tp(0), 0..1), (tp(1), 0..1)]),
        ..TornWrites::default()
    };
    assert_eq!(report.torn_writes, expected, "{report:?}");
}

#[test]
fn torn_large_append_is_reported_with_its_offsets() {
    let mut sim = Simulation::new(4);
    solo(&mut sim, &small(), |started| async move {
        fill(&started, &started.log(0), 1, 100).await;
        fill(&started, &started.log(0), 1, 20_000).await;
    });
    let segment_reads = Matching::kind(IoKind::Read).on(".log");
    sim.faults().fail_all(segment_reads, EIO);

    let report = solo(&mut sim, &small(), |started| async { started.report });
    let described = report.torn_writes.describe(|_| None);
    assert_eq!(described, format!("{TOPIC}-0 offsets 1 to 1"));
}

#[test]
fn old_data_in_a_reused_file_is_no_torn_write() {
    for batches in 400..408 {
        let mut sim = Simulation::new(batches as u64);
        solo(&mut sim, &small(), move |started| async move {
            for number in 0..batches {
                fill(&started, &started.log(0), 1, 100 + number % 3 * 2500).await;
            }
            sleep(Duration::from_secs(1)).await;
        });
        sim.run_until_idle();

        let report = solo(&mut sim, &small(), |started| async { started.report });
        assert!(report.torn_writes.is_empty(), "{report:?}");
        assert_eq!(report.torn_tails, 0);
    }
}

#[test]
fn description_is_bounded() {
    let torn_writes = TornWrites {
        records: (0..10_000).map(|index| (tp(index), 5..7)).collect(),
        metadata_changes: 2,
        has_unknown_contents: true,
        log_ends: (0..10_000).map(|index| (tp(index), 5)).collect(),
    };
    let described = torn_writes.describe(|_| Some("t".to_owned()));
    assert!(described.starts_with("t-0 offsets 5 to 6, t-1 offsets 5 to 6, "));
    assert!(described.contains("t-99 offsets 5 to 6, and 9900 more; 2 metadata changes; "));
    assert!(described.ends_with("t-99 from offset 5, and 9900 more"));
}
