//! Search as a source of records, so that SQL can use it without depending on the index.

use std::error::Error;

use futures_util::future::BoxFuture;
use tailwater_analytics_api::SearchRequest;
use tailwater_client::Record;
use tailwater_service::Caller;

/// A record that matches a search.
#[derive(Debug, Clone)]
pub struct ScoredRecord {
    /// The partition.
    pub partition: i32,
    /// The relevance. Higher is better.
    pub score: f32,
    /// The record, as the broker returned it to the caller.
    pub record: Record,
}

/// A search over the indexes of topics.
pub trait TopicSearch: Send + Sync {
    /// Returns the matching records that `caller` may read, best first. The error's message may be
    /// shown to the caller.
    fn search(
        &self,
        caller: Caller,
        request: SearchRequest,
    ) -> BoxFuture<'_, Result<Vec<ScoredRecord>, Box<dyn Error + Send + Sync>>>;
}
