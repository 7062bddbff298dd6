//! A caller's request to follow a topic.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tailwater_client::OffsetQuery;
use tailwater_security::Operation;
use tailwater_service::Caller;

use crate::topic::{check_topic, describe};
use crate::{FeedError, Feeds, Position, Render, Subscriber};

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
            let name = &self.topic;
            let operations = self.caller.topic_operations(&[name]).await?;
            if !operations.concat().contains(&Operation::Read) {
                return Err(FeedError::Denied(Arc::clone(name)));
            }
            let mut client = self.caller.client().await?;
            let topic = describe(&mut client, name).await?;
            let at = match &self.start {
                Start::Resume(position) => {
                    return check_topic(&topic, position.topic_id).map(|()| position.clone());
                }
                Start::Query(at) => *at,
            };
            let topic_id = topic.id.as_u128();
            check_topic(&topic, topic_id)?;
            let query = |at| {
                let partitions = topic.partitions.iter();
                Vec::from_iter(partitions.map(|it| (Arc::clone(name), it.index, at)))
            };
            // The end comes first: if no record is at or after the time, one that is written meanwhile must not be skipped.
            let end = match at {
                OffsetQuery::HighWatermark => at,
                _ => OffsetQuery::Latest,
            };
            let mut offsets = client.offsets_or_end(&query(end)).await?;
            if at != end {
                let found = client.offsets(&query(at)).await?;
                for (offset, found) in offsets.iter_mut().zip(found) {
                    *offset = found.unwrap_or(*offset);
                }
            }
            Ok(Position { topic_id, offsets })
        })
    }

    /// Joins or starts a feed. `position` must come from [`Subscription::locate`], which checks the caller's access.
    ///
    /// # Errors
    /// Fails with [`FeedError::TooManyFeeds`].
    pub fn subscribe(&self, position: Position) -> Result<Subscriber, FeedError> {
        Subscriber::new(self, position, matches!(self.start, Start::Query(_)))
    }
}
