//! State shared between the shadow's tasks on all shards. Writers replace a value as a whole, so a lock is held only to
//! copy a pointer and never on the data path.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tailwater_client::{Address, Topic};
use tailwater_metadata::MetadataImage;
use tailwater_shards::Instant;
use uuid::Uuid;

use crate::error::ShadowError;

/// The interval at which tasks poll the shared state.
pub(crate) const TICK: Duration = Duration::from_millis(100);

/// A shared cell that holds the most recently published value.
#[derive(Debug, Default)]
pub(crate) struct Latest<T>(Mutex<Arc<T>>);

impl<T> Latest<T> {
    pub(crate) fn load(&self) -> Arc<T> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn store(&self, value: T) {
        let mut value = Arc::new(value);
        std::mem::swap(
            &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner),
            &mut value,
        );
    }
}

#[derive(Debug, Default)]
pub(crate) struct SharedState {
    pub(crate) routes: Latest<Routes>,
    /// Set by a fetcher when `routes` appears to be out of date.
    pub(crate) routes_are_stale: AtomicBool,
    /// The result of the last metadata sync, or `None` before the first one finishes.
    pub(crate) sync_report: Latest<Option<SyncReport>>,
    pub(crate) groups: Latest<OffsetSyncReport>,
    /// Each shard's mirroring progress, by local topic ID.
    pub(crate) progress: Vec<Latest<BTreeMap<Uuid, Progress>>>,
    /// The local metadata image, for threads that have no broker handle.
    pub(crate) image: Latest<Option<Arc<MetadataImage>>>,
}

impl SharedState {
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            progress: (0..shards).map(|_| Latest::default()).collect(),
            ..Self::default()
        }
    }
}

/// The source cluster's brokers and partition leaders for the mirrored topics.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// The latest time at which every partition of the source was known to exist locally.
    pub(crate) complete_at: Option<Instant>,
    pub(crate) brokers: BTreeMap<i32, Address>,
    /// The source topics by local topic ID, including promoted topics.
    pub(crate) topics: BTreeMap<Uuid, Arc<Topic>>,
}

/// The errors and warnings of the last metadata sync, for status reports.
#[derive(Debug, Default)]
pub(crate) struct SyncReport {
    /// An error that prevents all topics from being mirrored.
    pub(crate) problem: Option<ShadowError>,
    /// Errors that prevent individual topics from being mirrored.
    pub(crate) rejected: BTreeMap<Arc<str>, ShadowError>,
    /// Per-topic warnings about configurations that could not be copied.
    pub(crate) notes: BTreeMap<Arc<str>, String>,
}

/// The result of the last sync of consumer group offsets.
#[derive(Debug, Default)]
pub(crate) struct OffsetSyncReport {
    /// The number of groups that have offsets for mirrored topics.
    pub(crate) count: usize,
    pub(crate) problem: Option<String>,
    /// The topics whose offsets were synced without error after their promotion.
    pub(crate) synced: BTreeSet<Uuid>,
}

/// The aggregated mirroring progress of some partitions of one topic.
#[derive(Debug, Default, Clone)]
pub(crate) struct Progress {
    /// The number of partitions whose source high watermark is known.
    pub(crate) known: i32,
    /// The sum of the known source high watermarks.
    pub(crate) source_end: i64,
    pub(crate) lag_records: i64,
    /// The maximum time lag of any partition. `silent_ms` is likewise the maximum over the partitions.
    pub(crate) lag_ms: u64,
    pub(crate) silent_ms: u64,
    pub(crate) in_transaction: bool,
    /// The first error of any partition.
    pub(crate) problem: Option<String>,
}

impl Progress {
    pub(crate) fn add(&mut self, other: &Self) {
        self.known += other.known;
        self.source_end = self.source_end.saturating_add(other.source_end);
        self.lag_records = self.lag_records.saturating_add(other.lag_records);
        self.lag_ms = self.lag_ms.max(other.lag_ms);
        self.silent_ms = self.silent_ms.max(other.silent_ms);
        self.in_transaction |= other.in_transaction;
        if self.problem.is_none() {
            self.problem.clone_from(&other.problem);
        }
    }
}
