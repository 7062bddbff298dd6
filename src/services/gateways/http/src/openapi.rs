//! The OpenAPI document of the routes under `/v1`.
//!
//! utoipa generates the document from the handlers' attributes, and [`SharedParts`] then adds what
//! all operations have in common. It is built on the first request.

use std::sync::LazyLock;

use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use tailwater_feed::api::error::ApiError;
use tailwater_feed::api::write::BATCH_RECORDS_MAX;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Content, Ref, RefOr, ResponseBuilder, Schema};
use utoipa::{Modify, OpenApi};

use crate::{apply, fleet, groups, produce, read, stream, topics};

pub(crate) const PATH: &str = "/v1/openapi.json";

/// The errors that any operation can return.
const COMMON_ERRORS: [(&str, &str); 13] = [
    ("400", "A parameter, header or body is malformed"),
    ("401", "The credentials are missing or invalid"),
    (
        "403",
        "An ACL denies it, or the origin or host is not allowed",
    ),
    ("404", "The topic, partition, group or schema is unknown"),
    ("408", "The request did not arrive in time"),
    ("413", "The body or a record is too large"),
    (
        "422",
        "The broker, the schema or the idempotency key rejects the request",
    ),
    ("429", "A limit has been reached; retry later"),
    ("500", "An internal error"),
    ("501", "The broker does not support the request"),
    ("502", "A broker's response is invalid"),
    (
        "503",
        "Brokers or the registry are unavailable; retry later",
    ),
    ("504", "The request timed out, and may have taken effect"),
];

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Tailwater HTTP API",
        description = "Produce, read and stream Kafka records, and manage topics, consumer groups and edge sites."
    ),
    paths(
        produce::produce_record, produce::produce_batch, read::read_records,
        stream::sse::stream_events, stream::websocket::stream_websocket,
        topics::list_topics, topics::create_topic, topics::describe_topic, topics::alter_topic, topics::delete_topic,
        groups::list_groups, groups::describe_group, groups::set_group_offsets, groups::delete_group,
        apply::apply_file,
        fleet::list_sites, fleet::enroll_site, fleet::describe_site, fleet::configure_site, fleet::configure_sites, fleet::revoke_site,
    ),
    components(schemas(ApiError)),
    // The empty requirement is for a broker without authentication.
    security(("basic" = []), ("bearer" = []), ()),
    modifiers(&SharedParts),
)]
struct Document;

/// Adds what the operations have in common, and the constraints that the attributes cannot express.
struct SharedParts;

impl Modify for SharedParts {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        let components = document.components.get_or_insert_default();
        for (name, scheme) in [
            ("basic", HttpAuthScheme::Basic),
            ("bearer", HttpAuthScheme::Bearer),
        ] {
            components.add_security_scheme(name, SecurityScheme::Http(Http::new(scheme)));
        }

        let operations = document.paths.paths.values_mut().flat_map(|path| {
            [
                &mut path.get,
                &mut path.post,
                &mut path.put,
                &mut path.patch,
                &mut path.delete,
            ]
        });
        for operation in operations.flatten() {
            for (status, description) in COMMON_ERRORS {
                let body = Content::new(Some(Ref::from_schema_name("ApiError")));
                let response = ResponseBuilder::new()
                    .description(description)
                    .content("application/json", body);
                let responses = &mut operation.responses.responses;
                responses.insert(status.to_owned(), response.into());
            }

            // Every request body that is an array is a batch of records.
            let Some(RefOr::T(body)) = &mut operation.request_body else {
                continue;
            };
            for content in body.content.values_mut() {
                if let RefOr::T(content) = content
                    && let Some(RefOr::T(Schema::Array(batch))) = &mut content.schema
                {
                    batch.min_items = Some(1);
                    batch.max_items = Some(BATCH_RECORDS_MAX);
                }
            }

            // The body of a single record is optional, because an empty body is an empty value.
            if operation.operation_id.as_deref() == Some("produce_record") {
                body.required = None;
            }
        }
    }
}

static JSON: LazyLock<String> = LazyLock::new(|| {
    let json = Document::openapi().to_json();
    json.expect("the document is serializable")
});

pub(crate) async fn document() -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/json")], JSON.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reference_resolves() {
        let document: serde_json::Value = serde_json::from_str(&JSON).expect("valid JSON");
        let references: Vec<_> = JSON.split(r##""$ref":"#"##).skip(1).collect();
        assert!(!references.is_empty());
        for rest in references {
            let (pointer, _) = rest.split_once('"').expect("the string ends");
            assert!(document.pointer(pointer).is_some(), "{pointer}");
        }
    }
}
