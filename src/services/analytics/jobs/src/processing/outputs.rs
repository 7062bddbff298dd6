//! Collects the records of the next transaction of a *processor*, a job that writes to topics.
//!
//! A processor pushes results, dead letters and records for its compacted *state topic* to
//! [`Outputs`], which keeps them in memory until the job's main loop commits. One record that the
//! broker rejects would fail the whole transaction. So `Outputs` also knows the limits of each
//! topic, and a processor can [`check`](Outputs::check) a result first.
//!
//! A pipeline runs other processors inside itself. They get [`detached`](Outputs::detached)
//! outputs, and the pipeline takes their results from there.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_analytics_api::STATE_TOPIC_PREFIX;
use tailwater_client::now_ms;
use tailwater_client::{Client, Error, Record, Tokio, TransactionalProducer, partition_of_key};
use uuid::Uuid;

use super::buffer::RETENTION;
use super::provision::{find, is_unused};
use crate::JobError;
use crate::dead_letters::without_content;

/// The size of the buffered records at which they are committed.
const BUFFER_BYTES: usize = 16 << 20;
/// Kafka's default `max.message.bytes`.
const DEFAULT_BATCH_BYTES: usize = 1_048_588;
/// Upper bounds on the framing of a batch with one record, and of a header.
const BATCH_OVERHEAD_BYTES: usize = 100;
const HEADER_OVERHEAD_BYTES: usize = 10;

/// What is known about an output topic, as of the last refresh.
#[derive(Default)]
struct OutputTopic {
    id: Uuid,
    partitions: i32,
    /// Whether the topic has never had a record, including the uncommitted ones.
    is_unused: bool,
    /// The size of the largest record that may be sent.
    bytes_max: usize,
    cleanup_policy: String,
    /// Whether retention is disabled, as it must be for the topic that buffers a pipeline's
    /// results.
    has_unlimited_retention: bool,
    /// How far a timestamp may be before the present.
    timestamp_before_max_ms: i64,
    /// How far a timestamp may be after the present.
    timestamp_after_max_ms: i64,
}

/// A record that waits for the next commit.
struct PendingRecord {
    topic: Arc<str>,
    partition: i32,
    record: Record,
}

/// The reason why an output topic would not accept a job's result.
#[derive(Debug, thiserror::Error)]
pub enum OutputError {
    /// The timestamp is too far from the current time.
    #[error(
        "topic {topic} does not accept the timestamp {timestamp_ms} \
         (message.timestamp.before.max.ms and .after.max.ms)"
    )]
    Timestamp {
        /// The output topic.
        topic: String,
        /// The result's timestamp, in Unix time.
        timestamp_ms: i64,
    },
    /// The result is larger than the topic's limit.
    #[error(
        "its result has {bytes} bytes, and the limit for topic {topic} is {bytes_max} \
         (max.message.bytes)"
    )]
    TooLarge {
        /// The output topic.
        topic: String,
        /// The size of the result.
        bytes: usize,
        /// The topic's limit.
        bytes_max: usize,
    },
    /// The result has no key, and the topic is compacted.
    #[error("its result has no key, which the compacted topic {topic} requires")]
    NoKey {
        /// The output topic.
        topic: String,
    },
}

/// The reason why a topic cannot hold a TRUNCATE. The message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum TruncateError {
    /// The table's rows are in several partitions of this topic.
    #[error(
        "topic {0} has several partitions, among which a TRUNCATE has no order (delete the topic \
         and its lake tables, and then take a new snapshot)"
    )]
    SeveralPartitions(String),
    /// This topic is compacted.
    #[error("topic {0} is compacted, and a TRUNCATE has no key (set cleanup.policy=delete)")]
    Compacted(String),
}

/// Checks that a topic can hold the change event for a SQL TRUNCATE. That record has no key, and is
/// written to one partition. `is_spread` says that the table's rows are in several partitions.
pub(super) fn check_truncate(
    name: &str,
    is_spread: bool,
    cleanup_policy: &str,
) -> Result<(), TruncateError> {
    if is_spread {
        Err(TruncateError::SeveralPartitions(name.to_owned()))
    } else if cleanup_policy.contains("compact") {
        Err(TruncateError::Compacted(name.to_owned()))
    } else {
        Ok(())
    }
}

/// The topics that a processor writes to, and its uncommitted records.
pub struct Outputs {
    pub(super) state_topic: Arc<str>,
    topics: BTreeMap<Arc<str>, OutputTopic>,
    records: Vec<PendingRecord>,
    /// The size of `records`.
    bytes: usize,
    /// The number of results that the job's status does not count yet.
    pub(super) written: u64,
}

impl Outputs {
    /// Returns an upper bound on the size of a batch that has only this record.
    #[must_use]
    pub fn size_bytes(record: &Record) -> usize {
        let payload_bytes: usize = record
            .key
            .iter()
            .chain(&record.value)
            .map(|bytes| bytes.len())
            .sum();
        let header_bytes = record.headers.iter().map(|header| {
            HEADER_OVERHEAD_BYTES
                + header.key.len()
                + header.value.as_deref().map_or(0, <[u8]>::len)
        });
        BATCH_OVERHEAD_BYTES + payload_bytes + header_bytes.sum::<usize>()
    }

    pub(super) fn new(state_topic: String) -> Self {
        Self {
            state_topic: state_topic.into(),
            topics: BTreeMap::new(),
            records: Vec::new(),
            bytes: 0,
            written: 0,
        }
    }

    /// Creates the outputs of a nested processor, which runs within another one. They are never
    /// committed, so their topics need not exist.
    #[must_use]
    pub fn detached(names: Vec<String>) -> Self {
        let topic = || OutputTopic {
            partitions: 1,
            bytes_max: BUFFER_BYTES,
            timestamp_before_max_ms: i64::MAX,
            timestamp_after_max_ms: i64::MAX,
            ..OutputTopic::default()
        };

        // The state topic has an empty name.
        let topics = names
            .into_iter()
            .chain([String::new()])
            .map(|name| (name.into(), topic()))
            .collect();
        Self {
            topics,
            ..Self::new(String::new())
        }
    }

    /// Gives all detached topics the partition count of the topic `name` of `outer`, in which their
    /// records end up.
    pub fn mirror(&mut self, outer: &Self, name: &str) {
        let real = &outer.topics[name];
        for topic in self.topics.values_mut() {
            topic.partitions = real.partitions;
            topic.is_unused = real.is_unused;
        }
    }

    /// Moves the state of detached outputs to `outer`, and returns their results with their topics.
    pub fn take_results(&mut self, outer: &mut Self) -> Vec<(Arc<str>, Record)> {
        self.bytes = 0;
        for state in self
            .records
            .extract_if(.., |pending| pending.topic == self.state_topic)
        {
            outer.push_uncounted(&Arc::clone(&outer.state_topic), 0, state.record);
        }
        self.records
            .drain(..)
            .map(|pending| (pending.topic, pending.record))
            .collect()
    }

    /// Returns the size of the uncommitted records for a topic.
    pub(super) fn bytes_for(&self, name: &str) -> u64 {
        self.records
            .iter()
            .filter(|pending| *pending.topic == *name)
            .map(|pending| Self::size_bytes(&pending.record) as u64)
            .sum()
    }

    /// Requests the current partitions and limits of the state topic and of `names`.
    pub(super) async fn refresh(
        &mut self,
        client: &mut Client<Tokio>,
        names: &[String],
    ) -> Result<(), JobError> {
        for name in names.iter().map(String::as_str).chain([&*self.state_topic]) {
            let missing = || {
                JobError::NotFound(format!(
                    "topic {name} does not exist; if it was a view or its name starts with \
                     {STATE_TOPIC_PREFIX}, delete this job and create a new one"
                ))
            };
            let topic = find(client, name).await?.ok_or_else(missing)?;

            let configs = client.configs(name).await?;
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

            let output = OutputTopic {
                id: topic.id,
                partitions: topic.partitions.len() as i32,
                is_unused: is_unused(&topic),
                bytes_max: message_bytes_max.min(BUFFER_BYTES),
                has_unlimited_retention: RETENTION.iter().all(|(key, value)| text(key) == *value),
                cleanup_policy: text("cleanup.policy").to_owned(),
                timestamp_before_max_ms: timestamp_limit_ms("message.timestamp.before.max.ms"),
                timestamp_after_max_ms: timestamp_limit_ms("message.timestamp.after.max.ms"),
            };
            self.topics.insert(topic.name, output);
        }
        Ok(())
    }

    pub(super) fn topic_ids(&self) -> BTreeMap<String, Uuid> {
        self.topics
            .iter()
            .map(|(name, topic)| (name.to_string(), topic.id))
            .collect()
    }

    /// Checks that a topic which was created for the job still has all its records.
    pub(super) fn check_own(&self, name: &str, id: Uuid) -> Result<(), JobError> {
        let topic = &self.topics[name];
        let is_state = *name == *self.state_topic;

        // The name of a pipeline's buffer is the state topic's name with a suffix.
        let is_buffer = !is_state && name.starts_with(&*self.state_topic);

        if topic.id != id {
            Err(JobError::Fatal(format!(
                "topic {name} was deleted and created again; delete this job and create a new one"
            )))
        } else if is_state && topic.cleanup_policy != "compact" {
            Err(JobError::Fatal(format!(
                "topic {name} would lose the job's state: set cleanup.policy=compact"
            )))
        } else if is_buffer && !topic.has_unlimited_retention {
            Err(JobError::Fatal(format!(
                "topic {name} would lose undelivered records: set cleanup.policy=delete, \
                 retention.ms=-1 and retention.bytes=-1"
            )))
        } else {
            Ok(())
        }
    }

    /// Returns a batch size that all topics accept: half of the smallest limit.
    pub(super) fn batch_bytes_max(&self) -> usize {
        self.topics
            .values()
            .map(|topic| topic.bytes_max)
            .fold(DEFAULT_BATCH_BYTES, usize::min)
            / 2
    }

    /// Checks that a topic would accept a record.
    ///
    /// # Errors
    /// The reason for rejecting the input from which the record came.
    pub fn check(&self, name: &str, record: &Record) -> Result<(), OutputError> {
        let topic = &self.topics[name];
        let bytes = Self::size_bytes(record);
        let allowed_skew_ms = -topic.timestamp_before_max_ms..=topic.timestamp_after_max_ms;

        if record.timestamp > 0 && !allowed_skew_ms.contains(&(record.timestamp - now_ms())) {
            Err(OutputError::Timestamp {
                topic: name.to_owned(),
                timestamp_ms: record.timestamp,
            })
        } else if bytes > topic.bytes_max {
            Err(OutputError::TooLarge {
                topic: name.to_owned(),
                bytes,
                bytes_max: topic.bytes_max,
            })
        } else if record.key.is_none() && topic.cleanup_policy.contains("compact") {
            Err(OutputError::NoKey {
                topic: name.to_owned(),
            })
        } else {
            Ok(())
        }
    }

    /// Checks that a capture's TRUNCATE would remove all earlier rows of a topic. Rows without keys
    /// are all in one partition.
    ///
    /// # Errors
    /// The reason why it would not, and the remedy.
    pub fn check_truncate(&self, name: &str, has_keys: bool) -> Result<(), TruncateError> {
        let topic = &self.topics[name];
        check_truncate(
            name,
            has_keys && topic.partitions > 1,
            &topic.cleanup_policy,
        )
    }

    /// Returns whether a topic has never had a record.
    #[must_use]
    pub fn is_unused(&self, name: &str) -> bool {
        self.topics[name].is_unused
    }

    /// Adds a result for one of the job's topics. The record's key decides its partition. A record
    /// without a key follows the partition of its input.
    pub fn push(&mut self, name: &str, input_partition: i32, record: Record) {
        self.written += 1;
        self.push_uncounted(name, input_partition, record);
    }

    /// Adds a capture's marker, which does not count as a result.
    pub fn push_marker(&mut self, name: &str, marker: Record) {
        self.push_uncounted(name, 0, marker);
    }

    /// Adds a dead letter. The original record's content is left out, and marked as omitted, if
    /// `has_content` is false or the topic would reject the whole letter.
    pub fn push_dead_letter(
        &mut self,
        name: &str,
        input_partition: i32,
        letter: Record,
        has_content: bool,
    ) {
        let is_whole = has_content && self.check(name, &letter).is_ok();
        let letter = if is_whole {
            letter
        } else {
            without_content(letter)
        };
        self.push_uncounted(name, input_partition, letter);
    }

    /// Adds a record that does not count as a result.
    fn push_uncounted(&mut self, name: &str, input_partition: i32, record: Record) {
        let (name, topic) = self
            .topics
            .get_key_value(name)
            .expect("the topic is one of the job's");
        let partition = match &record.key {
            _ if topic.partitions == 1 || *name == self.state_topic => 0,
            Some(key) => partition_of_key(key, topic.partitions),
            None => input_partition % topic.partitions,
        };

        let name = Arc::clone(name);
        if topic.is_unused
            && let Some(topic) = self.topics.get_mut(&name)
        {
            topic.is_unused = false;
        }
        self.bytes += Self::size_bytes(&record);
        self.records.push(PendingRecord {
            topic: name,
            partition,
            record,
        });
    }

    /// Sets or deletes a key of the state topic.
    pub fn push_state(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.push_uncounted(
            &Arc::clone(&self.state_topic),
            0,
            Record {
                key: Some(key.into()),
                value: value.map(Into::into),
                ..Record::default()
            },
        );
    }

    /// Returns whether the next commit has no records yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns whether the records should be committed before more are added.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.bytes >= BUFFER_BYTES
    }

    /// Commits the records and then `checkpoint` in one transaction. Returns the checkpoint's
    /// offset in the state topic.
    pub(super) async fn commit(
        &mut self,
        producer: &mut TransactionalProducer,
        checkpoint: Record,
    ) -> Result<i64, Error> {
        producer.begin()?;
        self.bytes = 0;
        for PendingRecord {
            topic,
            partition,
            record,
        } in self.records.drain(..)
        {
            // The commit reports failed deliveries.
            let _delivery = producer.send(&topic, Some(partition), record).await?;
        }

        let delivery = producer
            .send(&self.state_topic, Some(0), checkpoint)
            .await?;
        producer.commit().await?;
        Ok(delivery.await?.offset.unwrap_or(0))
    }
}
