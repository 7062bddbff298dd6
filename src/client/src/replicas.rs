//! Admin operations for replicas: reassignments, leader elections, and each replica's size and end
//! offset.
//!
//! Reassignments and elections go to any broker, in requests of at most 1,000 partitions. Sizes and
//! end offsets come from the broker that hosts the replica. Tailwater adds each replica's traffic
//! and tiered storage status to DescribeLogDirs responses, which Apache Kafka does not.
//!
//! The number passed to a `request_*` method is the highest API version to use, and `retry!`
//! repeats its body after retriable errors.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::messages::alter_partition_reassignments_request::{
    ReassignablePartition, ReassignableTopic,
};
use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::describe_log_dirs_response::DescribeLogDirsPartition;
use kafka_protocol::messages::elect_leaders_request::TopicPartitions;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, BrokerId, DescribeLogDirsRequest, ElectLeadersRequest,
    ListOffsetsRequest, ListPartitionReassignmentsRequest, TopicName,
};

use crate::client::topic_name;
use crate::retry::retry;
use crate::{Client, Error, PartitionTraffic, RemoteStatus, Runtime, Topic, TopicPartition};

const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
const KAFKA_STORAGE_ERROR: i16 = 56;
const PREFERRED_LEADER_NOT_AVAILABLE: i16 = 80;
const ELECTION_NOT_NEEDED: i16 = 84;
const NO_REASSIGNMENT_IN_PROGRESS: i16 = 85;

/// The special replica ID that lets ListOffsets read a follower's log as well as the leader's.
const DEBUGGING_REPLICA_ID: i32 = -2;
/// The most partitions in one request, which is well within a broker's limits.
const REQUEST_PARTITIONS_MAX: usize = 1_000;

/// A partition's ongoing reassignment (KIP-455).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reassignment {
    /// The current replicas, including those being added and removed.
    pub replicas: Vec<i32>,
    /// The replicas being added.
    pub adding: Vec<i32>,
    /// The replicas being removed.
    pub removing: Vec<i32>,
}

/// The disk space and replicas of a broker.
#[derive(Debug, Clone, Default)]
pub struct BrokerUsage {
    /// The total size of the broker's volumes in bytes, or 0 if the broker does not report it.
    pub total_bytes: u64,
    /// The free space on the volumes in bytes.
    pub free_bytes: u64,
    /// The size of each replica in bytes, and the client traffic that it has served, which only
    /// Tailwater reports.
    pub replicas: BTreeMap<TopicPartition, (u64, Option<PartitionTraffic>)>,
}

/// Builds a DescribeLogDirs request for `partitions`, or for all partitions if `None`.
fn log_dirs_request(partitions: Option<&[TopicPartition]>) -> DescribeLogDirsRequest {
    let topic = |(name, indexes)| {
        let topic = DescribableLogDirTopic::default().with_topic(name);
        topic.with_partitions(indexes)
    };
    let topics = partitions.map(|all| indexes_by_topic(all).map(topic).collect());
    DescribeLogDirsRequest::default().with_topics(topics)
}

/// Groups items by topic.
pub(crate) fn by_topic<'a, T>(
    items: impl Iterator<Item = (&'a Arc<str>, T)>,
) -> impl Iterator<Item = (TopicName, Vec<T>)> {
    let mut topics: BTreeMap<_, Vec<T>> = BTreeMap::new();
    for (topic, item) in items {
        topics.entry(topic).or_default().push(item);
    }
    let topics = topics.into_iter();
    topics.map(|(topic, items)| (topic_name(topic), items))
}

/// Groups partition indexes by topic.
pub(crate) fn indexes_by_topic(
    partitions: &[TopicPartition],
) -> impl Iterator<Item = (TopicName, Vec<i32>)> {
    by_topic(partitions.iter().map(|name| (&name.topic, name.partition)))
}

impl<R: Runtime> Client<R> {
    /// Lists the ongoing reassignments.
    ///
    /// # Errors
    /// Fails if no broker responds, or the user is not authorized.
    pub async fn reassignments(&mut self) -> Result<BTreeMap<TopicPartition, Reassignment>, Error> {
        let request = ListPartitionReassignmentsRequest::default()
            .with_timeout_ms(self.timeout_ms())
            .with_topics(None);
        let topics = retry!(self, |client| {
            let response = client.request_any(0, |_| request.clone()).await?;
            let message = response.error_message.as_deref();
            Error::check(response.error_code, message, || {
                "listing reassignments".to_owned()
            })?;
            Ok(response.topics)
        });

        let ids = |ids: Vec<BrokerId>| ids.iter().map(|id| id.0).collect();
        let mut all = BTreeMap::new();
        for topic in topics.await? {
            let name: Arc<str> = Arc::from(&*topic.name.0);
            for partition in topic.partitions {
                let reassignment = Reassignment {
                    replicas: ids(partition.replicas),
                    adding: ids(partition.adding_replicas),
                    removing: ids(partition.removing_replicas),
                };
                all.insert(
                    TopicPartition::new(Arc::clone(&name), partition.partition_index),
                    reassignment,
                );
            }
        }
        Ok(all)
    }

    /// Starts to move each partition to the given replicas, or cancels its reassignment if they are
    /// `None`. Skips partitions that no longer exist or have no reassignment to cancel.
    ///
    /// # Errors
    /// Returns the first error of any partition. Other partitions may have been changed.
    pub async fn reassign(
        &mut self,
        targets: &[(TopicPartition, Option<&[i32]>)],
    ) -> Result<(), Error> {
        for targets in targets.chunks(REQUEST_PARTITIONS_MAX) {
            let partitions = targets.iter().map(|(name, replicas)| {
                let replicas = replicas.map(|ids| ids.iter().copied().map(BrokerId).collect());
                let partition =
                    ReassignablePartition::default().with_partition_index(name.partition);
                (&name.topic, partition.with_replicas(replicas))
            });
            let topics = by_topic(partitions).map(|(name, partitions)| {
                let topic = ReassignableTopic::default().with_name(name);
                topic.with_partitions(partitions)
            });
            let request = AlterPartitionReassignmentsRequest::default()
                .with_timeout_ms(self.timeout_ms())
                .with_topics(topics.collect());
            retry!(self, |client| client.reassign_once(&request).await).await?;
        }
        Ok(())
    }

    async fn reassign_once(
        &mut self,
        request: &AlterPartitionReassignmentsRequest,
    ) -> Result<(), Error> {
        let response = self.request_any(0, |_| request.clone()).await?;
        let message = response.error_message.as_deref();
        Error::check(response.error_code, message, || {
            "reassigning partitions".to_owned()
        })?;

        for topic in &response.responses {
            for partition in &topic.partitions {
                // A deleted partition, or a cancellation with nothing to cancel, is not an error.
                let code = match partition.error_code {
                    UNKNOWN_TOPIC_OR_PARTITION | NO_REASSIGNMENT_IN_PROGRESS => 0,
                    code => code,
                };
                Error::check(code, partition.error_message.as_deref(), || {
                    format!("reassigning {}-{}", topic.name.0, partition.partition_index)
                })?;
            }
        }
        Ok(())
    }

    /// Makes each partition's first replica its leader. Returns the number of partitions whose
    /// first replica is not eligible. Skips partitions that no longer exist.
    ///
    /// # Errors
    /// Fails if there is no active controller, or the user is not authorized.
    pub async fn elect_preferred_leaders(
        &mut self,
        partitions: &[TopicPartition],
    ) -> Result<usize, Error> {
        let mut ineligible = 0;
        for partitions in partitions.chunks(REQUEST_PARTITIONS_MAX) {
            let topics = indexes_by_topic(partitions).map(|(name, indexes)| {
                let topic = TopicPartitions::default().with_topic(name);
                topic.with_partitions(indexes)
            });
            let request = ElectLeadersRequest::default()
                .with_timeout_ms(self.timeout_ms())
                .with_topic_partitions(Some(topics.collect()));
            let elected = retry!(self, |client| client.elect_once(&request).await);
            ineligible += elected.await?;
        }
        Ok(ineligible)
    }

    /// Sends one ElectLeaders request. Returns the number of partitions whose preferred leader is
    /// not eligible.
    async fn elect_once(&mut self, request: &ElectLeadersRequest) -> Result<usize, Error> {
        let response = self.request_any(2, |_| request.clone()).await?;
        Error::check(response.error_code, None, || "electing leaders".to_owned())?;

        let mut ineligible = 0;
        for topic in &response.replica_election_results {
            for result in &topic.partition_result {
                match result.error_code {
                    UNKNOWN_TOPIC_OR_PARTITION | ELECTION_NOT_NEEDED => {}
                    PREFERRED_LEADER_NOT_AVAILABLE => ineligible += 1,
                    code => Error::check(code, result.error_message.as_deref(), || {
                        let topic = &topic.topic.0;
                        let index = result.partition_id;
                        format!("electing the leader of {topic}-{index}")
                    })?,
                }
            }
        }
        Ok(ineligible)
    }

    /// Returns the size in bytes of a broker's replicas of `partitions`, or of all its replicas.
    /// Does not retry.
    ///
    /// # Errors
    /// Fails if the broker does not respond.
    pub async fn replica_sizes(
        &mut self,
        broker: i32,
        partitions: Option<&[TopicPartition]>,
    ) -> Result<BTreeMap<TopicPartition, i64>, Error> {
        let replicas = self
            .describe_replicas(broker, partitions)
            .await?
            .into_iter();
        Ok(replicas
            .map(|(position, replica)| (position, replica.partition_size))
            .collect())
    }

    /// Returns a broker's disk space, and its replicas of `partitions` or all its replicas.
    ///
    /// # Errors
    /// Fails if the broker does not respond, or the user may not describe the cluster.
    pub async fn broker_usage(
        &mut self,
        broker: i32,
        partitions: Option<&[TopicPartition]>,
    ) -> Result<BrokerUsage, Error> {
        retry!(self, |client| client
            .broker_usage_once(broker, partitions)
            .await)
        .await
    }

    pub(crate) async fn broker_usage_once(
        &mut self,
        broker: i32,
        partitions: Option<&[TopicPartition]>,
    ) -> Result<BrokerUsage, Error> {
        let request = |_| PartitionTraffic::request(log_dirs_request(partitions));
        let response = self.request_node(broker, 4, request).await?;
        Error::check(response.error_code, None, || {
            format!("describing the replicas of broker {broker}")
        })?;

        let bytes = |value: i64| u64::try_from(value).unwrap_or(0);
        let mut usage = BrokerUsage::default();

        // The traffic figures come in the order of the partitions in the response.
        let mut traffic = PartitionTraffic::of(&response);
        for dir in response.results {
            usage.total_bytes = usage.total_bytes.saturating_add(bytes(dir.total_bytes));
            usage.free_bytes = usage.free_bytes.saturating_add(bytes(dir.usable_bytes));
            for topic in dir.topics {
                let name: Arc<str> = Arc::from(&*topic.name.0);
                for partition in topic.partitions {
                    let position =
                        TopicPartition::new(Arc::clone(&name), partition.partition_index);
                    usage
                        .replicas
                        .insert(position, (bytes(partition.partition_size), traffic.next()));
                }
            }
        }
        Ok(usage)
    }

    /// Returns the tiered storage status of a topic's partitions, by index. Omits a partition if it
    /// is not tiered, or if its leader does not respond, denies the request or is not a Tailwater
    /// broker. Does not retry.
    pub async fn remote_statuses(&mut self, topic: &Topic) -> BTreeMap<i32, RemoteStatus> {
        let mut by_leader: BTreeMap<i32, Vec<TopicPartition>> = BTreeMap::new();
        for partition in &topic.partitions {
            if let Some(leader) = partition.leader {
                let position = TopicPartition::new(Arc::clone(&topic.name), partition.index);
                by_leader.entry(leader).or_default().push(position);
            }
        }

        let mut statuses = BTreeMap::new();
        for (leader, partitions) in by_leader {
            let replicas = self.describe_replicas(leader, Some(&partitions)).await;
            for (name, replica) in replicas.unwrap_or_default() {
                statuses.extend(RemoteStatus::of(&replica).map(|status| (name.partition, status)));
            }
        }
        statuses
    }

    /// Describes a broker's replicas of `partitions`, or all its replicas, across its log
    /// directories.
    async fn describe_replicas(
        &mut self,
        broker: i32,
        partitions: Option<&[TopicPartition]>,
    ) -> Result<Vec<(TopicPartition, DescribeLogDirsPartition)>, Error> {
        let request = |_| log_dirs_request(partitions);
        let dirs = self.request_node(broker, 4, request).await?.results;
        let mut replicas = Vec::new();
        for topic in dirs.into_iter().flat_map(|dir| dir.topics) {
            let name: Arc<str> = Arc::from(&*topic.name.0);
            for partition in topic.partitions {
                let position = TopicPartition::new(Arc::clone(&name), partition.partition_index);
                replicas.push((position, partition));
            }
        }
        Ok(replicas)
    }

    /// Returns the log end offsets of a broker's replicas, whether they lead or follow. A damaged
    /// replica has `None`, and a replica with any other error is omitted. Does not retry.
    ///
    /// # Errors
    /// Fails if the broker does not respond.
    pub async fn replica_end_offsets(
        &mut self,
        broker: i32,
        partitions: &[TopicPartition],
    ) -> Result<BTreeMap<TopicPartition, Option<i64>>, Error> {
        const LATEST: i64 = -1;
        let mut ends = BTreeMap::new();
        for partitions in partitions.chunks(REQUEST_PARTITIONS_MAX) {
            let queries = partitions.iter().map(|name| {
                let query = ListOffsetsPartition::default().with_partition_index(name.partition);
                (&name.topic, query.with_timestamp(LATEST))
            });
            let topics = by_topic(queries).map(|(name, queries)| {
                let topic = ListOffsetsTopic::default().with_name(name);
                topic.with_partitions(queries)
            });
            let request = ListOffsetsRequest::default()
                .with_replica_id(BrokerId(DEBUGGING_REPLICA_ID))
                .with_topics(topics.collect());

            let response = self.request_node(broker, 7, |_| request.clone()).await?;
            for topic in response.topics {
                let name: Arc<str> = Arc::from(&*topic.name.0);
                for partition in topic.partitions {
                    let end = match partition.error_code {
                        0 => Some(partition.offset),
                        KAFKA_STORAGE_ERROR => None,
                        _ => continue,
                    };
                    ends.insert(
                        TopicPartition::new(Arc::clone(&name), partition.partition_index),
                        end,
                    );
                }
            }
        }
        Ok(ends)
    }
}
