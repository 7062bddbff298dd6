//! A model of every appended record, and checks that compare a compacted log with it.
//!
//! Every record read must be in the model at the same offset and in the same batch. The latest
//! durable record of each key must be present, unless it is an expired tombstone.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use tailwater_record::{Limits, RecordStream, Workspace, batches, crc_is_valid};
use tailwater_shards::wall_clock_ms;
use tailwater_storage::Log;

use crate::harness::below;

pub const DELETE_RETENTION_MS: i64 = 400;

/// A batch as it was appended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    pub last: i64,
    pub epoch: i32,
    pub producer: i64,
    pub sequence: i32,
    pub durable: bool,
}

/// A record as it was appended: key, value, timestamp.
pub type Record = (Vec<u8>, Option<Vec<u8>>, i64);

#[derive(Default)]
pub struct Partition {
    pub batches: BTreeMap<i64, Batch>,
    pub records: BTreeMap<i64, Record>,
    pub log_start_requested: i64,
    pub log_start_durable: i64,
    pub sequences: BTreeMap<i64, i32>,
}

#[derive(Default)]
pub struct Model {
    pub partitions: BTreeMap<i32, Partition>,
    pub generation: u64,
    /// Number of records that compaction removed.
    pub compacted: u64,
    pub tombstones_removed: u64,
    pub emptied: u64,
}

/// The batches and records read from a log.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Held {
    pub batches: Vec<(i64, i64)>,
    pub records: Vec<(i64, i64)>,
}

/// Checks that recovery found all durable data, and removes lost non-durable data from the model.
pub async fn check_start(model: &Rc<RefCell<Model>>, log: &Log) {
    {
        let mut model = model.borrow_mut();
        let known = model
            .partitions
            .entry(log.topic_partition().partition)
            .or_default();
        let end = log.log_end_offset().0;
        assert_eq!(
            log.durable_offset().0,
            end,
            "recovered data must be durable"
        );
        let lost = known.batches.split_off(&end);
        assert!(lost.values().all(|batch| !batch.durable), "{lost:?}");
        known.records.split_off(&end);
        known
            .batches
            .values_mut()
            .for_each(|batch| batch.durable = true);
        assert!(log.log_start() >= known.log_start_durable);
        assert!(log.log_start() <= known.log_start_requested);
        known.log_start_requested = log.log_start();
        known.log_start_durable = log.log_start();
        // Sequence continuity is irrelevant here; only the retention of each producer's batches is
        // checked.
        let batches = known.batches.values();
        let sequences = batches.map(|batch| (batch.producer, batch.sequence + 1_000));
        known.sequences = sequences.collect();
    }
    check(model, log).await;
}

/// Compares each batch in `bytes` with the model.
fn compare(model: &RefCell<Model>, log: &Log, bytes: &Bytes, from: i64, held: &mut Held) {
    let model = model.borrow();
    let known = &model.partitions[&log.topic_partition().partition];
    let mut next = from;
    for batch in batches(bytes) {
        let batch = batch.unwrap();
        let header = batch.header;
        let body = &bytes[batch.range];
        assert!(crc_is_valid(body));
        assert!(
            header.last_offset() >= next,
            "batches must stay in offset order"
        );
        let was = &known.batches[&header.base_offset];
        assert_eq!(
            (header.last_offset(), header.partition_leader_epoch),
            (was.last, was.epoch)
        );
        assert_eq!(
            (header.producer_id, header.base_sequence),
            (was.producer, was.sequence)
        );
        let mut workspace = Workspace::new();
        let mut records =
            RecordStream::new(body, &header, &Limits::default(), &mut workspace).unwrap();
        while let Some(record) = records.next().unwrap() {
            let offset = header.base_offset + i64::from(record.offset_delta);
            let timestamp = header.base_timestamp + record.timestamp_delta;
            let (key, value, at) = &known.records[&offset];
            assert_eq!(record.key, Some(key.as_slice()), "at {offset}");
            assert_eq!(record.value, value.as_deref(), "at {offset}");
            assert_eq!(timestamp, *at, "at {offset}");
            assert!(timestamp <= header.max_timestamp);
            if offset >= from {
                held.records.push((offset, timestamp));
            }
        }
        next = header.next_offset();
        held.batches
            .push((header.base_offset, header.last_offset()));
    }
}

/// Checks that a read at `at` returns the data that follows that offset.
pub async fn read_some(model: &Rc<RefCell<Model>>, log: &Log, at: i64) {
    let end = log.durable_offset().0;
    // The log start offset may advance past `at` during the read.
    let Ok(read) = log.read(at, end, 20_000, usize::MAX).await else {
        assert!(at < log.log_start(), "a read at {at} fails");
        return;
    };
    assert!(read.bytes > 0 || at >= end, "nothing at {at} below {end}");
    let bytes: Bytes = read.slices.concat().into();
    compare(model, log, &bytes, at, &mut Held::default());
}

async fn read_all(model: &Rc<RefCell<Model>>, log: &Log) -> Option<(Held, i64)> {
    let mut at = log.log_start();
    let end = log.durable_offset().0;
    let mut held = Held::default();
    while at < end {
        let read = match log.read(at, end, 30_000, usize::MAX).await {
            Ok(read) => read,
            Err(error) => {
                assert!(at < log.log_start(), "a read at {at} fails: {error}");
                return None;
            }
        };
        assert!(read.bytes > 0, "nothing at {at} below {end}");
        let bytes: Bytes = read.slices.concat().into();
        compare(model, log, &bytes, at, &mut held);
        assert!(read.next > at);
        at = read.next;
    }
    Some((held, end))
}

/// Checks that the log has the latest durable record of each key and the last batch of each
/// producer.
pub async fn check(model: &Rc<RefCell<Model>>, log: &Log) {
    let start_before = log.log_start();
    let Some((held, end)) = read_all(model, log).await else {
        return;
    };
    if start_before != log.log_start() {
        return;
    }
    check_retained(model, log, &held, start_before, end);
    check_times(log, &held, end).await;
}

fn check_retained(model: &RefCell<Model>, log: &Log, held: &Held, start_before: i64, end: i64) {
    let now_ms = wall_clock_ms();
    let found: BTreeMap<i64, i64> = held.records.iter().copied().collect();
    let mut removed_tombstones = 0;
    let mut model_ref = model.borrow_mut();
    let known = &model_ref.partitions[&log.topic_partition().partition];
    let mut newest = BTreeMap::new();
    for (offset, (key, ..)) in known.records.range(..end) {
        newest.insert(key, *offset);
    }
    // Records that became durable during the read may have superseded the latest record of a key.
    let later = known.records.range(end..log.durable_offset().0);
    let later: BTreeSet<_> = later.map(|(_, (key, ..))| key).collect();
    for (key, offset) in newest.into_iter().filter(|(_, at)| *at >= start_before) {
        if found.contains_key(&offset) || later.contains(key) {
            continue;
        }
        let (_, value, appended_ms) = &known.records[&offset];
        let key = String::from_utf8_lossy(key);
        assert!(
            value.is_none(),
            "{key}: the newest record at {offset} was removed"
        );
        assert!(
            now_ms >= appended_ms + DELETE_RETENTION_MS,
            "{key}: the tombstone at {offset} was removed after {} ms",
            now_ms - appended_ms
        );
        removed_tombstones += 1;
    }
    let mut last = BTreeMap::new();
    for (base, batch) in known.batches.range(..end) {
        last.insert(batch.producer, (*base, batch.last));
    }
    // A producer's new batch supersedes its previous one as soon as it is appended. If a crash
    // loses the new batch, it also undoes the compaction that removed the previous one, because no
    // checkpoint is written before the new batch is durable. The check after the next recovery
    // verifies this.
    let later: BTreeSet<_> = known
        .batches
        .range(end..)
        .map(|(_, batch)| batch.producer)
        .collect();
    for (producer, batch) in last
        .into_iter()
        .filter(|(producer, (_, last))| *last >= start_before && !later.contains(producer))
    {
        assert!(
            held.batches.contains(&batch),
            "{producer}: its last batch {batch:?} was removed"
        );
    }
    let all = known.records.range(start_before..end).count();
    let compacted = (all - found.len()) as u64;
    let with_records = |(base, last): &&(i64, i64)| found.range(*base..=*last).next().is_some();
    let emptied = held.batches.len() - held.batches.iter().filter(with_records).count();
    model_ref.compacted = compacted;
    model_ref.tombstones_removed += removed_tombstones;
    model_ref.emptied += emptied as u64;
}

/// Checks that timestamp lookups return the first matching record that compaction retained.
async fn check_times(log: &Log, held: &Held, end: i64) {
    let times = held.records.iter().map(|(_, timestamp)| *timestamp);
    let Some(newest) = times.clone().max() else {
        return;
    };
    let wanted = times.min().unwrap() + below(3000) as i64;
    let expected = held.records.iter().find(|(_, at)| *at >= wanted).copied();
    let by_time = log.offset_for_timestamp(wanted, end).await;
    let greatest = log.max_timestamp(end).await;
    // Skip the comparison if compaction or deletion changed the log in the meantime.
    let probe = Rc::new(RefCell::new(Vec::new()));
    let still = still_present(log, end, &probe).await;
    if !still || *probe.borrow() != held.records {
        return;
    }
    let by_time = by_time.unwrap().map(|hit| (hit.offset, hit.timestamp));
    assert_eq!(by_time, expected, "at or after {wanted}");
    let first = held.records.iter().find(|(_, at)| *at == newest).copied();
    let greatest = greatest.unwrap().map(|hit| (hit.offset, hit.timestamp));
    assert_eq!(greatest, first, "the greatest timestamp");
}

async fn still_present(log: &Log, end: i64, found: &RefCell<Vec<(i64, i64)>>) -> bool {
    let from = log.log_start();
    let mut at = log.log_start();
    while at < end {
        let Ok(read) = log.read(at, end, 30_000, usize::MAX).await else {
            return false;
        };
        let bytes = read.slices.concat();
        for batch in batches(&bytes) {
            let batch = batch.unwrap();
            let header = batch.header;
            let body = &bytes[batch.range];
            let mut workspace = Workspace::new();
            let mut records =
                RecordStream::new(body, &header, &Limits::default(), &mut workspace).unwrap();
            while let Some(record) = records.next().unwrap() {
                let offset = header.base_offset + i64::from(record.offset_delta);
                let timestamp = header.base_timestamp + record.timestamp_delta;
                if offset >= from {
                    found.borrow_mut().push((offset, timestamp));
                }
            }
        }
        at = read.next;
    }
    true
}
