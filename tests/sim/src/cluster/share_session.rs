//! The requests of a share group's member.

use std::collections::BTreeSet;
use std::sync::Arc;

use tailwater_client::AcknowledgeType;
use tailwater_codec::messages as m;
use tailwater_wire::Flexible;
use uuid::Uuid;

use super::{Batch, KafkaClient, PartitionName, Record, RequestError};

/// A member that reads one partition, in the share group that has the name of its topic.
#[derive(Debug)]
pub struct ShareSession {
    /// The next fetch, whose limits and session epoch can be changed.
    pub request: m::ShareFetchRequest,
    partition: (Uuid, i32),
}

impl ShareSession {
    /// Joins the group at its coordinator.
    pub async fn join(
        client: &mut KafkaClient,
        node: i32,
        (topic, partition): PartitionName<'_>,
        member: &str,
    ) -> Result<Self, RequestError> {
        let group = Arc::<str>::from(topic);
        let member = Arc::<str>::from(member);
        let request = Flexible(m::ShareGroupHeartbeatRequest {
            group_id: group.clone(),
            member_id: member.clone(),
            subscribed_topic_names: Some(vec![group.clone()]),
            ..Default::default()
        });
        let response = client.call(node, 1, &request).await?.0;
        RequestError::check(response.error_code)?;
        let assigned = response
            .assignment
            .and_then(|mut assignment| assignment.topic_partitions.pop());
        let assigned = assigned.ok_or(RequestError::Code(
            super::ResponseError::UnknownTopicOrPartition,
        ))?;
        let request = m::ShareFetchRequest {
            group_id: Some(group),
            member_id: Some(member),
            max_wait_ms: 100,
            min_bytes: 1,
            max_bytes: 1 << 20,
            max_records: 500,
            batch_size: 500,
            ..Default::default()
        };
        Ok(Self {
            request,
            partition: (assigned.topic_id, partition),
        })
    }

    fn topics(
        &self,
        acknowledgement_batches: Vec<m::AcknowledgementBatch>,
    ) -> Vec<m::AcknowledgeTopic> {
        let (topic_id, partition_index) = self.partition;
        vec![m::AcknowledgeTopic {
            topic_id,
            partitions: vec![m::AcknowledgePartition {
                partition_index,
                acknowledgement_batches,
            }],
        }]
    }

    /// Fetches once, and returns the acquired records.
    ///
    /// # Panics
    /// If an acquired offset has no record.
    pub async fn fetch(
        &mut self,
        client: &mut KafkaClient,
        node: i32,
    ) -> Result<Vec<Record>, RequestError> {
        self.request.topics = self.topics(Vec::new());
        let response = client
            .call(node, 2, &Flexible(self.request.clone()))
            .await?
            .0;
        RequestError::check(response.error_code)?;
        self.request.share_session_epoch += 1;
        let found = &response.responses[0].partitions[0];
        RequestError::check(found.error_code)?;
        let ranges = found.acquired_records.iter();
        let mut offsets =
            BTreeSet::from_iter(ranges.flat_map(|range| range.first_offset..=range.last_offset));
        let batches =
            Batch::parse_all(&found.records.0.concat().into()).expect("the batches are valid");
        let records = batches.into_iter().flat_map(|batch| batch.records);
        let records = records
            .filter(|record| offsets.remove(&record.offset))
            .collect();
        assert!(
            offsets.is_empty(),
            "share groups: {offsets:?} came without records"
        );
        Ok(records)
    }

    /// Acknowledges offsets, which must ascend.
    pub async fn acknowledge(
        &mut self,
        client: &mut KafkaClient,
        node: i32,
        outcomes: &[(i64, AcknowledgeType)],
    ) -> Result<(), RequestError> {
        let batches = outcomes
            .iter()
            .map(|&(offset, outcome)| m::AcknowledgementBatch {
                first_offset: offset,
                last_offset: offset,
                acknowledge_types: vec![outcome as i8],
            });
        let request = Flexible(m::ShareAcknowledgeRequest {
            group_id: self.request.group_id.clone(),
            member_id: self.request.member_id.clone(),
            share_session_epoch: self.request.share_session_epoch,
            is_renew_ack: false,
            topics: self.topics(batches.collect()),
        });
        let response = client.call(node, 2, &request).await?.0;
        RequestError::check(response.error_code)?;
        self.request.share_session_epoch += 1;
        RequestError::check(response.responses[0].partitions[0].error_code)
    }
}
