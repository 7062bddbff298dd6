//! What a log tells the partition that serves it, and what it asks of it.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;

use super::{Inner, Log, RecoveredProducers};

/// Follows the ends of a log, and knows its producers. No method may block.
pub trait LogObserver {
    /// The written end, the durable end or the log start has moved, or the log is out of service. The observer may
    /// append and read.
    fn moved(&self);

    /// The producer state as of the appended end, for a checkpoint.
    fn producer_snapshot(&self) -> Bytes;

    /// The last offset of each known producer's last batch, by producer id. Compaction keeps such a batch, without
    /// records if need be. `None`: it keeps the batches of every producer.
    fn last_batches(&self) -> Option<BTreeMap<i64, i64>>;

    /// Below this offset no transaction is open. Compaction cleans nothing above.
    fn stable_end(&self) -> i64;
}

/// Whether a log has its observer.
pub(super) enum Observation {
    /// Until then the log keeps the producers that the start found.
    NotYet(Box<RecoveredProducers>),
    By(Rc<dyn LogObserver>),
}

impl Log {
    /// The producer state that the start found. Replay it, then call [`Log::set_observer`].
    #[must_use]
    pub fn recovered_producers(&self) -> RecoveredProducers {
        match &*self.inner.observation.borrow() {
            Observation::NotYet(found) => RecoveredProducers::clone(found),
            Observation::By(_) => RecoveredProducers::default(),
        }
    }

    /// From now on the log tells and asks `observer`, and forgets the producers that the start found.
    pub fn set_observer(&self, observer: Rc<dyn LogObserver>) {
        self.inner.observation.replace(Observation::By(observer));
    }

    /// A truncation has made the producers that the start found untrue.
    pub(super) fn forget_recovered_producers(&self) {
        if let Observation::NotYet(found) = &mut *self.inner.observation.borrow_mut() {
            **found = RecoveredProducers::default();
        }
    }

    /// Whether nobody has yet taken the producer state that the start found.
    pub(crate) fn has_unread_producers(&self) -> bool {
        let observation = self.inner.observation.borrow();
        matches!(&*observation, Observation::NotYet(found) if !found.batches.is_empty())
    }

    /// The producer state as of the appended end.
    pub(super) fn producers_now(&self) -> RecoveredProducers {
        match self.inner.observer() {
            Some(observer) => RecoveredProducers {
                snapshot: Some((self.inner.appended.get(), observer.producer_snapshot())),
                batches: Vec::new(),
            },
            None => self.recovered_producers(),
        }
    }

    /// See [`LogObserver::last_batches`].
    pub(crate) fn last_batches(&self) -> Option<BTreeMap<i64, i64>> {
        self.inner.observer()?.last_batches()
    }

    /// Compaction may clean below this offset.
    pub(super) fn cleanable_end(&self) -> i64 {
        let durable = self.inner.durable.get();
        let observer = self.inner.observer();
        observer.map_or(durable, |observer| observer.stable_end().min(durable))
    }
}

impl Inner {
    pub(super) fn observer(&self) -> Option<Rc<dyn LogObserver>> {
        match &*self.observation.borrow() {
            Observation::NotYet(_) => None,
            Observation::By(observer) => Some(Rc::clone(observer)),
        }
    }
}
