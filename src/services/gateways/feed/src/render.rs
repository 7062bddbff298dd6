//! *Rendering*, the conversion of records to a gateway's format.
//!
//! A gateway implements [`Render`]. A *feed*, the fetch that a topic's subscribers share if they
//! have the same credentials (*login*), calls it once for each fetch.

use std::ops::Range;

use futures_util::future::BoxFuture;
use tailwater_client::Fetched;

use crate::FeedError;

/// Consecutive rendered records of one partition.
pub struct Page {
    /// The buffer that holds the records.
    pub bytes: Vec<u8>,
    /// Each record's offset and its place in `bytes`, in offset order.
    pub records: Vec<(i64, Range<usize>)>,
    /// The offset at which the next page starts.
    pub next_offset: i64,
}

/// A gateway's record format. A feed renders each record once for all its subscribers.
pub trait Render: Send + Sync {
    /// Identifies the format and its settings. A login's subscribers share a feed only if this is
    /// equal.
    fn format_id(&self) -> u32;

    /// Renders at least the first record, if there is one. The records after the page are fetched
    /// again. An undecodable record must be rendered too, so that subscribers learn of it.
    ///
    /// # Errors
    /// An error ends the feed's subscriptions, unless it is transient.
    fn render_fetched(&self, fetched: Fetched) -> BoxFuture<'_, Result<Page, FeedError>>;
}
