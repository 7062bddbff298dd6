//! The settings of a search index, which the analytics service builds from a topic's records. A
//! *secret* is a file with credentials on the service's host, which the settings refer to by name.

use serde::{Deserialize, Serialize};

/// The settings of a search index. A change rebuilds it from the topic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IndexSpec {
    /// The fields of the value to index, such as `customer.name`, each with all fields inside it.
    /// Empty means all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
    /// The vectors for semantic and hybrid search.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vectors: Option<VectorSpec>,
}

impl IndexSpec {
    /// Returns whether the index uses the service's files, network access or secrets.
    #[must_use]
    pub fn is_privileged(&self) -> bool {
        self.vectors.as_ref().is_some_and(|vectors| {
            vectors.model.is_some()
                || vectors.endpoint.is_some()
                || vectors.api_key_secret.is_some()
        })
    }
}

/// The source of an index's vectors: `field`, `model`, or both, in which case the model embeds only
/// queries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VectorSpec {
    /// The field of the value that holds the record's vector, as an array of numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// A Hugging Face model ID, an absolute path of a folder on the service's host, or the model's
    /// name at `endpoint`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// The base URL of an OpenAI-compatible API, such as `https://api.openai.com/v1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The secret that holds the API key for `endpoint`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_key_secret: Option<String>,
    /// The fields whose text the model embeds. Empty means all indexed text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub text_fields: Vec<String>,
}
