//! The request and the report of `apply` over HTTP.
//!
//! The commands implement [`ApplyFile`], and the binary passes it to the HTTP API, so that neither
//! depends on the other.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::AnalyticsClient;
use tailwater_client::Config;
use tailwater_schema::RegistryClient;
use utoipa::{IntoParams, ToSchema};

/// A function that applies a file without reading this host's files or environment. It blocks, and
/// does not limit its own time or memory.
pub type ApplyFile = fn(&ApplyRequest, ApplyOptions, &ApplyTarget) -> ApplyReport;

/// A cluster and its services, with the caller's credentials.
pub struct ApplyTarget {
    /// The brokers.
    pub kafka: Config,
    /// The registry, for the section `schemas`.
    pub registry: Option<RegistryClient>,
    /// The analytics service, for jobs and connectors.
    pub analytics: Option<AnalyticsClient>,
}

/// A file for `tailwater apply`, and the secrets that it refers to.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ApplyRequest {
    /// The file, as YAML.
    #[schema(example = "topics: {orders: {partitions: 3}}")]
    pub file: String,
    /// The value of each reference in the file, such as `env:ALICE_PASSWORD`.
    #[serde(default)]
    pub secrets: BTreeMap<String, String>,
}

/// The flags of `tailwater apply`.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct ApplyOptions {
    /// Only compute and validate the changes.
    pub diff: bool,
    /// Also remove what the file's sections do not list.
    pub prune: bool,
    /// Allow the changes that are marked as destructive.
    pub allow_destructive: bool,
    /// Allow changes that may take away the caller's own access.
    pub allow_lockout: bool,
}

/// The changes that a file needs, and what became of them.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ApplyReport {
    /// The overall result.
    pub status: ApplyStatus,
    /// A summary, or the error.
    pub message: String,
    /// The changes, in the order in which they are applied.
    pub changes: Vec<PlannedChange>,
    /// The same changes, as `tailwater apply --diff` prints them.
    pub diff: String,
    /// What could not be checked.
    pub warnings: Vec<String>,
}

/// The overall result of a request.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ApplyStatus {
    /// The cluster already matches the file.
    InSync,
    /// There are changes to apply, and only a diff was requested.
    Differs,
    /// All changes were applied.
    Applied,
    /// The file is malformed.
    Invalid,
    /// The caller lacks a permission.
    Denied,
    /// A change is invalid, or needs a flag.
    #[default]
    Rejected,
    /// A broker or a service has failed. The request can be repeated.
    Unavailable,
}

/// One step of a plan.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct PlannedChange {
    /// `create`, `update` or `delete`.
    pub action: String,
    /// The kind and the name, such as `topic orders`.
    pub resource: String,
    /// The values that change, without secrets.
    pub changes: Vec<String>,
    /// The reason why it needs `allow_destructive`.
    pub destructive: Option<String>,
    /// What became of it.
    pub outcome: ChangeOutcome,
}

/// What became of a change.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeOutcome {
    /// It was not sent.
    NotApplied,
    /// It was acknowledged.
    Applied,
    /// It was rejected.
    Failed,
    /// It was sent, and may have taken effect.
    Unknown,
}
