//! The metadata of a transactional ID and its state transitions, which match those of Kafka's
//! `TransactionMetadata`.
//!
//! The coordinator validates each request, and then calls one of the transitions: `begin` for
//! InitProducerId, `add` for new partitions, `decide` for a commit or abort, and `complete` once
//! the markers are written. After each, it writes the whole metadata to its log.

use std::sync::Arc;

use tailwater_coordinator::ProducerIdAndEpoch;
use tailwater_record::{NO_PRODUCER_EPOCH, NO_PRODUCER_ID};

use crate::request::{AddPartitions, Partitions};

/// The first `transaction.version` in which every commit or abort bumps the producer epoch
/// (KIP-890).
pub(crate) const EPOCH_BUMP_MIN_VERSION: i16 = 2;

/// The `transaction.version` used for aborts that the coordinator initiates.
pub(crate) const COORDINATOR_TXN_VERSION: i16 = 2;

/// The state of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// The current producer has not started a transaction.
    Empty,
    /// The transaction is open.
    Ongoing,
    /// Commit markers are being written.
    PrepareCommit,
    /// Abort markers are being written.
    PrepareAbort,
    /// The transaction has committed.
    CompleteCommit,
    /// The transaction was aborted.
    CompleteAbort,
}

impl State {
    const ALL: [State; 6] = [
        State::Empty,
        State::Ongoing,
        State::PrepareCommit,
        State::PrepareAbort,
        State::CompleteCommit,
        State::CompleteAbort,
    ];

    /// Returns Kafka's name for the state.
    pub const fn name(self) -> &'static str {
        match self {
            State::Empty => "Empty",
            State::Ongoing => "Ongoing",
            State::PrepareCommit => "PrepareCommit",
            State::PrepareAbort => "PrepareAbort",
            State::CompleteCommit => "CompleteCommit",
            State::CompleteAbort => "CompleteAbort",
        }
    }

    /// Parses Kafka's name for a state.
    pub fn from_name(name: &str) -> Option<State> {
        State::ALL.into_iter().find(|state| state.name() == name)
    }

    /// Returns the state's code in log records.
    pub(crate) fn code(self) -> i8 {
        self as i8
    }

    pub(crate) fn from_code(code: i8) -> Option<State> {
        State::ALL.into_iter().find(|state| state.code() == code)
    }

    /// Returns whether the transaction's markers are being written.
    pub(crate) fn is_ending(self) -> bool {
        matches!(self, State::PrepareCommit | State::PrepareAbort)
    }

    /// Returns whether no transaction is open or ending.
    pub(crate) fn is_finished(self) -> bool {
        self != State::Ongoing && !self.is_ending()
    }
}

/// The producer that InitProducerId assigns to a transactional ID.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NextProducer {
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
    /// The epoch that a retry of the request would carry, or [`NO_PRODUCER_EPOCH`].
    pub(crate) last_epoch: i16,
}

/// The metadata of one transactional ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TransactionMetadata {
    pub(crate) producer_id: i64,
    /// The producer ID before the last transition.
    pub(crate) previous_id: i64,
    /// The producer ID to use once the transaction completes, or -1 to keep the current one.
    pub(crate) next_id: i64,
    pub(crate) epoch: i16,
    /// The previous epoch, used to recognize retries. Not persisted.
    pub(crate) last_epoch: i16,
    pub(crate) timeout_ms: i32,
    pub(crate) state: State,
    pub(crate) partitions: Partitions,
    /// The transaction's start time in Unix milliseconds, or -1 if none has started.
    pub(crate) started_ms: i64,
    pub(crate) updated_ms: i64,
    /// The `transaction.version` of the client that caused the last transition.
    pub(crate) version: i16,
    /// The principal of the current producer, to which the transactional ID is charged.
    pub(crate) owner: Option<Arc<str>>,
}

impl TransactionMetadata {
    /// Creates the metadata of a new transactional ID.
    pub(crate) fn new(producer_id: i64, timeout_ms: i32) -> Self {
        Self {
            producer_id,
            previous_id: NO_PRODUCER_ID,
            next_id: NO_PRODUCER_ID,
            epoch: NO_PRODUCER_EPOCH,
            last_epoch: NO_PRODUCER_EPOCH,
            timeout_ms,
            state: State::Empty,
            partitions: Partitions::new(),
            started_ms: -1,
            updated_ms: -1,
            version: 0,
            owner: None,
        }
    }

    /// Returns whether `epoch` cannot be bumped for a producer. The maximum epoch is reserved so
    /// that the coordinator can always fence the producer.
    pub(crate) fn is_exhausted(epoch: i16) -> bool {
        epoch >= i16::MAX - 1
    }

    /// Resets the metadata for a producer, with no open transaction.
    pub(crate) fn begin(&mut self, producer: NextProducer, timeout_ms: i32, now_ms: i64) {
        self.previous_id = self.producer_id;
        self.producer_id = producer.producer_id;
        self.epoch = producer.epoch;
        self.last_epoch = producer.last_epoch;

        self.timeout_ms = timeout_ms;
        self.state = State::Empty;
        self.partitions.clear();
        self.started_ms = -1;
        self.updated_ms = now_ms;
    }

    /// Returns whether all of `requested` are part of the open transaction.
    pub(crate) fn has(&self, requested: &Partitions) -> bool {
        self.state == State::Ongoing && self.missing(requested).is_empty()
    }

    /// Returns the partitions of `requested` that are not part of the open transaction.
    pub(crate) fn missing(&self, requested: &Partitions) -> Partitions {
        let mut missing = Partitions::new();
        for (topic, partitions) in requested {
            let added = self.partitions.get(topic);
            let others = partitions.iter().filter(|partition| {
                self.state != State::Ongoing || added.is_none_or(|added| !added.contains(partition))
            });
            let others: std::collections::BTreeSet<i32> = others.copied().collect();
            if !others.is_empty() {
                missing.insert(topic.clone(), others);
            }
        }
        missing
    }

    /// Adds partitions to the open transaction, starting one if necessary.
    pub(crate) fn add(&mut self, add: &AddPartitions, now_ms: i64) {
        if self.state != State::Ongoing {
            self.started_ms = now_ms;
        }
        self.previous_id = self.producer_id;
        self.state = State::Ongoing;
        self.updated_ms = now_ms;
        self.version = add.version;
        for (topic, partitions) in &add.partitions {
            let added = self.partitions.entry(topic.clone()).or_default();
            added.extend(partitions);
        }
    }

    /// Moves to `PrepareCommit` or `PrepareAbort`. `next_id` is the producer ID to use afterwards,
    /// or -1 to keep the current one.
    pub(crate) fn decide(&mut self, commits: bool, version: i16, next_id: i64, now_ms: i64) {
        if version >= EPOCH_BUMP_MIN_VERSION {
            self.last_epoch = self.epoch;
            self.epoch = self.epoch.saturating_add(1);
        }
        if self.state != State::Ongoing {
            // A transaction can be aborted before any partition was added.
            self.started_ms = now_ms;
        }

        self.previous_id = self.producer_id;
        self.next_id = next_id;
        self.state = if commits {
            State::PrepareCommit
        } else {
            State::PrepareAbort
        };
        self.updated_ms = now_ms;
        self.version = version;
    }

    /// Returns the producer ID and epoch that the client uses after the commit or abort.
    pub(crate) fn next_producer(&self) -> ProducerIdAndEpoch {
        if self.next_id >= 0 {
            ProducerIdAndEpoch::new(self.next_id, 0)
        } else {
            ProducerIdAndEpoch::new(self.producer_id, self.epoch)
        }
    }

    /// Completes the transaction after all markers have been written.
    pub(crate) fn complete(&mut self, now_ms: i64) {
        let next = self.next_producer();
        self.previous_id = self.producer_id;
        self.producer_id = next.id;
        self.epoch = next.epoch;
        self.next_id = NO_PRODUCER_ID;

        self.state = match self.state {
            State::PrepareCommit => State::CompleteCommit,
            _ => State::CompleteAbort,
        };
        self.partitions.clear();
        self.updated_ms = now_ms;
    }
}
