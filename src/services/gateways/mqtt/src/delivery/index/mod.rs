//! The *queue index* of a Kafka topic: the offsets of the messages that wait for stored sessions.
//!
//! A session's queue is the topic itself, from the session's cursor on. Without an index, a device
//! that returns would have to read every record of its absence to find its own few. Each gateway
//! therefore matches each record once against the filters of all stored sessions, and keeps
//! *postings*, the matching offsets, for each filter:
//!
//! ```text
//!   devices/7/#    partition 0: 12, 90210        partition 1: 5 to 8
//!   firmware       partition 0: 400000
//! ```
//!
//! A session that resumes reads only the postings of its filters. Postings belong to filters rather
//! than sessions, so a message for 10,000 subscribers is one posting, and nothing has to move when a
//! session moves to another gateway.
//!
//! The index is only ever a shortcut. Whatever it cannot vouch for is a candidate, which the session
//! reads: the records from before a filter was indexed, those that were deleted, compacted or
//! undecodable, and all records for a filter that did not fit into memory.
//!
//! - `postings` and `filter_index` are the data structure.
//! - `indexer` is the task that reads the topic and the stored sessions.
//! - `snapshot` is the form in which the index survives a restart.
//!
//! A queue for each session would need an owner, fencing and a write for each delivery. Bloom
//! filters of the names in each block of the log cannot answer a filter such as `devices/+/alarm`.

mod filter_index;
mod indexer;
mod postings;
mod snapshot;

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_client::Record;
use tailwater_service::{Quota, lock};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

pub(super) use filter_index::Candidates;
use filter_index::FilterIndex;
use indexer::Indexer;

use super::pages::{Page, PageCache};
use crate::gateway::Environment;
use crate::message::{Message, has_qos_0, name_of};
use crate::session::{Filter, Location, Offsets};
use crate::store::Store;

/// The memory for the [`QueueIndex::isolated`] caches of all topics together.
const CACHE_BYTES: usize = 64 << 20;
/// The most records beyond the index that a session reads itself rather than wait.
const UNINDEXED_RECORDS_MAX: i64 = 256;
/// The time without a successful fetch after which sessions no longer wait for the indexer. It is
/// long, because a returning fleet delays the indexer, and would delay it further by reading.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which a waiting session takes what has been indexed so far.
const WAIT_INTERVAL: Duration = Duration::from_secs(5);

/// The division of `--mqtt-index-memory`.
#[derive(Clone)]
pub(super) struct IndexMemory {
    /// Three quarters, for the filters in all topics. A filter counts against one of its users.
    filters: Quota,
    /// Each topic's part of the remaining quarter.
    postings_bytes_max: usize,
    /// Each topic's part of [`CACHE_BYTES`].
    cache_bytes_max: usize,
}

impl IndexMemory {
    pub(super) fn new(bytes_max: usize, topic_count: usize) -> Self {
        Self {
            filters: Quota::new(bytes_max - bytes_max / 4),
            postings_bytes_max: bytes_max / 4 / topic_count,
            cache_bytes_max: CACHE_BYTES / topic_count,
        }
    }
}

/// The index of one route's topic, as its indexer shares it with the connections.
pub(crate) struct QueueIndex {
    environment: Arc<Environment>,
    topic: Arc<str>,
    memory: IndexMemory,
    /// `None` until it is loaded, and while no stored session has a queue in the topic.
    filters: Mutex<Option<FilterIndex>>,
    /// The time at which the indexer has started, or last fetched.
    active_at: Mutex<Instant>,
    /// A copy of [`FilterIndex::position`], for which connections can wait.
    position: watch::Sender<Offsets>,
    /// The [isolated](FilterIndex::is_isolated) messages, each as a page of its own.
    isolated: Mutex<IsolatedPages>,
}

#[derive(Default)]
struct IsolatedPages {
    topic_id: u128,
    pages: PageCache,
}

impl QueueIndex {
    /// Starts the topic's indexer, which ends with the store.
    pub(super) fn start(
        environment: &Arc<Environment>,
        store: &Arc<Store>,
        topic: &Arc<str>,
        memory: &IndexMemory,
    ) -> Arc<Self> {
        let index = Arc::new(Self {
            environment: Arc::clone(environment),
            topic: Arc::clone(topic),
            memory: memory.clone(),
            filters: Mutex::default(),
            active_at: Mutex::new(Instant::now()),
            position: watch::Sender::default(),
            isolated: Mutex::default(),
        });
        tokio::spawn(Indexer::new(&index, store).run());
        index
    }

    /// Returns the first parts of `offsets` that may have messages for the paths.
    ///
    /// Returns `None` if the indexer is still on its way there, as after an outage. The caller
    /// should then wait with [`Self::until_indexed`], so that the records are read once instead of
    /// once for each session.
    pub(super) fn candidates(
        &self,
        topic_id: u128,
        paths: &[Filter],
        partition: usize,
        offsets: Range<i64>,
    ) -> Option<Candidates> {
        let found = lock(&self.filters)
            .as_ref()
            .filter(|index| index.topic_id == topic_id)
            .and_then(|index| index.candidates(paths, partition, offsets.clone()));

        let is_worth_waiting = offsets.end - offsets.start > UNINDEXED_RECORDS_MAX
            && lock(&self.active_at).elapsed() < STALL_TIMEOUT;
        if found.is_none() && !is_worth_waiting {
            // Take only a few records, so that the session returns to an indexer that recovers.
            let end = offsets.end.min(offsets.start + UNINDEXED_RECORDS_MAX);
            return Some(Candidates::all(offsets.start..end));
        }
        found
    }

    /// Waits until the index has passed a record, or for [`WAIT_INTERVAL`].
    pub(crate) async fn until_indexed(&self, location: Location) {
        let mut position = self.position.subscribe();
        let passed = async {
            // Wait for a change first. The current position may be that of a deleted topic.
            while position.changed().await.is_ok() {
                if location.is_before(&position.borrow_and_update()) {
                    return;
                }
            }
        };
        _ = timeout(WAIT_INTERVAL, passed).await;
    }

    /// Returns the page of an isolated message, if it is cached.
    pub(super) fn cached(&self, topic_id: u128, location: Location) -> Option<Arc<Page>> {
        let isolated = lock(&self.isolated);
        let page = isolated.pages.get(location);
        page.filter(|_| isolated.topic_id == topic_id)
    }

    /// Caches the isolated messages among records that were fetched for another session.
    pub(super) fn cache_isolated(&self, topic_id: u128, partition: usize, records: &[Record]) {
        let mut filters = lock(&self.filters);
        let Some(index) = filters.as_mut().filter(|index| index.topic_id == topic_id) else {
            return;
        };

        for record in records.iter().filter(|record| !has_qos_0(record)) {
            let name = name_of(&self.environment.routes, &self.topic, record);
            let offset = record.offset;
            if index.is_isolated(name, Location { partition, offset }) {
                self.cache(partition, record);
            }
        }
    }

    fn cache(&self, partition: usize, record: &Record) {
        let offset = record.offset;
        let pages = &mut lock(&self.isolated).pages;
        if pages.get(Location { partition, offset }).is_none() {
            let message = Message::from_record(&self.environment.routes, &self.topic, record);
            let page = Page::single(partition, offset, message);
            pages.insert(Arc::new(page), self.memory.cache_bytes_max);
        }
    }

    /// Replaces the index, and empties the cache.
    fn replace(&self, index: Option<FilterIndex>) {
        let mut filters = lock(&self.filters);
        *lock(&self.isolated) = IsolatedPages {
            topic_id: index.as_ref().map_or(0, |index| index.topic_id),
            pages: PageCache::default(),
        };
        *filters = index;
    }
}
