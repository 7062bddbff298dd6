//! GraphQL over HTTP (<https://graphql.github.io/graphql-over-http/draft/>).
//!
//! [`get`] rewrites its query string as the JSON body of a POST request, so that both methods share
//! [`execute`] and [`respond`].

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Query, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use juniper::OperationType;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;
use tailwater_feed::api::error::{ApiError, METHOD_NOT_ALLOWED, UNKNOWN_PATH};
use tailwater_service::{Caller, header_text};

use crate::context::to_json;
use crate::error::RequestError;
use crate::gateway::{Gateway, Session};
use crate::operation::{Operation, Request, admit};
use crate::websocket;

const JSON: &str = "application/json";
const GRAPHQL_RESPONSE: &str = "application/graphql-response+json";
/// The error code for HTTP status 415. A code is the status, followed by two digits for the cause.
const UNSUPPORTED_MEDIA_TYPE: i32 = 41501;

/// A request's parameters. In a query string, `variables` is text that holds JSON.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Params<V> {
    query: String,
    operation_name: Option<String>,
    variables: Option<V>,
}

/// Returns the body of the POST request that is equivalent to a GET request for `uri`.
fn to_body(uri: &Uri) -> Result<Vec<u8>, ApiError> {
    if uri.query().is_none_or(str::is_empty) {
        return Err(ApiError::bad_request(
            "no query: POST a JSON object with the field `query`, or try GET \
             /graphql?query={topics{name}}",
        ));
    }

    let Query(Params::<String> {
        query,
        operation_name,
        variables,
    }) = Query::try_from_uri(uri)?;
    let variables = variables
        .filter(|json| !json.is_empty())
        .map(RawValue::from_string)
        .transpose();
    let variables =
        variables.map_err(|error| ApiError::bad_request(format!("invalid variables: {error}")))?;

    Ok(to_json(&Params {
        query,
        operation_name,
        variables,
    }))
}

pub(crate) async fn get(State(gateway): State<Arc<Gateway>>, mut parts: Parts) -> Response {
    // The server authenticates every request except a WebSocket upgrade, so only an upgrade has no
    // caller.
    let Some(caller) = parts.extensions.remove::<Caller>() else {
        return websocket::upgrade(gateway, parts).await.into_response();
    };

    let result = match to_body(&parts.uri) {
        Ok(body) => execute(gateway, caller, &parts, &body).await,
        Err(error) => Err(error.into()),
    };
    respond(&parts.headers, result)
}

pub(crate) async fn post(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    parts: Parts,
    body: Bytes,
) -> Response {
    let media_type = header_text(&parts.headers, header::CONTENT_TYPE)
        .split(';')
        .next();
    let result =
        if media_type.is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case(JSON)) {
            execute(gateway, caller, &parts, &body).await
        } else {
            Err(ApiError::new(
                UNSUPPORTED_MEDIA_TYPE,
                "the Content-Type must be application/json",
            )
            .into())
        };

    respond(&parts.headers, result)
}

pub(crate) async fn unknown_path() -> ApiError {
    ApiError::new(UNKNOWN_PATH, "no such path; use /graphql")
}

/// Parses, validates and executes a query or a mutation, and returns the response's body.
async fn execute(
    gateway: Arc<Gateway>,
    caller: Caller,
    parts: &Parts,
    body: &[u8],
) -> Result<Bytes, RequestError> {
    let session = Session::new(gateway, caller, &parts.headers, "HTTP");
    let executed = async {
        let _memory = admit(&session, body.len())?;
        let request = Request::parse(body)?;
        let operation = Operation::new(&session, &request)?;
        match operation.kind() {
            OperationType::Mutation if parts.method != Method::POST => {
                Err(ApiError::new(METHOD_NOT_ALLOWED, "a mutation requires POST").into())
            }
            OperationType::Subscription => {
                Err(ApiError::bad_request("a subscription requires a WebSocket").into())
            }
            _ => operation.finish(operation.execute().await?),
        }
    };
    session.run(Box::pin(executed)).await
}

fn respond(headers: &HeaderMap, result: Result<Bytes, RequestError>) -> Response {
    // An invalid document gets status 400 only if the client accepts the newer media type. With
    // plain JSON, the specification asks for status 200.
    let (media_type, invalid) = if header_text(headers, header::ACCEPT).contains(GRAPHQL_RESPONSE) {
        (GRAPHQL_RESPONSE, StatusCode::BAD_REQUEST)
    } else {
        (JSON, StatusCode::OK)
    };

    let (status, body) = match result {
        Ok(body) => (StatusCode::OK, body),
        Err(error) => (
            error.status.unwrap_or(invalid),
            to_json(&json!({"errors": error.errors})).into(),
        ),
    };

    let mut response = (
        status,
        [
            (header::CONTENT_TYPE, media_type),
            (header::CACHE_CONTROL, "no-store"),
        ],
        body,
    )
        .into_response();
    if status == StatusCode::METHOD_NOT_ALLOWED {
        response
            .headers_mut()
            .insert(header::ALLOW, HeaderValue::from_static("POST"));
    }
    response
}
