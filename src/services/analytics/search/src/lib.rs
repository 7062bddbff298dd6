//! Full-text, semantic and hybrid search over topics (docs/search.md).
//!
//! An index is a background job (`job_type`). Its `indexer` turns each record into a `document`,
//! and commits the documents together with their offsets to an `index` of the search library
//! Tantivy. A search (`service`) compiles the `query` and finds the best offsets (`ranking`). The
//! index stores no records, so the search then has to `fetch` them from the broker with the
//! caller's login.
//!
//! An index with copies of the records would need its own permissions, and could return a record
//! that has been deleted.
//!
//! ```no_run
//! use tailwater_search::{SearchConfig, SearchService};
//!
//! let search = SearchService::new(SearchConfig {
//!     directory: "analytics/indexes".into(),
//!     models_directory: "analytics/models".into(),
//!     registry: None,
//!     secrets: Default::default(),
//!     jobs: Default::default(),
//!     peers: Default::default(),
//!     allows_insecure: false,
//!     indexes_encrypted_topics: false,
//! });
//! // Serve the router, and give `search` to the job runtime.
//! let router = search.router();
//! ```

mod decoder;
mod disk;
mod document;
mod embedder;
mod error;
mod fetch;
mod index;
mod indexer;
mod job_type;
mod json;
mod plain_text;
mod query;
mod ranking;
mod retention;
mod schema;
mod service;
mod store;
#[cfg(test)]
mod tests;
mod tokenizer;

pub use service::{SearchConfig, SearchService};

use error::{Result, SearchError};

/// Runs `work` on a blocking thread of its own, so that a slow model cannot occupy the threads that
/// the other services share. The limits on jobs and searches also limit the number of these
/// threads.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|_| SearchError::Panicked)?
}
