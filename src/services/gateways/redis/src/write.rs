//! `PUBLISH` and `XADD`. Consecutive ones of a pipeline are written together.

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

/// The time for which writes rely on a topic's metadata, and the most topics of a login for which they do.
const METADATA_AGE_MAX: Duration = Duration::from_secs(1);
const CACHED_TOPICS_MAX: usize = 256;

/// The number of partitions of the topics to which a login has written recently.
#[derive(Default)]
struct PartitionCounts(Mutex<HashMap<Arc<str>, (usize, Instant)>>);

impl PartitionCounts {
    fn get(&self, topic: &str, age_max: Duration) -> Option<usize> {
        let (count, since) = *lock(&self.0).get(topic)?;
        (since.elapsed() < age_max).then_some(count)
    }

    fn insert(&self, topic: &Arc<str>, count: usize) {
        let mut counts = lock(&self.0);
        if counts.len() == CACHED_TOPICS_MAX {
            counts.clear();
        }
        counts.insert(Arc::clone(topic), (count, Instant::now()));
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
    /// Finds the topic, in metadata up to `age_max` old. Returns `None` if it is missing and must not be created.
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
        let check = |partitions| stream.map_or(Ok(()), |it| it.check(partitions));
        let counts = user.caller.state(PartitionCounts::default);
        if counts
            .get(&topic, age_max)
            .is_none_or(|count| check(count).is_err())
        {
            let found = match Box::pin(user.find_topic("Write", &topic)).await? {
                Some(found) => found,
                None if may_create => {
                    check(1)?;
                    Box::pin(user.create_topic(&topic, stream.and(Some(1)))).await?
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

    /// Returns the reply for a record that the broker has acknowledged.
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

/// The records for one topic, each with the index and the destination of its command.
#[derive(Default)]
struct TopicBatch {
    records: Vec<Outgoing>,
    commands: Vec<(usize, Destination)>,
    may_create: bool,
}

impl TopicBatch {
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
        // The topic may have been deleted since it was cached. The producer is then retrying until it exists again.
        let (_, destination) = &self.commands[0];
        join(
            sent,
            destination.resolve(user, self.may_create, METADATA_AGE_MAX),
        )
        .await
        .0
    }
}

/// Writes records, in order within each partition. Returns a reply for each, once it is durable or has failed.
pub(crate) async fn write_all(user: &User, writes: Vec<Write>) -> Vec<Reply> {
    let mut replies = Vec::from_iter(writes.iter().map(|_| Reply::NullBulk));
    let mut batches = BTreeMap::<Arc<str>, TopicBatch>::new();
    for (
        index,
        Write {
            destination,
            record,
            may_create,
        },
    ) in writes.into_iter().enumerate()
    {
        match destination
            .resolve(user, may_create, METADATA_AGE_MAX)
            .await
        {
            Ok(Some(Target { topic, partition })) => {
                let batch = batches.entry(topic).or_default();
                batch.records.push(Outgoing { partition, record });
                batch.commands.push((index, destination));
                batch.may_create |= may_create;
            }
            Ok(None) => {}
            // Each of the remaining commands would wait for the same timeout.
            Err(RedisError::Kafka(error)) if error.is_transient() => {
                replies[index..].fill_with(|| Reply::Error(error.clone().into()));
                break;
            }
            Err(error) => replies[index] = Reply::Error(error),
        }
    }
    let send = batches.iter().map(|(topic, it)| it.send(user, topic));
    let sent = join_all(Vec::from_iter(send)).await;
    for ((topic, batch), outcomes) in batches.into_iter().zip(sent) {
        for (position, (index, destination)) in batch.commands.into_iter().enumerate() {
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
