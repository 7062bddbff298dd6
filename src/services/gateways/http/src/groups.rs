//! The HTTP routes under `/v1/groups`, which administer consumer groups. Each handler calls the
//! implementation that the gateways share, with the caller's credentials.

use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use tailwater_feed::api::error::ApiError;
use tailwater_feed::api::groups::{self, GroupDescription, GroupSummary, NewOffset};
use tailwater_service::Caller;
use utoipa::ToSchema;

use crate::request::{GroupPath, RawBody};

/// The groups that the caller may describe.
#[derive(Serialize, ToSchema)]
pub(crate) struct GroupList {
    groups: Vec<GroupSummary>,
}

/// Offsets to commit. Those of other partitions stay unchanged.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewOffsets {
    #[schema(min_items = 1, max_items = 10000)]
    offsets: Vec<NewOffset>,
}

/// List consumer groups
#[utoipa::path(get, path = "/v1/groups", tag = "groups",
    responses((status = 200, description = "The groups, by ID", body = GroupList)))]
pub(crate) async fn list_groups(
    Extension(caller): Extension<Caller>,
) -> Result<Json<GroupList>, ApiError> {
    let groups = groups::list(&caller).await?;
    Ok(Json(GroupList { groups }))
}

/// Describe a consumer group and its lag
#[utoipa::path(get, path = "/v1/groups/{group}", tag = "groups", params(GroupPath),
    responses((status = 200, description = "The group", body = GroupDescription)))]
pub(crate) async fn describe_group(
    Extension(caller): Extension<Caller>,
    GroupPath { group }: GroupPath,
) -> Result<Json<GroupDescription>, ApiError> {
    Ok(Json(groups::describe(&caller, &group).await?))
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
    groups::set_offsets(&caller, &group, offsets).await?;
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
    groups::delete(&caller, &group).await?;
    Ok(StatusCode::NO_CONTENT)
}
