//! The settings of a *transform*: a background job of the analytics service that maps each record
//! of a topic to records in other topics, with a jq expression or a WebAssembly module.

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// The size limit of a WebAssembly module.
pub const MODULE_BYTES_MAX: usize = 16 << 20;
/// The start of the keys of log lines in a transform's state topic.
pub const LOG_KEY_PREFIX: &str = "log/";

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
