//! The types and helpers for parsing requests to the Kafka Connect API, and for its responses and
//! errors.
//!
//! They serve both kinds of connector: a *built-in* one runs as a job of the analytics service, and
//! a *forwarded* one runs on an Apache Kafka Connect cluster. A request about a connector is either
//! a [`Submission`] of a whole configuration or another [`Endpoint`].

use std::collections::BTreeMap;

use axum::Json;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use serde_json::Value;
use tailwater_analytics_api::{
    CONNECTOR_CLASS, ConnectorConfig, ConnectorConfigError, TargetState, connector_config,
};
use tailwater_jobs::JobError;
use tailwater_service::{ServiceError, error_response};

pub(crate) type Result<T> = std::result::Result<T, ConnectError>;

/// A failed request. As in Kafka Connect, its `error_code` is the HTTP status.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ConnectError {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

impl From<ConnectorConfigError> for ConnectError {
    fn from(error: ConnectorConfigError) -> Self {
        Self::invalid(error.to_string())
    }
}

impl ConnectError {
    pub(crate) fn new(status: StatusCode, message: String) -> Self {
        Self { status, message }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message.into())
    }

    pub(crate) fn not_found(name: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("Connector {name} not found"))
    }

    pub(crate) fn exists(name: &str) -> Self {
        Self::new(
            StatusCode::CONFLICT,
            format!("Connector {name} already exists"),
        )
    }

    /// Lists properties with what is wrong with each.
    pub(crate) fn properties<'a>(errors: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let errors = Vec::from_iter(errors.map(|(key, error)| format!("{key}: {error}")));
        Self::invalid(format!(
            "Connector configuration is invalid: {}",
            errors.join("; ")
        ))
    }
}

/// Rewrites a job's message for a user of connectors, by replacing the command-line flags that it
/// recommends with the matching properties.
pub(crate) fn reword(message: &str) -> String {
    const PROPERTIES: &[(&str, &str)] = &[
        ("--start-over", "start.over=true"),
        ("--order-by-timestamp", "order.by.timestamp=true"),
        ("--on-error to skip or dead-letter", "errors.tolerance=all"),
        ("--on-error to skip", "errors.tolerance=all"),
        ("--on-error skip", "errors.tolerance=all"),
        ("the output's `registry`", "target.registry.url"),
        ("`keep_schema_ids`", "keep.schema.ids=true"),
        ("--ignore-cascades", "ignore.cascades=true"),
        ("--auto-snapshot", "auto.snapshot=true"),
        ("`allow_stale_rows`", "allow.stale.rows=true"),
        ("--text-columns ", "column.text.list="),
        ("--skip-snapshot", "snapshot.mode=no_data"),
        ("--key-columns", "message.key.columns"),
        ("--route", "a routing transform"),
        ("--markers=", "markers="),
        ("--credentials-secret", "kafka.credentials"),
        ("--partition-by", "partition.by"),
        ("--schema-mode", "schema.mode"),
    ];

    // A connector has no `tailwater cdc alter` command, so recommend only the setting.
    let mut text = message.to_owned();
    if let Some((before, rest)) = message.split_once("run `tailwater cdc alter ")
        && let Some((_, after)) = rest.split_once("--auto-snapshot`")
    {
        text = format!("{before}set --auto-snapshot{after}");
    }

    for (flag, property) in PROPERTIES {
        text = text.replace(flag, property);
    }
    text
}

impl From<JobError> for ConnectError {
    fn from(error: JobError) -> Self {
        let message = reword(&error.to_string());
        match error {
            // Clients take 404 for a missing connector, and this is a missing topic.
            JobError::NotFound(_) => Self::invalid(message),
            error => Self::new(error.into_response().status(), message),
        }
    }
}

impl From<ServiceError> for ConnectError {
    fn from(error: ServiceError) -> Self {
        Self::new(error.status(), error.to_string())
    }
}

impl IntoResponse for ConnectError {
    fn into_response(self) -> Response {
        error_response(self.status, self.status.as_u16().into(), &self.message)
    }
}

/// A successful response.
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    /// The body, or null if there is none.
    pub(crate) body: Value,
}

impl Reply {
    pub(crate) fn new(status: StatusCode, body: Value) -> Self {
        Self { status, body }
    }

    pub(crate) fn ok(body: impl Into<Value>) -> Self {
        Self::new(StatusCode::OK, body.into())
    }
}

impl IntoResponse for Reply {
    fn into_response(self) -> Response {
        match self.body {
            Value::Null => self.status.into_response(),
            body => (self.status, Json(body)).into_response(),
        }
    }
}

/// What a request does with the whole configuration that it contains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Submission {
    Create(TargetState),
    Put,
    /// Shows what `Put` would change. This is an extension of Kafka Connect's API.
    Diff,
}

/// A request about one connector, other than a [`Submission`]. Only these are forwarded, which
/// keeps the workers' internal endpoints unreachable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Info,
    Config,
    Patch,
    Delete,
    Status,
    Tasks,
    TaskStatus(u32),
    RestartTask(u32),
    Restart,
    SetState(TargetState),
    Topics,
    ResetTopics,
    Offsets,
    AlterOffsets,
}

impl Endpoint {
    /// Parses the path after `/connectors/NAME/`.
    pub(crate) fn parse(method: &Method, rest: &str) -> Option<Self> {
        Some(
            match (method.as_str(), Vec::from_iter(rest.split('/')).as_slice()) {
                ("GET", [""]) => Self::Info,
                ("DELETE", [""]) => Self::Delete,
                ("GET", ["config"]) => Self::Config,
                ("PATCH", ["config"]) => Self::Patch,
                ("GET", ["status"]) => Self::Status,
                ("GET", ["tasks"]) => Self::Tasks,
                ("GET", ["tasks", id, "status"]) => Self::TaskStatus(id.parse().ok()?),
                ("POST", ["tasks", id, "restart"]) => Self::RestartTask(id.parse().ok()?),
                ("POST", ["restart"]) => Self::Restart,
                ("PUT", ["resume"]) => Self::SetState(TargetState::Running),
                ("PUT", ["pause"]) => Self::SetState(TargetState::Paused),
                ("PUT", ["stop"]) => Self::SetState(TargetState::Stopped),
                ("GET", ["topics"]) => Self::Topics,
                ("PUT", ["topics", "reset"]) => Self::ResetTopics,
                ("GET", ["offsets"]) => Self::Offsets,
                ("PATCH" | "DELETE", ["offsets"]) => Self::AlterOffsets,
                _ => return None,
            },
        )
    }
}

/// Parses the configuration of connector `name`, and adds that name.
pub(crate) fn named_config(name: &str, object: &Value) -> Result<ConnectorConfig> {
    let mut config = connector_config(object)?;
    match config.insert("name".to_owned(), name.to_owned()) {
        Some(other) if other != name => Err(ConnectError::invalid(format!(
            "the property name is {other:?}, but the request is for connector {name:?}"
        ))),
        _ if class_of(&config).is_empty() => Err(ConnectError::invalid(
            "the property connector.class is missing; `tailwater connectors classes` lists its \
             values",
        )),
        _ => Ok(config),
    }
}

/// Applies the body of a `PATCH` request, in which a null removes a property (KIP-477).
pub(crate) fn patched(name: &str, old: &ConnectorConfig, patch: &Value) -> Result<ConnectorConfig> {
    let mut config = old.clone();
    config.retain(|key, _| patch.get(key).is_none());
    config.extend(connector_config(patch)?);
    named_config(name, &Value::from_iter(config))
}

pub(crate) fn class_of(config: &ConnectorConfig) -> &str {
    config.get(CONNECTOR_CLASS).map_or("", |class| class.trim())
}

/// Returns the properties that differ, each with its old and its new value as `show` formats them.
pub(crate) fn changes(
    old: Option<&ConnectorConfig>,
    new: &ConnectorConfig,
    show: impl Fn(&str, &str) -> String,
) -> BTreeMap<String, (Option<String>, Option<String>)> {
    let old_keys = old.into_iter().flat_map(ConnectorConfig::keys);
    let mut changes = BTreeMap::new();
    for key in old_keys.chain(new.keys()) {
        let before = old.and_then(|old| old.get(key));
        let after = new.get(key);
        if key != "name" && before != after {
            let before = before.map(|value| show(key, value));
            let after = after.map(|value| show(key, value));
            changes.insert(key.clone(), (before, after));
        }
    }
    changes
}
