//! The record of what the clients of a history sent, were acknowledged and were shown.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_shards::Instant;

use super::topics::{CACHED, Tp};
use crate::cluster::{Isolation, LeaderAck, Record, RequestError};

/// The number of different keys.
const KEYS: u32 = 5;

/// The identity of a record, stored at the start of its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RecordId {
    /// The index of the client that wrote it.
    pub(super) writer: u32,
    /// The number of records that the writer created before it.
    pub(super) number: u32,
}

impl RecordId {
    pub(super) fn key(self) -> [u8; 4] {
        (self.number % KEYS).to_be_bytes()
    }

    pub(super) fn value(self, padding: usize) -> Vec<u8> {
        let mut value = [self.writer.to_be_bytes(), self.number.to_be_bytes()].concat();
        value.resize(value.len() + padding, b'.');
        value
    }

    pub(super) fn of(record: &Record) -> Self {
        let field = |at: usize| {
            u32::from_be_bytes(record.value[at..at + 4].try_into().expect("four bytes"))
        };
        Self {
            writer: field(0),
            number: field(4),
        }
    }
}

/// What a producer knows about its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// No commit was requested.
    None,
    /// A commit was requested and not acknowledged.
    Unknown,
    Committed,
}

#[derive(Debug)]
pub(super) struct Transaction {
    /// The group in which the transaction commits its own index as an offset.
    pub(super) group: String,
    pub(super) records: Vec<RecordId>,
    pub(super) decision: Decision,
}

/// The offsets that one consumer was shown, from the start of a partition that loses no records.
pub(super) struct Reading {
    pub(super) tp: Tp,
    pub(super) isolation: Isolation,
    pub(super) offsets: Vec<i64>,
}

/// The values that a committed offset may have.
#[derive(Debug, Default)]
pub(super) struct OffsetBounds {
    pub(super) acknowledged: Option<i64>,
    pub(super) attempted: i64,
    /// The values of requests without a response, which may still arrive after later ones.
    pub(super) delayed: BTreeSet<i64>,
}

impl OffsetBounds {
    pub(super) fn allows(&self, offset: i64) -> bool {
        (self.acknowledged.unwrap_or(-1)..=self.attempted).contains(&offset)
            || self.delayed.contains(&offset)
    }
}

#[derive(Default)]
pub(super) struct Ledger {
    /// The record at each offset that was acknowledged with acks=all or shown to a consumer.
    pub(super) confirmed: BTreeMap<Tp, BTreeMap<i64, RecordId>>,
    /// The records that only a leader has acknowledged, with acks=1.
    pub(super) leader_acks: BTreeMap<Tp, BTreeMap<RecordId, LeaderAck>>,
    /// The time until which the acks=1 producers hardly pause.
    pub(super) burst_end: Option<Instant>,
    /// The writers whose records must appear once and in order.
    pub(super) idempotent_writers: BTreeSet<u32>,
    pub(super) transactions: Vec<Transaction>,
    /// The index in `transactions` of each transactional record.
    pub(super) transaction_of: BTreeMap<RecordId, usize>,
    pub(super) readings: Vec<Reading>,
    /// The committed offset of each group that has a single committer.
    pub(super) offsets: BTreeMap<String, OffsetBounds>,
    /// The leader of each generation of the classic group.
    pub(super) generations: BTreeMap<i32, String>,
    /// The member of the consumer group that was assigned a partition, by member epoch and
    /// partition.
    pub(super) assignments: BTreeMap<(i32, i32), String>,
    /// The highest offset of a DeleteRecords request.
    pub(super) deleted_before: i64,
    /// Whether a fault has happened that the `write.caching` topic need not survive.
    pub(super) cached_may_lose: bool,
    /// Whether the faults have ended. Each client then stops after its next successful operation.
    pub(super) is_ending: bool,
    /// Whether the administrators must change nothing, so that the cluster is on its own.
    pub(super) is_operator_away: bool,
    /// The number of records that were created to probe whether partitions are writable.
    pub(super) probes: u32,
    /// The running clients, each with its last error.
    pub(super) running: BTreeMap<String, Option<RequestError>>,
    /// The number of operations that succeeded.
    pub(super) operations: u64,
    pub(super) violation: Option<String>,
}

impl Ledger {
    /// Records a violation, unless there is an earlier one.
    pub(super) fn violate(&mut self, message: String) {
        self.violation.get_or_insert(message);
    }

    pub(super) fn may_lose(&self, tp: Tp) -> bool {
        tp == CACHED && self.cached_may_lose
    }

    /// Records that a record is committed at `offset`.
    pub(super) fn confirm(&mut self, tp: Tp, offset: i64, id: RecordId) {
        let earlier = *self
            .confirmed
            .entry(tp)
            .or_default()
            .entry(offset)
            .or_insert(id);
        if earlier != id && !self.may_lose(tp) {
            self.violate(format!("nothing is lost or moved: offset {offset} of {tp:?} had {earlier:?} and now has {id:?}"));
        }
    }

    /// Records that a consumer was shown a record.
    pub(super) fn show(&mut self, tp: Tp, isolation: Isolation, record: &Record) {
        let id = RecordId::of(record);
        self.confirm(tp, record.offset, id);
        let decision = self
            .transaction_of
            .get(&id)
            .map(|at| self.transactions[*at].decision);
        if isolation == Isolation::ReadCommitted && decision == Some(Decision::None) {
            self.violate(format!("read_committed: {id:?} at offset {} of {tp:?} is in an open or aborted transaction", record.offset));
        }
    }
}
