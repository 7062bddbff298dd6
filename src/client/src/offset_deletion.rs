//! Deletes some of a group's offsets, and keeps the group: OffsetDelete (KIP-496) for a consumer
//! group, and DeleteShareGroupOffsets (KIP-932) for a share group.
//!
//! A deletion can succeed in one partition and fail in another, so the result has an error code for
//! each partition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kafka_protocol::messages::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic;
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::{DeleteShareGroupOffsetsRequest, GroupId, OffsetDeleteRequest};
use tailwater_security::Operation;

use crate::client::{text, topic_name};
use crate::replicas::indexes_by_topic;
use crate::retry::retry;
use crate::{Client, Error, Runtime, TopicPartition};

/// The error code with which the coordinator has responded for each partition; 0 is success.
pub type DeletedOffsets = BTreeMap<TopicPartition, i16>;

/// Checks the error code that applies to the whole group.
fn check_group(group: &str, code: i16, message: Option<&str>) -> Result<(), Error> {
    let what = || format!("deleting offsets of group {group}");
    Error::check(code, message, what).map_err(|error| error.on_group(Operation::Delete, group))
}

impl<R: Runtime> Client<R> {
    /// Deletes a consumer group's committed offsets in some partitions. A partition fails if a
    /// member subscribes to its topic.
    ///
    /// # Errors
    /// Fails if the group does not exist, or the user may not delete it.
    pub async fn delete_offsets(
        &mut self,
        group: &str,
        partitions: &[TopicPartition],
    ) -> Result<DeletedOffsets, Error> {
        let topics = indexes_by_topic(partitions).map(|(name, indexes)| {
            let partitions = indexes
                .into_iter()
                .map(|index| OffsetDeleteRequestPartition::default().with_partition_index(index));
            OffsetDeleteRequestTopic::default()
                .with_name(name)
                .with_partitions(partitions.collect())
        });
        let request = OffsetDeleteRequest::default()
            .with_group_id(GroupId(text(group)))
            .with_topics(topics.collect());

        let topics = retry!(self, |client| {
            let response = client
                .request_coordinator(group, 0, |_| request.clone())
                .await?;
            check_group(group, response.error_code, None)?;
            Ok(response.topics)
        })
        .await?;

        let mut codes = DeletedOffsets::new();
        for topic in topics {
            let name: Arc<str> = Arc::from(&*topic.name.0);
            for partition in topic.partitions {
                let key = TopicPartition::new(Arc::clone(&name), partition.partition_index);
                codes.insert(key, partition.error_code);
            }
        }
        Ok(codes)
    }

    /// Deletes a share group's offsets in the topics of `partitions`. The protocol deletes only whole
    /// topics, so each of the partitions gets its topic's error code.
    ///
    /// # Errors
    /// Fails if the group does not exist or has members, or if the user may not delete it.
    pub async fn delete_share_offsets(
        &mut self,
        group: &str,
        partitions: &[TopicPartition],
    ) -> Result<DeletedOffsets, Error> {
        let names = BTreeSet::from_iter(partitions.iter().map(|name| &*name.topic));
        let topics = names.into_iter().map(|name| {
            DeleteShareGroupOffsetsRequestTopic::default().with_topic_name(topic_name(name))
        });
        let request = DeleteShareGroupOffsetsRequest::default()
            .with_group_id(GroupId(text(group)))
            .with_topics(topics.collect());

        let topics = retry!(self, |client| {
            let response = client
                .request_coordinator(group, 0, |_| request.clone())
                .await?;
            let message = response.error_message.as_deref();
            check_group(group, response.error_code, message)?;
            Ok(response.responses)
        })
        .await?;

        let codes_by_topic: BTreeMap<&str, i16> = topics
            .iter()
            .map(|topic| (&*topic.topic_name.0, topic.error_code))
            .collect();
        let codes = partitions.iter().filter_map(|name| {
            let code = codes_by_topic.get(&*name.topic)?;
            Some((name.clone(), *code))
        });
        Ok(codes.collect())
    }
}
