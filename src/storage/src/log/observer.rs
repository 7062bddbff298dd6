//! The callbacks from a log to the partition that owns it.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;

use super::{Log, LogInner, RecoveredProducers};

/// Receives a log's offset changes and supplies its producer state. No method may block.
pub trait LogObserver {
    /// Called when the written, durable or log start offset changes, or the log goes offline. The observer may append
    /// and read.
    fn moved(&self);

    /// Returns the serialized producer state as of the log end offset, for a checkpoint.
    fn producer_snapshot(&self) -> Bytes;

    /// Returns the last offset of each known producer's last batch, by producer ID. Compaction retains these batches,
    /// emptied if necessary. With `None`, it retains the batches of all producers.
    fn last_batches(&self) -> Option<BTreeMap<i64, i64>>;

    /// Returns the offset below which no transaction is open. Compaction stops at this offset.
    fn stable_end(&self) -> i64;
}

/// A log's observer or, until an observer is set, the recovered producer state.
pub(super) enum Observation {
    /// No observer yet. Holds the producer state found by recovery.
    NotYet(Box<RecoveredProducers>),
    By(Rc<dyn LogObserver>),
}

impl Log {
    /// Returns the producer state found by recovery. Replay it, then call [`Log::set_observer`].
    #[must_use]
    pub fn recovered_producers(&self) -> RecoveredProducers {
        match &*self.inner.observation.borrow() {
            Observation::NotYet(found) => RecoveredProducers::clone(found),
            Observation::By(_) => RecoveredProducers::default(),
        }
    }

    /// Sets the log's observer and discards the recovered producer state.
    pub fn set_observer(&self, observer: Rc<dyn LogObserver>) {
        self.inner.observation.replace(Observation::By(observer));
    }

    /// Discards the recovered producer state, which a truncation has invalidated.
    pub(super) fn forget_recovered_producers(&self) {
        if let Observation::NotYet(found) = &mut *self.inner.observation.borrow_mut() {
            **found = RecoveredProducers::default();
        }
    }

    /// Returns whether there are recovered producer batches that the log's owner has not replayed yet.
    pub(crate) fn has_unread_producers(&self) -> bool {
        let observation = self.inner.observation.borrow();
        matches!(&*observation, Observation::NotYet(found) if !found.batches.is_empty())
    }

    /// Returns the producer state as of the log end offset.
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

    /// Returns the offset below which compaction may run.
    pub(super) fn cleanable_end(&self) -> i64 {
        let durable = self.inner.durable.get();
        let observer = self.inner.observer();
        observer.map_or(durable, |observer| observer.stable_end().min(durable))
    }
}

impl LogInner {
    pub(super) fn observer(&self) -> Option<Rc<dyn LogObserver>> {
        match &*self.observation.borrow() {
            Observation::NotYet(_) => None,
            Observation::By(observer) => Some(Rc::clone(observer)),
        }
    }
}
