//! The operations on consumer groups that the HTTP, gRPC and GraphQL gateways share: listing,
//! describing, setting offsets and deleting.
//!
//! Each operation checks its arguments, and makes Kafka requests with the credentials of the
//! gateway's client, the *caller*.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tailwater_client::{Committed, TopicPartition};
use tailwater_service::Caller;
use utoipa::ToSchema;

use super::audit::Audit;
use super::check::{check_group_id, check_range, check_topic_name};
use super::error::ApiError;
use super::metadata::{self, check_partition};

/// The most offsets that one request commits.
const OFFSETS_MAX: usize = 10_000;

/// A group in a list.
#[derive(Serialize, ToSchema)]
pub struct GroupSummary {
    /// The group's ID.
    pub group: String,
    /// The state, such as `Stable` or `Empty`.
    pub state: String,
    /// The group's type.
    #[serde(rename = "type")]
    pub kind: String,
}

/// A group with its members and committed offsets.
#[derive(Serialize, ToSchema)]
pub struct GroupDescription {
    /// The group's ID.
    pub group: String,
    /// The state, such as `Stable` or `Empty`.
    pub state: String,
    /// The assignor's name.
    pub assignor: String,
    /// The current members.
    pub members: Vec<MemberDescription>,
    /// The partitions with a committed offset.
    pub offsets: Vec<PartitionLag>,
    /// The sum over all partitions.
    pub lag: i64,
    /// The sum of the partitions' `skipped`.
    pub skipped: i64,
}

/// A member of a group.
#[derive(Serialize, ToSchema)]
pub struct MemberDescription {
    /// The member ID.
    pub id: String,
    /// The client ID.
    pub client_id: String,
    /// The client's address.
    pub host: String,
    /// The partitions that the member consumes.
    pub assignment: Vec<AssignedPartition>,
}

/// A partition of a member.
#[derive(Serialize, ToSchema)]
pub struct AssignedPartition {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
}

/// A group's progress in one partition.
#[derive(Serialize, ToSchema)]
pub struct PartitionLag {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The committed offset.
    pub offset: i64,
    /// The partition's end.
    pub end_offset: i64,
    /// The number of offsets that remain to be consumed.
    pub lag: i64,
    /// The number of offsets that were deleted before the group consumed them.
    pub skipped: i64,
}

/// An offset to commit.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewOffset {
    /// The topic's name.
    #[schema(pattern = "^[a-zA-Z0-9._-]{1,249}$")]
    pub topic: String,
    /// The partition's index.
    #[schema(minimum = 0, maximum = 2147483647)]
    pub partition: i32,
    /// The next offset to consume.
    #[schema(minimum = 0)]
    pub offset: i64,
}

/// Lists the groups that the caller may describe, by ID.
pub async fn list(caller: &Caller) -> Result<Vec<GroupSummary>, ApiError> {
    let mut client = caller.client().await?;
    let listed = Box::pin(client.list_groups()).await?;
    let groups = listed.into_iter().map(|listed| GroupSummary {
        group: listed.group,
        state: listed.state,
        kind: listed.kind,
    });
    Ok(groups.collect())
}

/// Describes a group and its lag.
pub async fn describe(caller: &Caller, group: &str) -> Result<GroupDescription, ApiError> {
    check_group_id(group)?;
    let mut client = caller.client().await?;
    let audit = Audit::group(caller, "Describe", group);
    let found = audit.access(Box::pin(client.describe_group(group)).await)?;
    let lags = audit.access(Box::pin(client.lag(group)).await)?;

    let total_lag = lags
        .values()
        .map(|lag| lag.offsets())
        .fold(0, i64::saturating_add);
    let total_skipped = lags
        .values()
        .map(|lag| lag.skipped())
        .fold(0, i64::saturating_add);
    let offsets = lags
        .iter()
        .map(|(TopicPartition { topic, partition }, lag)| PartitionLag {
            topic: topic.to_string(),
            partition: *partition,
            offset: lag.committed,
            end_offset: lag.end,
            lag: lag.offsets(),
            skipped: lag.skipped(),
        });

    let members = found.members.into_iter().map(|member| {
        let assigned = member.assigned.into_iter();
        let assignment = assigned.map(|TopicPartition { topic, partition }| AssignedPartition {
            topic: topic.to_string(),
            partition,
        });
        MemberDescription {
            id: member.id,
            client_id: member.client_id,
            host: member.host,
            assignment: assignment.collect(),
        }
    });

    Ok(GroupDescription {
        group: found.group,
        state: found.state,
        assignor: found.assignor,
        members: members.collect(),
        offsets: offsets.collect(),
        lag: total_lag,
        skipped: total_skipped,
    })
}

/// Commits offsets for a group without members. Fails if a topic or a partition does not exist.
pub async fn set_offsets(
    caller: &Caller,
    group: &str,
    offsets: Vec<NewOffset>,
) -> Result<(), ApiError> {
    check_group_id(group)?;
    check_range("the number of offsets", offsets.len(), 1..=OFFSETS_MAX)?;

    let mut committed = Committed::new();
    for new in offsets {
        check_topic_name(&new.topic)?;
        check_range("partition", new.partition, 0..=i32::MAX)?;
        check_range("offset", new.offset, 0..=i64::MAX)?;
        committed.insert(TopicPartition::new(new.topic, new.partition), new.offset);
    }

    // Check that the highest partition of each topic exists. `committed` is sorted by topic and
    // partition, so collecting its keys into a map leaves each topic with its highest partition.
    let mut client = caller.client().await?;
    let highest: BTreeMap<_, _> = committed
        .keys()
        .map(|name| (&name.topic, name.partition))
        .collect();
    for (topic, partition) in highest {
        let found = metadata::describe(&mut client, topic).await;
        let found = Audit::topic(caller, "Describe", topic).access(found)?;
        check_partition(topic, partition, found.partitions.len())?;
    }

    let result = Box::pin(client.commit(group, &committed)).await;
    let details = json!({"partitions": committed.len()});
    Audit::group(caller, "AlterOffsets", group).change(result, details)
}

/// Deletes a group without members.
pub async fn delete(caller: &Caller, group: &str) -> Result<(), ApiError> {
    check_group_id(group)?;
    let mut client = caller.client().await?;
    let deleted = Box::pin(client.delete_group(group)).await;
    Audit::group(caller, "Delete", group).change(deleted, json!({}))
}
