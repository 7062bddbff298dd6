//! The administration of share groups (KIP-932) and streams groups (KIP-1071).

use std::collections::BTreeMap;

use tailwater_codec::messages as m;
use tailwater_security::Operation;
use tailwater_wire::Flexible;

use crate::groups::partitions_of;
use crate::retry::retry;
use crate::{Client, Committed, Error, Group, GroupMember, GroupType, Position, Runtime};

/// A share group's progress in each partition.
pub type ShareOffsets = BTreeMap<Position, m::SharePartitionOffsets>;

impl<R: Runtime> Client<R> {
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
        let members = found.members.into_iter().map(|it| GroupMember {
            id: it.member_id.to_string(),
            client_id: it.client_id.to_string(),
            host: it.client_host.to_string(),
            assigned: it
                .assignment
                .topic_partitions
                .into_iter()
                .flat_map(|of| partitions_of(&of.topic_name, of.partitions))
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

    /// Describes a streams group, with the source partitions of each member's active tasks as its assignment.
    pub(crate) async fn describe_streams_group(&mut self, group: &str) -> Result<Group, Error> {
        let request = |_| {
            Flexible(m::StreamsGroupDescribeRequest {
                group_ids: vec![group.into()],
                include_authorized_operations: false,
            })
        };
        let found = self
            .request_coordinator(group, 0, request)
            .await?
            .groups
            .pop()
            .unwrap_or_default();
        Error::check(found.error_code, found.error_message.as_deref(), || {
            format!("group {group}")
        })?;
        let mut sources = BTreeMap::<_, Vec<_>>::new();
        for part in found
            .topology
            .and_then(|it| it.subtopologies)
            .into_iter()
            .flatten()
        {
            let names = Vec::from_iter(
                part.source_topics
                    .iter()
                    .chain(part.repartition_source_topics.iter().map(|it| &it.name))
                    .map(|it| &**it),
            );
            for topic in self.metadata(Some(&names), false).await?.topics.values() {
                topic.partitions.iter().for_each(|it| {
                    sources
                        .entry((part.subtopology_id.clone(), it.index))
                        .or_default()
                        .push((topic.name.clone(), it.index))
                });
            }
        }
        let members = found.members.into_iter().map(|it| {
            let tasks = it.assignment.active_tasks.iter().flat_map(|ids| {
                ids.partitions
                    .iter()
                    .map(|index| (ids.subtopology_id.clone(), *index))
            });
            GroupMember {
                id: it.member_id.to_string(),
                client_id: it.client_id.to_string(),
                host: it.client_host.to_string(),
                assigned: tasks
                    .filter_map(|task| sources.remove(&task))
                    .flatten()
                    .collect(),
            }
        });
        Ok(Group {
            group: group.to_owned(),
            state: found.group_state.to_string(),
            assignor: "sticky".to_owned(),
            members: members.collect(),
            group_type: GroupType::Streams,
        })
    }

    /// Returns a share group's start offset and lag in each partition. They are empty for any other group.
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
            let all = found.topics.into_iter().flat_map(|topic| {
                topic
                    .partitions
                    .into_iter()
                    .map(move |it| ((topic.topic_name.clone(), it.partition_index), it))
            });
            all.map(|(at, it)| Error::check(it.error_code, None, what).map(|()| (at, it)))
                .collect::<Result<ShareOffsets, _>>()
        })
        .await
    }

    /// Sets the start offsets of a share group, and forgets its deliveries. Creates the group if it does not exist.
    ///
    /// # Errors
    /// The group has members or is of another kind, or a partition does not exist.
    pub async fn reset_share_offsets(
        &mut self,
        group: &str,
        offsets: &Committed,
    ) -> Result<(), Error> {
        let offsets = Vec::from_iter(offsets);
        let topics = offsets
            .chunk_by(|a, b| a.0.0 == b.0.0)
            .map(|all| m::TopicStartOffsets {
                topic_name: all[0].0.0.clone(),
                partitions: all
                    .iter()
                    .map(|(at, offset)| m::PartitionStartOffset {
                        partition_index: at.1,
                        start_offset: **offset,
                    })
                    .collect(),
            });
        let request = Flexible(m::AlterShareGroupOffsetsRequest {
            group_id: group.into(),
            topics: topics.collect(),
        });
        let what = || format!("resetting the offsets of share group {group}");
        retry!(self, |client| {
            let response = client
                .request_coordinator(group, 0, |_| request.clone())
                .await?;
            Error::check(response.error_code, response.error_message.as_deref(), what)
                .map_err(|it| it.on_group(Operation::Read, group))?;
            response
                .responses
                .iter()
                .flat_map(|it| &it.partitions)
                .try_for_each(|it| Error::check(it.error_code, it.error_message.as_deref(), what))
        })
        .await
    }
}
