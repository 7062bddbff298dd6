//! Topic lookups for the HTTP, gRPC and GraphQL gateways.
//!
//! The Kafka client would retry an unknown topic until its timeout, so the operations call these
//! functions first, which fail promptly. [`prepare_write`] runs before every write, and therefore
//! caches its results for each set of credentials (a *login*).

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_client::kafka_protocol::messages::MetadataRequest;
use tailwater_client::kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use tailwater_client::{Client, Error, Tokio, Topic, topic_name};
use tailwater_service::{Caller, lock};
use tokio::time::{Instant, sleep};

use super::error::{ApiError, UNKNOWN_PARTITION, UNKNOWN_TOPIC};

/// The time for which a producer trusts that a topic exists.
const CACHE_TTL: Duration = Duration::from_secs(2);
const CACHED_TOPICS_MAX: usize = 1024;
/// The time allowed for a new topic to appear. It needs a limit, because Kafka's response is the
/// same whether it is creating the topic or never will.
const CREATION_WAIT: Duration = Duration::from_secs(2);
const CREATION_POLL: Duration = Duration::from_millis(50);
const METADATA_VERSION: i16 = 12;

/// Returns a topic's current metadata.
pub async fn describe(client: &mut Client<Tokio>, name: &str) -> Result<Arc<Topic>, ApiError> {
    Ok(crate::describe(client, name).await?)
}

/// Like [`describe`], but waits for a topic that is being created.
pub async fn describe_new(client: &mut Client<Tokio>, name: &str) -> Result<Arc<Topic>, ApiError> {
    let deadline = Instant::now() + CREATION_WAIT;
    loop {
        match describe(client, name).await {
            Err(error)
                if (error.error_code == UNKNOWN_TOPIC || error.is_transient())
                    && Instant::now() < deadline =>
            {
                sleep(CREATION_POLL).await;
            }
            result => return result,
        }
    }
}

pub(super) fn check_partition(topic: &str, partition: i32, count: usize) -> Result<(), ApiError> {
    match usize::try_from(partition) {
        Ok(index) if index < count => Ok(()),
        _ => Err(ApiError::new(
            UNKNOWN_PARTITION,
            format!("partition {partition} not found: the partition count of {topic} is {count}"),
        )),
    }
}

/// The topics that a login has recently written to.
#[derive(Default)]
struct WritableTopics(Mutex<HashMap<Arc<str>, CachedTopic>>);

#[derive(Clone, Copy)]
struct CachedTopic {
    partition_count: usize,
    expires_at: Instant,
}

/// Checks that a topic and a partition exist, and lets the broker create the topic as for a native
/// producer.
pub async fn prepare_write(
    caller: &Caller,
    topic: &Arc<str>,
    partition: i32,
) -> Result<(), ApiError> {
    // Trust the cache only if it has the partition, because partitions may have been added since.
    let cache = caller.state(WritableTopics::default);
    let cached = lock(&cache.0).get(topic).copied();
    if let Some(cached) = cached
        && Instant::now() < cached.expires_at
        && check_partition(topic, partition, cached.partition_count).is_ok()
    {
        return Ok(());
    }

    let found = Box::pin(describe_or_create(caller, topic)).await?;
    let count = found.partitions.len();
    let mut topics = lock(&cache.0);
    if topics.len() >= CACHED_TOPICS_MAX {
        topics.clear();
    }
    let cached = CachedTopic {
        partition_count: count,
        expires_at: Instant::now() + CACHE_TTL,
    };
    topics.insert(Arc::clone(topic), cached);
    check_partition(topic, partition, count)
}

/// Makes the caller's next write look the topic up again.
pub(super) fn forget(caller: &Caller, topic: &str) {
    lock(&caller.state(WritableTopics::default).0).remove(topic);
}

async fn describe_or_create(caller: &Caller, name: &str) -> Result<Arc<Topic>, ApiError> {
    let mut client = caller.client().await?;
    match describe(&mut client, name).await {
        Err(error) if error.error_code == UNKNOWN_TOPIC => {}
        result => return result,
    }

    // Ask for the topic as a producer does, so that the broker's own setting decides whether it is
    // created.
    let topic = MetadataRequestTopic::default().with_name(Some(topic_name(name)));
    let request = MetadataRequest::default()
        .with_topics(Some(vec![topic]))
        .with_allow_auto_topic_creation(true);
    let response = client
        .custom_request(None, METADATA_VERSION, &request)
        .await?;
    for topic in response.topics {
        match Error::check(topic.error_code, None, || format!("creating topic {name}")) {
            Err(error) if error.is_unauthorized() => {
                let message = format!("topic {name} not found, and creating it requires Create");
                return Err(ApiError::new(UNKNOWN_TOPIC, message));
            }
            Err(error) if !error.is_retriable() => return Err(error.into()),
            _ => {}
        }
    }

    describe_new(&mut client, name).await
}
