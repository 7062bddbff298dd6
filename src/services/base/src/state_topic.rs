//! Creates and deletes the topics in which services keep their state, such as the registry's
//! `_schemas`, and checks a service's permissions on them.
//!
//! The broker protects the services' state by reserving its names. Signed records would also work
//! on Apache Kafka, but they need a key that all instances share, and other registries could no
//! longer write `_schemas`.

use tailwater_client::{Client, ConfigChange, Error, ErrorCode, NewTopic, Tokio};
use tailwater_security::Operation::{self, Create, DescribeConfigs, Read, Write};

const REPLICAS: usize = 3;

// The values of the `validate_only` argument of `create_topic`.
const VALIDATE_ONLY: bool = true;
const APPLY: bool = false;

/// Creates a compacted topic with one partition and the further `configs`, unless it exists.
/// The topic gets three replicas, or one on each broker of a smaller cluster. A cluster that shows
/// fewer than three brokers may be small, or may still be forming. To tell which, this validates a
/// creation with the default replication factor. Tailwater's default is three if it has three KRaft
/// voters, so the validation fails while such a cluster is forming.
///
/// # Errors
/// Fails if the user may not create the topic, or too few brokers have registered.
pub async fn create_state_topic(
    client: &mut Client<Tokio>,
    name: &str,
    configs: &[(&str, &str)],
) -> Result<(), Error> {
    let brokers = client.describe_brokers().await?.brokers.len();
    let has_policy = configs.iter().any(|(key, _)| *key == "cleanup.policy");
    let default_policy = (!has_policy).then_some(("cleanup.policy", "compact"));
    let mut topic = NewTopic {
        name: name.to_owned(),
        partitions: Some(1),
        replicas: Some(REPLICAS as i16),
        configs: configs
            .iter()
            .chain(&default_policy)
            .map(|&(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
    };
    let is_too_few = |result: &Result<(), Error>| {
        let code = result.as_ref().err().and_then(Error::error_code);
        code == Some(ErrorCode::InvalidReplicationFactor)
    };

    // Try three replicas first. Brokers that are registered but down count for this attempt.
    let mut created = client.create_topic(&topic, APPLY).await;
    if is_too_few(&created) && brokers < REPLICAS {
        // Validate a creation with the default replication factor. If that succeeds, the cluster is
        // small and not just incomplete, so use all of its brokers.
        topic.replicas = None;
        created = client.create_topic(&topic, VALIDATE_ONLY).await;
        if created.is_ok() {
            topic.replicas = Some(brokers.max(1) as i16);
            created = client.create_topic(&topic, APPLY).await;
        }
    }

    match created {
        Err(error) if error.error_code() != Some(ErrorCode::TopicAlreadyExists) => Err(error),
        _ => Ok(()),
    }
}

/// Deletes the state topic of a job or a stream, and lifts the broker's protection if there is one.
/// Both steps need only the permission Delete.
///
/// # Errors
/// Fails if the topic does not exist, or the user may not delete it.
pub async fn delete_state_topic(client: &mut Client<Tokio>, name: &str) -> Result<(), Error> {
    match Box::pin(client.delete_topic(name)).await {
        Err(error) if error.error_code() == Some(ErrorCode::PolicyViolation) => {}
        deleted => return deleted,
    }

    let lift = ConfigChange::Set("deletion.protection".to_owned(), "false".to_owned());
    Box::pin(client.alter_configs(name, &[lift], APPLY)).await?;
    Box::pin(client.delete_topic(name)).await
}

/// Returns the first of `Read`, `Write` and `DescribeConfigs` that the client's user lacks on a
/// topic, or `None` if the user has them all.
///
/// # Errors
/// Fails if the topic neither exists nor may be created, or a request fails.
pub async fn missing_topic_permission(
    client: &mut Client<Tokio>,
    name: &str,
) -> Result<Option<Operation>, Error> {
    let mut by_topic = Box::pin(client.topic_operations(&[name])).await?;
    let allowed = by_topic.remove(name).unwrap_or_default();
    let missing = [Read, Write, DescribeConfigs]
        .into_iter()
        .find(|operation| !allowed.contains(operation));
    if missing.is_some() || allowed.contains(&Create) {
        return Ok(missing);
    }

    // Without Create on the topic, check that the topic exists or can be created.
    let topics = Box::pin(client.describe(Some(&[name]))).await?.topics;
    let unknown = ErrorCode::UnknownTopicOrPartition.code();
    if topics.get(name).is_none_or(|topic| topic.error == unknown) {
        // Create on the cluster also suffices, so let the broker validate a creation.
        let topic = NewTopic {
            name: name.to_owned(),
            partitions: None,
            replicas: None,
            configs: Vec::new(),
        };
        Box::pin(client.create_topic(&topic, VALIDATE_ONLY)).await?;
    }
    Ok(None)
}
