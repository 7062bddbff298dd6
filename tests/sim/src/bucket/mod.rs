//! The bucket of simulated brokers: its configuration, its faults and the properties of its
//! contents.

mod checks;
mod stats;

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_encryption::MasterKeys;
use tailwater_metadata::DELETION_GRACE_CONFIG;
use tailwater_server::ServerConfig;
use tailwater_shards::object_store::ObjectErrorKind;
use tailwater_shards::sim::{ObjectFaults, SimObjectStore};
use tailwater_tiered::RemoteConfig;

use self::checks::CheckedState;
pub use self::stats::TieringStats;
use crate::choices::Rng;
use crate::encryption::master_keys;

/// The interval of the tiered storage tasks of whole servers.
pub(crate) const SERVER_TASK_INTERVAL_MS: u64 = 50;
/// The round-trip time of a healthy bucket. It is close to the disk's, so that their operations
/// interleave.
const LATENCY: Range<Duration> = Duration::from_micros(100)..Duration::from_millis(1);

/// A fault of the object store.
#[derive(Clone, Copy, Debug)]
pub enum BucketFault {
    /// Each request takes up to this long.
    Slow(Duration),
    /// A few requests take this much longer than the others, and a few never get a response.
    Stragglers(Duration),
    /// All requests fail.
    Down,
    /// Puts are rejected.
    Full,
    /// The credentials are rejected.
    Denied,
    /// Some requests fail. A failed write may have taken effect, or may do so up to this much
    /// later.
    Flaky(Duration),
}

impl BucketFault {
    /// Chooses a fault for brokers with the given task interval. Writes take effect within a sweep
    /// interval, which is as long as the prefix of a deleted topic is watched.
    pub(crate) fn choose(rng: &mut Rng, task_interval_ms: u64) -> Self {
        let delay = Duration::from_millis(task_interval_ms * rng.pick(&[1, 4, 16]));
        match rng.below(12) {
            0 => Self::Down,
            1 => Self::Full,
            2 => Self::Denied,
            3..5 => Self::Slow(delay),
            5..8 => Self::Stragglers(delay),
            _ => Self::Flaky(delay),
        }
    }
}

/// A simulated object store and the master keys of its objects. Clones share the store.
#[derive(Clone)]
pub struct SimBucket {
    store: SimObjectStore,
    /// The keys for brokers that are configured from now on, and for the checks.
    keys: Rc<RefCell<Option<MasterKeys>>>,
    checked: Rc<RefCell<CheckedState>>,
}

impl SimBucket {
    /// Creates an empty bucket without faults.
    pub fn new(is_encrypted: bool) -> Self {
        let bucket = Self {
            store: SimObjectStore::new(),
            keys: Rc::new(RefCell::new(is_encrypted.then(master_keys))),
            checked: Rc::default(),
        };
        bucket.heal();
        bucket
    }

    /// Returns the store, for direct inspection and modification.
    pub fn store(&self) -> &SimObjectStore {
        &self.store
    }

    /// Replaces the master keys of the checks and of later configurations.
    pub fn set_keys(&self, keys: MasterKeys) {
        self.keys.replace(Some(keys));
    }

    /// Returns a configuration with sizes so small that a few records fill several pieces, reads
    /// and manifest pages. Segments are rolled after 6 task intervals, backups written after 20,
    /// and orphans swept after 40. Whole servers have a task interval of 50 ms.
    pub fn config(&self, task_interval_ms: u64) -> RemoteConfig {
        RemoteConfig {
            keys: self.keys.borrow().clone(),
            memory_bytes: 1 << 20,
            piece_bytes: 2 << 10,
            read_bytes: 2 << 10,
            page_segments: 3,
            task_interval_ms,
            journal_interval_ms: task_interval_ms / 5,
            roll_ms: 6 * task_interval_ms,
            backup_interval_ms: 20 * task_interval_ms,
            sweep_interval_ms: 40 * task_interval_ms,
            ..RemoteConfig::new(Arc::new(self.store.clone()), "sim://bucket".to_owned())
        }
    }

    pub(crate) fn configure(&self, server: &mut ServerConfig) {
        server.remote = Some(self.config(SERVER_TASK_INTERVAL_MS));
        server.encryption = self.keys.borrow().clone();
        // The checks expect the objects of deleted topics to be gone by the end of a history.
        let grace = server.broker.entry(DELETION_GRACE_CONFIG.to_owned());
        grace.or_insert_with(|| (10 * SERVER_TASK_INTERVAL_MS).to_string());
    }

    /// Starts a fault. Errors replace earlier errors, and combine with a delay.
    pub fn inject(&self, fault: BucketFault) {
        let mut faults = ObjectFaults::default();
        match fault {
            BucketFault::Slow(most) => return self.store.set_latency(most / 4..most),
            BucketFault::Stragglers(delay) => {
                faults.stragglers_per_1000 = 50;
                faults.straggler_delay = delay;
                faults.unanswered_per_1000 = 10;
            }
            BucketFault::Down => faults.fail_all = Some(ObjectErrorKind::Unavailable),
            BucketFault::Full => faults.fail_puts = Some(ObjectErrorKind::Full),
            BucketFault::Denied => faults.fail_all = Some(ObjectErrorKind::Denied),
            BucketFault::Flaky(late_max) => {
                faults.fail_before_per_1000 = 100;
                faults.fail_after_per_1000 = 150;
                faults.late_per_1000 = 150;
                faults.late_max = late_max;
            }
        }
        self.store.set_faults(faults);
    }

    /// Ends all faults. Delayed writes still take effect.
    pub fn heal(&self) {
        self.store.heal();
        self.store.set_latency(LATENCY);
    }
}
