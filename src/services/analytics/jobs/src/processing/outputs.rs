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

use super::ProcessorContext;
use super::added_topics::{AddTopicError, AddedTopics, TopicClaim};
use super::output_topic::{DEFAULT_BATCH_BYTES, OutputTopic};
use super::provision::{find, is_unused};
use crate::JobError;
use crate::dead_letters::without_content;

/// The size of the buffered records at which they are committed.
const BUFFER_BYTES: usize = 16 << 20;
/// Upper bounds on the framing of a batch with one record, and of a header.
const BATCH_OVERHEAD_BYTES: usize = 100;
const HEADER_OVERHEAD_BYTES: usize = 10;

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
    /// The topic could not be added.
    #[error(transparent)]
    NotAdded(AddTopicError),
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
fn check_truncate(name: &str, is_spread: bool, cleanup_policy: &str) -> Result<(), TruncateError> {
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
    /// The IDs of the topics that the job's settings name, and of its own topics.
    pub(super) topic_ids: BTreeMap<String, Uuid>,
    /// The topics that the processor adds. It is `None` if the outputs are detached.
    added: Option<AddedTopics>,
    /// The size up to which the producer combines records in a batch.
    batch_bytes: usize,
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

    pub(super) fn new(context: &ProcessorContext) -> Self {
        let setup = &context.setup;
        Self {
            state_topic: setup.spec.state_topic(setup.id).into(),
            topics: BTreeMap::new(),
            added: Some(AddedTopics::new(&setup.spec, &context.kafka)),
            ..Self::detached(Vec::new())
        }
    }

    /// Creates the outputs of a nested processor, which runs within another one. They are never
    /// committed, so their topics need not exist.
    #[must_use]
    pub fn detached(names: Vec<String>) -> Self {
        // The state topic has an empty name.
        let topics = names
            .into_iter()
            .chain([String::new()])
            .map(|name| (name.into(), OutputTopic::unlimited()))
            .collect();
        Self {
            state_topic: "".into(),
            topics,
            topic_ids: BTreeMap::new(),
            added: None,
            batch_bytes: 0,
            records: Vec::new(),
            bytes: 0,
            written: 0,
        }
    }

    /// Adds an output topic, and creates it with the permissions of the job's user if it is
    /// missing. Each worker must add the topic before it writes there. The call blocks, unless the
    /// job has had the topic before.
    ///
    /// # Errors
    /// The job cannot use the topic, which then rejects all records until another call succeeds.
    /// Unless `may_have_records` is set, that includes a topic that others have written to.
    pub fn add_topic(
        &mut self,
        name: &str,
        purpose: &str,
        may_have_records: bool,
    ) -> Result<(), AddTopicError> {
        let Some(added) = &mut self.added else {
            let topic = self.topics[&self.state_topic].clone();
            self.topics.entry(name.into()).or_insert(topic);
            return Ok(());
        };

        let is_loaded =
            |topic: &OutputTopic| added.get(name).is_some_and(|claim| claim.is_of(topic));
        let found = match self.topics.get(name) {
            Some(topic) if topic.is_added => return Ok(()),
            Some(topic) if is_loaded(topic) => Ok(topic.clone()),
            _ => tokio::task::block_in_place(|| {
                let claim = Box::pin(added.claim(name, purpose, may_have_records));
                tokio::runtime::Handle::current().block_on(claim)
            }),
        };

        let name: Arc<str> = name.into();
        let found = found.and_then(|topic| {
            if topic.bytes_max < self.batch_bytes * 2 {
                return Err(AddTopicError::SmallBatches(name.to_string()));
            }
            added.start_using(Arc::clone(&name))?;
            Ok(topic)
        });
        let topic = match found {
            Ok(topic) => OutputTopic {
                is_added: true,
                ..topic
            },
            Err(error) => OutputTopic {
                rejection: Some(error),
                ..OutputTopic::unlimited()
            },
        };

        let rejection = topic.rejection.clone();
        if let Some(AddTopicError::Unavailable(error)) = &rejection {
            added.failure = Some(error.clone());
        }
        self.topics.insert(name, topic);
        rejection.map_or(Ok(()), Err)
    }

    /// Returns what the job has stored about a topic, if it has ever added it.
    #[must_use]
    pub fn claim(&self, name: &str) -> Option<&TopicClaim> {
        self.added.as_ref()?.get(name)
    }

    /// Applies a record of the state topic.
    pub(super) fn restore(&mut self, record: &Record) {
        if let Some(added) = &mut self.added {
            added.restore(record);
        }
    }

    /// Requests the limits of topics that the processor is going to add, if they exist, so that the
    /// size of the batches can suit them.
    pub(super) async fn expect_topics(
        &mut self,
        client: &mut Client<Tokio>,
        names: Vec<String>,
    ) -> Result<(), JobError> {
        let names = Vec::from_iter(names.into_iter().map(Arc::from));
        for (name, found) in OutputTopic::load_all(client, &names).await? {
            if let Ok(Some(topic)) = found {
                self.topics.insert(name, topic);
            }
        }
        Ok(())
    }

    /// Requests the topics that earlier workers have added.
    pub(super) async fn load_added(&mut self, client: &mut Client<Tokio>) -> Result<(), JobError> {
        if let Some(added) = &self.added {
            self.topics.extend(added.load(client).await?);
        }
        Ok(())
    }

    /// Fails if a topic could not be added only because the broker was unavailable. The processor
    /// has then acted on a rejection that would not last, so nothing may be committed.
    pub(super) fn check_available(&self) -> Result<(), JobError> {
        let failure = self.added.as_ref().and_then(|added| added.failure.clone());
        failure.map_or(Ok(()), Err)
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

    /// Gives the detached topic `name` the size limit that it has in `outer`, less `reserved_bytes`.
    pub fn limit_like(&mut self, outer: &Self, name: &str, reserved_bytes: usize) {
        if let Some(topic) = self.topics.get_mut(name) {
            topic.bytes_max = outer.topics[name].bytes_max.saturating_sub(reserved_bytes);
        }
    }

    /// Removes and returns the records of detached outputs that have one topic and no state.
    pub fn take_records(&mut self) -> Vec<Record> {
        self.bytes = 0;
        let records = std::mem::take(&mut self.records);
        records.into_iter().map(|pending| pending.record).collect()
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

    /// Requests the current partitions and limits of the state topic, of `names`, and of some of
    /// the added topics.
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
            let output = OutputTopic {
                is_unused: is_unused(&topic),
                ..OutputTopic::new(topic.id, topic.partitions.len(), &configs)
            };
            self.topic_ids.insert(name.to_owned(), topic.id);
            self.topics.insert(topic.name, output);
        }

        if let Some(added) = &mut self.added {
            added.refresh(client, &mut self.topics).await?;
        }
        Ok(())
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

    /// Sets and returns a batch size that all current topics accept: half of the smallest limit.
    pub(super) fn choose_batch_bytes(&mut self) -> usize {
        let limits = self.topics.values().map(|topic| topic.bytes_max);
        self.batch_bytes = limits.fold(DEFAULT_BATCH_BYTES, usize::min) / 2;
        self.batch_bytes
    }

    /// Checks that a topic would accept a record.
    ///
    /// # Errors
    /// The reason for rejecting the input from which the record came.
    pub fn check(&self, name: &str, record: &Record) -> Result<(), OutputError> {
        let topic = &self.topics[name];
        let bytes = Self::size_bytes(record);
        let allowed_skew_ms = -topic.timestamp_before_max_ms..=topic.timestamp_after_max_ms;

        if let Some(rejection) = &topic.rejection {
            Err(OutputError::NotAdded(rejection.clone()))
        } else if record.timestamp > 0 && !allowed_skew_ms.contains(&(record.timestamp - now_ms()))
        {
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
            if let Some(added) = &mut self.added
                && let Some(claim) = added.note_first_record(&name)
            {
                self.push_uncounted(&Arc::clone(&self.state_topic), 0, claim);
            }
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
        if let Some(added) = &mut self.added
            && !added.new_claims.is_empty()
        {
            producer.begin()?;
            for claim in added.new_claims.drain(..) {
                let _delivery = producer.send(&self.state_topic, Some(0), claim).await?;
            }
            producer.commit().await?;
        }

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
