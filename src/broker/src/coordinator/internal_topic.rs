//! The internal topics that hold coordinator state. Each is created on the first FindCoordinator request for it.

use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::config::{
    Alteration, BrokerSettings, ConfigChange, ConfigResource, DELETE, ResourceKind, SET,
};
use tailwater_metadata::{CreateTopic, MetadataError, Topic};

use crate::BrokerError;
use crate::admin::{alter_configs, create_topics};
use crate::broker::BrokerShard;

/// The timeout for creating the topic during a FindCoordinator request.
const CREATE_WAIT_MAX: Duration = Duration::from_secs(30);

/// The definition of an internal topic. As in Kafka it is compacted, because old records stay valid until superseded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InternalTopic {
    pub(crate) name: &'static str,
    /// The broker key that sets the topic's partition count. The next field is the key for its segment size.
    pub(crate) partitions_key: &'static str,
    pub(crate) segment_bytes_key: &'static str,
    /// Additional topic configuration.
    pub(crate) configs: &'static [(&'static str, &'static str)],
}

const POLICY: (&str, &str) = ("cleanup.policy", "compact");
/// The override that earlier versions used instead of compaction.
const INFINITE_RETENTION: (&str, &str) = ("retention.ms", "-1");

/// Builds the creation request for an internal topic.
pub(crate) fn internal_topic(topic: &InternalTopic, settings: &BrokerSettings) -> CreateTopic {
    let segment_bytes = settings.value(topic.segment_bytes_key);
    let configs = topic.configs.iter().copied().chain([POLICY]);
    let configs = configs.map(|(name, value)| (name, Some(value)));
    let configs = configs.chain([("segment.bytes", segment_bytes)]);
    CreateTopic {
        name: topic.name.to_owned(),
        num_partitions: settings.number(topic.partitions_key),
        replication_factor: 1,
        assignments: Vec::new(),
        configs: configs
            .map(|(name, value)| (name.to_owned(), value.map(str::to_owned)))
            .collect(),
    }
}

/// Creates the topic if it does not exist. On return, every shard knows the topic.
pub(crate) async fn ensure(
    broker: &Rc<BrokerShard>,
    wanted: &'static InternalTopic,
) -> Result<(), BrokerError> {
    if let Some(topic) = broker.image().topic(wanted.name).cloned() {
        return ensure_policy(broker, &topic).await;
    }
    let topic = internal_topic(wanted, &broker.settings());
    let mut outcomes = create_topics(broker, vec![topic], false, CREATE_WAIT_MAX).await;
    match outcomes.pop() {
        Some((_, Ok(_) | Err(BrokerError::Metadata(MetadataError::TopicAlreadyExists(_))))) => {
            Ok(())
        }
        Some((_, Err(error))) => Err(error),
        None => unreachable!("each topic has an outcome"),
    }
}

/// Switches an internal topic that an earlier version created with infinite retention to compaction. A topic with an
/// explicit `cleanup.policy` is left unchanged.
async fn ensure_policy(broker: &Rc<BrokerShard>, topic: &Topic) -> Result<(), BrokerError> {
    let has = |(name, value): (&str, &str)| topic.overrides.get(name).is_some_and(|v| v == value);
    if topic.overrides.contains_key(POLICY.0) || !has(INFINITE_RETENTION) {
        return Ok(());
    }
    let change = ConfigChange {
        resource: ConfigResource {
            kind: ResourceKind::Topic,
            name: topic.name.to_string(),
        },
        alteration: Alteration::Operations(vec![
            (POLICY.0.to_owned(), SET, Some(POLICY.1.to_owned())),
            (INFINITE_RETENTION.0.to_owned(), DELETE, None),
        ]),
    };
    let mut outcomes = alter_configs(broker, vec![change], false).await;
    match outcomes.pop() {
        Some((_, outcome)) => outcome,
        None => unreachable!("each resource has an outcome"),
    }
}
