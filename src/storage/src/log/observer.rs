//! The callbacks from a log to the partition that owns it.
//!
//! The partition implements [`LogObserver`]. Through it, the log reports that its offsets have
//! moved, and asks for what only the partition knows: the producer state, the last stable offset
//! and the high watermark. After a restart, a log exists before its partition does. Until the
//! partition sets itself as the observer, [`ObserverSlot`] keeps the producer state that recovery
//! found.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;

use super::RecoveredProducers;

/// Receives a log's offset changes and supplies its producer state. No method may block.
pub trait LogObserver {
    /// Called when the written, durable or log start offset changes, or the log goes offline. For a
    /// replica, also called when the [readable offset](super::Log::readable_offset) advances. The
    /// observer may append and read.
    fn moved(&self);

    /// Returns the serialized producer state as of the log end offset, for a checkpoint.
    fn producer_snapshot(&self) -> Bytes;

    /// Returns the last offset of each known producer's last batch, by producer ID. Compaction
    /// retains these batches, emptied if necessary. With `None`, it retains the batches of all
    /// producers.
    fn last_batches(&self) -> Option<BTreeMap<i64, i64>>;

    /// Returns the offset below which no transaction is open. Compaction stops at this offset.
    fn stable_end(&self) -> i64;

    /// Returns the offset below which all records are committed, if that depends on other replicas.
    /// Retention and compaction stop at this offset, and checkpoints store it.
    fn high_watermark(&self) -> Option<i64> {
        None
    }

    /// Returns whether every replica has all committed records. Otherwise compaction keeps expired
    /// tombstones and transaction markers, because a replica that misses one would keep the records
    /// that it deletes or aborts.
    fn is_fully_replicated(&self) -> bool {
        true
    }

    /// Returns whether another replica is in sync, so that a damaged log can be copied again.
    fn has_other_in_sync_replica(&self) -> bool {
        false
    }
}

/// A log's observer or, until an observer is set, the recovered producer state.
///
/// No borrow is held while the observer runs, because it may call back into the log.
pub(super) struct ObserverSlot(RefCell<Slot>);

enum Slot {
    /// No observer yet. Holds the producer state found by recovery.
    Recovered(Box<RecoveredProducers>),
    Observer(Rc<dyn LogObserver>),
}

impl ObserverSlot {
    pub(super) fn new(recovered: RecoveredProducers) -> Self {
        Self(RefCell::new(Slot::Recovered(Box::new(recovered))))
    }

    #[inline]
    pub(super) fn get(&self) -> Option<Rc<dyn LogObserver>> {
        match &*self.0.borrow() {
            Slot::Recovered(_) => None,
            Slot::Observer(observer) => Some(Rc::clone(observer)),
        }
    }

    /// Sets the observer and discards the recovered producer state.
    pub(super) fn set(&self, observer: Rc<dyn LogObserver>) {
        self.0.replace(Slot::Observer(observer));
    }

    /// Returns the producer state found by recovery, which is empty once an observer is set.
    pub(super) fn recovered_producers(&self) -> RecoveredProducers {
        match &*self.0.borrow() {
            Slot::Recovered(recovered) => RecoveredProducers::clone(recovered),
            Slot::Observer(_) => RecoveredProducers::default(),
        }
    }

    /// Discards the recovered producer state, which a truncation has invalidated.
    pub(super) fn clear_recovered_producers(&self) {
        if let Slot::Recovered(recovered) = &mut *self.0.borrow_mut() {
            **recovered = RecoveredProducers::default();
        }
    }

    /// Returns whether there are recovered producer batches that the log's owner has not replayed
    /// yet.
    pub(super) fn needs_replay(&self) -> bool {
        matches!(&*self.0.borrow(), Slot::Recovered(recovered) if !recovered.batches.is_empty())
    }

    /// Returns the producer state as of the log end offset, `log_end`.
    pub(super) fn producer_state(&self, log_end: i64) -> RecoveredProducers {
        match self.get() {
            Some(observer) => RecoveredProducers {
                snapshot: Some((log_end, observer.producer_snapshot())),
                batches: Vec::new(),
            },
            None => self.recovered_producers(),
        }
    }
}
