//! Checks that compare the recovered state with the model.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use tailwater_record::batches;
use tailwater_storage::{Log, LogObserver, MetadataReplay, ReadError, TopicPartition};

use crate::harness::{Known, Model, Partition};

/// Checks the recovered metadata and returns its entry count. The count is final only once this
/// recovery completes: after an interrupted one, a write still in flight may add entries.
pub fn check_metadata(found: &MetadataReplay, model: &Model) -> usize {
    let mut all: Vec<Bytes> = Vec::new();
    if let Some(snapshot) = &found.snapshot {
        all.extend(snapshot.chunks(8).map(Bytes::copy_from_slice));
    }
    all.extend(found.entries.iter().cloned());
    assert!(
        all.len() >= model.metadata_durable,
        "acknowledged metadata was lost"
    );
    assert_eq!(
        all,
        model.metadata[..all.len()],
        "metadata must be recovered in order and exactly once"
    );
    all.len()
}

/// Checks that after corruption a log is either complete or offline, so that no data is silently
/// lost and no wrong data is served.
pub async fn check_after_corruption(log: &Log, model: &Rc<RefCell<Model>>) {
    let tp = log.topic_partition();
    // Use small reads, so that each one starts with an index lookup.
    let read = try_read_all(log, 5_000).await;
    let mut model = model.borrow_mut();
    let costs_nothing = model.corruption_is_recoverable;
    let partition = model.partitions.entry(tp).or_default();
    let known = |batch: &Known| (batch.base, batch.last, batch.crc, batch.epoch);
    let kept = partition
        .batches
        .iter()
        .filter(|batch| batch.last >= log.log_start());
    let expected: Vec<_> = kept.map(known).collect();
    match read {
        Err(error) => {
            assert!(
                !costs_nothing,
                "{tp}: a corrupt index should have been rebuilt: {error}"
            );
            assert!(log.health().is_err(), "{tp} is still online after {error}");
        }
        Ok(read) => {
            assert!(expected.starts_with(&read), "{tp}: wrong data was served");
            // An offline log whose start offset equals its end offset has nothing to read.
            let rejected = log.health().is_err();
            assert!(
                (rejected && read.is_empty()) || read.len() == expected.len(),
                "{tp}: records were lost without an error"
            );
        }
    }
}

/// Reads a whole log, compares it with the model, and removes legitimately lost batches from the
/// model.
pub async fn check_log(log: &Log, model: &Rc<RefCell<Model>>) {
    let tp = log.topic_partition();
    let read = read_all(log).await;
    let mut model = model.borrow_mut();
    let power_was_cut = model.power_was_cut;
    let cached = model.topics[&tp.topic].1;
    let partition = model.partitions.entry(tp).or_default();
    let end = log.log_end_offset().0;
    assert_eq!(
        log.durable_offset().0,
        end,
        "recovered data must be durable"
    );
    for lost in partition.batches.iter().filter(|batch| batch.last >= end) {
        assert!(
            !lost.durable,
            "{tp}: a durable batch was lost: {lost:?}, end {end}"
        );
        assert!(
            power_was_cut || !lost.written,
            "{tp}: a written batch was lost: {lost:?}"
        );
        let _ = cached;
    }
    partition.batches.retain(|batch| batch.last < end);
    partition.batches.iter_mut().for_each(|batch| {
        batch.written = true;
        batch.durable = true;
    });
    assert!(
        log.log_start() >= partition.log_start_durable,
        "{tp}: a durable log start offset was lost"
    );
    assert!(log.log_start() <= partition.log_start_requested);
    partition.log_start_requested = log.log_start();
    partition.log_start_durable = log.log_start();
    let expected: Vec<_> = partition
        .batches
        .iter()
        .filter(|batch| batch.last >= log.log_start())
        .map(|batch| (batch.base, batch.last, batch.crc, batch.epoch))
        .collect();
    assert_eq!(read, expected, "{tp}");
    for (_, last, _, epoch) in &read {
        assert_eq!(
            log.epoch_at(*last),
            Some(*epoch),
            "{tp}: wrong leader epoch history"
        );
    }
    assert_eq!(
        end,
        partition.batches.last().map_or(0, |batch| batch.last + 1),
        "{tp}"
    );
    partition.sequence = check_producers(log, partition);
    drop(model);
}

/// Checks that the recovered producer state matches the end of the log. Returns the next sequence
/// number.
fn check_producers(log: &Log, partition: &Partition) -> i32 {
    let found = log.recovered_producers();
    let mut last = found
        .snapshot
        .as_ref()
        .map(|(_, bytes)| i32::from_le_bytes(bytes.as_ref().try_into().unwrap()))
        .filter(|last| *last >= 0);
    if let Some((upto, _)) = found.snapshot {
        assert!(
            upto <= log.log_end_offset().0,
            "producer snapshot is ahead of the log"
        );
    }
    for batch in &found.batches {
        last = Some(batch.last_sequence);
    }
    let expected = partition.batches.last().map(|batch| batch.sequence);
    assert_eq!(last, expected, "{}: {found:?}", log.topic_partition());
    expected.map_or(0, |sequence| sequence + 1)
}

/// Log observer whose producer snapshot is the model's last sequence number.
struct LastSequence(Rc<RefCell<Model>>, TopicPartition);

impl LogObserver for LastSequence {
    fn moved(&self) {}

    fn producer_snapshot(&self) -> Bytes {
        let model = self.0.borrow();
        let last = model.partitions.get(&self.1).map_or(-1, |p| p.sequence - 1);
        Bytes::copy_from_slice(&last.to_le_bytes())
    }

    fn last_batches(&self) -> Option<tailwater_storage::LastBatches> {
        None
    }

    fn stable_end(&self) -> i64 {
        i64::MAX
    }
}

pub fn set_producers(model: &Rc<RefCell<Model>>, log: &Log) {
    let observer = LastSequence(Rc::clone(model), log.topic_partition());
    log.set_observer(Rc::new(observer));
}

pub async fn read_all(log: &Log) -> Vec<(i64, i64, u32, i32)> {
    try_read_all(log, 50_000).await.unwrap()
}

/// Returns the base offset, last offset, CRC and leader epoch of every batch.
async fn try_read_all(log: &Log, bytes_max: usize) -> Result<Vec<(i64, i64, u32, i32)>, ReadError> {
    let mut at = log.log_start();
    let end = log.log_end_offset().0;
    let mut found = Vec::new();
    while at < end {
        let read = log.read(at, end, bytes_max, usize::MAX).await?;
        assert!(
            read.bytes > 0,
            "{}: nothing at {at} below {end}",
            log.topic_partition()
        );
        let bytes = read.slices.concat();
        assert_eq!(bytes.len(), read.bytes);
        for batch in batches(&bytes) {
            let batch = batch.unwrap();
            assert!(tailwater_record::crc_is_valid(&bytes[batch.range]));
            let header = batch.header;
            found.push((
                header.base_offset,
                header.last_offset(),
                header.crc,
                header.partition_leader_epoch,
            ));
            at = header.next_offset();
        }
    }
    Ok(found)
}
