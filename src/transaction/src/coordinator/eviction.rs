//! The state machine's part in evicting finished transactional IDs from memory.
//!
//! An ID is *finished* while it has no open or completing transaction. The broker copies such IDs
//! to disk between [`begin_eviction`] and [`complete_eviction`]. Before it passes on a request for
//! an ID that is not [in memory], it looks for the ID on disk and calls [`restore`].
//!
//! Invariant: what is in memory is at least as new as what is on disk. An ID that expires in memory
//! therefore leaves a *tombstone*, which hides any older copy, and is evicted like an ID.
//!
//! [`begin_eviction`]: TransactionCoordinatorShard::begin_eviction
//! [`complete_eviction`]: TransactionCoordinatorShard::complete_eviction
//! [`restore`]: TransactionCoordinatorShard::restore
//! [in memory]: TransactionCoordinatorShard::is_in_memory

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_coordinator::{Record, RecordError};
use tailwater_record::NO_PRODUCER_EPOCH;

use super::{SCAN_PER_STEP_MAX, TransactionCoordinatorShard, TxnEntry, listed};
use crate::records;
use crate::request::{Filters, Listed};

/// The size at which one eviction takes no further IDs.
const EVICTION_BYTES_MAX: usize = 256 << 10;

/// A finished transactional ID, or its tombstone, in the form that the broker stores on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EvictedId {
    /// The transactional ID.
    pub id: Arc<str>,
    /// The value of the ID's latest record, or `None` for a tombstone.
    pub value: Option<Bytes>,
    /// The epoch by which a retried InitProducerId is recognized. Records do not contain it.
    pub last_epoch: i16,
    /// When the ID last changed, in Unix milliseconds. A tombstone has `i64::MAX`.
    pub updated_ms: i64,
}

impl EvictedId {
    /// Returns the tombstone of `id`.
    pub fn tombstone(id: Arc<str>) -> Self {
        Self {
            id,
            value: None,
            last_epoch: NO_PRODUCER_EPOCH,
            updated_ms: i64::MAX,
        }
    }

    /// Returns the `__transaction_state` record with this state.
    pub fn record(&self) -> Record {
        Record {
            value: self.value.clone(),
            ..records::tombstone(&self.id)
        }
    }

    /// Returns the ID's entry in a ListTransactions response, if the ID matches `filters`.
    ///
    /// # Errors
    /// Fails if the value cannot be decoded.
    pub fn listed(&self, filters: &Filters, now_ms: i64) -> Result<Option<Listed>, RecordError> {
        let Some(value) = &self.value else {
            return Ok(None);
        };
        Ok(listed(&self.id, &records::decode(value)?, filters, now_ms))
    }
}

/// What the state machine must know about the IDs on disk.
#[derive(Debug, Default)]
pub(super) struct EvictionState {
    /// Whether any ID may be on disk.
    has_begun: bool,
    /// The expired IDs of which the disk may have an older copy.
    tombstones: BTreeSet<Arc<str>>,
    /// The estimated memory of `tombstones`.
    pub(super) tombstone_bytes: u64,
    /// The ID after which the next eviction starts.
    cursor: Arc<str>,
}

impl EvictionState {
    pub(super) fn add_tombstone(&mut self, id: &Arc<str>) {
        if self.has_begun && self.tombstones.insert(id.clone()) {
            self.tombstone_bytes += tombstone_bytes(id);
        }
    }

    pub(super) fn remove_tombstone(&mut self, id: &str) {
        if self.tombstones.remove(id) {
            self.tombstone_bytes -= tombstone_bytes(id);
        }
    }
}

fn tombstone_bytes(id: &str) -> u64 {
    const ENTRY_BYTES: usize = 64;
    (ENTRY_BYTES + id.len()) as u64
}

impl TransactionCoordinatorShard {
    /// Returns `transactional.id.expiration.ms`.
    pub fn expiration_ms(&self) -> i64 {
        self.config.expiration_ms
    }

    /// Returns whether the ID or its tombstone is in memory. Any copy on disk is then irrelevant.
    pub fn is_in_memory(&self, id: &str) -> bool {
        self.ids.contains_key(id) || self.eviction.tombstones.contains(id)
    }

    /// Returns all IDs that are [in memory](Self::is_in_memory).
    pub fn ids_in_memory(&self) -> BTreeSet<Arc<str>> {
        let ids = self.ids.keys().chain(&self.eviction.tombstones);
        ids.cloned().collect()
    }

    /// Returns the expired IDs of which the disk may have an older copy.
    pub fn tombstones(&self) -> &BTreeSet<Arc<str>> {
        &self.eviction.tombstones
    }

    /// Returns the next IDs and tombstones to copy to disk. They stay in memory for now. One call
    /// visits a limited number of IDs, so it may return none although some are finished.
    pub fn begin_eviction(&mut self) -> Vec<EvictedId> {
        self.eviction.has_begun = true;
        let mut evicted = Vec::new();
        let mut bytes = 0;

        for id in self.eviction.tombstones.iter().take(SCAN_PER_STEP_MAX) {
            if bytes >= EVICTION_BYTES_MAX {
                return evicted;
            }
            bytes += id.len();
            evicted.push(EvictedId::tombstone(id.clone()));
        }

        // Go round the IDs, starting where the last eviction ended.
        let start = self.eviction.cursor.clone();
        let after = (Bound::Excluded(&*start), Bound::Unbounded);
        let before = (Bound::Unbounded, Bound::Included(&*start));
        let mut visits = evicted.len();
        for range in [after, before] {
            for (id, entry) in self.ids.range_mut::<str, _>(range) {
                if visits >= SCAN_PER_STEP_MAX || bytes >= EVICTION_BYTES_MAX {
                    return evicted;
                }
                visits += 1;
                self.eviction.cursor = id.clone();
                if !entry.metadata.state.is_finished() {
                    continue;
                }

                entry.is_copied = true;
                let record = records::record(id, &entry.metadata);
                bytes += record.bytes();
                evicted.push(EvictedId {
                    id: id.clone(),
                    value: record.value,
                    last_epoch: entry.metadata.last_epoch,
                    updated_ms: entry.metadata.updated_ms,
                });
            }
        }
        evicted
    }

    /// Removes from memory what is on disk now, unless it has changed since the latest
    /// [`Self::begin_eviction`] or [`Self::restore`]. Returns whether an ID has left memory.
    pub fn complete_eviction(&mut self, evicted: &EvictedId) -> bool {
        if evicted.value.is_none() {
            self.eviction.remove_tombstone(&evicted.id);
            return false;
        }

        let entry = self.ids.get(&evicted.id);
        let is_unchanged = entry.is_some_and(|entry| entry.is_copied);
        if is_unchanged {
            self.remove(&evicted.id);
        }
        is_unchanged
    }

    /// Brings an ID that is not in memory back from disk. Does nothing for a tombstone.
    ///
    /// # Errors
    /// Fails if the value cannot be decoded.
    pub fn restore(&mut self, evicted: &EvictedId) -> Result<(), RecordError> {
        assert!(!self.is_in_memory(&evicted.id), "the copy is outdated");
        let Some(value) = &evicted.value else {
            return Ok(());
        };

        let mut entry = TxnEntry::new(records::decode(value)?);
        entry.metadata.last_epoch = evicted.last_epoch;
        entry.is_copied = true;
        self.insert(&evicted.id, entry);
        Ok(())
    }
}
