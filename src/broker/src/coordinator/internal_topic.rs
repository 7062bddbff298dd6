//! The topics that coordinators keep their records in: made when the first client looks for a coordinator.

use std::rc::Rc;
use std::time::Duration;

use crate::admin::{alter_configs, create_topics};
use crate::broker::Inner;
use crate::config::{Alteration, ConfigChange, ConfigResource, DELETE, ResourceKind, SET};
use crate::metadata::{CreateTopic, Topic};
use crate::{BrokerError, BrokerSettings};

/// How long the one who looks waits for it.
const CREATE_WAIT_MAX: Duration = Duration::from_secs(30);

/// A topic of the broker's own, as Kafka makes it: only what was superseded goes, for an old record counts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InternalTopic {
    pub(crate) name: &'static str,
    /// The broker's keys for its partitions and the size of its segments.
    pub(crate) partitions_key: &'static str,
    pub(crate) segment_bytes_key: &'static str,
    /// What else it is made with.
    pub(crate) configs: &'static [(&'static str, &'static str)],
}

const POLICY: (&str, &str) = ("cleanup.policy", "compact");
/// What stood in for it before there was compaction.
const FOR_EVER: (&str, &str) = ("retention.ms", "-1");

/// The topic as the broker makes it.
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

/// Makes the topic if it is not there; when this returns, every shard knows it.
pub(crate) async fn ensure(
    broker: &Rc<Inner>,
    wanted: &'static InternalTopic,
) -> Result<(), BrokerError> {
    if let Some(topic) = broker.image().topic(wanted.name).cloned() {
        return ensure_policy(broker, &topic).await;
    }
    let topic = internal_topic(wanted, &broker.settings());
    let mut outcomes = create_topics(broker, vec![topic], false, CREATE_WAIT_MAX).await;
    match outcomes.pop() {
        Some((_, Ok(_) | Err(BrokerError::TopicAlreadyExists(_)))) => Ok(()),
        Some((_, Err(error))) => Err(error),
        None => unreachable!("each topic has an outcome"),
    }
}

/// A topic of a version that could not compact kept everything: from now on it is compacted. One
/// whose policy somebody has set is left alone.
async fn ensure_policy(broker: &Rc<Inner>, topic: &Topic) -> Result<(), BrokerError> {
    let has = |(name, value): (&str, &str)| topic.overrides.get(name).is_some_and(|v| v == value);
    if topic.overrides.contains_key(POLICY.0) || !has(FOR_EVER) {
        return Ok(());
    }
    let change = ConfigChange {
        resource: ConfigResource {
            kind: ResourceKind::Topic,
            name: topic.name.to_string(),
        },
        alteration: Alteration::Operations(vec![
            (POLICY.0.to_owned(), SET, Some(POLICY.1.to_owned())),
            (FOR_EVER.0.to_owned(), DELETE, None),
        ]),
    };
    let mut outcomes = alter_configs(broker, vec![change], false).await;
    match outcomes.pop() {
        Some((_, outcome)) => outcome,
        None => unreachable!("each resource has an outcome"),
    }
}
