//! The messages of Kafka Connect's REST API (docs/connectors.md), and the methods of
//! [`AnalyticsClient`] that send them.
//!
//! The analytics service implements this API. It runs a *built-in* connector, whose class begins
//! with `tailwater.`, as one of its own background *jobs*. It forwards requests for all other
//! connectors to a Kafka Connect cluster.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tailwater_schema::rest::escape;
use ureq::http::Method;

use crate::{AnalyticsClient, AnalyticsError, JobSpec, setting_text};

/// The property that names a connector's class.
pub const CONNECTOR_CLASS: &str = "connector.class";
/// The start of the names of all classes whose connectors are jobs.
pub const BUILT_IN_PREFIX: &str = "tailwater.";

/// The properties of a connector.
pub type ConnectorConfig = BTreeMap<String, String>;

/// The reason why JSON is not a connector's configuration. It has no value, which may be a secret.
#[derive(Debug, thiserror::Error)]
pub enum ConnectorConfigError {
    /// The JSON is not an object.
    #[error("a connector's configuration must be an object of properties")]
    NotAnObject,
    /// A property's value is an array or an object.
    #[error("the value of {key} must be a string")]
    NotAScalar {
        /// The property's name.
        key: String,
    },
}

/// Converts a JSON object to properties. As in Kafka Connect, numbers and booleans become text. A
/// null is left out.
///
/// # Errors
/// It is not an object of scalars. The message quotes no value.
pub fn connector_config(object: &Value) -> Result<ConnectorConfig, ConnectorConfigError> {
    let entries = object
        .as_object()
        .ok_or(ConnectorConfigError::NotAnObject)?;

    let mut config = ConnectorConfig::new();
    for (key, value) in entries {
        if value.is_array() || value.is_object() {
            return Err(ConnectorConfigError::NotAScalar { key: key.clone() });
        }
        if !value.is_null() {
            config.insert(key.clone(), setting_text(value));
        }
    }
    Ok(config)
}

/// The connector from which a job's other settings were derived.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobConnector {
    /// The name, which can differ from the job's.
    pub name: String,
    /// The properties as they were given. They refer to secrets by name.
    pub config: ConnectorConfig,
    /// The state that was last requested.
    pub target: TargetState,
}

/// The requested state of a connector (KIP-875, KIP-980).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum TargetState {
    /// It processes records.
    Running,
    /// It has idle tasks.
    Paused,
    /// It has no tasks.
    Stopped,
}

/// A connector in the response to `GET /connectors?expand=info&expand=status`.
#[derive(Debug, Clone, Deserialize)]
pub struct Connector {
    /// The definition.
    pub info: ConnectorInfo,
    /// The status.
    pub status: ConnectorStatus,
}

/// The definition of a connector.
#[derive(Debug, Clone, Deserialize)]
pub struct ConnectorInfo {
    /// The properties, with masks in place of secrets.
    #[serde(deserialize_with = "without_nulls")]
    pub config: ConnectorConfig,
    /// `source`, `sink` or `unknown`.
    #[serde(rename = "type")]
    pub direction: String,
}

fn without_nulls<'de, D: serde::Deserializer<'de>>(input: D) -> Result<ConnectorConfig, D::Error> {
    connector_config(&Value::deserialize(input)?).map_err(serde::de::Error::custom)
}

impl ConnectorInfo {
    /// Returns the name of the class.
    #[must_use]
    pub fn class(&self) -> &str {
        self.config.get(CONNECTOR_CLASS).map_or("", String::as_str)
    }
}

/// The states of a connector and its tasks.
#[derive(Debug, Clone, Deserialize)]
pub struct ConnectorStatus {
    /// The connector itself, which stays `RUNNING` when its tasks fail.
    pub connector: InstanceStatus,
    /// The tasks.
    pub tasks: Vec<InstanceStatus>,
}

/// The state of a connector or of one task.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct InstanceStatus {
    /// The number of a task.
    pub id: Option<u32>,
    /// `UNASSIGNED`, `RUNNING`, `RESTARTING`, `PAUSED`, `STOPPED` or `FAILED`.
    pub state: String,
    /// The `HOST:PORT` of its worker.
    pub worker_id: String,
    /// The error, which for Java classes is a stack trace.
    pub trace: Option<String>,
}

impl InstanceStatus {
    /// Returns `connector` or `task NUMBER`.
    #[must_use]
    pub fn label(&self) -> String {
        self.id
            .map_or_else(|| "connector".to_owned(), |id| format!("task {id}"))
    }
}

impl ConnectorStatus {
    /// Returns the connector and then its tasks.
    pub fn instances(&self) -> impl DoubleEndedIterator<Item = &InstanceStatus> {
        [&self.connector].into_iter().chain(&self.tasks)
    }

    /// Returns one state in lower case: `failed` if anything has failed, and `running` only if
    /// there are tasks and all run.
    #[must_use]
    pub fn summary(&self) -> String {
        let others = self
            .instances()
            .filter(|instance| instance.state != "RUNNING");

        // Prefer a failed instance, and otherwise take the first that is not running.
        match others.min_by_key(|instance| instance.state != "FAILED") {
            Some(worst) => worst.state.to_lowercase(),
            None if self.tasks.is_empty() => "no-tasks".to_owned(),
            None => "running".to_owned(),
        }
    }

    /// Returns the root cause in the last trace.
    #[must_use]
    pub fn error(&self) -> Option<&str> {
        let trace = self
            .instances()
            .rev()
            .find_map(|instance| instance.trace.as_deref())?;
        trace.rsplit("\nCaused by: ").next()?.lines().next()
    }
}

/// An available connector class.
#[derive(Debug, Clone, Deserialize)]
pub struct ConnectorPlugin {
    /// The value for `connector.class`.
    pub class: String,
    /// `source` or `sink`.
    #[serde(rename = "type")]
    pub direction: String,
    /// The version, if the class has one.
    pub version: Option<String>,
}

/// A property of a class (KIP-769).
#[derive(Debug, Clone, Deserialize)]
pub struct PropertyDefinition {
    /// The key.
    pub name: String,
    /// Whether a connector must set it.
    pub required: bool,
    /// The value that applies otherwise.
    pub default_value: Option<String>,
    /// What it means.
    pub documentation: Option<String>,
}

/// What a configuration would change. Only the service can tell, because clients never see secrets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConnectorDiff {
    /// Whether the connector exists.
    pub exists: bool,
    /// The old and the new value of each property that differs, both masked.
    pub changes: BTreeMap<String, (Option<String>, Option<String>)>,
    /// The job that a built-in connector would have.
    pub job: Option<JobSpec>,
}

/// The connectors or classes to list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectorScope {
    /// All, which fails while the Connect cluster is unavailable.
    All,
    /// Only the built-in ones.
    BuiltIn,
}

impl ConnectorScope {
    fn parameter(self) -> String {
        format!("builtInOnly={}", self == Self::BuiltIn)
    }
}

/// A change to a connector.
#[derive(Debug, Clone)]
pub enum ConnectorRequest {
    /// Creates it, and fails if it exists.
    Create(ConnectorConfig),
    /// Creates it, or replaces its properties.
    Put(ConnectorConfig),
    /// Sets or removes some properties.
    Patch(BTreeMap<String, Option<String>>),
    /// Resumes, pauses or stops it.
    SetState(TargetState),
    /// Restarts it and its tasks.
    Restart {
        /// Whether to restart only what has failed.
        only_failed: bool,
    },
    /// Deletes it.
    Delete,
}

fn path(name: &str, rest: &str) -> String {
    format!("/connectors/{}{rest}", escape(name))
}

impl AnalyticsClient {
    fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, AnalyticsError> {
        Ok(self.rest.call(Method::GET, path, String::new())?)
    }

    /// Returns the ID of the service's Kafka cluster.
    pub fn cluster_id(&self) -> Result<Option<String>, AnalyticsError> {
        Ok(self.get::<Value>("/")?["kafka_cluster_id"]
            .as_str()
            .map(str::to_owned))
    }

    /// Returns the connectors by name. Kafka Connect leaves out a new one until it has a status.
    pub fn connectors(
        &self,
        scope: ConnectorScope,
    ) -> Result<BTreeMap<String, Connector>, AnalyticsError> {
        self.get(&format!(
            "/connectors?expand=info&expand=status&{}",
            scope.parameter()
        ))
    }

    /// Returns the names of all connectors.
    pub fn connector_names(&self) -> Result<Vec<String>, AnalyticsError> {
        self.get("/connectors")
    }

    /// Returns a connector's definition.
    pub fn connector_info(&self, name: &str) -> Result<ConnectorInfo, AnalyticsError> {
        self.get(&path(name, ""))
    }

    /// Returns a connector with its status.
    pub fn connector(&self, name: &str) -> Result<Connector, AnalyticsError> {
        Ok(Connector {
            info: self.connector_info(name)?,
            status: self.get(&path(name, "/status"))?,
        })
    }

    /// Returns the available classes.
    pub fn connector_plugins(
        &self,
        scope: ConnectorScope,
    ) -> Result<Vec<ConnectorPlugin>, AnalyticsError> {
        self.get(&format!("/connector-plugins?{}", scope.parameter()))
    }

    /// Returns the properties of a class.
    pub fn connector_properties(
        &self,
        class: &str,
    ) -> Result<Vec<PropertyDefinition>, AnalyticsError> {
        self.get(&format!("/connector-plugins/{}/config", escape(class)))
    }

    /// Returns what [`ConnectorRequest::Put`] would change, or fails with the reason why it would
    /// be rejected.
    pub fn diff_connector(
        &self,
        name: &str,
        config: &ConnectorConfig,
    ) -> Result<ConnectorDiff, AnalyticsError> {
        Ok(self.rest.call(
            Method::POST,
            &path(name, "/diff"),
            json!(config).to_string(),
        )?)
    }

    /// Changes a connector. Its tasks follow asynchronously.
    pub fn change_connector(
        &self,
        name: &str,
        request: &ConnectorRequest,
    ) -> Result<(), AnalyticsError> {
        use ConnectorRequest as R;
        let (method, path, body) = match request {
            R::Create(config) => (
                Method::POST,
                "/connectors".to_owned(),
                Some(json!({"name": name, "config": config})),
            ),
            R::Put(config) => (Method::PUT, path(name, "/config"), Some(json!(config))),
            R::Patch(changes) => (Method::PATCH, path(name, "/config"), Some(json!(changes))),
            R::SetState(TargetState::Running) => (Method::PUT, path(name, "/resume"), None),
            R::SetState(TargetState::Paused) => (Method::PUT, path(name, "/pause"), None),
            R::SetState(TargetState::Stopped) => (Method::PUT, path(name, "/stop"), None),
            R::Restart { only_failed } => (
                Method::POST,
                path(
                    name,
                    &format!("/restart?includeTasks=true&onlyFailed={only_failed}"),
                ),
                None,
            ),
            R::Delete => (Method::DELETE, path(name, ""), None),
        };

        self.rest.send(
            method,
            &path,
            body.map(|json| json.to_string()).unwrap_or_default(),
        )?;
        Ok(())
    }
}
