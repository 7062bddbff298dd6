//! Looking up and creating topics for the gateways.
//!
//! The lookups bypass the client's cache, and report an unknown topic at once rather than retry.

use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Client, Error, ErrorCode, NewTopic, Tokio, Topic};
use tailwater_security::Operation;
use tokio::time::{Instant, sleep};

use crate::FeedError;
use crate::position::PARTITIONS_MAX;

/// The time that a broker gets to learn of a new topic.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which the broker is asked meanwhile.
const PROPAGATION_POLL: Duration = Duration::from_millis(20);

/// Returns a topic's current metadata.
///
/// # Errors
/// Fails if no broker responds, and without retrying if the topic is unknown or the user is not
/// authorized.
pub async fn describe(client: &mut Client<Tokio>, name: &str) -> Result<Arc<Topic>, FeedError> {
    let topic = client.describe(Some(&[name])).await?.topics.remove(name);

    // A topic without an error and without partitions counts as unknown.
    let topic = topic.filter(|topic| topic.error != 0 || !topic.partitions.is_empty());
    let topic = topic.ok_or_else(|| FeedError::UnknownTopic(name.into()))?;
    Error::check(topic.error, None, || format!("topic {name}"))
        .map_err(|error| error.on_topic(Operation::Describe, name))?;
    Ok(topic)
}

/// Returns a topic's current metadata. If it is missing, creates it with the broker's defaults
/// first.
///
/// # Errors
/// Fails like [`describe`], or if the user may not create the topic.
pub async fn ensure_topic(client: &mut Client<Tokio>, name: &str) -> Result<Arc<Topic>, FeedError> {
    match describe(client, name).await {
        Err(error) if error.is_unknown_topic() => Box::pin(create_topic(client, name, None)).await,
        described => described,
    }
}

/// Creates a topic unless it exists, and waits for its metadata. Without `partitions`, the broker's
/// default applies.
///
/// # Errors
/// Same as [`ensure_topic`].
pub async fn create_topic(
    client: &mut Client<Tokio>,
    name: &str,
    partitions: Option<i32>,
) -> Result<Arc<Topic>, FeedError> {
    let topic = NewTopic {
        name: name.to_owned(),
        partitions,
        replicas: None,
        configs: Vec::new(),
    };
    create_topic_as(client, &topic).await
}

/// Like [`create_topic`], for a topic with a configuration of its own.
///
/// # Errors
/// Same as [`ensure_topic`].
pub async fn create_topic_as(
    client: &mut Client<Tokio>,
    topic: &NewTopic,
) -> Result<Arc<Topic>, FeedError> {
    // Another client may create the topic at the same time, which is no error. The argument `false`
    // is `only_validate`.
    match Box::pin(client.create_topic(topic, false)).await {
        Err(error) if error.error_code() != Some(ErrorCode::TopicAlreadyExists) => {
            return Err(error.into());
        }
        _ => {}
    }

    // Wait until the broker's metadata has the topic.
    let deadline = Instant::now() + PROPAGATION_TIMEOUT;
    loop {
        match describe(client, &topic.name).await {
            Err(error) if error.is_unknown_topic() && Instant::now() < deadline => {
                sleep(PROPAGATION_POLL).await
            }
            described => return described,
        }
    }
}

/// Deletes a topic, and waits until the broker's metadata no longer has it.
///
/// # Errors
/// Fails like [`describe`], or if the user may not delete the topic.
pub async fn delete_topic(client: &mut Client<Tokio>, name: &str) -> Result<(), FeedError> {
    let deleted = describe(client, name).await?;
    Box::pin(client.delete_topic(name)).await?;

    let deadline = Instant::now() + PROPAGATION_TIMEOUT;
    while Instant::now() < deadline
        && let Ok(topic) = describe(client, name).await
        && topic.id == deleted.id
    {
        sleep(PROPAGATION_POLL).await;
    }
    Ok(())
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
