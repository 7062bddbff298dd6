//! The HTTP routes under `/v1/topics` that administer topics. Each handler calls the implementation
//! that the gateways share, with the caller's credentials.

use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::Serialize;
use tailwater_feed::api::error::ApiError;
use tailwater_feed::api::topics::{
    self, TopicChange, TopicCreation, TopicDescription, TopicSummary,
};
use tailwater_service::Caller;
use utoipa::ToSchema;

use crate::request::{RawBody, TopicPath};

/// The topics that the caller may describe.
#[derive(Serialize, ToSchema)]
pub(crate) struct TopicList {
    topics: Vec<TopicSummary>,
}

#[derive(Serialize, ToSchema)]
pub(crate) struct CreatedTopic {
    name: String,
}

/// List topics
#[utoipa::path(get, path = "/v1/topics", tag = "topics",
    responses((status = 200, description = "The topics, by name", body = TopicList)))]
pub(crate) async fn list_topics(
    Extension(caller): Extension<Caller>,
) -> Result<Json<TopicList>, ApiError> {
    let topics = topics::list(&caller).await?;
    Ok(Json(TopicList { topics }))
}

/// Describe a topic
#[utoipa::path(get, path = "/v1/topics/{topic}", tag = "topics", params(TopicPath),
    responses((status = 200, description = "The topic", body = TopicDescription)))]
pub(crate) async fn describe_topic(
    Extension(caller): Extension<Caller>,
    TopicPath { topic: name }: TopicPath,
) -> Result<Json<TopicDescription>, ApiError> {
    Ok(Json(topics::describe(&caller, &name).await?))
}

/// Create a topic
#[utoipa::path(post, path = "/v1/topics", tag = "topics", request_body = TopicCreation, responses(
    (status = 201, description = "The topic has been created", body = CreatedTopic),
    (status = 409, description = "The topic exists", body = ApiError),
))]
pub(crate) async fn create_topic(
    Extension(caller): Extension<Caller>,
    body: RawBody,
) -> Result<(StatusCode, Json<CreatedTopic>), ApiError> {
    let input: TopicCreation = body.json_object()?;
    let name = input.name.clone();
    topics::create(&caller, input).await?;
    Ok((StatusCode::CREATED, Json(CreatedTopic { name })))
}

/// Change a topic's configuration or add partitions
#[utoipa::path(patch, path = "/v1/topics/{topic}", tag = "topics", params(TopicPath), request_body = TopicChange,
    responses(
        (status = 204, description = "The topic has been changed"),
        (status = 409, description = "The topic's partitions are being reassigned", body = ApiError),
    ),
)]
pub(crate) async fn alter_topic(
    Extension(caller): Extension<Caller>,
    TopicPath { topic }: TopicPath,
    body: RawBody,
) -> Result<StatusCode, ApiError> {
    let input: TopicChange = body.json_object()?;
    topics::alter(&caller, &topic, input).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Delete a topic
#[utoipa::path(delete, path = "/v1/topics/{topic}", tag = "topics", params(TopicPath),
    responses((status = 204, description = "The topic has been deleted")))]
pub(crate) async fn delete_topic(
    Extension(caller): Extension<Caller>,
    TopicPath { topic }: TopicPath,
) -> Result<StatusCode, ApiError> {
    topics::delete(&caller, &topic).await?;
    Ok(StatusCode::NO_CONTENT)
}
