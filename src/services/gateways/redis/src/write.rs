//! The Redis commands `PUBLISH` and `XADD`, each of which writes one Kafka record.
//!
//! A connection collects the consecutive writes of a pipeline and passes them to [`write_all`].
//! That function resolves each [`Destination`] to a topic, sends the records of all topics
//! concurrently, and returns the replies in the order of the commands. Topics are cached for each
//! *login*, which is all connections with the same credentials.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use tailwater_client::{Record, Topic};
use tailwater_feed::{Outgoing, send_records};
use tailwater_service::lock;
use tokio::time::{Instant, timeout};

use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::resp::Reply;
use crate::stream::{DueTrims, NewEntry, NewId, StreamName, Trim, append};

/// The time for which writes rely on a topic's cached metadata.
const METADATA_AGE_MAX: Duration = Duration::from_secs(1);
/// The number of topics that one login caches. At the limit, the cache is cleared.
const CACHED_TOPICS_MAX: usize = 256;
/// The configuration of a new stream's topic. As in Redis, only trimming removes entries, and an
/// explicit ID may be in the future.
const STREAM_CONFIGS: &[(&str, &str)] = &[
    ("retention.ms", "-1"),
    ("message.timestamp.after.max.ms", "9223372036854775807"),
];

/// The topics to which a login has written recently.
#[derive(Default)]
pub(crate) struct WrittenTopics {
    by_name: Mutex<HashMap<Arc<str>, CachedTopic>>,
}

struct CachedTopic {
    topic: Arc<Topic>,
    fetched: Instant,
}

impl WrittenTopics {
    fn get(&self, name: &str, age_max: Duration) -> Option<Arc<Topic>> {
        let topics = lock(&self.by_name);
        let cached = topics.get(name)?;
        (cached.fetched.elapsed() < age_max).then(|| Arc::clone(&cached.topic))
    }

    fn insert(&self, topic: &Arc<Topic>) {
        let mut topics = lock(&self.by_name);
        if topics.len() == CACHED_TOPICS_MAX {
            topics.clear();
        }
        let cached = CachedTopic {
            topic: Arc::clone(topic),
            fetched: Instant::now(),
        };
        topics.insert(Arc::clone(&topic.name), cached);
    }

    pub(crate) fn remove(&self, name: &str) {
        lock(&self.by_name).remove(name);
    }
}

/// A channel or a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    Channel(String),
    Stream(StreamName),
}

impl Destination {
    /// Finds or creates the topic, relying on metadata that is up to `age_max` old. Returns `None`
    /// if the topic is missing and `may_create` is false.
    pub(crate) async fn resolve(
        &self,
        user: &User,
        may_create: bool,
        age_max: Duration,
    ) -> Result<Option<Arc<Topic>>> {
        let (name, stream) = match self {
            Self::Channel(channel) => (user.gateway.topic_of(channel)?, None),
            Self::Stream(stream) => (Arc::clone(&stream.topic), Some(stream)),
        };
        // A stream must name one of the topic's partitions, while a channel accepts any topic.
        let check = |partitions| stream.map_or(Ok(()), |stream| stream.check(partitions));

        // Ask the broker unless the cache confirms the destination.
        let topics = user.caller.state(WrittenTopics::default);
        let cached = topics.get(&name, age_max);
        if let Some(topic) = cached.filter(|topic| check(topic.partitions.len()).is_ok()) {
            return Ok(Some(topic));
        }

        let topic = match Box::pin(user.find_topic("Write", &name)).await? {
            Some(found) => found,
            None if !may_create => return Ok(None),
            None if stream.is_some() => {
                check(1)?;
                Box::pin(user.create_topic(&name, Some(1), STREAM_CONFIGS)).await?
            }
            None => Box::pin(user.create_topic(&name, None, &[])).await?,
        };
        topics.insert(&topic);
        check(topic.partitions.len())?;
        Ok(Some(topic))
    }

    /// Waits for a write. If it is slow, the topic may have been deleted after it was cached. The
    /// producer then retries until the topic exists, so this recreates the topic.
    pub(crate) async fn recreate_during<T>(
        &self,
        user: &User,
        write: impl Future<Output = T>,
    ) -> T {
        let mut write = pin!(write);
        if let Ok(outcome) = timeout(METADATA_AGE_MAX, &mut write).await {
            return outcome;
        }
        let resolved = Box::pin(self.resolve(user, true, METADATA_AGE_MAX));
        let (outcome, _) = join(write, resolved).await;
        outcome
    }
}

/// A message or an entry to write.
pub(crate) struct Write {
    pub(crate) destination: Destination,
    pub(crate) entry: NewEntry,
    /// `false` with `NOMKSTREAM`.
    pub(crate) may_create: bool,
    pub(crate) trim: Option<Trim>,
}

impl Write {
    pub(crate) fn message(channel: String, payload: Bytes) -> Self {
        Self {
            entry: NewEntry {
                id: NewId::Automatic,
                record: Record::new(payload).with_key(channel.clone()),
            },
            destination: Destination::Channel(channel),
            may_create: true,
            trim: None,
        }
    }

    /// Checks that a trim is allowed, so that the entry is not written without it.
    pub(crate) async fn authorize(&self, user: &User) -> Result<()> {
        match (&self.destination, self.trim) {
            (Destination::Stream(stream), Some(_)) => Trim::authorize(user, &stream.topic).await,
            _ => Ok(()),
        }
    }

    async fn resolve(&self, user: &User) -> Result<Option<Arc<Topic>>> {
        self.authorize(user).await?;
        let age_max = if self.may_create {
            METADATA_AGE_MAX
        } else {
            Duration::ZERO
        };
        let destination = &self.destination;
        destination.resolve(user, self.may_create, age_max).await
    }
}

/// Returns the reply to a `PUBLISH` that the broker has acknowledged.
pub(crate) async fn published(user: &User, channel: &str) -> Reply {
    user.client.count_in(1);
    Reply::Integer(user.gateway.receivers.count(channel).await)
}

/// A command's reply, and its index among all writes.
type IndexedReply = (usize, Reply);

/// The messages for one topic.
#[derive(Default)]
struct MessageBatch {
    records: Vec<Outgoing>,
    /// The channel of each record, by the index of its command.
    channels: Vec<(usize, String)>,
}

impl MessageBatch {
    async fn send(self, user: &User, topic: Arc<str>) -> Vec<IndexedReply> {
        let resenders = &user.gateway.resenders;
        let sent = send_records(resenders, &user.caller, &topic, &self.records);
        let destination = Destination::Channel(self.channels[0].1.clone());
        let outcomes = destination.recreate_during(user, sent).await;

        let mut replies = Vec::with_capacity(self.channels.len());
        for (position, (index, channel)) in self.channels.into_iter().enumerate() {
            let outcome = match &outcomes {
                Ok(outcomes) => outcomes[position].clone().map_err(RedisError::of_write),
                Err(error) => Err(error.clone().into()),
            };
            let reply = match user.audited("Write", &topic, outcome) {
                Ok(_) => published(user, &channel).await,
                Err(error) => Reply::Error(error),
            };
            replies.push((index, reply));
        }
        replies
    }
}

/// An `XADD` whose stream exists.
struct Addition {
    index: usize,
    topic: Arc<Topic>,
    entry: NewEntry,
    trim: Option<Trim>,
}

/// Writes the entries of one stream, and then trims it.
async fn add_all(
    user: &Arc<User>,
    stream: StreamName,
    additions: Vec<Addition>,
) -> Vec<IndexedReply> {
    // Queue all entries before waiting for any, so that they share batches.
    let mut queued = Vec::with_capacity(additions.len());
    for addition in additions {
        let outcomes = append(user, &stream, addition.topic, vec![addition.entry]);
        queued.push((addition.index, addition.trim, outcomes));
    }

    let mut trims = DueTrims::default();
    let mut replies = Vec::with_capacity(queued.len());
    for (index, trim, outcomes) in queued {
        let outcome = outcomes.await.and_then(|mut outcomes| outcomes.remove(0));
        replies.push((index, trims.acknowledge(user, outcome, trim)));
    }
    trims.run(user, &stream).await;
    replies
}

/// Writes records, in order within each stream or channel. Returns a reply for each command once
/// all records are durable or have failed.
pub(crate) async fn write_all(user: &Arc<User>, writes: Vec<Write>) -> Vec<Reply> {
    // The null reply remains for an `XADD` with `NOMKSTREAM` whose stream does not exist.
    let mut replies = Vec::from_iter(writes.iter().map(|_| Reply::NullBulk));

    // Group the messages by topic, and the entries by stream.
    let mut batches = BTreeMap::<Arc<str>, MessageBatch>::new();
    let mut streams = HashMap::<StreamName, Vec<Addition>>::new();
    for (index, write) in writes.into_iter().enumerate() {
        let topic = match write.resolve(user).await {
            Ok(Some(topic)) => topic,
            Ok(None) => continue,
            // Fail the remaining commands too, because each would wait for the same timeout.
            Err(RedisError::Kafka(error)) if error.is_transient() => {
                replies[index..].fill_with(|| Reply::Error(error.clone().into()));
                break;
            }
            Err(error) => {
                replies[index] = Reply::Error(error);
                continue;
            }
        };

        match write.destination {
            Destination::Channel(channel) => {
                let batch = batches.entry(Arc::clone(&topic.name)).or_default();
                batch.channels.push((index, channel));
                batch.records.push(Outgoing {
                    partition: None,
                    record: write.entry.record,
                });
            }
            Destination::Stream(stream) => streams.entry(stream).or_default().push(Addition {
                index,
                topic,
                entry: write.entry,
                trim: write.trim,
            }),
        }
    }

    let sends = batches.into_iter();
    let sends = Vec::from_iter(sends.map(|(topic, batch)| batch.send(user, topic)));
    let adds = streams.into_iter();
    let adds = Vec::from_iter(adds.map(|(stream, additions)| add_all(user, stream, additions)));
    let (sent, added) = join(join_all(sends), join_all(adds)).await;
    for (index, reply) in sent.into_iter().chain(added).flatten() {
        replies[index] = reply;
    }
    replies
}
