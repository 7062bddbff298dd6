//! The Redis subscriptions (`SUBSCRIBE` and `PSUBSCRIBE`) of one connection. A message is a Kafka
//! record whose key is its channel, so the connection reads topics and filters their records by
//! key.
//!
//! - The *routes* of `--services-routes` map each channel to a topic.
//! - To *follow* a topic is to read its new records.
//! - A *position* is the next offset in each partition.
//! - An *event* is a record, or only a new position.
//!
//! [`Subscriptions::subscribe`] follows every topic that a subscription needs, once per connection.
//! The connection waits in [`Subscriptions::next_events`], and [`Subscriptions::deliver`] then
//! matches each record's channel against the subscriptions.

mod glob;
mod inquiry;
mod receivers;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use tailwater_client::OffsetQuery;
use tailwater_feed::{Event, FeedError, PartitionRecord, Position, RawFormat};
use tailwater_service::{GaugeGuard, MemoryReservation, reserve_memory};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout_at};

pub(crate) use self::glob::Glob;
pub(crate) use self::inquiry::Inquiry;
use self::receivers::Receiver;
pub(crate) use self::receivers::ReceiverCounts;
use crate::error::{RedisError, Result, printable};
use crate::gateway::User;
use crate::resp::{Connection, Reply};

const SUBSCRIPTIONS_MAX: usize = 10_000;
/// The approximate memory for a subscription, without its name and offsets.
const SUBSCRIPTION_BYTES: usize = 512;
/// How long an `UNSUBSCRIBE` waits for progress while it delivers the earlier messages.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

/// What a subscription names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubscriptionKind {
    Channel,
    Pattern,
}

impl SubscriptionKind {
    /// Returns the command that subscribes, as its confirmation spells it.
    fn subscribe_command(self) -> &'static str {
        match self {
            Self::Channel => "subscribe",
            Self::Pattern => "psubscribe",
        }
    }

    fn unsubscribe_command(self) -> &'static str {
        match self {
            Self::Channel => "unsubscribe",
            Self::Pattern => "punsubscribe",
        }
    }
}

/// The end of a topic at the time of a `SUBSCRIBE`, where the subscription begins. The connection
/// may still be reading earlier records for its older subscriptions.
#[derive(Clone)]
struct TopicStart {
    /// A clone of [`FollowedTopic::name`].
    topic: Arc<str>,
    position: Position,
}

struct ActiveSubscription {
    /// Counts this subscription in the replies to `PUBLISH`, and holds its compiled pattern.
    receiver: Receiver,
    starts: Vec<TopicStart>,
    _memory: MemoryReservation,
    _gauge: GaugeGuard,
}

impl ActiveSubscription {
    /// Returns whether a record is in one of the subscription's topics, and not older than the
    /// subscription.
    fn includes(&self, topic: &str, partition: i32, offset: i64) -> bool {
        let Some(start) = self.starts.iter().find(|start| *start.topic == *topic) else {
            return false;
        };

        // A partition that was added later has only newer records.
        let first = start.position.offsets().get(partition as usize);
        first.is_none_or(|first| offset >= *first)
    }
}

/// A topic that the connection reads.
struct FollowedTopic {
    /// The topic's name. Only the subscriptions that need the topic hold clones, so the reference
    /// count shows whether the topic is still needed.
    name: Arc<str>,
    /// The events, and the position after them.
    events: BoxStream<'static, (Result<Vec<Event>, FeedError>, Position)>,
    position: Position,
}

impl FollowedTopic {
    fn poll_events(&mut self, cx: &mut Context<'_>) -> Poll<TopicEvents> {
        let (events, position) =
            ready!(self.events.poll_next_unpin(cx)).expect("the stream is endless");
        self.position = position;
        let topic = Arc::clone(&self.name);
        Poll::Ready(TopicEvents { topic, events })
    }

    /// Returns the number of offsets that remain before `end`.
    fn lag(&self, end: &Position) -> i64 {
        let reached = self.position.offsets().iter().chain(std::iter::repeat(&0));
        reached
            .zip(end.offsets())
            .map(|(at, end)| (end - at).max(0))
            .sum()
    }
}

/// The next events of a followed topic.
pub(crate) struct TopicEvents {
    topic: Arc<str>,
    events: Result<Vec<Event>, FeedError>,
}

/// The channels and patterns of one connection.
#[derive(Default)]
pub(crate) struct Subscriptions {
    /// The subscriptions by name. The array is indexed by [`SubscriptionKind`].
    active: [BTreeMap<String, ActiveSubscription>; 2],
    topics: Vec<FollowedTopic>,
}

impl Subscriptions {
    pub(crate) fn count(&self) -> usize {
        self.active.iter().map(BTreeMap::len).sum()
    }

    /// Subscribes to all `names`, or to none if one fails, and returns the confirmations. Every
    /// message that is published afterwards is delivered.
    pub(crate) async fn subscribe(
        &mut self,
        user: &User,
        kind: SubscriptionKind,
        names: Vec<String>,
    ) -> Result<Vec<Reply>> {
        // Drop the unused topics before returning an error, because a failed `prepare` may have
        // begun to follow some.
        let prepared = self.prepare(user, kind, &names).await;
        self.drop_unused_topics();
        let mut added = prepared?;

        // Activate the subscriptions one at a time, because each confirmation has the count so far.
        let mut replies = Vec::new();
        for name in names {
            if let Some((name, subscription)) = added.remove_entry(&name) {
                self.active[kind as usize].insert(name, subscription);
            }
            replies.push(self.confirmation(kind.subscribe_command(), Reply::bulk(name)));
        }
        Ok(replies)
    }

    /// Ends the subscriptions to `names`, or all of a kind if there are none. Returns the
    /// confirmations.
    pub(crate) fn unsubscribe(
        &mut self,
        kind: SubscriptionKind,
        mut names: Vec<String>,
    ) -> Result<Vec<Reply>> {
        check_count(names.len())?;
        if names.is_empty() {
            names.extend(self.active[kind as usize].keys().cloned());
        }

        let command = kind.unsubscribe_command();
        let mut replies = Vec::new();
        for name in names {
            self.active[kind as usize].remove(&name);
            replies.push(self.confirmation(command, Reply::bulk(name)));
        }

        // The command always gets a reply, even if there was nothing to unsubscribe from.
        if replies.is_empty() {
            replies.push(self.confirmation(command, Reply::NullBulk));
        }

        self.drop_unused_topics();
        Ok(replies)
    }

    fn confirmation(&self, command: &'static str, name: Reply) -> Reply {
        Reply::Push(vec![
            Reply::bulk(command),
            name,
            Reply::Integer(self.count() as i64),
        ])
    }

    fn drop_unused_topics(&mut self) {
        self.topics
            .retain(|topic| Arc::strong_count(&topic.name) > 1);
    }

    /// Creates a subscription for each name that has none yet, without activating it.
    async fn prepare(
        &mut self,
        user: &User,
        kind: SubscriptionKind,
        names: &[String],
    ) -> Result<BTreeMap<String, ActiveSubscription>> {
        check_count(names.len())?;
        let gateway = &user.gateway;
        let principal = user.caller.principal();

        let mut added = BTreeMap::new();
        let mut located = BTreeMap::<Arc<str>, TopicStart>::new();
        for name in names {
            if self.active[kind as usize].contains_key(name) {
                continue;
            }
            check_count(self.count() + added.len() + 1)?;

            // Find the topics that can hold the subscription's messages.
            let topics = match kind {
                SubscriptionKind::Channel => vec![gateway.topic_of(name)?],
                SubscriptionKind::Pattern => gateway
                    .routes
                    .topics_with_prefix(glob::literal_prefix(name)),
            };
            if topics.is_empty() {
                return Err(RedisError::NoRoute(printable(name.as_bytes())));
            }

            // Look up the end of each topic only once per command.
            let mut starts = Vec::new();
            for topic in topics {
                if !located.contains_key(&topic) {
                    located.insert(Arc::clone(&topic), self.follow(user, &topic).await?);
                }
                starts.push(located[&topic].clone());
            }

            let start_bytes = |start: &TopicStart| {
                size_of::<TopicStart>() + size_of_val(start.position.offsets())
            };
            let starts_bytes: usize = starts.iter().map(start_bytes).sum();

            let subscription = ActiveSubscription {
                _memory: reserve_memory(
                    &principal,
                    SUBSCRIPTION_BYTES + 3 * name.len() + starts_bytes,
                )?,
                _gauge: GaugeGuard::new(&gateway.metrics.subscriptions),
                receiver: gateway.receivers.add(&principal, kind, name)?,
                starts,
            };
            added.insert(name.clone(), subscription);
        }
        Ok(added)
    }

    /// Returns the current end of a topic, and follows it from there unless it is followed already.
    async fn follow(&mut self, user: &User, topic: &Arc<str>) -> Result<TopicStart> {
        // A client may subscribe before anything has been published, so create a missing topic.
        let subscription = user.subscription(topic, OffsetQuery::HighWatermark);
        let mut located = subscription.locate().await;
        if located.as_ref().is_err_and(FeedError::is_unknown_topic) {
            user.create_topic(topic, None, &[]).await?;
            located = subscription.locate().await;
        }
        let position = user.audited("Read", topic, located)?;

        if let Some(followed) = self.topics.iter().find(|followed| followed.name == *topic) {
            return Ok(TopicStart {
                topic: Arc::clone(&followed.name),
                position,
            });
        }

        // Keep the subscriber in a stream, so that a fetch in progress survives between polls.
        let state = (subscription.subscribe(position.clone())?, subscription);
        let events = stream::unfold(state, |(mut subscriber, subscription)| async move {
            let events = subscriber.next(&subscription).await;
            Some((
                (events, subscriber.position().clone()),
                (subscriber, subscription),
            ))
        });

        // Copy the name into a new allocation, so that its reference count includes only this
        // connection's uses. See `FollowedTopic::name`.
        let name = Arc::<str>::from(&**topic);
        self.topics.push(FollowedTopic {
            name: Arc::clone(&name),
            events: events.boxed(),
            position: position.clone(),
        });
        Ok(TopicStart {
            topic: name,
            position,
        })
    }

    /// Waits for events from any topic. This is cancel-safe.
    pub(crate) async fn next_events(&mut self) -> TopicEvents {
        poll_fn(|cx| {
            for index in 0..self.topics.len() {
                if let Poll::Ready(events) = self.topics[index].poll_events(cx) {
                    // Move this topic to the back, so that a busy topic cannot starve the others.
                    self.topics.rotate_left(index + 1);
                    return Poll::Ready(events);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Delivers the messages that were published before the call, as Redis does before it confirms
    /// an `UNSUBSCRIBE`. If an open transaction precedes such a message, this waits for the
    /// transaction to end.
    pub(crate) async fn catch_up(
        &mut self,
        user: &User,
        connection: &mut Connection,
    ) -> Result<()> {
        for index in 0..self.topics.len() {
            let subscription =
                user.subscription(&self.topics[index].name, OffsetQuery::HighWatermark);
            let end = subscription.locate().await;
            let end = user.audited("Read", &subscription.topic, end)?;

            // Deliver events until the topic has reached `end`. Any progress restarts the timeout.
            let mut deadline = Instant::now() + CATCH_UP_TIMEOUT;
            while let lag @ 1.. = self.topics[index].lag(&end) {
                connection.flush().await?;
                let next = poll_fn(|cx| self.topics[index].poll_events(cx));
                let next = timeout_at(deadline, next).await;
                let next = next.map_err(|_| RedisError::CatchUpTimedOut)?;
                self.deliver(user, next, connection).await?;
                if self.topics[index].lag(&end) < lag {
                    deadline = Instant::now() + CATCH_UP_TIMEOUT;
                }
            }
        }
        Ok(())
    }

    /// Sends a message for each matching subscription.
    ///
    /// # Errors
    /// The topic cannot be followed without a gap, or the client has left. The connection must then
    /// be closed.
    pub(crate) async fn deliver(
        &mut self,
        user: &User,
        next: TopicEvents,
        connection: &mut Connection,
    ) -> Result<()> {
        let [channels, patterns] = &self.active;
        let topic = &*next.topic;
        for event in user.audited("Read", topic, next.events)? {
            consume_budget().await;
            let Some(bytes) = event.record else { continue };
            let Ok(PartitionRecord { partition, record }) = RawFormat::decode(bytes) else {
                user.gateway.metrics.dropped_messages.inc();
                continue;
            };

            // The candidates are the subscription to the channel itself, and every pattern.
            let channel = user.gateway.routes.name_of(topic, record.key.as_deref());
            let candidates = channels.get_key_value(channel).into_iter().chain(patterns);
            for (name, subscription) in candidates {
                // Count the matching against the task's time slice, so that many patterns cannot
                // starve other connections.
                glob::charge(channel.len()).await;
                if !subscription.includes(topic, partition, record.offset) {
                    continue;
                }

                let mut message = match &subscription.receiver.glob {
                    None => vec![Reply::bulk("message")],
                    Some(glob) if glob.matches(channel.as_bytes()) => {
                        vec![Reply::bulk("pmessage"), Reply::bulk(name.clone())]
                    }
                    Some(_) => continue,
                };
                message.extend([
                    Reply::bulk(channel.to_owned()),
                    Reply::Bulk(record.value.clone().unwrap_or_default()),
                ]);
                user.client.count_out(1);
                connection.send(Reply::Push(message)).await?;
            }
        }
        Ok(())
    }
}

fn check_count(subscriptions: usize) -> Result<()> {
    if subscriptions > SUBSCRIPTIONS_MAX {
        return Err(RedisError::Limit(
            SUBSCRIPTIONS_MAX,
            "subscriptions are allowed on a connection",
        ));
    }
    Ok(())
}
