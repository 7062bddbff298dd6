//! The proof that each key stays in one partition of its topic. Without that, its records have no order.
//!
//! No keys are stored. If one hash function and partition count explain the partitions of all records, no key has moved.

use crc_fast::CrcAlgorithm;
use serde::{Deserialize, Serialize};
use tailwater_client::partition_of_key;

/// The partition counts that are tried even if the topic is known to have had fewer.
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

fn fnv1a(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    })
}

/// The partitioners that explain all records of a topic so far. A job stores them atomically with its offsets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Partitioners {
    candidates: Vec<Partitioner>,
    /// The checksum of the first key's framing.
    framing: Option<u64>,
}

impl Partitioners {
    /// Why a record is not admitted, for an error message.
    pub const REASON: &str = "its key may also have records in another partition, whose order is unknown, because the topic has gained partitions, the key's schema has changed, or the producers do not use one default partitioner";

    /// Returns the state before the first record of a topic with this many partitions.
    #[must_use]
    pub fn new(partitions: usize) -> Self {
        let hashes = [Partitioner::Murmur2, Partitioner::Crc32, Partitioner::Fnv1a];
        let hashed =
            (2..=partitions.max(COUNTS_MIN) as i32).flat_map(|count| hashes.map(|it| it(count)));
        Self {
            candidates: hashed.chain([SINGLE]).collect(),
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

    /// Keeps the partitioners that explain a record, and returns whether the state has changed. Returns `None`, and changes
    /// nothing, if none does.
    ///
    /// `framing` is the part of `key` that is hashed but does not identify a row, such as a schema ID. With another one,
    /// the same row has another hash.
    pub fn admit(&mut self, partition: i32, key: &[u8], framing: &[u8]) -> Option<bool> {
        let framing = crc32(framing);
        let first = self.framing.unwrap_or(framing);
        let explains = |it: &Partitioner| match *it {
            SINGLE => partition == 0,
            hashed => framing == first && hashed.partition(key) == Some(partition),
        };
        match self.candidates.iter().copied().filter(explains).count() {
            0 => return None,
            count if count == self.candidates.len() && self.framing.is_some() => {
                return Some(false);
            }
            _ => self.candidates.retain(explains),
        }
        self.framing = Some(first);
        Some(true)
    }
}
