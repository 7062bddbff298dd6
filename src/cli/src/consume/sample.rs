//! `consume --sample`: selects records by a hash of their topic, partition and offset, so that
//! every run selects the same records.
//!
//! For a percentage, the command prints each record whose hash is below a threshold. For a count N,
//! it offers every record to a [`Reservoir`], which keeps the N records with the lowest hashes, and
//! prints those at the end.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::anyhow;
use bytes::Bytes;
use tailwater_client::Record;

/// The size of a sample.
#[derive(Debug, Clone, Copy)]
pub(super) enum Sample {
    Count(usize),
    /// The sampled fraction, scaled to 2^32.
    Fraction(u64),
}

impl Sample {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        const EXPECTED: &str = "expected a number of records, or 0% to 100%";
        match text.strip_suffix('%').map(str::parse::<f64>) {
            None => text.parse().map(Self::Count).map_err(|_| anyhow!(EXPECTED)),
            Some(Ok(percent @ 0.0..=100.0)) => {
                Ok(Self::Fraction((percent / 100.0 * 2_f64.powi(32)) as u64))
            }
            Some(_) => Err(anyhow!(EXPECTED)),
        }
    }
}

/// Hashes a record's position to a uniformly distributed number below 2^32 (splitmix64).
pub(super) fn sample_hash(topic: &str, partition: i32, offset: i64) -> u64 {
    // Hash the topic (FNV-1a), so that the same offsets are not selected in every topic.
    let mut topic_hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in topic.bytes() {
        topic_hash = (topic_hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }

    let position = (offset as u64).wrapping_add((partition as u64) << 40);
    let mut mixed = position.wrapping_add(topic_hash);
    mixed = mixed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (mixed ^ (mixed >> 31)) >> 32
}

/// A record in a [`Reservoir`].
pub(super) struct SampledRecord {
    pub(super) topic: Arc<str>,
    pub(super) partition: i32,
    pub(super) record: Record,
    pub(super) jq_output: Option<Vec<u8>>,
}

/// The records with the lowest hashes so far (bottom-k sampling). The order of their arrival does
/// not matter.
pub(super) struct Reservoir {
    capacity: usize,
    /// The records by hash, topic, partition and offset.
    records: BTreeMap<(u64, Arc<str>, i32, i64), SampledRecord>,
}

impl Reservoir {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            records: BTreeMap::new(),
        }
    }

    /// Keeps the record if there is room, or in place of a record with a higher hash.
    pub(super) fn offer(
        &mut self,
        topic: &Arc<str>,
        partition: i32,
        record: &Record,
        jq_output: Option<Vec<u8>>,
    ) {
        let rank = (
            sample_hash(topic, partition, record.offset),
            Arc::clone(topic),
            partition,
            record.offset,
        );
        if self.records.len() == self.capacity {
            let Some(last) = self.records.last_entry().filter(|last| *last.key() > rank) else {
                return;
            };
            last.remove();
        }

        let record = detached(record.clone());
        self.records.insert(
            rank,
            SampledRecord {
                topic: Arc::clone(topic),
                partition,
                record,
                jq_output,
            },
        );
    }

    /// Returns the sample in timestamp order.
    pub(super) fn into_sorted(self) -> Vec<SampledRecord> {
        let mut records = Vec::from_iter(self.records.into_values());
        records.sort_by_key(|sampled| {
            (
                sampled.record.timestamp,
                Arc::clone(&sampled.topic),
                sampled.partition,
                sampled.record.offset,
            )
        });
        records
    }
}

/// Copies a record's bytes, which would otherwise keep their whole fetch response in memory.
fn detached(mut record: Record) -> Record {
    let headers = record.headers.iter_mut();
    let headers = headers.flat_map(|header| header.value.iter_mut().chain([&mut header.key]));
    for bytes in headers.chain(&mut record.key).chain(&mut record.value) {
        *bytes = Bytes::copy_from_slice(bytes);
    }
    record
}
