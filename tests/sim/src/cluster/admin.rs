//! Admin requests, and fixture methods that retry common requests until they succeed.
#![allow(
    clippy::missing_errors_doc,
    reason = "every request fails with its error code or a network error"
)]

use std::fmt::Debug;
use std::time::Duration;

use tailwater_client::kafka_protocol::ResponseError;
use tailwater_client::kafka_protocol::messages::{
    self as m, BrokerId, alter_partition_reassignments_request as reassign,
    create_topics_request as create, delete_records_request as delete,
    elect_leaders_request as elect, incremental_alter_configs_request as alter,
};
use tailwater_metadata::config::ResourceKind;
use tailwater_partition::Isolation;

use super::batch::{Record, build_batch};
use super::client::{KafkaClient, RequestError, text};
use super::fixture::{SimCluster, WAIT_MAX};
use super::requests::{FetchFrom, PartitionName};

/// How long the fixture's methods retry.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The type of an ElectLeaders request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Election {
    /// Elects the first replica, if it is in the ISR.
    Preferred,
    /// Elects any live replica, if the partition has no leader.
    Unclean,
}

/// Treats `code` as success, because it means that an earlier attempt took effect.
pub(super) fn ignoring(
    code: ResponseError,
    result: Result<(), RequestError>,
) -> Result<(), RequestError> {
    result.or_else(|error| {
        if error == RequestError::Code(code) {
            Ok(())
        } else {
            Err(error)
        }
    })
}

fn broker_ids(nodes: &[i32]) -> Vec<BrokerId> {
    nodes.iter().copied().map(BrokerId).collect()
}

fn create_request(
    topic: &str,
    assignment: &[&[i32]],
    configs: &[(&str, &str)],
) -> m::CreateTopicsRequest {
    let assign = |(index, nodes): (i32, &&[i32])| {
        create::CreatableReplicaAssignment::default()
            .with_partition_index(index)
            .with_broker_ids(broker_ids(nodes))
    };
    let config = |(key, value): &(&str, &str)| {
        create::CreatableTopicConfig::default()
            .with_name(text(key))
            .with_value(Some(text(value)))
    };
    let topic = create::CreatableTopic::default()
        .with_name(text(topic))
        .with_num_partitions(-1)
        .with_replication_factor(-1)
        .with_assignments((0..).zip(assignment).map(assign).collect())
        .with_configs(configs.iter().map(config).collect());
    m::CreateTopicsRequest::default().with_topics(vec![topic])
}

impl KafkaClient {
    /// Creates a topic. `assignment` lists the replicas of each partition.
    pub async fn create_topic(
        &mut self,
        node: i32,
        topic: &str,
        assignment: &[&[i32]],
        configs: &[(&str, &str)],
    ) -> Result<(), RequestError> {
        let request = create_request(topic, assignment, configs);
        RequestError::check(self.call(node, 7, &request).await?.topics[0].error_code)
    }

    /// Deletes a topic.
    pub async fn delete_topic(&mut self, node: i32, topic: &str) -> Result<(), RequestError> {
        let request = m::DeleteTopicsRequest::default()
            .with_topic_names(vec![text(topic)])
            .with_timeout_ms(self.broker_timeout_ms());
        RequestError::check(self.call(node, 5, &request).await?.responses[0].error_code)
    }

    /// Sets configurations of a topic.
    pub async fn alter_topic(
        &mut self,
        node: i32,
        topic: &str,
        configs: &[(&str, &str)],
    ) -> Result<(), RequestError> {
        self.alter_configs(node, (ResourceKind::Topic, topic), configs)
            .await
    }

    /// Sets configurations of a resource, given by its kind and name.
    pub async fn alter_configs(
        &mut self,
        node: i32,
        (kind, name): (ResourceKind, &str),
        configs: &[(&str, &str)],
    ) -> Result<(), RequestError> {
        let config = |(key, value): &(&str, &str)| {
            alter::AlterableConfig::default()
                .with_name(text(key))
                .with_value(Some(text(value)))
        };
        let resource = alter::AlterConfigsResource::default()
            .with_resource_type(kind.number())
            .with_resource_name(text(name))
            .with_configs(configs.iter().map(config).collect());
        let request = m::IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
        RequestError::check(self.call(node, 1, &request).await?.responses[0].error_code)
    }

    /// Starts a reassignment, or cancels one if `replicas` is `None`.
    pub async fn reassign(
        &mut self,
        node: i32,
        (topic, partition): PartitionName<'_>,
        replicas: Option<&[i32]>,
    ) -> Result<(), RequestError> {
        let moved = reassign::ReassignablePartition::default()
            .with_partition_index(partition)
            .with_replicas(replicas.map(broker_ids));
        let topic = reassign::ReassignableTopic::default()
            .with_name(text(topic))
            .with_partitions(vec![moved]);
        let response = self
            .call(
                node,
                0,
                &m::AlterPartitionReassignmentsRequest::default().with_topics(vec![topic]),
            )
            .await?;
        RequestError::check(response.error_code)?;
        RequestError::check(response.responses[0].partitions[0].error_code)
    }

    /// Requests a leader election.
    pub async fn elect(
        &mut self,
        node: i32,
        (topic, partition): PartitionName<'_>,
        election: Election,
    ) -> Result<(), RequestError> {
        let topic = elect::TopicPartitions::default()
            .with_topic(text(topic))
            .with_partitions(vec![partition]);
        let request = m::ElectLeadersRequest::default()
            .with_election_type(i8::from(election == Election::Unclean))
            .with_topic_partitions(Some(vec![topic]));
        let response = self.call(node, 2, &request).await?;
        RequestError::check(response.error_code)?;
        RequestError::check(response.replica_election_results[0].partition_result[0].error_code)
    }

    /// Deletes the records before `offset`, and returns the low watermark.
    pub async fn delete_records(
        &mut self,
        node: i32,
        (topic, partition): PartitionName<'_>,
        offset: i64,
    ) -> Result<i64, RequestError> {
        let wanted = delete::DeleteRecordsPartition::default()
            .with_partition_index(partition)
            .with_offset(offset);
        let topic = delete::DeleteRecordsTopic::default()
            .with_name(text(topic))
            .with_partitions(vec![wanted]);
        let request = m::DeleteRecordsRequest::default()
            .with_topics(vec![topic])
            .with_timeout_ms(self.broker_timeout_ms());
        let response = self.call(node, 2, &request).await?;
        let response = &response.topics[0].partitions[0];
        RequestError::check(response.error_code).map(|()| response.low_watermark)
    }

    /// Reads a partition from its leader, from the earliest offset to the latest.
    pub async fn read_partition(
        &mut self,
        name: PartitionName<'_>,
        isolation: Isolation,
    ) -> Result<Vec<Record>, RequestError> {
        let leader = self.find_leader(name.0, name.1).await?;
        let end = self.list_offset(leader, name, -1, isolation).await?;
        let mut offset = self.list_offset(leader, name, -2, isolation).await?;
        let mut records = Vec::new();
        while offset < end {
            let mut from = FetchFrom::new(offset, isolation);
            let mut fetched = self.fetch(leader, name, from).await?;
            if fetched.batches.is_empty()
                && offset < self.list_offset(leader, name, -4, isolation).await?
            {
                // Remote records are returned once they have been downloaded.
                from.wait_ms = self.broker_timeout_ms();
                fetched = self.fetch(leader, name, from).await?;
            }
            assert!(
                fetched.next_offset > offset,
                "{name:?} has no batch from offset {offset} to its latest offset {end}"
            );
            offset = fetched.next_offset;
            records.extend(fetched.records);
        }
        Ok(records)
    }
}

impl SimCluster {
    /// Repeats a client's `attempt` until it succeeds, and fails the test after 30 s.
    pub fn retry<T: Debug + 'static>(
        &mut self,
        what: &str,
        attempt: impl AsyncFnMut(&mut KafkaClient) -> Result<T, RequestError> + 'static,
    ) -> T {
        self.note(what);
        let result = self.run(async move |client| client.retry(RETRY_MAX, attempt).await);
        result.unwrap_or_else(|error| self.fail(&format!("cannot {what}: {error:?}")))
    }

    /// Creates a topic, and waits until each partition has a leader. `assignment` lists the
    /// replicas of each partition.
    pub fn create_topic(&mut self, topic: &str, assignment: &[&[i32]], configs: &[(&str, &str)]) {
        let request = create_request(topic, assignment, configs);
        self.retry(
            &format!("create topic {topic} on {assignment:?} with {configs:?}"),
            async move |client| {
                let node = client.any_node();
                let code = client.call(node, 7, &request).await?.topics[0].error_code;
                ignoring(ResponseError::TopicAlreadyExists, RequestError::check(code))
            },
        );
        if self.node(1).config.cluster.is_none() {
            return;
        }
        for (partition, _) in (0..).zip(assignment) {
            self.wait_for_leader(topic, partition, &[]);
        }
    }

    /// Starts a reassignment. Does not wait for it to complete.
    pub fn reassign(&mut self, topic: &'static str, partition: i32, replicas: &[i32]) {
        let replicas = replicas.to_vec();
        self.retry(
            &format!("reassign {topic}-{partition} to {replicas:?}"),
            async move |client| {
                let node = client.any_node();
                client
                    .reassign(node, (topic, partition), Some(&replicas))
                    .await
            },
        );
    }

    /// Requests an election until it succeeds or is not needed.
    pub fn elect(&mut self, topic: &'static str, partition: i32, election: Election) {
        self.retry(
            &format!("run a {election:?} election of {topic}-{partition}"),
            async move |client| {
                let node = client.any_node();
                ignoring(
                    ResponseError::ElectionNotNeeded,
                    client.elect(node, (topic, partition), election).await,
                )
            },
        );
    }

    /// Makes an in-sync replica the preferred leader, elects it, and waits until it leads.
    pub fn move_leader(&mut self, topic: &'static str, partition: i32, node: i32) {
        let mut replicas = self
            .partition_state(topic, partition)
            .expect("the partition exists")
            .replicas;
        replicas.sort_by_key(|replica| *replica != node);
        self.reassign(topic, partition, &replicas);
        self.elect(topic, partition, Election::Preferred);
        self.wait_until("the elected leader", WAIT_MAX, |cluster| {
            cluster.leader(topic, partition) == Some(node)
        });
    }

    /// Returns the active controller's node ID.
    pub fn controller(&mut self) -> i32 {
        self.retry("find the controller", async |client| {
            client.find_controller().await
        })
    }

    /// Appends one record with acks=all, exactly once, and returns its offset.
    pub fn produce(&mut self, topic: &'static str, partition: i32, value: &str) -> i64 {
        let what = format!("produce {value} to {topic}-{partition}");
        let value = value.to_owned();
        let mut session = None;
        self.retry(&what, async move |client| {
            let node = client.find_leader(topic, partition).await?.node;
            let producer = match &session {
                Some(producer) => producer,
                None => session.insert(client.init_producer(node, None, false).await?),
            };
            let batch = build_batch(producer.batch(0), [("key", &value)]);
            client
                .produce(node, (topic, partition), -1, Some(producer), batch)
                .await
        })
    }

    /// Reads all of a partition as a consumer does.
    pub fn consume(
        &mut self,
        topic: &'static str,
        partition: i32,
        isolation: Isolation,
    ) -> Vec<Record> {
        self.retry(
            &format!("consume {topic}-{partition}"),
            async move |client| client.read_partition((topic, partition), isolation).await,
        )
    }
}
