//! The Kafka requests that the console's pages have in common.
//!
//! A page often shows the whole cluster, so these functions batch many partitions or groups into
//! few requests. Where they can, they omit offline partitions and unresponsive brokers instead of
//! failing the page.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use tailwater_client::kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use tailwater_client::kafka_protocol::messages::offset_fetch_response::OffsetFetchResponseGroup;
use tailwater_client::kafka_protocol::messages::{
    DescribeClusterRequest, DescribeLogDirsRequest, GroupId, OffsetFetchRequest,
};
use tailwater_client::kafka_protocol::protocol::{Request, StrBytes};
use tailwater_client::{
    Client, Cluster, Committed, DescribedConfig, Error, OffsetLookup, OffsetQuery, RemoteStatus,
    Tokio, Topic, TopicPartition,
};
use tailwater_metadata::config::{BrokerProblem, MAINTENANCE_CONFIG};
use tailwater_security::{Numbered, Operation};

use crate::availability::Availability;
use crate::error::{ConsoleError, Result};

/// The most partitions or groups in one request, which is well within a broker's limits.
const REQUEST_PARTITIONS_MAX: usize = 2000;
const REQUEST_GROUPS_MAX: usize = 200;

pub(crate) type Kafka = Client<Tokio>;
/// A number for each partition, such as an offset or a size.
pub(crate) type ByPartition = BTreeMap<TopicPartition, i64>;

/// Sends a read-only request to `broker`, or to any broker for `None`, in an API version up to
/// `version_max`. Repeats it once if a reused connection turns out to be closed.
async fn query<Q: Request + Clone>(
    client: &mut Kafka,
    broker: Option<i32>,
    version_max: i16,
    request: &Q,
) -> std::result::Result<Q::Response, Error> {
    match client.custom_request(broker, version_max, request).await {
        Err(Error::Broken { .. }) => {}
        response => return response,
    }
    client.custom_request(broker, version_max, request).await
}

/// What a broker tells any user about the cluster.
#[derive(Default)]
pub(crate) struct ClusterStatus {
    /// Whether the client's user has DESCRIBE on the cluster.
    pub(crate) may_describe: bool,
    pub(crate) lacks_controller: bool,
}

pub(crate) async fn cluster_status(client: &mut Kafka) -> Result<ClusterStatus> {
    let request =
        DescribeClusterRequest::default().with_include_cluster_authorized_operations(true);
    let response = match query(client, None, 1, &request).await {
        Err(Error::Unsupported { .. }) => return Ok(ClusterStatus::default()),
        response => response?,
    };

    // The authorized operations are a bit set, indexed by operation code (KIP-430).
    let operations = response.cluster_authorized_operations;
    Ok(ClusterStatus {
        may_describe: operations & (1 << Operation::Describe.code()) != 0,
        lacks_controller: response.error_code == 0 && response.controller_id.0 < 0,
    })
}

/// Returns a topic's current metadata.
pub(crate) async fn topic(client: &mut Kafka, name: &str) -> Result<Arc<Topic>> {
    let topic = client.describe(Some(&[name])).await?.topics.remove(name);
    let topic =
        topic.ok_or_else(|| ConsoleError::NotFound(format!("There is no topic `{name}`.")))?;
    Error::check(topic.error, None, || format!("topic {name}"))?;
    Ok(topic)
}

/// Returns a topic's ID as Kafka's tools print it, or `None` from a broker before Kafka 2.8.
pub(crate) fn topic_id(topic: &Topic) -> Option<String> {
    (!topic.id.is_nil()).then(|| BASE64_URL_SAFE_NO_PAD.encode(topic.id.as_bytes()))
}

/// Returns the partitions of `topic` that have a leader.
pub(crate) fn online(topic: &Topic) -> Vec<TopicPartition> {
    let online = topic
        .partitions
        .iter()
        .filter(|partition| partition.leader.is_some());
    online
        .map(|partition| TopicPartition::new(Arc::clone(&topic.name), partition.index))
        .collect()
}

/// Returns the partitions of all topics that have a leader.
pub(crate) fn all_online(cluster: &Cluster) -> Vec<TopicPartition> {
    cluster
        .topics
        .values()
        .flat_map(|topic| online(topic))
        .collect()
}

/// Looks up the offset `at` in each of `partitions`, in as few requests as the limit allows.
pub(crate) async fn offsets(
    client: &mut Kafka,
    partitions: &[TopicPartition],
    at: OffsetQuery,
) -> Result<ByPartition> {
    let mut all = ByPartition::new();
    for partitions in partitions.chunks(REQUEST_PARTITIONS_MAX) {
        let queries: Vec<_> = partitions
            .iter()
            .map(|name| OffsetLookup::new(Arc::clone(&name.topic), name.partition, at))
            .collect();
        let found = client.offsets_or_end(&queries).await?;
        all.extend(partitions.iter().cloned().zip(found));
    }
    Ok(all)
}

/// Returns the values of one topic's partitions.
pub(crate) fn of_topic<'a>(
    values: &'a ByPartition,
    topic: &Arc<str>,
) -> impl Iterator<Item = i64> + use<'a> {
    values
        .range(
            TopicPartition::new(Arc::clone(topic), 0)
                ..=TopicPartition::new(Arc::clone(topic), i32::MAX),
        )
        .map(|(_, value)| *value)
}

/// The disk usage of one broker.
#[derive(Default)]
pub(crate) struct Disk {
    /// The size of its file systems, or 0 if the broker does not report it.
    pub(crate) total_bytes: f64,
    pub(crate) free_bytes: f64,
    pub(crate) replica_bytes: ByPartition,
    /// The status of the tiered partitions that this broker leads.
    pub(crate) remote: BTreeMap<TopicPartition, RemoteStatus>,
}

impl Disk {
    pub(crate) fn used_ratio(&self) -> Option<f64> {
        (self.total_bytes > 0.0).then(|| 1.0 - self.free_bytes / self.total_bytes)
    }

    pub(crate) fn log_bytes(&self) -> f64 {
        self.replica_bytes.values().map(|bytes| *bytes as f64).sum()
    }
}

/// Returns a broker's disk usage, summed over its log directories.
pub(crate) async fn disk(client: &mut Kafka, broker: i32) -> Result<Disk> {
    // A null topic list requests all partitions.
    let request = DescribeLogDirsRequest::default().with_topics(None);
    let response = query(client, Some(broker), 4, &request).await?;
    Error::check(response.error_code, None, || {
        format!("describing the disks of broker {broker}")
    })?;

    let mut disk = Disk::default();
    for dir in response.results {
        // A broker reports -1 for a size that it does not know.
        disk.total_bytes += dir.total_bytes.max(0) as f64;
        disk.free_bytes += dir.usable_bytes.max(0) as f64;
        for topic in dir.topics {
            let name: Arc<str> = Arc::from(&*topic.name.0);
            for partition in &topic.partitions {
                let position = TopicPartition::new(Arc::clone(&name), partition.partition_index);
                if let Some(status) = RemoteStatus::of(partition) {
                    disk.remote.insert(position.clone(), status);
                }
                disk.replica_bytes
                    .insert(position, partition.partition_size);
            }
        }
    }
    Ok(disk)
}

/// Returns the disks of the brokers that respond and that the user may describe.
pub(crate) async fn disks(
    client: &mut Kafka,
    cluster: &Cluster,
    availability: &Availability,
) -> BTreeMap<i32, Disk> {
    let mut all = BTreeMap::new();
    for broker in cluster.brokers.keys() {
        if !availability.unresponsive.contains(broker)
            && let Ok(disk) = disk(client, *broker).await
        {
            all.insert(*broker, disk);
        }
    }
    all
}

/// Returns the size of each partition's largest replica.
pub(crate) fn partition_sizes(disks: BTreeMap<i32, Disk>) -> ByPartition {
    let mut sizes = ByPartition::new();
    for (partition, bytes) in disks.into_values().flat_map(|disk| disk.replica_bytes) {
        let largest = sizes.entry(partition).or_default();
        *largest = bytes.max(*largest);
    }
    sizes
}

/// Returns the committed offsets of many groups. Omits the groups whose coordinator does not
/// respond.
pub(crate) async fn committed(
    client: &mut Kafka,
    cluster: &Cluster,
    groups: &[String],
) -> BTreeMap<String, Committed> {
    let mut all = BTreeMap::new();

    // Ask each broker about all the groups that are still missing. A broker responds for the groups
    // that it coordinates, which saves looking up the coordinators.
    for broker in cluster.brokers.keys() {
        let missing: Vec<_> = groups
            .iter()
            .filter(|group| !all.contains_key(*group))
            .map(|group| {
                OffsetFetchRequestGroup::default()
                    .with_group_id(GroupId(StrBytes::from_string(group.clone())))
                    .with_topics(None)
            })
            .collect();

        for groups in missing.chunks(REQUEST_GROUPS_MAX) {
            let request = OffsetFetchRequest::default().with_groups(groups.to_vec());
            let Ok(response) = query(client, Some(*broker), 8, &request).await else {
                break;
            };
            for group in &response.groups {
                if group.error_code == 0 {
                    all.insert(group.group_id.0.to_string(), committed_offsets(group));
                }
            }
        }
    }
    all
}

/// Returns the offsets in one group's part of an OffsetFetch response.
fn committed_offsets(group: &OffsetFetchResponseGroup) -> Committed {
    let mut offsets = Committed::new();
    for topic in &group.topics {
        let name: Arc<str> = Arc::from(&*topic.name.0);
        for partition in &topic.partitions {
            // A negative offset means that the group has committed nothing for the partition.
            if partition.committed_offset >= 0 {
                let position = TopicPartition::new(Arc::clone(&name), partition.partition_index);
                offsets.insert(position, partition.committed_offset);
            }
        }
    }
    offsets
}

/// Returns the reason if the broker accepts a configuration key but ignores it. Tailwater says so
/// at the start of the key's documentation.
pub(crate) fn why_without_effect(entry: &DescribedConfig) -> Option<&str> {
    entry
        .documentation
        .as_deref()
        .filter(|text| text.starts_with("Has no effect:"))
}

/// Returns whether a broker is known to be in maintenance.
pub(crate) async fn is_in_maintenance(client: &mut Kafka, broker: i32) -> bool {
    let values = Box::pin(client.broker_configs(broker, &[MAINTENANCE_CONFIG])).await;
    values.is_ok_and(|values| {
        values
            .get(MAINTENANCE_CONFIG)
            .is_some_and(|value| value == "true")
    })
}

/// Returns the problems that a broker reports, or `None` if the user may not ask.
pub(crate) async fn problems(client: &mut Kafka, broker: i32) -> Option<Vec<BrokerProblem>> {
    let values = Box::pin(client.broker_configs(broker, &[BrokerProblem::CONFIG])).await;
    let values = values.ok()?;
    let all = BrokerProblem::ALL.into_iter();
    Some(all.filter(|problem| problem.is_in(&values)).collect())
}
