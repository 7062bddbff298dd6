//! The routes of the stateless API.

use std::sync::Arc;

use axum::Router;
use axum::http::Method;
use axum::routing::{delete, get, post, put};
use tailwater_feed::api::error::{ApiError, METHOD_NOT_ALLOWED, UNKNOWN_PATH};

use crate::state::HttpState;
use crate::stream::{sse, websocket};
use crate::{apply, fleet, groups, openapi, produce, read, topics};

pub(crate) fn router(state: Arc<HttpState>) -> Router {
    let topics = get(topics::list_topics).post(topics::create_topic);
    let topic = get(topics::describe_topic)
        .patch(topics::alter_topic)
        .delete(topics::delete_topic);
    let records = get(read::read_records).post(produce::produce_record);
    let batch = post(produce::produce_batch);
    let websocket = get(websocket::stream_websocket);
    let group = get(groups::describe_group).delete(groups::delete_group);
    let sites = get(fleet::list_sites)
        .post(fleet::enroll_site)
        .patch(fleet::configure_sites);
    let site = get(fleet::describe_site).patch(fleet::configure_site);

    Router::new()
        .route(openapi::PATH, get(openapi::document))
        .route("/v1/topics", topics)
        .route("/v1/topics/{topic}", topic)
        .route("/v1/topics/{topic}/records", records)
        .route("/v1/topics/{topic}/records/batch", batch)
        .route("/v1/topics/{topic}/events", get(sse::stream_events))
        .route("/v1/topics/{topic}/websocket", websocket)
        .route("/v1/groups", get(groups::list_groups))
        .route("/v1/groups/{group}", group)
        .route("/v1/groups/{group}/offsets", put(groups::set_group_offsets))
        .route("/v1/apply", post(apply::apply_file))
        .route("/v1/sites", sites)
        .route("/v1/sites/{site}", site)
        .route("/v1/sites/{site}/credentials", delete(fleet::revoke_site))
        .method_not_allowed_fallback(method_not_allowed)
        .with_state(state)
}

pub(crate) async fn unknown_path() -> ApiError {
    let message = format!("no such path; see {}", openapi::PATH);
    ApiError::new(UNKNOWN_PATH, message)
}

/// Responds to an unsupported method. The router adds the `Allow` header.
async fn method_not_allowed(method: Method) -> ApiError {
    let message = format!("this path does not support {method}");
    ApiError::new(METHOD_NOT_ALLOWED, message)
}
