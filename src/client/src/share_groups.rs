//! Admin operations for share groups (KIP-932) and streams groups (KIP-1071).
//!
//! [`Client::describe_group`] and the offset operations in `groups.rs` fall back to these requests
//! if a group is not a consumer group. Each request goes to the group's coordinator, and the number
//! beside it is the highest API version to use. The messages are defined in `tailwater_codec`, and
//! the `Flexible` wrapper lets the client send them like any `kafka_protocol` request.

use std::collections::BTreeMap;

use tailwater_codec::messages as m;
use tailwater_security::Operation;
use tailwater_wire::Flexible;

use crate::groups::partitions_of;
use crate::retry::retry;
use crate::{Client, Committed, Error, Group, GroupMember, GroupType, Runtime, TopicPartition};

/// A share group's progress in each partition.
pub type ShareOffsets = BTreeMap<TopicPartition, m::SharePartitionOffsets>;

impl<R: Runtime> Client<R> {
    /// Describes a share group.
    pub(crate) async fn describe_share_group(&mut self, group: &str) -> Result<Group, Error> {
        let request = |_| {
            Flexible(m::ShareGroupDescribeRequest {
                group_ids: vec![group.into()],
                include_authorized_operations: false,
            })
        };
        let found = self
            .request_coordinator(group, 1, request)
            .await?
            .groups
            .pop()
            .unwrap_or_default();
        Error::check(found.error_code, found.error_message.as_deref(), || {
            format!("group {group}")
        })?;

        let members = found.members.into_iter().map(|member| GroupMember {
            id: member.member_id.to_string(),
            client_id: member.client_id.to_string(),
            host: member.client_host.to_string(),
            assigned: member
                .assignment
                .topic_partitions
                .into_iter()
                .flat_map(|topic| partitions_of(&topic.topic_name, topic.partitions))
                .collect(),
        });
        Ok(Group {
            group: group.to_owned(),
            state: found.group_state.to_string(),
            assignor: found.assignor_name.to_string(),
            members: members.collect(),
            group_type: GroupType::Share,
        })
    }

    /// Describes a streams group, with the source partitions of each member's active tasks as its
    /// assignment.
    pub(crate) async fn describe_streams_group(&mut self, group: &str) -> Result<Group, Error> {
        let request = |_| {
            Flexible(m::StreamsGroupDescribeRequest {
                group_ids: vec![group.into()],
                include_authorized_operations: false,
                include_topology_description: false,
            })
        };
        let found = self
            .request_coordinator(group, 1, request)
            .await?
            .groups
            .pop()
            .unwrap_or_default();
        Error::check(found.error_code, found.error_message.as_deref(), || {
            format!("group {group}")
        })?;

        // A task is a subtopology ID and a partition index. It reads that partition of each of the
        // subtopology's source topics.
        let mut sources_by_task = BTreeMap::<_, Vec<_>>::new();
        let subtopologies = found.topology.and_then(|topology| topology.subtopologies);
        for subtopology in subtopologies.unwrap_or_default() {
            let repartition_topics = subtopology
                .repartition_source_topics
                .iter()
                .map(|topic| &topic.name);
            let source_topics = subtopology.source_topics.iter().chain(repartition_topics);
            let names: Vec<&str> = source_topics.map(|name| &**name).collect();

            for topic in self.metadata(Some(&names), false).await?.topics.values() {
                for partition in &topic.partitions {
                    let task = (subtopology.subtopology_id.clone(), partition.index);
                    sources_by_task
                        .entry(task)
                        .or_default()
                        .push(TopicPartition::new(topic.name.clone(), partition.index));
                }
            }
        }

        let members = found.members.into_iter().map(|member| {
            let mut assigned = Vec::new();
            for tasks in &member.assignment.active_tasks {
                for index in &tasks.partitions {
                    let task = (tasks.subtopology_id.clone(), *index);
                    assigned.extend(sources_by_task.remove(&task).unwrap_or_default());
                }
            }
            GroupMember {
                id: member.member_id.to_string(),
                client_id: member.client_id.to_string(),
                host: member.client_host.to_string(),
                assigned,
            }
        });
        Ok(Group {
            group: group.to_owned(),
            state: found.group_state.to_string(),
            // A broker that does not name the assignor has only this one.
            assignor: found
                .assignor_name
                .as_deref()
                .unwrap_or("sticky")
                .to_owned(),
            members: members.collect(),
            group_type: GroupType::Streams,
        })
    }

    /// Returns a share group's start offset and lag in each partition. They are empty for any other
    /// group.
    ///
    /// # Errors
    /// The coordinator is unavailable, or denies access.
    pub async fn share_offsets(&mut self, group: &str) -> Result<ShareOffsets, Error> {
        let request = |_| {
            Flexible(m::DescribeShareGroupOffsetsRequest {
                groups: vec![m::ShareOffsetsQuery {
                    group_id: group.into(),
                    topics: None,
                }],
            })
        };
        let what = || format!("fetching the offsets of share group {group}");
        retry!(self, |client| {
            let found = client
                .request_coordinator(group, 1, request)
                .await?
                .groups
                .pop()
                .unwrap_or_default();
            Error::check(found.error_code, found.error_message.as_deref(), what)?;

            let mut offsets = ShareOffsets::new();
            for topic in found.topics {
                for partition in topic.partitions {
                    Error::check(partition.error_code, None, what)?;
                    offsets.insert(
                        TopicPartition::new(topic.topic_name.clone(), partition.partition_index),
                        partition,
                    );
                }
            }
            Ok(offsets)
        })
        .await
    }

    /// Sets the start offsets of a share group, and forgets its deliveries. Creates the group if it
    /// does not exist.
    ///
    /// # Errors
    /// The group has members or is of another kind, or a partition does not exist.
    pub async fn reset_share_offsets(
        &mut self,
        group: &str,
        offsets: &Committed,
    ) -> Result<(), Error> {
        // The offsets are sorted by topic, so each topic's partitions are adjacent.
        let mut topics: Vec<m::TopicStartOffsets> = Vec::new();
        for (
            TopicPartition {
                topic,
                partition: index,
            },
            offset,
        ) in offsets
        {
            let partition = m::PartitionStartOffset {
                partition_index: *index,
                start_offset: *offset,
            };
            match topics.last_mut() {
                Some(last) if last.topic_name == *topic => last.partitions.push(partition),
                _ => topics.push(m::TopicStartOffsets {
                    topic_name: topic.clone(),
                    partitions: vec![partition],
                }),
            }
        }
        let request = Flexible(m::AlterShareGroupOffsetsRequest {
            group_id: group.into(),
            topics,
        });

        let what = || format!("resetting the offsets of share group {group}");
        retry!(self, |client| {
            let response = client
                .request_coordinator(group, 0, |_| request.clone())
                .await?;
            Error::check(response.error_code, response.error_message.as_deref(), what)
                .map_err(|error| error.on_group(Operation::Read, group))?;
            for partition in response
                .responses
                .iter()
                .flat_map(|topic| &topic.partitions)
            {
                Error::check(
                    partition.error_code,
                    partition.error_message.as_deref(),
                    what,
                )?;
            }
            Ok(())
        })
        .await
    }
}
