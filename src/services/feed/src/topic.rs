//! Topic lookups.

use std::sync::Arc;

use tailwater_client::{Client, Error, Tokio, Topic};

use crate::FeedError;
use crate::position::PARTITIONS_MAX;

/// Returns a topic's current metadata.
///
/// # Errors
/// Fails if no broker responds, and without retrying if the topic is unknown or the user is not authorized.
pub async fn describe(client: &mut Client<Tokio>, name: &str) -> Result<Arc<Topic>, FeedError> {
    let topic = client.describe(Some(&[name])).await?.topics.remove(name);
    let topic = topic.filter(|topic| topic.error != 0 || !topic.partitions.is_empty());
    let topic = topic.ok_or_else(|| FeedError::UnknownTopic(name.into()))?;
    Error::check(topic.error, None, || format!("topic {name}"))?;
    Ok(topic)
}

/// Checks that a topic is the one with this ID, and can be streamed.
pub(crate) fn check_topic(topic: &Topic, id: u128) -> Result<(), FeedError> {
    if topic.id.as_u128() != id {
        return Err(FeedError::TopicRecreated(Arc::clone(&topic.name)));
    }
    if topic.partitions.len() > PARTITIONS_MAX {
        return Err(FeedError::TooManyPartitions(Arc::clone(&topic.name)));
    }
    Ok(())
}
