//! The state that reads from one partition's tiered storage share, and what they need to know about
//! its local log.
//!
//! A partition opens a [`RemoteLog`] at its first remote read, and responds to its queries as the
//! [`RemoteLogOwner`]. Reads locate segments through a cached *manifest*, the numbered object that
//! lists them. The leader may have replaced that manifest since, so [`RemoteLog::retry_if_stale`]
//! reloads it after a failure. The handle also remembers the offset ranges that compaction has
//! emptied, so that fetches can skip them.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use tailwater_backoff::Backoff;
use tailwater_shards::{Counter, Instant, count, now};
use tailwater_storage::TopicPartition;

use crate::RemoteError;

/// The most offset gaps that are remembered. A reader needs only the one that it is crossing.
const GAPS_MAX: usize = 64;
/// The delay before a failed download is retried.
const DOWNLOAD_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The locally recorded state of a log's remote part.
#[derive(Clone, Copy, Debug, Default)]
pub struct RemoteLogState {
    /// The number of the last manifest that the log has seen.
    pub manifest: u64,
    /// Whether `manifest` is expected to be the latest manifest, which saves a listing.
    pub is_latest: bool,
    /// The offset below which remote records are known to belong to this log.
    pub end_offset: i64,
}

/// The partition that a [`RemoteLog`] belongs to.
pub trait RemoteLogOwner {
    /// Returns the topic name and partition index, for log messages.
    fn name(&self) -> String;

    /// Returns the current state, or the default if the partition no longer has a remote part.
    fn state(&self) -> RemoteLogState;

    /// Returns the leader epoch that the record at `offset` must have, if it is known.
    fn epoch_at(&self, offset: i64) -> Option<i32>;

    /// Makes waiting fetches read again.
    fn wake_fetches(&self);
}

/// A handle to the remote part of a log, from [`RemoteReader::open`](super::RemoteReader::open).
pub struct RemoteLog {
    pub(super) id: u64,
    pub(super) tp: TopicPartition,
    pub(super) owner: Box<dyn RemoteLogOwner>,
    /// The number of times that the manifest was found to be stale.
    pub(super) reloads: Cell<u64>,
    /// The value of [`RemoteLogState::manifest`] when the manifest was last found to be stale.
    pub(super) stale_manifest: Cell<Option<u64>>,
    /// Offset ranges without records, left by compaction. They are kept after the cached downloads
    /// that revealed them are evicted, so that a fetch can cross a gap without having both of its
    /// sides in memory.
    gaps: RefCell<VecDeque<Range<i64>>>,
    backoff: RefCell<Backoff>,
    warned_at: Cell<Option<Instant>>,
}

impl RemoteLog {
    pub(super) fn new(id: u64, tp: TopicPartition, owner: Box<dyn RemoteLogOwner>) -> Self {
        Self {
            id,
            tp,
            owner,
            reloads: Cell::new(0),
            stale_manifest: Cell::new(None),
            gaps: RefCell::default(),
            backoff: RefCell::new(DOWNLOAD_BACKOFF),
            warned_at: Cell::new(None),
        }
    }

    /// Returns the first offset from `offset` on that is not in a known gap.
    pub fn skip_gaps(&self, mut offset: i64) -> i64 {
        let gaps = self.gaps.borrow();
        while let Some(gap) = gaps.iter().find(|gap| gap.contains(&offset)) {
            offset = gap.end;
        }
        offset
    }

    /// Remembers a range of offsets without records. It extends an adjacent gap, or else may
    /// replace the oldest.
    pub(super) fn record_gap(&self, gap: Range<i64>) {
        let mut gaps = self.gaps.borrow_mut();
        if let Some(before) = gaps.iter_mut().find(|before| before.end == gap.start) {
            before.end = gap.end;
            return;
        }
        gaps.truncate(GAPS_MAX - 1);
        gaps.push_front(gap);
    }

    /// Runs `read`, and runs it again with the latest manifest if a stale one could explain its
    /// error. Counts and logs a failure.
    pub(super) async fn retry_if_stale<T>(
        &self,
        read: impl AsyncFn() -> Result<T, RemoteError>,
    ) -> Result<T, RemoteError> {
        let reloads = self.reloads.get();
        let mut result = read().await;
        if let Err(RemoteError::Missing { .. } | RemoteError::Corrupt { .. }) = result {
            // A new reload count makes the catalog load the latest manifest. Concurrent readers
            // arrive at the same count, and so share one reload.
            self.reloads.update(|current| current.max(reloads + 1));
            self.stale_manifest.set(Some(self.owner.state().manifest));
            result = read().await;
        }

        match &result {
            Ok(_) => self.backoff.borrow_mut().reset(),
            Err(error) => self.report(error),
        }
        result
    }

    fn report(&self, error: &RemoteError) {
        count(Counter::RemoteFetchErrors);
        if self
            .warned_at
            .get()
            .is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            self.warned_at.set(Some(now()));
            tracing::warn!(
                partition = %self.owner.name(),
                %error,
                "remote read failed; clients will retry"
            );
        }
    }

    /// Returns the delay before a failed download is retried, and doubles it.
    pub(super) fn next_backoff(&self) -> Duration {
        self.backoff.borrow_mut().next_delay()
    }
}
