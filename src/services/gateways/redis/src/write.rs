//! The Redis commands `PUBLISH` and `XADD`, each of which writes one Kafka record.
//!
//! A connection collects the consecutive writes of a pipeline and passes them to [`write_all`].
//! That function resolves each [`Destination`] to a topic, sends the records of all topics
//! concurrently, and returns the replies in the order of the commands. Partition counts are cached
//! for each *login*, which is all connections with the same credentials.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use tailwater_client::Record;
use tailwater_feed::{Outcome, Outgoing, send_records};
use tailwater_service::{ServiceError, lock};
use tokio::time::{Instant, timeout};

use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::resp::Reply;
use crate::stream::{StreamName, id_of};

/// The time for which writes rely on a topic's cached metadata.
const METADATA_AGE_MAX: Duration = Duration::from_secs(1);
/// The number of topics that one login caches. At the limit, the cache is cleared.
const CACHED_TOPICS_MAX: usize = 256;

/// The number of partitions of the topics to which a login has written recently.
#[derive(Default)]
struct PartitionCounts {
    by_topic: Mutex<HashMap<Arc<str>, CachedCount>>,
}

#[derive(Clone, Copy)]
struct CachedCount {
    partitions: usize,
    fetched: Instant,
}

impl PartitionCounts {
    fn get(&self, topic: &str, age_max: Duration) -> Option<usize> {
        let cached = *lock(&self.by_topic).get(topic)?;
        (cached.fetched.elapsed() < age_max).then_some(cached.partitions)
    }

    fn insert(&self, topic: &Arc<str>, partitions: usize) {
        let mut counts = lock(&self.by_topic);
        if counts.len() == CACHED_TOPICS_MAX {
            counts.clear();
        }
        counts.insert(
            Arc::clone(topic),
            CachedCount {
                partitions,
                fetched: Instant::now(),
            },
        );
    }
}

/// A channel or a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    Channel(String),
    Stream(StreamName),
}

/// The topic of a [`Destination`], which exists.
pub(crate) struct Target {
    pub(crate) topic: Arc<str>,
    /// `None` leaves the choice to the record's key.
    pub(crate) partition: Option<i32>,
}

impl Destination {
    /// Finds or creates the topic, relying on metadata that is up to `age_max` old. Returns `None`
    /// if the topic is missing and `may_create` is false.
    pub(crate) async fn resolve(
        &self,
        user: &User,
        may_create: bool,
        age_max: Duration,
    ) -> Result<Option<Target>> {
        let (topic, stream) = match self {
            Self::Channel(channel) => (user.gateway.topic_of(channel)?, None),
            Self::Stream(stream) => (Arc::clone(&stream.topic), Some(stream)),
        };
        // A stream must name one of the topic's partitions, while a channel accepts any topic.
        let check = |partitions| stream.map_or(Ok(()), |stream| stream.check(partitions));

        // Ask the broker unless the cache confirms the destination.
        let counts = user.caller.state(PartitionCounts::default);
        let is_confirmed = counts
            .get(&topic, age_max)
            .is_some_and(|count| check(count).is_ok());
        if !is_confirmed {
            let found = match Box::pin(user.find_topic("Write", &topic)).await? {
                Some(found) => found,
                None if may_create => {
                    // A stream's topic gets one partition, and a channel's the broker's default.
                    check(1)?;
                    let partitions = if stream.is_some() { Some(1) } else { None };
                    Box::pin(user.create_topic(&topic, partitions)).await?
                }
                None => return Ok(None),
            };
            counts.insert(&topic, found.partitions.len());
            check(found.partitions.len())?;
        }

        Ok(Some(Target {
            topic,
            partition: stream.map(StreamName::partition),
        }))
    }

    /// Returns the reply for a record that the broker has acknowledged: the number of subscribers
    /// for `PUBLISH`, and the entry's ID for `XADD`.
    pub(crate) async fn acknowledge(&self, user: &User, offset: Option<i64>) -> Reply {
        user.client.count_in(1);
        match (self, offset) {
            (Self::Channel(channel), _) => {
                Reply::Integer(user.gateway.receivers.count(channel).await)
            }
            (Self::Stream(_), Some(offset)) => Reply::bulk(id_of(offset)),
            (Self::Stream(_), None) => Reply::Error(RedisError::Invalid(
                "the entry is written, but the broker has not reported its offset",
            )),
        }
    }
}

/// A message or an entry to write.
pub(crate) struct Write {
    pub(crate) destination: Destination,
    pub(crate) record: Record,
    /// `false` with `NOMKSTREAM`.
    pub(crate) may_create: bool,
}

impl Write {
    pub(crate) fn message(channel: String, payload: Bytes) -> Self {
        Self {
            record: Record::new(payload).with_key(channel.clone()),
            destination: Destination::Channel(channel),
            may_create: true,
        }
    }
}

/// A command whose record is in a batch.
struct BatchedCommand {
    /// The command's index among all writes, which is also the index of its reply.
    index: usize,
    destination: Destination,
}

/// The records for one topic.
#[derive(Default)]
struct TopicBatch {
    records: Vec<Outgoing>,
    /// The command of each record.
    commands: Vec<BatchedCommand>,
    may_create: bool,
}

impl TopicBatch {
    /// Writes the records, and returns the outcome of each.
    async fn send(&self, user: &User, topic: &Arc<str>) -> Result<Vec<Outcome>, ServiceError> {
        let mut sent = pin!(send_records(
            &user.gateway.resenders,
            &user.caller,
            topic,
            &self.records
        ));
        if let Ok(outcomes) = timeout(METADATA_AGE_MAX, &mut sent).await {
            return outcomes;
        }

        // The write is slow, perhaps because the topic was deleted after it was cached. The
        // producer then retries until the topic exists, so resolve the destination again to
        // recreate it.
        let destination = &self.commands[0].destination;
        let resolved = destination.resolve(user, self.may_create, METADATA_AGE_MAX);
        let (outcomes, _) = join(sent, resolved).await;
        outcomes
    }
}

/// Writes records, in order within each partition. Returns a reply for each command once all
/// records are durable or have failed.
pub(crate) async fn write_all(user: &User, writes: Vec<Write>) -> Vec<Reply> {
    // The null reply remains for an `XADD` with `NOMKSTREAM` whose stream does not exist.
    let mut replies = Vec::from_iter(writes.iter().map(|_| Reply::NullBulk));

    // Group the records by topic.
    let mut batches = BTreeMap::<Arc<str>, TopicBatch>::new();
    for (index, write) in writes.into_iter().enumerate() {
        let Write {
            destination,
            record,
            may_create,
        } = write;
        match destination
            .resolve(user, may_create, METADATA_AGE_MAX)
            .await
        {
            Ok(Some(Target { topic, partition })) => {
                let batch = batches.entry(topic).or_default();
                batch.records.push(Outgoing { partition, record });
                batch.commands.push(BatchedCommand { index, destination });
                batch.may_create |= may_create;
            }
            Ok(None) => {}
            // Fail the remaining commands too, because each would wait for the same timeout.
            Err(RedisError::Kafka(error)) if error.is_transient() => {
                replies[index..].fill_with(|| Reply::Error(error.clone().into()));
                break;
            }
            Err(error) => replies[index] = Reply::Error(error),
        }
    }

    let sends = batches.iter().map(|(topic, batch)| batch.send(user, topic));
    let sent = join_all(Vec::from_iter(sends)).await;

    // Turn each record's outcome into the reply to its command.
    for ((topic, batch), outcomes) in batches.into_iter().zip(sent) {
        for (position, BatchedCommand { index, destination }) in
            batch.commands.into_iter().enumerate()
        {
            let outcome = match &outcomes {
                Ok(outcomes) => outcomes[position].clone().map_err(RedisError::of_write),
                Err(error) => Err(error.clone().into()),
            };
            replies[index] = match user.audited("Write", &topic, outcome) {
                Ok(written) => destination.acknowledge(user, written.offset).await,
                Err(error) => Reply::Error(error),
            };
        }
    }
    replies
}
