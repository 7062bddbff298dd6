//! Routes the requests of Confluent's schema registry REST API.
//!
//! All routes lead to [`handle`], which wraps the request in a [`Call`] and matches its path in
//! [`route_read`] or [`route_write`]. The endpoints are methods of `Call`, in the modules `reads`
//! and `writes`.

mod access;
mod owners;
mod quota;
mod reads;
mod request;
mod response;
mod writes;

use std::sync::Arc;

use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::{HeaderMap, HeaderValue, Method, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use axum::{Extension, Json, Router};
use bytes::Bytes;
use serde_json::json;
use tailwater_schema::SchemaType;
use tailwater_service::{Caller, ProcessPool, error_response};

use self::quota::WriteQuotas;
use self::request::{Params, parse_id, parse_version, path_segments};
use self::response::{Reply, content_type, reply};
use self::writes::SubjectLocks;
use crate::error::ApiError;
use crate::storage::{Store, WriteQueue};
use crate::subject::{self, GLOBAL};

/// The endpoint that the client of Karapace, another schema registry, polls before it sends
/// requests.
pub(crate) const MASTER_AVAILABLE_PATH: &str = "/master_available";

/// The route patterns, which exist only to label the request metrics. All lead to [`handle`], which
/// decodes and matches the path itself.
const ROUTES: [&str; 7] = [
    "/",
    "/{*path}",
    "/schemas/ids/{id}",
    "/subjects/{subject}",
    "/subjects/{subject}/versions",
    "/subjects/{subject}/versions/{version}",
    "/compatibility/{*path}",
];

/// The state that all requests share.
struct Registry {
    /// The in-memory contents of the `_schemas` topic.
    store: Arc<Store>,
    /// The queue of the task that appends to the topic.
    queue: WriteQueue,
    subject_locks: SubjectLocks,
    /// The limit on each principal's queued writes.
    write_quotas: WriteQuotas,
    /// The child processes that parse schemas.
    workers: Arc<ProcessPool>,
}

/// A request that is being served.
struct Call {
    registry: Arc<Registry>,
    caller: Caller,
    params: Params,
    headers: HeaderMap,
    body: Bytes,
}

pub(crate) fn router(store: Arc<Store>, queue: WriteQueue) -> Router {
    let registry = Registry {
        store,
        queue,
        subject_locks: SubjectLocks::default(),
        write_quotas: WriteQuotas::default(),
        workers: ProcessPool::new("registry"),
    };

    let mut router = Router::new().route(MASTER_AVAILABLE_PATH, get(master_available));
    for path in ROUTES {
        router = router.route(path, any(handle));
    }
    router.with_state(Arc::new(registry))
}

async fn master_available(State(registry): State<Arc<Registry>>) -> Response {
    Json(json!({"master_available": registry.store.check_ready().is_ok()})).into_response()
}

/// Serves one request, and converts its result to a response in Confluent's format.
async fn handle(
    State(registry): State<Arc<Registry>>,
    Extension(caller): Extension<Caller>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let content_type = HeaderValue::from_static(content_type(&headers));
    let served = async {
        let body = body.map_err(|rejection| ApiError::Service {
            status: rejection.status(),
            error_code: rejection.status().as_u16().into(),
            message: rejection.body_text(),
        })?;
        registry.store.check_ready()?;
        let call = Call {
            registry,
            caller,
            params: Params::parse(&uri)?,
            headers,
            body,
        };

        let segments = path_segments(uri.path())?;
        let path: Vec<&str> = segments.iter().map(String::as_str).collect();
        match method {
            Method::GET | Method::HEAD => Box::pin(route_read(&call, &path)).await,
            _ => Box::pin(route_write(&call, method.as_str(), &path)).await,
        }
    };

    let mut response = match served.await {
        Ok(body) => body.into_response(),
        Err(error) => error_response(error.status(), error.error_code(), &error.to_string()),
    };
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, content_type);
    response
}

/// Serves a GET or HEAD request, given its decoded path segments.
///
/// The flag of `get_schema` and `get_version` asks for the bare schema text. The flag of
/// `list_uses` adds version numbers to the subjects.
async fn route_read(call: &Call, path: &[&str]) -> Reply {
    let name = subject::parse;
    match *path {
        [] => reply(&json!({})),
        // A context is a namespace for subjects. Only the default context, named `.`, exists.
        ["contexts"] => call.params.page()?.of(["."]),
        ["v1", "metadata", "id"] => {
            let id = call.registry.store.cluster_id();
            let clusters =
                json!({"kafka-cluster": id, "schema-registry-cluster": "schema-registry"});
            reply(&json!({"scope": {"path": [], "clusters": clusters}}))
        }
        ["schemas"] => call.list_schemas().await,
        ["schemas", "types"] => reply(&SchemaType::ALL),
        ["schemas", "ids", id] => call.get_schema(parse_id(id)?, false).await,
        ["schemas", "ids", id, "schema"] => call.get_schema(parse_id(id)?, true).await,
        ["schemas", "ids", id, "subjects"] => call.list_uses(parse_id(id)?, false).await,
        ["schemas", "ids", id, "versions"] => call.list_uses(parse_id(id)?, true).await,
        ["subjects"] => call.list_subjects().await,
        ["subjects", subject, "versions"] => call.list_versions(name(subject)?).await,
        ["subjects", subject, "versions", version, ref rest @ ..] => {
            let subject = name(subject)?;
            let version = parse_version(version)?;
            match rest {
                [] => call.get_version(subject, version, false).await,
                ["schema"] => call.get_version(subject, version, true).await,
                ["referencedby"] => call.list_referrers(subject, version).await,
                _ => Err(ApiError::UnknownEndpoint),
            }
        }
        ["owners"] => call.list_owners().await,
        ["owners", user] => call.list_owned(user).await,
        ["config"] => call.get_config(GLOBAL).await,
        ["config", subject] => call.get_config(name(subject)?).await,
        ["mode"] => call.get_mode(GLOBAL).await,
        ["mode", subject] => call.get_mode(name(subject)?).await,
        _ => Err(unrouted(path)),
    }
}

async fn route_write(call: &Call, method: &str, path: &[&str]) -> Reply {
    let name = subject::parse;

    // A configuration or mode applies to the subject in the path, or else to the whole registry.
    let scope = || path.get(1).copied().map_or(Ok(GLOBAL), name);
    match (method, path) {
        ("POST", []) => reply(&json!({})),
        ("POST", ["subjects", subject]) => call.look_up(name(subject)?).await,
        ("POST", ["subjects", subject, "versions"]) => call.register(name(subject)?).await,
        ("POST", ["compatibility", "subjects", subject, "versions"]) => {
            call.check(name(subject)?, None).await
        }
        ("POST", ["compatibility", "subjects", subject, "versions", version]) => {
            let version = parse_version(version)?;
            call.check(name(subject)?, Some(version)).await
        }
        ("DELETE", ["subjects", subject]) => call.delete(name(subject)?, None).await,
        ("DELETE", ["subjects", subject, "versions", version]) => {
            let version = parse_version(version)?;
            call.delete(name(subject)?, Some(version)).await
        }
        ("PUT", ["config"] | ["config", _]) => call.set_config(scope()?).await,
        ("DELETE", ["config"] | ["config", _]) => call.delete_config(scope()?).await,
        ("PUT", ["mode"] | ["mode", _]) => call.set_mode(scope()?).await,
        ("DELETE", ["mode"] | ["mode", _]) => call.delete_mode(scope()?).await,
        _ => Err(unrouted(path)),
    }
}

/// Returns the error for a request that matches no route: 405 for a known path, and otherwise 404.
/// Clients probe for optional features, and expect 404 if a feature is missing.
fn unrouted(path: &[&str]) -> ApiError {
    match path {
        []
        | ["subjects" | "schemas" | "config" | "mode" | "contexts" | "owners"]
        | ["subjects" | "config" | "mode" | "owners", _]
        | ["subjects", _, "versions", ..]
        | ["schemas", "ids" | "types", ..]
        | ["compatibility", "subjects", _, "versions", ..] => ApiError::MethodNotAllowed,
        _ => ApiError::UnknownEndpoint,
    }
}
