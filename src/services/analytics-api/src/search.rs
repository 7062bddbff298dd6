//! The request and response of `POST /v1/search`.

use serde::{Deserialize, Serialize};

/// The number of hits of a request without a limit.
pub const SEARCH_LIMIT_DEFAULT: usize = 20;
/// The largest limit of a request.
pub const SEARCH_LIMIT_MAX: usize = 1000;

/// A search in one topic.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SearchRequest {
    /// The topic.
    pub topic: String,
    /// The index to use. By default, it is the caller's own that supports the mode, or else the
    /// most complete one.
    pub index: Option<String>,
    /// A query such as `customer:alice AND price:>10` in text mode, and natural language in the
    /// other modes.
    pub query: String,
    /// The method of matching records.
    pub mode: SearchMode,
    /// A query in the syntax of text mode that every hit must match. It does not affect scores.
    pub filter: Option<String>,
    /// The vector to compare with, instead of the embedding of `query`.
    pub vector: Option<Vec<f32>>,
    /// The earliest record timestamp, inclusive, in Unix milliseconds.
    pub from_ms: Option<i64>,
    /// The latest record timestamp, exclusive, in Unix milliseconds.
    pub to_ms: Option<i64>,
    /// The order of the hits.
    pub sort: SearchSort,
    /// The most hits to return: 1 to [`SEARCH_LIMIT_MAX`], by default [`SEARCH_LIMIT_DEFAULT`].
    pub limit: Option<usize>,
    /// Set between service instances: the request is not forwarded again, and hits have no key,
    /// value or headers.
    pub forwarded: bool,
}

/// The way in which records are matched and scored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SearchMode {
    /// Words and fields, scored with BM25.
    #[default]
    Text,
    /// Any of the words of a question, in any English inflection, scored with BM25.
    AnyWord,
    /// Vectors, scored by cosine similarity.
    Semantic,
    /// Words and vectors, combined by reciprocal rank fusion.
    Hybrid,
}

impl SearchMode {
    /// Returns whether the mode needs an index with vectors.
    pub fn uses_vectors(self) -> bool {
        matches!(self, Self::Semantic | Self::Hybrid)
    }
}

/// The order of hits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SearchSort {
    /// The highest score first.
    #[default]
    Relevance,
    /// The latest timestamp first, in a mode without vectors only. All scores are 0.
    Newest,
}

/// The result of a search.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SearchResponse {
    /// The index that was used.
    pub index: String,
    /// The number of matching records in the index, regardless of the limit. Modes with vectors
    /// lack it.
    pub total: Option<u64>,
    /// The number of offsets in the topic that were not indexed yet.
    pub lag: i64,
    /// Messages for the user on why hits may be missing, such as a paused index.
    pub warnings: Vec<String>,
    /// The time that the service took.
    pub elapsed_ms: u64,
    /// The matching records.
    pub hits: Vec<SearchHit>,
}

/// A matching record. Data with a schema ID is JSON text, and other binary data is `\x` followed by
/// hexadecimal digits.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SearchHit {
    /// The partition.
    pub partition: i32,
    /// The offset.
    pub offset: i64,
    /// The timestamp in Unix milliseconds.
    pub timestamp_ms: i64,
    /// The relevance. Higher is better.
    pub score: f32,
    /// The key.
    pub key: Option<String>,
    /// The value.
    pub value: Option<String>,
    /// The headers.
    pub headers: Vec<SearchHeader>,
}

/// A header of a matching record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchHeader {
    /// The name.
    pub key: String,
    /// The value.
    pub value: Option<String>,
}
