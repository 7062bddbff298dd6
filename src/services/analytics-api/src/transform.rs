//! The settings of a *transform*: a background job of the analytics service that maps each record
//! of a topic to records in other topics, with a jq expression or a WebAssembly module.

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// The size limit of a WebAssembly module.
pub const MODULE_BYTES_MAX: usize = 16 << 20;
/// The start of the keys of log lines in a transform's state topic.
pub const LOG_KEY_PREFIX: &str = "log/";
/// The most threads of one task of a transform.
pub const THREADS_MAX: usize = 8;
/// The most tasks of a transform.
pub const TASKS_MAX: usize = 16;

/// The settings of a transform. It has either `jq` or `wasm`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TransformSpec {
    /// The topics that it may write to. The first gets the records that name none.
    pub outputs: Vec<String>,
    /// A jq expression from a record to any number of records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jq: Option<String>,
    /// The [`module_digest`] of a WebAssembly module.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wasm: Option<String>,
    /// The module in Base64. Only a request that sets or changes `wasm` has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub module: Option<String>,
    /// Environment variables, each as `NAME=VALUE`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<String>,
    /// The schema with which a jq expression's keys are written.
    #[serde(skip_serializing_if = "OutputSchema::is_none")]
    pub key_schema: OutputSchema,
    /// The schema with which a jq expression's values are written.
    #[serde(skip_serializing_if = "OutputSchema::is_none")]
    pub value_schema: OutputSchema,
    /// The most threads on which a task runs the program, up to [`THREADS_MAX`]. The default is one
    /// for each CPU.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threads: Option<usize>,
    /// The number of *tasks* among which the input partitions are divided, up to [`TASKS_MAX`].
    /// Each task can run on another instance of the service. The default is 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tasks: Option<usize>,
}

/// The choice of the schema for the keys or the values that a jq expression returns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OutputSchema {
    /// What the expression has changed is written as JSON or text.
    #[default]
    None,
    /// What the expression has changed is written with the schema that it had in the input.
    Input,
    /// Everything is written with the latest schema of the output topic's subject.
    Latest,
}

impl OutputSchema {
    /// Returns whether no schema is used.
    #[must_use]
    pub fn is_none(&self) -> bool {
        *self == Self::None
    }
}

/// Returns `sha256:` and the module's hash in hexadecimal.
#[must_use]
pub fn module_digest(module: &[u8]) -> String {
    digest(&SHA256, module)
        .as_ref()
        .iter()
        .fold("sha256:".to_owned(), |text, byte| {
            format!("{text}{byte:02x}")
        })
}
