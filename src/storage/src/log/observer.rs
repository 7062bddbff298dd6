//! The callbacks from a log to the partition that owns it.
//!
//! The partition implements [`LogObserver`]. Through it, the log reports that its offsets have
//! moved, and asks for what only the partition knows: the producer state, the last stable offset
//! and the high watermark. After a restart, a log exists before its partition does. Until the
//! partition sets itself as the observer, [`ObserverSlot`] keeps the producer state that recovery
//! found.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;

use super::RecoveredProducers;

/// The checkpoint that asks for a log's producer state.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointScope {
    /// A number that rises with each of the shard's checkpoints, whether or not it succeeds.
    pub number: u64,
    /// The number of the last checkpoint that became durable. After a checkpoint has failed, the
    /// next one asks all of its logs again.
    pub durable_number: u64,
    /// Whether the checkpoint starts a file, and so cannot continue an earlier state.
    pub is_full: bool,
}

/// A serialized producer state, in pieces that a checkpoint shares instead of copying them at once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProducerPieces {
    /// The bytes, in order.
    pub pieces: Vec<Bytes>,
    /// Whether the bytes extend the log's state in the last durable checkpoint. Recovery then
    /// returns that state followed by these bytes.
    pub is_continuation: bool,
}

/// A function that returns the last offset of a producer's last batch, given the producer's ID.
pub type LastBatches = Box<dyn Fn(i64) -> Option<i64>>;

/// Receives a log's offset changes and supplies its producer state. No method may block.
pub trait LogObserver {
    /// Called when the written, durable or log start offset changes, or the log goes offline. For a
    /// replica, also called when the [readable offset](super::Log::readable_offset) advances. The
    /// observer may append and read.
    fn moved(&self);

    /// Returns the serialized producer state as of the log end offset, for a checkpoint.
    fn producer_snapshot(&self) -> Bytes;

    /// Returns the producer state for a checkpoint in pieces, or `None` to have
    /// [`Self::producer_snapshot`] stored. Release 0.1.0 cannot read pieces.
    fn producer_pieces(&self, _scope: CheckpointScope) -> Option<ProducerPieces> {
        None
    }

    /// Does the work of [`Self::producer_pieces`] in advance, because a checkpoint collects all its
    /// logs without yielding. Returns the number of producers that it has encoded.
    fn prepare_checkpoint(&self) -> usize {
        0
    }

    /// Returns the last batches of the producers that are known now. Compaction retains these
    /// batches, emptied if necessary. With `None`, it retains the batches of all producers.
    fn last_batches(&self) -> Option<LastBatches>;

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
