//! The partitions and limits of a topic that a processor writes to.

use std::sync::Arc;

use tailwater_client::{Client, ConfigEntry, Error, ErrorCode, Tokio};
use uuid::Uuid;

use super::added_topics::AddTopicError;
use super::buffer::RETENTION;
use crate::JobError;

/// The size of the largest record that a processor writes.
pub(super) const RECORD_BYTES_MAX: usize = 16 << 20;
/// Kafka's default `max.message.bytes`.
pub(super) const DEFAULT_BATCH_BYTES: usize = 1_048_588;
/// The number of topics in one request.
const REQUEST_TOPICS_MAX: usize = 256;

/// A topic, `None` if it does not exist, or the denial of a permission on it.
type Lookup = Result<Option<OutputTopic>, Error>;

/// What is known about an output topic, as of the last refresh.
#[derive(Clone)]
pub(super) struct OutputTopic {
    pub(super) id: Uuid,
    pub(super) partitions: i32,
    /// Whether the topic has never had a record, including those that wait for the next commit.
    pub(super) is_unused: bool,
    /// Whether the processor has added the topic since its worker started.
    pub(super) is_added: bool,
    /// The reason why the topic could not be added. Such a topic accepts no record.
    pub(super) rejection: Option<AddTopicError>,
    /// The size of the largest record that may be sent.
    pub(super) bytes_max: usize,
    pub(super) cleanup_policy: String,
    /// Whether retention is disabled, as it must be for the topic that buffers a pipeline's
    /// results.
    pub(super) has_unlimited_retention: bool,
    /// How far a timestamp may be before the present.
    pub(super) timestamp_before_max_ms: i64,
    /// How far a timestamp may be after the present.
    pub(super) timestamp_after_max_ms: i64,
}

impl OutputTopic {
    /// Returns a stand-in for a topic that does not exist. It has one partition.
    pub(super) fn unlimited() -> Self {
        Self {
            bytes_max: RECORD_BYTES_MAX,
            ..Self::new(Uuid::nil(), 1, &[])
        }
    }

    pub(super) fn new(id: Uuid, partitions: usize, configs: &[ConfigEntry]) -> Self {
        let text = |key| {
            let entry = configs.iter().find(|entry| entry.name == key);
            entry
                .and_then(|entry| entry.value.as_deref())
                .unwrap_or_default()
        };
        // The limits on timestamps apply only if the broker does not replace them.
        let timestamp_limit_ms = |key| match text("message.timestamp.type") {
            "CreateTime" => text(key).parse().unwrap_or(i64::MAX),
            _ => i64::MAX,
        };
        let message_bytes_max = text("max.message.bytes")
            .parse()
            .unwrap_or(DEFAULT_BATCH_BYTES);

        Self {
            id,
            partitions: partitions as i32,
            is_unused: false,
            is_added: false,
            rejection: None,
            bytes_max: message_bytes_max.min(RECORD_BYTES_MAX),
            has_unlimited_retention: RETENTION.iter().all(|(key, value)| text(key) == *value),
            cleanup_policy: text("cleanup.policy").to_owned(),
            timestamp_before_max_ms: timestamp_limit_ms("message.timestamp.before.max.ms"),
            timestamp_after_max_ms: timestamp_limit_ms("message.timestamp.after.max.ms"),
        }
    }

    /// Requests a topic that is known to exist. It leaves `is_unused` false.
    pub(super) async fn load(client: &mut Client<Tokio>, name: &str) -> Result<Self, JobError> {
        let found = Self::load_all(client, &[name.into()]).await?.pop();
        let topic = found.map_or(Ok(None), |(_, lookup)| lookup)?;
        topic.ok_or_else(|| JobError::Unavailable(format!("topic {name} is not available")))
    }

    /// Requests many topics at once. It leaves `is_unused` false.
    pub(super) async fn load_all(
        client: &mut Client<Tokio>,
        names: &[Arc<str>],
    ) -> Result<Vec<(Arc<str>, Lookup)>, JobError> {
        let mut all = Vec::new();
        for chunk in names.chunks(REQUEST_TOPICS_MAX) {
            let requested = Vec::from_iter(chunk.iter().map(|name| &**name));
            let cluster = Box::pin(client.describe(Some(&requested))).await?;
            let mut configs = Box::pin(client.configs_of(&requested)).await?;

            for name in chunk {
                let unavailable =
                    || JobError::Unavailable(format!("topic {name} is not available"));
                let topic = cluster.topics.get(name).ok_or_else(unavailable)?;
                let lookup = match configs.remove(&**name).ok_or_else(unavailable)? {
                    Err(error) if error.is_unauthorized() => Err(error),
                    _ if topic.error == ErrorCode::UnknownTopicOrPartition.code() => Ok(None),
                    _ if topic.partitions.is_empty() => return Err(unavailable()),
                    entries => Ok(Some(Self::new(topic.id, topic.partitions.len(), &entries?))),
                };
                all.push((Arc::clone(name), lookup));
            }
        }
        Ok(all)
    }
}
