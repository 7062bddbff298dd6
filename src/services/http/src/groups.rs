//! Consumer group administration.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tailwater_client::Committed;
use tailwater_service::Caller;
use utoipa::ToSchema;

use crate::error::ApiError;
use crate::metadata::{check_partition, describe};
use crate::request::{Audit, GroupPath, RawBody, check_range, check_topic_name};

/// The groups that the caller may describe.
#[derive(Serialize, ToSchema)]
pub(crate) struct GroupList {
    groups: Vec<GroupSummary>,
}

#[derive(Serialize, ToSchema)]
struct GroupSummary {
    group: String,
    state: String,
    #[serde(rename = "type")]
    kind: String,
}

/// A group with its members and committed offsets.
#[derive(Serialize, ToSchema)]
pub(crate) struct GroupDescription {
    group: String,
    state: String,
    assignor: String,
    members: Vec<MemberDescription>,
    offsets: Vec<PartitionLag>,
    /// The sum over all partitions.
    lag: i64,
}

#[derive(Serialize, ToSchema)]
struct MemberDescription {
    id: String,
    client_id: String,
    host: String,
    assignment: Vec<AssignedPartition>,
}

#[derive(Serialize, ToSchema)]
struct AssignedPartition {
    topic: String,
    partition: i32,
}

#[derive(Serialize, ToSchema)]
struct PartitionLag {
    topic: String,
    partition: i32,
    /// The committed offset.
    offset: i64,
    end_offset: i64,
    lag: i64,
}

/// Offsets to commit. Those of other partitions stay unchanged.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewOffsets {
    #[schema(min_items = 1, max_items = 10000)]
    offsets: Vec<NewOffset>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewOffset {
    #[schema(pattern = "^[a-zA-Z0-9._-]{1,249}$")]
    topic: String,
    #[schema(minimum = 0, maximum = 2147483647)]
    partition: i32,
    /// The next offset to consume.
    #[schema(minimum = 0)]
    offset: i64,
}

/// List consumer groups
#[utoipa::path(get, path = "/v1/groups", tag = "groups",
    responses((status = 200, description = "The groups, by ID", body = GroupList)))]
pub(crate) async fn list_groups(
    Extension(caller): Extension<Caller>,
) -> Result<Json<GroupList>, ApiError> {
    let mut client = caller.client().await?;
    let listed = Box::pin(client.list_groups()).await?;
    let groups = listed.into_iter().map(|it| GroupSummary {
        group: it.group,
        state: it.state,
        kind: it.kind,
    });
    let groups = groups.collect();
    Ok(Json(GroupList { groups }))
}

/// Describe a consumer group and its lag
#[utoipa::path(get, path = "/v1/groups/{group}", tag = "groups", params(GroupPath),
    responses((status = 200, description = "The group", body = GroupDescription)))]
pub(crate) async fn describe_group(
    Extension(caller): Extension<Caller>,
    GroupPath { group }: GroupPath,
) -> Result<Json<GroupDescription>, ApiError> {
    let mut client = caller.client().await?;
    let audit = Audit::group(&caller, "Describe", &group);
    let found = audit.access(Box::pin(client.describe_group(&group)).await)?;
    let lags = audit.access(Box::pin(client.lag(&group)).await)?;
    let lag = lags.values().map(|it| it.offsets());
    let lag = lag.fold(0, i64::saturating_add);
    let offsets = lags.iter().map(|((topic, partition), lag)| PartitionLag {
        topic: topic.to_string(),
        partition: *partition,
        offset: lag.committed,
        end_offset: lag.end,
        lag: lag.offsets(),
    });
    let members = found.members.into_iter().map(|member| {
        let assigned = member.assigned.into_iter();
        let assignment = assigned.map(|(topic, partition)| AssignedPartition {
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
    Ok(Json(GroupDescription {
        group: found.group,
        state: found.state,
        assignor: found.assignor,
        members: members.collect(),
        offsets: offsets.collect(),
        lag,
    }))
}

/// Set the committed offsets of a group without members
#[utoipa::path(put, path = "/v1/groups/{group}/offsets", tag = "groups", params(GroupPath), request_body = NewOffsets,
    responses(
        (status = 204, description = "The offsets have been committed"),
        (status = 409, description = "The group has members", body = ApiError),
    ),
)]
pub(crate) async fn set_group_offsets(
    Extension(caller): Extension<Caller>,
    GroupPath { group }: GroupPath,
    body: RawBody,
) -> Result<StatusCode, ApiError> {
    let NewOffsets { offsets } = body.json_object()?;
    check_range("the number of offsets", offsets.len(), 1..=10_000)?;
    let mut committed = Committed::new();
    for new in offsets {
        check_topic_name(&new.topic)?;
        check_range("partition", new.partition, 0..=i32::MAX)?;
        check_range("offset", new.offset, 0..=i64::MAX)?;
        committed.insert((new.topic.into(), new.partition), new.offset);
    }
    let mut client = caller.client().await?;
    let highest: BTreeMap<_, _> = committed.keys().cloned().collect();
    for (topic, partition) in &highest {
        let found = describe(&mut client, topic).await;
        let found = Audit::topic(&caller, "Describe", topic).access(found)?;
        check_partition(topic, *partition, found.partitions.len())?;
    }
    let result = Box::pin(client.commit(&group, &committed)).await;
    let details = json!({"partitions": committed.len()});
    Audit::group(&caller, "AlterOffsets", &group).change(result, details)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Delete a group without members
#[utoipa::path(delete, path = "/v1/groups/{group}", tag = "groups", params(GroupPath), responses(
    (status = 204, description = "The group and its offsets have been deleted"),
    (status = 409, description = "The group has members", body = ApiError),
))]
pub(crate) async fn delete_group(
    Extension(caller): Extension<Caller>,
    GroupPath { group }: GroupPath,
) -> Result<StatusCode, ApiError> {
    let mut client = caller.client().await?;
    let deleted = Box::pin(client.delete_group(&group)).await;
    Audit::group(&caller, "Delete", &group).change(deleted, json!({}))?;
    Ok(StatusCode::NO_CONTENT)
}
