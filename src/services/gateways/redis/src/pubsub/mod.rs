//! The subscriptions of one connection. It follows each of their topics once, and filters the records by their keys.

mod glob;
mod receivers;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use tailwater_client::OffsetQuery;
use tailwater_feed::{Event, FeedError, Position, RawFormat};
use tailwater_service::{GaugeGuard, MemoryReservation, reserve_memory};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout_at};

pub(crate) use self::glob::Glob;
use self::receivers::Receiver;
pub(crate) use self::receivers::ReceiverCounts;
use crate::error::{RedisError, Result, printable};
use crate::gateway::User;
use crate::resp::{Connection, Reply};

const SUBSCRIPTIONS_MAX: usize = 10_000;
/// The approximate memory for a subscription, without its name and offsets.
const SUBSCRIPTION_BYTES: usize = 512;
/// The longest wait for the next of the messages that precede an `UNSUBSCRIBE`.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

/// What a subscription names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubscriptionKind {
    Channel,
    Pattern,
}

/// The end of a topic at the time of a `SUBSCRIBE`. The connection may be behind it because of earlier subscriptions.
#[derive(Clone)]
struct TopicStart {
    /// A clone of [`FollowedTopic::name`].
    topic: Arc<str>,
    position: Position,
}

struct ActiveSubscription {
    receiver: Receiver,
    starts: Vec<TopicStart>,
    _memory: MemoryReservation,
    _gauge: GaugeGuard,
}

impl ActiveSubscription {
    fn includes(&self, topic: &str, partition: i32, offset: i64) -> bool {
        let start = self.starts.iter().find(|it| *it.topic == *topic);
        start.is_some_and(|it| {
            it.position
                .offsets()
                .get(partition as usize)
                .is_none_or(|first| offset >= *first)
        })
    }
}

struct FollowedTopic {
    /// Shared only with the subscriptions that need the topic, so its reference count tells whether any does.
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
    /// By [`SubscriptionKind`].
    active: [BTreeMap<String, ActiveSubscription>; 2],
    topics: Vec<FollowedTopic>,
}

impl Subscriptions {
    pub(crate) fn count(&self) -> usize {
        self.active.iter().map(BTreeMap::len).sum()
    }

    /// Subscribes to all names or none, and returns the confirmations. Every message published after that is delivered.
    pub(crate) async fn subscribe(
        &mut self,
        user: &User,
        kind: SubscriptionKind,
        names: Vec<String>,
    ) -> Result<Vec<Reply>> {
        let prepared = self.prepare(user, kind, &names).await;
        self.drop_unused_topics();
        let mut added = prepared?;
        let mut replies = Vec::new();
        for name in names {
            self.active[kind as usize].extend(added.remove_entry(&name));
            replies.push(self.confirmation(
                ["subscribe", "psubscribe"][kind as usize],
                Reply::bulk(name),
            ));
        }
        Ok(replies)
    }

    /// Ends the subscriptions to `names`, or all of a kind if there are none. Returns the confirmations.
    pub(crate) fn unsubscribe(
        &mut self,
        kind: SubscriptionKind,
        mut names: Vec<String>,
    ) -> Result<Vec<Reply>> {
        check_count(names.len())?;
        let command = ["unsubscribe", "punsubscribe"][kind as usize];
        let mut replies = Vec::new();
        if names.is_empty() {
            names.extend(self.active[kind as usize].keys().cloned());
        }
        for name in names {
            self.active[kind as usize].remove(&name);
            replies.push(self.confirmation(command, Reply::bulk(name)));
        }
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

    /// Creates the subscriptions to those names that have none.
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
            let topics = match kind {
                SubscriptionKind::Channel => vec![gateway.topic_of(name)?],
                SubscriptionKind::Pattern => gateway
                    .routes
                    .topics_with_prefix(glob::literal_prefix(name)),
            };
            if topics.is_empty() {
                return Err(RedisError::NoRoute(printable(name.as_bytes())));
            }
            let mut starts = Vec::new();
            for topic in topics {
                if !located.contains_key(&topic) {
                    located.insert(Arc::clone(&topic), self.follow(user, &topic).await?);
                }
                starts.push(located[&topic].clone());
            }
            let starts_bytes: usize = starts
                .iter()
                .map(|it| size_of::<TopicStart>() + size_of_val(it.position.offsets()))
                .sum();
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
        let subscription = user.subscription(topic, OffsetQuery::HighWatermark);
        let mut located = subscription.locate().await;
        if located.as_ref().is_err_and(FeedError::is_unknown_topic) {
            user.create_topic(topic, None).await?;
            located = subscription.locate().await;
        }
        let position = user.audited("Read", topic, located)?;
        if let Some(followed) = self.topics.iter().find(|it| it.name == *topic) {
            return Ok(TopicStart {
                topic: Arc::clone(&followed.name),
                position,
            });
        }
        let state = (subscription.subscribe(position.clone())?, subscription);
        let events = stream::unfold(state, |(mut subscriber, subscription)| async move {
            let events = subscriber.next(&subscription).await;
            Some((
                (events, subscriber.position().clone()),
                (subscriber, subscription),
            ))
        });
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

    /// Waits for events of any topic, and gives the topics turns. Cancelling loses none.
    pub(crate) async fn next_events(&mut self) -> TopicEvents {
        poll_fn(|cx| {
            for index in 0..self.topics.len() {
                if let Poll::Ready(events) = self.topics[index].poll_events(cx) {
                    self.topics.rotate_left(index + 1);
                    return Poll::Ready(events);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Delivers the messages that were published before the call, as Redis does before it confirms an `UNSUBSCRIBE`.
    /// That waits for the open transactions before them.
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
    /// The topic cannot be followed without a gap, or the client has left. The connection must then be closed.
    pub(crate) async fn deliver(
        &mut self,
        user: &User,
        next: TopicEvents,
        connection: &mut Connection,
    ) -> Result<()> {
        let ([channels, patterns], topic) = (&self.active, &*next.topic);
        for event in user.audited("Read", topic, next.events)? {
            consume_budget().await;
            let Some(bytes) = event.record else { continue };
            let Ok((partition, record)) = RawFormat::decode(bytes) else {
                user.gateway.metrics.dropped_messages.inc();
                continue;
            };
            let channel = user.gateway.routes.name_of(topic, record.key.as_deref());
            for (name, subscription) in channels.get_key_value(channel).into_iter().chain(patterns)
            {
                glob::charge(channel.len()).await;
                let mut message = match &subscription.receiver.glob {
                    _ if !subscription.includes(topic, partition, record.offset) => continue,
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
