//! A model of a partition in the source cluster and of the records that consumers can read from it.

use bytes::Bytes;
use tailwater_record::{
    BatchBuilder, BatchHeader, EndTxnMarker, NewRecord, set_base_offset, set_leader_epoch,
};
use tailwater_shards::{random_u64, wall_clock_ms};

pub fn below(bound: usize) -> usize {
    (random_u64() % bound as u64) as usize
}

#[derive(Clone, Default)]
pub struct Partition {
    pub leader: i32,
    pub start: i64,
    pub end: i64,
    /// All batches, including those below the log start offset.
    pub batches: Vec<(BatchHeader, Bytes)>,
    /// The start offset of each leader epoch, where epoch = index + 1. `None` for an epoch that was
    /// truncated away.
    began: Vec<Option<i64>>,
    /// The highest fetch offset since the last truncation.
    pub asked: i64,
}

impl Partition {
    pub fn epoch(&self) -> i32 {
        self.began.len() as i32
    }

    pub fn push(&mut self, batch: &[u8]) {
        let mut batch = batch.to_vec();
        set_base_offset(&mut batch, self.end);
        set_leader_epoch(&mut batch, self.epoch());
        let header = BatchHeader::parse(&batch).unwrap();
        self.end = header.next_offset();
        self.batches.push((header, batch.into()));
    }

    /// Appends a batch of `records` records of about `bytes` bytes each. It is transactional if
    /// `producer` is set.
    pub fn produce(&mut self, records: usize, bytes: usize, producer: Option<i64>) {
        let mut batch = BatchBuilder::new();
        if let Some(id) = producer {
            batch = batch.producer(id, 0, self.end as i32).transactional(true);
        }
        let value = random_u64().to_le_bytes().repeat(bytes / 8 + 1);
        for _ in 0..records {
            batch.push(NewRecord {
                timestamp: wall_clock_ms(),
                key: None,
                value: Some(&value),
                headers: &[],
            });
        }
        self.push(&batch.build());
    }

    pub fn end_transaction(&mut self, producer: i64, commits: bool) {
        self.push(
            &EndTxnMarker {
                commits,
                coordinator_epoch: 1,
            }
            .batch(producer, 0, wall_clock_ms()),
        );
    }

    /// Elects a leader that lacks the last `lost` batches.
    pub fn elect(&mut self, lost: usize) {
        if lost > 0 {
            let kept = self
                .batches
                .partition_point(|(header, _)| header.base_offset < self.start);
            self.batches
                .truncate(self.batches.len().saturating_sub(lost).max(kept));
            self.end = self
                .batches
                .last()
                .map_or(0, |(header, _)| header.next_offset())
                .max(self.start);
            self.asked = 0;
        }
        self.began
            .iter_mut()
            .for_each(|began| *began = began.filter(|at| *at < self.end));
        self.began.push(Some(self.end));
        self.leader = below(2) as i32;
        // Abort transactions that truncation has reopened and that began below the log start
        // offset, because replicas need not agree about them.
        for at in 0..self.batches.len() {
            let header = self.batches[at].0;
            if header.base_offset < self.start && self.is_committed(&header).is_none() {
                self.end_transaction(header.producer_id, false);
            }
        }
    }

    /// Returns the largest leader epoch not above `epoch`, and its end offset.
    pub fn epoch_end(&self, epoch: i32) -> (i32, i64) {
        let (before, after) = self.began.split_at(epoch as usize);
        let had = before
            .iter()
            .rposition(Option::is_some)
            .map_or(0, |at| at as i32 + 1);
        (
            had,
            after.iter().flatten().next().map_or(self.end, |at| *at),
        )
    }

    pub fn from(&self, offset: i64) -> &[(BatchHeader, Bytes)] {
        &self.batches[self
            .batches
            .partition_point(|(header, _)| header.next_offset() <= offset)..]
    }

    /// Returns whether a batch is committed, or `None` while its transaction is open.
    fn is_committed(&self, batch: &BatchHeader) -> Option<bool> {
        if !batch.attributes.is_transactional() {
            return Some(true);
        }
        let mut own = self
            .from(batch.base_offset)
            .iter()
            .filter(|(header, _)| header.producer_id == batch.producer_id);
        own.find_map(|(header, bytes)| Some(EndTxnMarker::of_batch(header, bytes)?.commits))
    }

    pub fn last_stable_offset(&self) -> i64 {
        let open = self
            .batches
            .iter()
            .find(|(header, _)| self.is_committed(header).is_none());
        open.map_or(self.end, |(header, _)| header.base_offset)
            .max(self.start)
    }

    /// Returns the offsets that a `read_committed` consumer would receive.
    pub fn committed(&self) -> Vec<i64> {
        let readable = self.start..self.last_stable_offset();
        let headers = self.from(self.start).iter().map(|(header, _)| header);
        let data = headers.filter(|header| {
            !header.attributes.is_control() && self.is_committed(header) == Some(true)
        });
        data.flat_map(|header| header.base_offset..header.next_offset())
            .filter(|offset| readable.contains(offset))
            .collect()
    }
}
