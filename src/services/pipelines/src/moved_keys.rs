//! The proof that each key stays in one partition of its topic. Without that, its records have no order.
//!
//! No keys are stored. If one hash function and partition count explain the partitions of all records, no key has moved.

use std::collections::BTreeMap;

use crc_fast::CrcAlgorithm;
use serde::{Deserialize, Serialize};
use tailwater_client::{Record, partition_of_key};
use tailwater_jobs::{InputPartition, Outputs};

use crate::{Result, sources};

/// The start of the key of a topic's state record.
const STATE_KEY_PREFIX: &str = "partitioners/";
/// The partition counts that are tried even if the source had fewer when the pipeline was created.
const COUNTS_MIN: usize = 1024;

/// A hash function, with the partition count.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Partitioner {
    /// The default of the Java client, and of Tailwater's.
    Murmur2(i32),
    /// The default of librdkafka.
    Crc32(i32),
}

impl Partitioner {
    fn partition(self, key: &[u8]) -> Option<i32> {
        match self {
            Self::Murmur2(count @ 1..) => Some(partition_of_key(key, count)),
            Self::Crc32(count @ 1..) => {
                Some((crc_fast::checksum(CrcAlgorithm::Crc32IsoHdlc, key) % count as u64) as i32)
            }
            _ => None,
        }
    }
}

/// For each topic, the partitioners that explain all its records so far.
pub(crate) struct Partitioners {
    count_max: i32,
    by_topic: BTreeMap<String, Vec<Partitioner>>,
}

impl Partitioners {
    pub(crate) fn new(initial_partitions: usize) -> Self {
        Self {
            count_max: initial_partitions.max(COUNTS_MIN) as i32,
            by_topic: BTreeMap::new(),
        }
    }

    /// Applies a state record, if it is one that [`Self::admit`] has written.
    pub(crate) fn restore(&mut self, record: &Record) -> Result<()> {
        let key = String::from_utf8_lossy(record.key.as_deref().unwrap_or_default());
        if let (Some(topic), Some(value)) = (key.strip_prefix(STATE_KEY_PREFIX), &record.value) {
            let partitioners = serde_json::from_slice(value).map_err(sources::damaged)?;
            self.by_topic.insert(topic.to_owned(), partitioners);
        }
        Ok(())
    }

    /// Keeps the partitioners that explain a record. Returns `false`, and changes nothing, if none does.
    pub(crate) fn admit(
        &mut self,
        (topic, partition): &InputPartition,
        record: &Record,
        outputs: &mut Outputs,
    ) -> bool {
        let Some(key) = &record.key else {
            return true;
        };
        let explains = |it: &Partitioner| it.partition(key) == Some(*partition);
        let remaining: Vec<_> = match self.by_topic.get(&**topic) {
            Some(known) if known.iter().all(explains) => return true,
            Some(known) => known.iter().copied().filter(explains).collect(),
            None => (1..=self.count_max)
                .flat_map(|count| [Partitioner::Murmur2(count), Partitioner::Crc32(count)])
                .filter(explains)
                .collect(),
        };
        if remaining.is_empty() {
            return false;
        }
        let value = serde_json::json!(remaining).to_string();
        outputs.push_state(
            format!("{STATE_KEY_PREFIX}{topic}").into(),
            Some(value.into()),
        );
        self.by_topic.insert(topic.to_string(), remaining);
        true
    }
}
