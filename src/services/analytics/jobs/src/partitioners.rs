//! Checks that each key stays in one partition of its topic. A job that keeps the latest record of
//! each key passes every record to [`Partitioners::admit`], because records in different partitions
//! have no order.
//!
//! No keys are stored. [`Partitioners`] begins with every combination of a well-known hash function
//! and a partition count, and drops the combinations that would have put a record into another
//! partition. As long as one combination explains all records, no key has moved.

use crc_fast::CrcAlgorithm;
use serde::{Deserialize, Serialize};
use tailwater_client::partition_of_key;

/// All partition counts up to this one are tried, even if the topic has fewer partitions. If the
/// topic has more, all counts up to the topic's are tried.
const COUNTS_MIN: usize = 1024;

/// A hash function, with the partition count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Partitioner {
    /// The default of the Java client, kafka-python, franz-go and Tailwater's client.
    Murmur2(i32),
    /// The default of librdkafka.
    Crc32(i32),
    /// The default of Sarama.
    Fnv1a(i32),
}

impl Partitioner {
    /// Returns the partition of `key`, or `None` if the partition count is not positive.
    fn partition(self, key: &[u8]) -> Option<i32> {
        match self {
            Self::Murmur2(count @ 1..) => Some(partition_of_key(key, count)),
            Self::Crc32(count @ 1..) => Some((crc32(key) % count as u64) as i32),
            Self::Fnv1a(count @ 1..) => Some((fnv1a(key) as i32 % count).abs()),
            _ => None,
        }
    }
}

/// The partitioner of a topic with one partition, for which the key's bytes do not matter.
const SINGLE: Partitioner = Partitioner::Murmur2(1);

fn crc32(bytes: &[u8]) -> u64 {
    crc_fast::checksum(CrcAlgorithm::Crc32IsoHdlc, bytes)
}

/// Returns the 32-bit FNV-1a hash.
fn fnv1a(bytes: &[u8]) -> u32 {
    const OFFSET_BASIS: u32 = 0x811c_9dc5;
    const PRIME: u32 = 0x0100_0193;
    bytes.iter().fold(OFFSET_BASIS, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(PRIME)
    })
}

/// The result of [`Partitioners::admit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Admission {
    /// The record is admitted, and the state is as before.
    Unchanged,
    /// The record is admitted, and the state has changed, so it must be stored again.
    Changed,
    /// No partitioner explains the record, so its key may have moved. The state is as before.
    Rejected,
}

/// The partitioners that explain all records of a topic so far. A job stores them atomically with
/// its offsets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Partitioners {
    candidates: Vec<Partitioner>,
    /// The checksum of the first key's framing, such as its schema ID. See [`Self::admit`].
    framing: Option<u64>,
}

impl Partitioners {
    /// Why a record is not admitted, for an error message.
    pub const REASON: &str = "its key may also have records in another partition, whose order is \
                              unknown, because the topic has gained partitions, the key's schema \
                              has changed, or the producers do not use one default partitioner";

    /// Returns the state before the first record of a topic with this many partitions.
    #[must_use]
    pub fn new(partitions: usize) -> Self {
        let mut candidates = Vec::new();
        for count in 2..=partitions.max(COUNTS_MIN) as i32 {
            candidates.extend([
                Partitioner::Murmur2(count),
                Partitioner::Crc32(count),
                Partitioner::Fnv1a(count),
            ]);
        }
        candidates.push(SINGLE);
        Self {
            candidates,
            framing: None,
        }
    }

    /// Returns the state after any records of a topic with one partition.
    #[must_use]
    pub fn single() -> Self {
        Self {
            candidates: vec![SINGLE],
            framing: None,
        }
    }

    /// Keeps the partitioners that explain a record, unless there are none.
    ///
    /// `framing` is the part of `key` that is hashed but does not identify a row, such as a schema
    /// ID. With a different framing, the same row has a different hash.
    pub fn admit(&mut self, partition: i32, key: &[u8], framing: &[u8]) -> Admission {
        let framing = crc32(framing);
        let first = self.framing.unwrap_or(framing);
        let explains = |candidate: &Partitioner| match *candidate {
            SINGLE => partition == 0,
            hashed => framing == first && hashed.partition(key) == Some(partition),
        };

        let explaining = self.candidates.iter().copied().filter(explains).count();
        if explaining == 0 {
            return Admission::Rejected;
        }
        if explaining == self.candidates.len() && self.framing.is_some() {
            return Admission::Unchanged;
        }

        self.candidates.retain(explains);
        self.framing = Some(first);
        Admission::Changed
    }
}
