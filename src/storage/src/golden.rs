//! Tests that pin the bytes of the file formats. From 0.1.0 on, existing data directories must stay
//! readable, so a format change needs a feature level (see `file_header.rs`) and a new line in
//! `golden.txt`, not an edit of an existing line.

use std::fmt::Write as _;

use bytes::Bytes;
use tailwater_record::EndTxnMarker;
use uuid::Uuid;

use crate::checkpoint::format::{CheckpointHeader, CheckpointRecord, Seal};
use crate::error::Corrupt;
use crate::ids::{Generation, Timeline, TopicPartition};
use crate::log::{
    Aborted, AbortedTransaction, BatchSummary, EpochStart, LogCheckpoint, RecoveredProducers,
    SegmentMetadata,
};
use crate::wal::file::WalFileHeader;
use crate::wal::format::{
    DecodedHeader, ENTRY_HEADER_BYTES, EntryHeader, EntryKind, WAL_BATCH_HEADER_BYTES,
    WalBatchHeader,
};

/// Each line has a name and the bytes in hexadecimal. `[n]` stands for `n` zero bytes.
const GOLDEN: &str = include_str!("golden.txt");

/// Asserts that `bytes` equal the line of `golden.txt` with this name.
#[track_caller]
pub(crate) fn assert_golden(name: &str, bytes: &[u8]) {
    let mut actual = format!("{name} ");
    for run in bytes.chunk_by(|a, b| *a == 0 && *b == 0) {
        match run.len() {
            4.. => write!(actual, "[{}]", run.len()),
            _ => run.iter().try_for_each(|byte| write!(actual, "{byte:02x}")),
        }
        .expect("writing to a String does not fail");
    }

    let expected = GOLDEN
        .lines()
        .find(|line| line.split(' ').next() == Some(name));
    assert_eq!(Some(&*actual), expected);
}

#[test]
fn wal_file_header_format_is_stable() {
    let header = WalFileHeader {
        shard: 1,
        seq: 2,
        start_lsn: 4096,
        bytes: 8192,
    };
    assert_golden(
        "wal-file-header",
        &header.encode(Uuid::from_u128(7), Generation(3)),
    );
}

#[test]
fn wal_batch_header_format_is_stable() {
    let header = WalBatchHeader {
        generation: Generation(1),
        shard: 2,
        lsn: 3,
        prev_lsn: 4,
        prev_crc: 5,
        length: 4096,
        durable_lsn: 6,
        confirmed_lsn: 9,
        entries: 7,
        checkpoint: 8,
    };
    let mut bytes = [0; WAL_BATCH_HEADER_BYTES];
    let crc = header.encode_into(&mut bytes);
    assert_golden("wal-batch-header", &bytes);
    assert_eq!(
        WalBatchHeader::decode(&bytes),
        Some(DecodedHeader { header, crc })
    );
}

#[test]
fn wal_entry_header_format_is_stable() {
    let header = EntryHeader {
        kind: EntryKind::Relocated,
        tp: TopicPartition::new(Uuid::from_u128(1), 2),
        timeline: Timeline(3),
        base: 4,
        end: 5,
        segment_base: 6,
        position: 7,
        max_timestamp: 8,
        appended_ms: 9,
        body_offset: 10,
        body_len: 11,
        body_crc: 12,
    };
    let mut bytes = [0; ENTRY_HEADER_BYTES];
    header.encode_into(&mut bytes);
    assert_golden("wal-entry-header", &bytes);
    assert_eq!(EntryHeader::decode(&bytes), Some(header));
}

/// Returns a log's checkpoint entry with every optional section.
fn full_log_checkpoint() -> LogCheckpoint {
    let segment = SegmentMetadata {
        base: 1,
        durable_len: 300,
        len: 300,
        max_timestamp: -1,
        created_ms: 2,
        modified_ms: Some(3),
        closed: true,
        version: 4,
        timeline: Timeline(5),
        stable_end: 6,
    };
    let batch = BatchSummary {
        base_offset: 7,
        last_offset: 8,
        producer_id: 9,
        producer_epoch: -2,
        base_sequence: 10,
        last_sequence: 11,
        max_timestamp: 12,
        is_transactional: true,
        marker: Some(EndTxnMarker {
            commits: true,
            coordinator_epoch: 13,
        }),
    };
    LogCheckpoint {
        tp: TopicPartition::new(Uuid::from_u128(14), 15),
        dropped: false,
        log_start: 16,
        remote: None,
        tail_offset: 40,
        end: 50,
        high_watermark: 0,
        earlier_timelines: Vec::new(),
        segments: vec![segment],
        epochs: vec![EpochStart::new(17, 18)],
        producers: RecoveredProducers {
            snapshot: Some((19, Bytes::from_static(b"producers"))),
            batches: vec![batch],
        },
        aborted: Aborted {
            listed: vec![AbortedTransaction {
                producer_id: 20,
                first_offset: 21,
                last_offset: 22,
            }],
            filed: [(23, 24)].into(),
        },
        corruption: Some(Corrupt {
            file: "file".into(),
            position: 25,
            what: "what".into(),
        }),
        cleaned_upto: 26,
        has_gaps: true,
        gaps_upto: 27,
        timeline: Timeline(28),
    }
}

#[test]
fn checkpoint_format_is_stable() {
    let dropped =
        LogCheckpoint::dropped(TopicPartition::new(Uuid::from_u128(1), 2), Timeline::FIRST);
    let record = CheckpointRecord {
        replay_lsn: 4096,
        durable_lsn: 8192,
        retired_below: Generation(3),
        seals: vec![Seal {
            generation: Generation(4),
            shard: 5,
            end_lsn: 12_288,
            cancelled: vec![8384],
        }],
        metadata: Some((6, Bytes::from_static(b"metadata"))),
        partitions: vec![dropped, full_log_checkpoint()],
        ..CheckpointRecord::default()
    };
    let slices = futures_util::FutureExt::now_or_never(record.encode(7, 8));
    let mut bytes = slices.expect("a small record takes one step").concat();
    bytes.resize(crate::config::blocks(bytes.len()), 0);
    assert_golden("checkpoint", &bytes);
    let header = CheckpointHeader::decode(&bytes).expect("header is valid");
    assert_eq!(CheckpointRecord::decode(&header, &bytes), Some(record));
}
