//! A caller's request to follow a topic.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tailwater_client::OffsetQuery;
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
    /// The start, the end or a time, in every partition. For only new records, use [`OffsetQuery::HighWatermark`]: an
    /// open transaction holds [`OffsetQuery::Latest`] back.
    Query(OffsetQuery),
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
    /// Fails if the caller may not read the topic, or it is unknown, recreated, unavailable or has too many partitions.
    pub fn locate(&self) -> BoxFuture<'_, Result<Position, FeedError>> {
        Box::pin(async move {
            let (position, unlocated) = self.locate_available().await?;
            match unlocated.first() {
                Some(partition) => Err(FeedError::NoLeader(Arc::clone(&self.topic), *partition)),
                None => Ok(position),
            }
        })
    }

    /// Locates and subscribes even if partitions have no leader. Those are [unlocated](Subscriber::unlocated).
    ///
    /// # Errors
    /// Otherwise fails like [`Self::locate`] and [`Self::subscribe`].
    pub fn subscribe_available(&self) -> BoxFuture<'_, Result<Subscriber, FeedError>> {
        Box::pin(async move {
            let (position, unlocated) = self.locate_available().await?;
            Ok(self.subscribe(position)?.with_unlocated(unlocated))
        })
    }

    /// Returns the starting position, and the partitions in which it is 0 because they have no leader.
    async fn locate_available(&self) -> Result<(Position, Vec<usize>), FeedError> {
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
                return Ok((position.clone(), Vec::new()));
            }
            Start::Query(at) => *at,
        };
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        while topic.partitions.iter().any(|it| it.leader.is_none()) && Instant::now() < deadline {
            // Holding a pooled client would delay the user's requests for other topics.
            drop(client);
            sleep(RETRY_PAUSE).await;
            client = self.caller.client().await?;
            topic = describe(&mut client, name).await?;
        }
        let topic_id = topic.id.as_u128();
        let count = topic.partitions.len();
        check_topic(&topic, topic_id)?;
        let (available, unlocated): (Vec<_>, Vec<_>) =
            (0..count).partition(|it| topic.partitions[*it].leader.is_some());
        let query = |at| {
            Vec::from_iter(
                available
                    .iter()
                    .map(|it| (Arc::clone(name), *it as i32, at)),
            )
        };
        // The end comes first: if no record is at or after the time, one that is written meanwhile must not be skipped.
        let end = match at {
            OffsetQuery::HighWatermark => at,
            _ => OffsetQuery::Latest,
        };
        let mut offsets = vec![0; count];
        for (partition, end) in available
            .iter()
            .zip(client.offsets_or_end(&query(end)).await?)
        {
            offsets[*partition] = end;
        }
        if at != end {
            for (partition, found) in available.iter().zip(client.offsets(&query(at)).await?) {
                offsets[*partition] = found.unwrap_or(offsets[*partition]);
            }
        }
        Ok((Position { topic_id, offsets }, unlocated))
    }

    /// Joins or starts a feed. `position` must come from [`Subscription::locate`], which checks the caller's access.
    ///
    /// # Errors
    /// Fails with [`FeedError::TooManyFeeds`].
    pub fn subscribe(&self, position: Position) -> Result<Subscriber, FeedError> {
        Subscriber::new(self, position, matches!(self.start, Start::Query(_)))
    }
}
