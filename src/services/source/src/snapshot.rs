//! A topic's identity and offsets at one time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tailwater_client::{Client, Error, ErrorCode, OffsetLookup, OffsetQuery, Tokio, Topic};
use uuid::Uuid;

use crate::SourceError;

/// The next offset to read in each partition.
pub type Offsets = BTreeMap<i32, i64>;

/// A topic's identity and offsets at one time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicSnapshot {
    /// The name.
    pub name: Arc<str>,
    /// The topic ID (KIP-516). It is nil if the broker is older than Kafka 2.8.
    pub id: Uuid,
    /// Each partition's offsets, from the log start to the last stable offset.
    pub partitions: BTreeMap<i32, Range<i64>>,
}

impl TopicSnapshot {
    /// Requests the topic's current metadata and offsets.
    ///
    /// # Errors
    /// Fails if the topic does not exist, the user may not describe it, or a partition is
    /// unavailable.
    pub async fn load(client: &mut Client<Tokio>, name: &str) -> Result<Self, SourceError> {
        let topic = describe(client, name).await?;

        // Request the offsets of every partition. `Client::bounds` would leave out those without a
        // leader.
        let query =
            |at| {
                let partitions = topic.partitions.iter();
                Vec::from_iter(partitions.map(|partition| {
                    OffsetLookup::new(Arc::clone(&topic.name), partition.index, at)
                }))
            };
        let starts = Box::pin(client.offsets_or_end(&query(OffsetQuery::Earliest))).await?;
        let ends = Box::pin(client.offsets_or_end(&query(OffsetQuery::Latest))).await?;

        let mut partitions = BTreeMap::new();
        for ((partition, start), end) in topic.partitions.iter().zip(starts).zip(ends) {
            partitions.insert(partition.index, start..end.max(start));
        }
        Ok(Self {
            name: Arc::clone(&topic.name),
            id: topic.id,
            partitions,
        })
    }

    /// Returns the log start offsets.
    #[must_use]
    pub fn start_offsets(&self) -> Offsets {
        self.partitions
            .iter()
            .map(|(partition, range)| (*partition, range.start))
            .collect()
    }

    /// Returns the last stable offsets.
    #[must_use]
    pub fn end_offsets(&self) -> Offsets {
        self.partitions
            .iter()
            .map(|(partition, range)| (*partition, range.end))
            .collect()
    }
}

/// Requests a topic's metadata, bypassing the client's cache.
pub(crate) async fn describe(
    client: &mut Client<Tokio>,
    name: &str,
) -> Result<Arc<Topic>, SourceError> {
    let unknown = || SourceError::UnknownTopic(name.into());
    let mut cluster = Box::pin(client.describe(Some(&[name]))).await?;
    let topic = cluster.topics.remove(name).ok_or_else(unknown)?;

    let Err(error) = Error::check(topic.error, None, || format!("reading topic {name}")) else {
        return Ok(topic);
    };
    match error.error_code() {
        Some(ErrorCode::UnknownTopicOrPartition | ErrorCode::InvalidTopicException) => {
            Err(unknown())
        }
        _ => Err(error.into()),
    }
}
