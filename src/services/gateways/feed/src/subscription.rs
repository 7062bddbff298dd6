//! The start of following a topic for a gateway's client, the *caller*.
//!
//! [`Subscription::locate`] checks the caller's access and turns the starting point into offsets.
//! [`Subscription::subscribe`] then joins the topic's *feed*, the fetch that all subscribers with
//! the same credentials share.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tailwater_client::{Client, OffsetLookup, OffsetQuery, Tokio, Topic};
use tailwater_security::Operation;
use tailwater_service::Caller;
use tokio::time::{Instant, sleep};

use crate::topic::{check_topic, describe};
use crate::{FeedError, Feeds, Position, RETRY_PAUSE, Render, Subscriber};

/// The longest wait for all partitions to have a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The starting point of a subscription.
pub enum Start {
    /// The position of an earlier event.
    Resume(Position),
    /// The start, the end or a time, in every partition. For only new records, use
    /// [`OffsetQuery::HighWatermark`]: an open transaction holds [`OffsetQuery::Latest`] back.
    Query(OffsetQuery),
}

/// A starting position that may be incomplete.
struct Located {
    position: Position,
    /// The partitions whose offset is 0 because they have no leader.
    unlocated: Vec<usize>,
}

/// A caller's request to follow all partitions of a topic.
pub struct Subscription {
    /// The gateway's feeds.
    pub feeds: Arc<Feeds>,
    /// The caller, whose credentials every fetch uses.
    pub caller: Caller,
    /// The topic's name.
    pub topic: Arc<str>,
    /// The format of the records.
    pub renderer: Arc<dyn Render>,
    /// The starting point.
    pub start: Start,
}

impl Subscription {
    /// Checks the caller's access, and resolves the starting position.
    ///
    /// # Errors
    /// Fails if the caller may not read the topic, or it is unknown, recreated, unavailable or has
    /// too many partitions.
    pub fn locate(&self) -> BoxFuture<'_, Result<Position, FeedError>> {
        Box::pin(async move {
            let Located {
                position,
                unlocated,
            } = self.locate_available().await?;
            match unlocated.first() {
                Some(partition) => Err(FeedError::NoLeader(Arc::clone(&self.topic), *partition)),
                None => Ok(position),
            }
        })
    }

    /// Locates and subscribes even if partitions have no leader. Those partitions are
    /// [unlocated](Subscriber::unlocated).
    ///
    /// # Errors
    /// Otherwise fails like [`Self::locate`] and [`Self::subscribe`].
    pub fn subscribe_available(&self) -> BoxFuture<'_, Result<Subscriber, FeedError>> {
        Box::pin(async move {
            let Located {
                position,
                unlocated,
            } = self.locate_available().await?;
            Ok(self.subscribe(position)?.with_unlocated(unlocated))
        })
    }

    /// Checks the caller's access, and resolves the starting position in the partitions that have a
    /// leader.
    async fn locate_available(&self) -> Result<Located, FeedError> {
        let name = &self.topic;
        let operations = self.caller.topic_operations(&[name]).await?;
        if !operations.concat().contains(&Operation::Read) {
            return Err(FeedError::Denied(Arc::clone(name)));
        }

        let mut client = self.caller.client().await?;
        let mut topic = describe(&mut client, name).await?;
        let at = match &self.start {
            Start::Resume(position) => {
                check_topic(&topic, position.topic_id)?;
                return Ok(Located {
                    position: position.clone(),
                    unlocated: Vec::new(),
                });
            }
            Start::Query(at) => *at,
        };

        // Give the partitions a moment to elect their leaders.
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        while topic
            .partitions
            .iter()
            .any(|partition| partition.leader.is_none())
            && Instant::now() < deadline
        {
            // Return the pooled client while waiting, so that the user's other requests can have
            // it.
            drop(client);
            sleep(RETRY_PAUSE).await;
            client = self.caller.client().await?;
            topic = describe(&mut client, name).await?;
        }

        // There is no earlier topic ID to compare with, so this checks only the partition count.
        check_topic(&topic, topic.id.as_u128())?;
        self.resolve_offsets(&mut client, &topic, at).await
    }

    /// Looks up the offset for `at` in each partition that has a leader.
    async fn resolve_offsets(
        &self,
        client: &mut Client<Tokio>,
        topic: &Topic,
        at: OffsetQuery,
    ) -> Result<Located, FeedError> {
        let count = topic.partitions.len();
        let (available, unlocated): (Vec<_>, Vec<_>) =
            (0..count).partition(|index| topic.partitions[*index].leader.is_some());
        let query = |at| {
            let partitions = available.iter();
            Vec::from_iter(
                partitions
                    .map(|index| OffsetLookup::new(Arc::clone(&self.topic), *index as i32, at)),
            )
        };

        // Look up the ends first. A partition without a record at or after the requested time
        // starts at its end. If the ends were looked up second, a record written between the two
        // lookups would be skipped.
        let end_query = match at {
            OffsetQuery::HighWatermark => at,
            _ => OffsetQuery::Latest,
        };
        let mut offsets = vec![0; count];
        let ends = client.offsets_or_end(&query(end_query)).await?;
        for (partition, end) in available.iter().zip(ends) {
            offsets[*partition] = end;
        }

        if at != end_query {
            let starts = client.offsets(&query(at)).await?;
            for (partition, start) in available.iter().zip(starts) {
                if let Some(start) = start {
                    offsets[*partition] = start;
                }
            }
        }

        let position = Position {
            topic_id: topic.id.as_u128(),
            offsets,
        };
        Ok(Located {
            position,
            unlocated,
        })
    }

    /// Joins or starts a feed. `position` must come from [`Subscription::locate`], which checks the
    /// caller's access.
    ///
    /// # Errors
    /// Fails with [`FeedError::TooManyFeeds`].
    pub fn subscribe(&self, position: Position) -> Result<Subscriber, FeedError> {
        // The offsets of a query come from the brokers, but a resumed position comes from the
        // client.
        let is_confirmed = matches!(self.start, Start::Query(_));
        Subscriber::new(self, position, is_confirmed)
    }
}
