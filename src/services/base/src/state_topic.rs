//! Creation of the topics in which services keep their state.

use tailwater_client::{Client, Error, ErrorCode, NewTopic, Tokio};

const REPLICAS: usize = 3;

/// Creates a compacted topic with one partition and the further `configs`, unless it exists.
///
/// With fewer than three running brokers, the cluster may be small, or still forming, or have brokers down. Its default
/// replication factor tells these apart: Tailwater's is three if it has three voters, and creation then fails until
/// enough brokers have registered.
///
/// # Errors
/// Fails if the user may not create the topic, or too few brokers have registered.
pub async fn create_state_topic(
    client: &mut Client<Tokio>,
    name: &str,
    configs: &[(&str, &str)],
) -> Result<(), Error> {
    let brokers = client.describe(Some(&[])).await?.brokers.len();
    let mut topic = NewTopic {
        name: name.to_owned(),
        partitions: Some(1),
        replicas: Some(REPLICAS as i16),
        configs: configs
            .iter()
            .chain(&[("cleanup.policy", "compact")])
            .map(|&(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
    };
    let is_too_few = |result: &Result<(), Error>| {
        let code = result.as_ref().err().and_then(Error::error_code);
        code == Some(ErrorCode::InvalidReplicationFactor)
    };
    // Brokers that are registered but down count for this attempt.
    let mut created = client.create_topic(&topic, false).await;
    if is_too_few(&created) && brokers < REPLICAS {
        topic.replicas = None;
        created = client.create_topic(&topic, true).await;
        if created.is_ok() {
            topic.replicas = Some(brokers.max(1) as i16);
            created = client.create_topic(&topic, false).await;
        }
    }
    match created {
        Err(error) if error.error_code() != Some(ErrorCode::TopicAlreadyExists) => Err(error),
        _ => Ok(()),
    }
}
