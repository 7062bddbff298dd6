//! What the parts of a shadow tell each other across shards. Whoever writes a value replaces it as a
//! whole; a lock is held for the copy of a pointer, and never on the way of a record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tailwater_broker::metadata::MetadataImage;
use tailwater_client::{Address, Topic};
use tailwater_shards::Instant;
use uuid::Uuid;

use crate::problem::Problem;

/// How often the parts look at the board.
pub(crate) const TICK: Duration = Duration::from_millis(100);

/// The latest of a value.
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
pub(crate) struct Board {
    pub(crate) routes: Latest<Routes>,
    /// A fetcher has found them wrong.
    pub(crate) routes_are_stale: AtomicBool,
    /// None before the first survey has ended.
    pub(crate) findings: Latest<Option<Findings>>,
    pub(crate) groups: Latest<GroupFindings>,
    /// Of each shard, by the ids that topics have here.
    pub(crate) progress: Vec<Latest<BTreeMap<Uuid, Progress>>>,
    /// For threads that have no broker.
    pub(crate) image: Latest<Option<Arc<MetadataImage>>>,
}

impl Board {
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            progress: (0..shards).map(|_| Latest::default()).collect(),
            ..Self::default()
        }
    }
}

/// Where the source has what is copied.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// Every partition that the source had then is here.
    pub(crate) complete_at: Option<Instant>,
    pub(crate) brokers: BTreeMap<i32, Address>,
    /// The source's topics, by the ids that their copies have here, promoted ones too.
    pub(crate) topics: BTreeMap<Uuid, Arc<Topic>>,
}

/// What the last survey has to tell operators.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// What keeps all topics from being copied.
    pub(crate) problem: Option<Problem>,
    /// What keeps a topic from it.
    pub(crate) refused: BTreeMap<Arc<str>, Problem>,
    /// What a topic's copy lacks of its configurations.
    pub(crate) notes: BTreeMap<Arc<str>, String>,
}

/// What the last pass over the groups came to.
#[derive(Debug, Default)]
pub(crate) struct GroupFindings {
    /// How many have offsets of copied topics.
    pub(crate) count: usize,
    pub(crate) problem: Option<String>,
    /// The topics that were promoted before it began, if it had no problem.
    pub(crate) settled: BTreeSet<Uuid>,
}

/// How far some partitions of one topic are.
#[derive(Debug, Default, Clone)]
pub(crate) struct Progress {
    /// Of how many the source's end is known.
    pub(crate) known: i32,
    /// The sum of these ends.
    pub(crate) source_end: i64,
    pub(crate) behind_records: i64,
    /// The greatest of any, as is the next.
    pub(crate) behind_ms: u64,
    pub(crate) silent_ms: u64,
    pub(crate) in_transaction: bool,
    /// The first.
    pub(crate) problem: Option<String>,
}

impl Progress {
    pub(crate) fn add(&mut self, other: &Self) {
        self.known += other.known;
        self.source_end = self.source_end.saturating_add(other.source_end);
        self.behind_records = self.behind_records.saturating_add(other.behind_records);
        self.behind_ms = self.behind_ms.max(other.behind_ms);
        self.silent_ms = self.silent_ms.max(other.silent_ms);
        self.in_transaction |= other.in_transaction;
        if self.problem.is_none() {
            self.problem.clone_from(&other.problem);
        }
    }
}
