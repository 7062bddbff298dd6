//! Lists and purges the deleted topics that the bucket keeps for a grace period. The ACLs of a
//! topic's former name apply.

use std::time::Duration;

use tailwater_broker::BrokerError;
use tailwater_client::{DeletedTopicListing, DeletedTopicsPage};
use tailwater_metadata::request::ShortenGracePeriodsRequest;
use tailwater_metadata::{DeletedTopic, MetadataError, TopicKey};
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::YieldBudget;
use uuid::Uuid;

use crate::security::Authorizer;
use crate::shard::Shard;

/// The most topics that one page examines.
const PAGE_TOPICS_MAX: usize = 200;

/// Returns the JSON of the page that starts at the topic ID `position`.
pub(super) async fn list(
    shard: &Shard,
    authorizer: &Authorizer<'_>,
    position: &str,
) -> Result<String, BrokerError> {
    let first = Uuid::try_parse(position).map_err(|_| {
        let message = "The resource name must be the nil ID, or `next` of the previous page.";
        MetadataError::InvalidRequest(message.to_owned())
    })?;

    let image = shard.broker.image();
    let mut topics = image.restorable_topics_from(first);
    let mut page = DeletedTopicsPage::default();
    let mut work = YieldBudget::default();
    for topic in topics.by_ref().take(PAGE_TOPICS_MAX) {
        work.spend(1).await;
        if authorizer.is_allowed(Operation::Describe, ResourceType::Topic, &topic.name) {
            page.topics.push(DeletedTopicListing {
                id: topic.id,
                name: topic.name.to_string(),
                partitions: topic.partitions,
                source: topic.source().to_owned(),
                deleted_ms: topic.deleted_ms,
                kept_until_ms: topic.kept_until_ms(),
            });
        }
    }
    page.next = topics.next().map(|topic| topic.id);
    Ok(serde_json::to_string(&page).expect("the page is plain data"))
}

/// Ends the grace periods of the topics `keys`, and returns one result for each. The results have
/// no names, so that the audit log does not suggest the deletion of a live topic with such a name.
pub(super) async fn purge(
    shard: &Shard,
    authorizer: &Authorizer<'_>,
    keys: Vec<TopicKey>,
    wait_max: Duration,
) -> Vec<DeletedTopic<BrokerError>> {
    let image = shard.broker.image();
    let check = |key: &TopicKey| -> Result<Uuid, BrokerError> {
        let TopicKey::Id(id) = key else {
            let message = "A purge must name its topics by ID.";
            return Err(MetadataError::InvalidRequest(message.to_owned()).into());
        };
        let topic = image.restorable_topic(*id);
        let topic = topic.ok_or(MetadataError::UnknownTopicId)?;
        if !authorizer.authorize_topic_or_cluster(Operation::Delete, &topic.name) {
            return Err(BrokerError::TopicDenied);
        }
        if !image.settings().delete_topics {
            return Err(MetadataError::TopicDeletionDisabled.into());
        }
        Ok(*id)
    };

    let mut results = Vec::new();
    let mut remaining_ms = Vec::new();
    let mut work = YieldBudget::default();
    for key in keys {
        work.spend(1).await;
        match check(&key) {
            Ok(id) => remaining_ms.push((id, 0)),
            Err(error) => results.push(DeletedTopic::from_key(key, Err(error))),
        }
    }
    if remaining_ms.is_empty() {
        return results;
    }

    let request = ShortenGracePeriodsRequest {
        remaining_ms: remaining_ms.clone(),
    };
    let outcome = shard.broker.call_controller(request, wait_max).await;
    for (id, _) in remaining_ms {
        results.push(DeletedTopic::from_key(TopicKey::Id(id), outcome.clone()));
    }
    results
}
