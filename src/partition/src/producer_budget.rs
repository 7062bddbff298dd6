//! The memory budget that the producer states of a shard's partitions share, and their expiry.
//!
//! Each partition reports its usage through a [`ProducerAccount`]. One task of the shard calls
//! [`ProducerBudget::enforce`] about once a minute, and whenever the budget is exceeded:
//!
//! 1. It removes the expired producers and packs the others, on leaders and followers alike.
//! 2. If they still take more than 7/8 of the budget, it evicts producers until 3/4 are left.
//!
//! Appends never wait for that task. While the budget is exceeded, each partition packs its new
//! producers at once, so the excess stays small. The memory in use is taken from the tail cache.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tailwater_metadata::{METADATA_FORMAT_FEATURE, SECOND_LEVEL};
use tailwater_shards::sync::Notify;
use tailwater_shards::{
    Counter, Instant, YieldBudget, count_many, now, timeout, wall_clock_ms, yield_now,
};
use tailwater_storage::Storage;

use crate::follower::effective_expiration_ms;
use crate::producer_state::{ProducerStates, SnapshotFormat, Survey, SweepStep, sweep_in_steps};
use crate::{Partition, ProducerUsage};

/// The budget until one is configured.
const BYTES_DEFAULT: usize = 64 << 20;
/// The bounds of the time between two searches for expired producers.
const EXPIRY_INTERVAL_MIN: Duration = Duration::from_secs(1);
const EXPIRY_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The minimum interval between warnings of evictions.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The memory usage and limit of a shard's producer states.
pub struct ProducerBudget {
    storage: Storage,
    bytes_max: Cell<usize>,
    usage: Cell<ProducerUsage>,
    /// The partitions that have producer state, by the numbers of their accounts.
    partitions: RefCell<BTreeMap<u64, Weak<Partition>>>,
    account_count: Cell<u64>,
    /// Notified when the shard gets its first producer, and when the budget is exceeded.
    changed: Notify,
    last_warning: Cell<Option<Instant>>,
}

impl ProducerBudget {
    /// Creates the budget of the shard that has `storage`.
    pub fn new(storage: Storage) -> Rc<Self> {
        Rc::new(Self {
            storage,
            bytes_max: Cell::new(BYTES_DEFAULT),
            usage: Cell::default(),
            partitions: RefCell::default(),
            account_count: Cell::new(0),
            changed: Notify::new(),
            last_warning: Cell::new(None),
        })
    }

    /// Sets the limit on [`ProducerUsage::evictable_bytes`].
    pub fn set_limit(&self, bytes_max: usize) {
        self.bytes_max.set(bytes_max);
        if self.is_exceeded() {
            self.changed.notify_all();
        }
    }

    /// Returns the sum over the shard's partitions.
    pub fn usage(&self) -> ProducerUsage {
        self.usage.get()
    }

    /// Charges a partition's producer state to this budget, for as long as the partition exists.
    ///
    /// # Panics
    /// Panics if the partition has a budget already.
    pub fn add(self: &Rc<Self>, partition: &Rc<Partition>) {
        self.account_count.update(|count| count + 1);
        let account = ProducerAccount {
            budget: Rc::clone(self),
            number: self.account_count.get(),
            partition: Rc::downgrade(partition),
            usage: Cell::default(),
        };
        let is_first = partition.producer_account.set(account).is_ok();
        assert!(is_first, "a partition has one producer budget");
        partition.update_producer_account();
    }

    /// Waits until [`Self::enforce`] is due. A shard without producers sets no timer.
    pub async fn wait_until_due(&self, expiration_ms: i64) {
        while self.usage().bytes == 0 {
            self.changed.notified().await;
        }

        if self.is_exceeded() {
            yield_now().await;
        } else {
            let expiration = Duration::from_millis(expiration_ms.unsigned_abs());
            let interval = expiration.clamp(EXPIRY_INTERVAL_MIN, EXPIRY_INTERVAL_MAX);
            let _ = timeout(interval, self.changed.notified()).await;
        }
    }

    /// Removes the producers that have been idle for `expiration_ms`, and evicts others if the
    /// budget is nearly full.
    pub async fn enforce(&self, expiration_ms: i64) {
        let now_ms = wall_clock_ms();
        let expiration_ms = effective_expiration_ms(expiration_ms);
        self.sweep(|states, id| states.expire_step(id, now_ms, expiration_ms))
            .await;

        let bytes_max = self.bytes_max.get();
        if self.usage().evictable_bytes <= bytes_max / 8 * 7 {
            return;
        }

        let mut survey = Survey::new(wall_clock_ms());
        self.sweep(|states, id| states.survey_step(id, &mut survey))
            .await;

        // The usage also counted the producers that were cached meanwhile, and are packed now.
        if survey.total_bytes() <= bytes_max / 8 * 7 {
            return;
        }
        let mut plan = survey.plan(bytes_max / 4 * 3);
        self.sweep(|states, id| states.evict_step(id, &mut plan))
            .await;
        self.record_evictions(plan.evicted_count);
    }

    fn is_exceeded(&self) -> bool {
        self.usage().evictable_bytes > self.bytes_max.get()
    }

    /// Runs a sweep over the producers of every partition. Partitions may come and go meanwhile.
    async fn sweep(&self, mut step: impl FnMut(&mut ProducerStates, i64) -> SweepStep) {
        let mut work = YieldBudget::default();
        let mut number = 0;
        loop {
            let later = (Bound::Excluded(number), Bound::Unbounded);
            let partition = match self.partitions.borrow().range(later).next() {
                Some((next_number, partition)) => {
                    number = *next_number;
                    partition.upgrade()
                }
                None => return,
            };
            let Some(partition) = partition else { continue };

            sweep_in_steps(&mut work, |from_id| {
                let done = step(&mut partition.producers(), from_id);
                partition.update_producer_account();
                done
            })
            .await;
        }
    }

    fn record_evictions(&self, evicted_count: u64) {
        count_many(Counter::ProducersEvicted, evicted_count);

        let last_warning = self.last_warning.get();
        if last_warning.is_some_and(|last| last.elapsed() < WARNING_INTERVAL) {
            return;
        }
        self.last_warning.set(Some(now()));
        tracing::warn!(
            evicted = evicted_count,
            producers = self.usage().producers,
            bytes_max = self.bytes_max.get(),
            "producer memory limit reached; evicting the longest idle producers; reuse producers, \
             lower producer.id.expiration.ms, or raise --memory"
        );
    }
}

/// One partition's part of the budget, released on drop.
pub(crate) struct ProducerAccount {
    budget: Rc<ProducerBudget>,
    number: u64,
    partition: Weak<Partition>,
    usage: Cell<ProducerUsage>,
}

impl ProducerAccount {
    fn set(&self, new: ProducerUsage) {
        let old = self.usage.replace(new);
        if old == new {
            return;
        }

        let budget = &self.budget;
        let before = budget.usage();
        let total = ProducerUsage {
            producers: before.producers - old.producers + new.producers,
            bytes: before.bytes - old.bytes + new.bytes,
            evictable_bytes: before.evictable_bytes - old.evictable_bytes + new.evictable_bytes,
        };
        budget.usage.set(total);
        budget.storage.lend_to_producers(total.bytes);

        let mut partitions = budget.partitions.borrow_mut();
        if new.bytes == 0 {
            partitions.remove(&self.number);
        } else if old.bytes == 0 {
            partitions.insert(self.number, self.partition.clone());
        }
        if before.bytes == 0 || budget.is_exceeded() {
            budget.changed.notify_all();
        }
    }
}

impl Drop for ProducerAccount {
    fn drop(&mut self) {
        self.set(ProducerUsage::default());
    }
}

impl Partition {
    /// Tells the budget if the size of the producer state has changed.
    #[inline]
    pub(crate) fn account_producers(&self) {
        if !self.producers().is_accounted() {
            self.update_producer_account();
        }
    }

    #[cold]
    fn update_producer_account(&self) {
        let mut producers = self.producers();
        if let Some(account) = self.producer_account.get() {
            account.set(producers.usage());
            if account.budget.is_exceeded() {
                producers.pack();
                account.set(producers.usage());
            }
        }
        producers.mark_accounted();
    }

    /// Returns the newest format of the producer state that the cluster's feature level allows.
    pub(crate) fn producer_snapshot_format(&self) -> SnapshotFormat {
        let has_second_level = match self.replica() {
            Some(replica) => {
                let image = replica.context.image();
                image.cluster().is_some()
                    && image.has_feature(METADATA_FORMAT_FEATURE, SECOND_LEVEL)
            }
            // A bucket copy may be on a cluster node, and does not know the cluster's level.
            None => !self.is_bucket_copy(),
        };
        if has_second_level {
            SnapshotFormat::Paged
        } else {
            SnapshotFormat::Listed
        }
    }
}
