//! Decides which records compaction retains. The rules follow Kafka's `Cleaner` and `RecordFilter`:
//!
//! - A record is removed if the offset map has a later record with the same key.
//! - A tombstone that is the latest record of its key is removed after its batch's delete horizon
//!   (KIP-534). The first compaction that sees the tombstone sets the horizon to now plus
//!   `delete.retention.ms`.
//! - A batch with no remaining records keeps its header if it is its producer's last batch.
//! - Records beyond the offset range of the map are retained.
//! - All records of an aborted transaction are removed.
//! - A transaction marker expires like a tombstone once none of the transaction's records remain.
//!
//! Unlike in Kafka, a record without a key is retained, because nothing can supersede it. A batch
//! whose records cannot be decoded is also retained unchanged. Its keys are unknown to the cleaner
//! but may be readable by consumers, so no later tombstone is removed.
//!
//! A compaction pass first calls [`Filter::add_keys_to_map`] for each batch that has not been
//! compacted yet, which fills the *offset map* with each key's latest offset. It then calls
//! [`Filter::apply`] for every batch from the start of the log.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tailwater_record::{
    BatchFilter, BatchHeader, Limits, Record, RecordStream, Workspace, emptied,
};
use tailwater_shards::mutant::{self, Mutant};

use super::offset_map::OffsetMap;
use super::{CleanerError, STEP_BYTES, YieldBudget};
use crate::log::AbortedTransaction;

/// The cost of decoding a record apart from its key and value, as a number of processed bytes.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// The cleaner's decision for one record batch.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BatchRetention {
    /// Keep the batch unchanged.
    Keep,
    Discard,
    /// Replace the batch with this empty batch.
    Emptied(BatchHeader, Bytes),
    /// Replace the batch with the contents of [`Filter::out`].
    Rewritten(BatchHeader),
}

/// State and scratch buffers of one compaction pass.
pub(super) struct Filter {
    pub(super) map: OffsetMap,
    /// The offset map covers all records below this offset.
    pub(super) covered_upto: i64,
    /// The time at which the pass began, as Unix time in ms. If the clock is not trusted, it is
    /// `None`, and delete horizons are neither set nor reached.
    pub(super) now_ms: Option<i64>,
    pub(super) delete_retention_ms: i64,
    /// Whether tombstones and markers are kept even after their delete horizon.
    pub(super) keeps_expired: bool,
    /// Last offset of each known producer's last batch. With `None`, every batch that has a
    /// producer ID is treated as a last batch.
    pub(super) last_batches: Option<crate::log::LastBatches>,
    /// First and last offsets of the aborted transactions, by producer ID.
    aborted: BTreeMap<i64, Vec<(i64, i64)>>,
    /// Producers whose latest transaction still has retained records.
    producers_with_records: BTreeSet<i64>,
    pub(super) workspace: Workspace,
    /// Memory limits for decompressing a batch.
    limits: Limits,
    /// The most recently rewritten batch.
    pub(super) out: Vec<u8>,
    /// For each record of the current batch, whether it is retained.
    is_retained: Vec<bool>,
    /// Whether an undecodable batch was retained. Later tombstones must then be kept, because they
    /// may delete a key in that batch.
    saw_unreadable_batch: bool,
}

/// Result of scanning the records of one batch.
#[derive(Default)]
struct BatchScan {
    /// The number of retained records.
    kept: usize,
    /// Whether a retained tombstone needs a delete horizon to be set.
    starts_horizon: bool,
}

impl Filter {
    pub(super) fn new(
        map: OffsetMap,
        limits: Limits,
        now_ms: Option<i64>,
        delete_retention_ms: i64,
    ) -> Self {
        Self {
            map,
            covered_upto: 0,
            now_ms,
            delete_retention_ms,
            keeps_expired: false,
            last_batches: None,
            aborted: BTreeMap::new(),
            producers_with_records: BTreeSet::new(),
            workspace: Workspace::new(),
            limits,
            out: Vec::new(),
            is_retained: Vec::new(),
            saw_unreadable_batch: false,
        }
    }

    /// Registers aborted transactions, whose records will be removed.
    pub(super) fn add_aborted(&mut self, aborted: &[AbortedTransaction]) {
        for txn in aborted {
            let ranges = self.aborted.entry(txn.producer_id).or_default();
            ranges.push((txn.first_offset, txn.last_offset));
        }
        for ranges in self.aborted.values_mut() {
            ranges.sort_unstable();
        }
    }

    /// Returns whether a batch belongs to an aborted transaction.
    fn is_aborted(&self, header: &BatchHeader) -> bool {
        if !header.attributes.is_transactional() {
            return false;
        }
        let Some(ranges) = self.aborted.get(&header.producer_id) else {
            return false;
        };

        // Only the producer's last aborted transaction that began by this batch can contain it.
        let begun = ranges.partition_point(|(first, _)| *first <= header.base_offset);
        ranges[..begun]
            .last()
            .is_some_and(|(_, last)| header.base_offset <= *last)
    }

    /// Adds the batch's keys at or above offset `from` to the map. Returns the first offset that
    /// did not fit, if any.
    pub(super) async fn add_keys_to_map(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        from: i64,
        yield_budget: &mut YieldBudget<'_>,
    ) -> Result<Option<i64>, CleanerError> {
        let can_supersede = !header.attributes.is_control() && !self.is_aborted(header);
        if !can_supersede || !self.is_readable(header, batch, yield_budget).await? {
            return Ok(None);
        }

        let stream = RecordStream::new(batch, header, &self.limits, &mut self.workspace);
        let Ok(mut stream) = stream else {
            return Ok(None);
        };
        while let Ok(Some(record)) = stream.next() {
            let offset = header.base_offset + i64::from(record.offset_delta);
            if let Some(key) = record.key
                && offset >= from
                && !self.map.put(key, offset)
            {
                return Ok(Some(offset));
            }
            let cost = cost(&record);
            yield_budget.spend(cost).await?;
        }
        Ok(None)
    }

    /// Returns whether every record decodes and has a valid offset delta. Only then may the batch's
    /// keys enter the map.
    async fn is_readable(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        yield_budget: &mut YieldBudget<'_>,
    ) -> Result<bool, CleanerError> {
        let Ok(mut stream) = RecordStream::new(batch, header, &self.limits, &mut self.workspace)
        else {
            return Ok(false);
        };
        let mut next_delta_min = 0;
        loop {
            match stream.next() {
                Ok(Some(record))
                    if (next_delta_min..=header.last_offset_delta)
                        .contains(&record.offset_delta) =>
                {
                    next_delta_min = record.offset_delta + 1;
                    let cost = cost(&record);
                    yield_budget.spend(cost).await?;
                }
                Ok(None) => return Ok(true),
                Ok(Some(_)) | Err(_) => return Ok(false),
            }
        }
    }

    /// Decides what to do with a batch and builds its replacement. Must be called in offset order,
    /// starting at the log's first batch.
    pub(super) async fn apply(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        yield_budget: &mut YieldBudget<'_>,
    ) -> Result<BatchRetention, CleanerError> {
        if header.attributes.is_control() {
            return self.apply_to_marker(header, batch, yield_budget).await;
        }

        // Decide which records to retain. An aborted batch retains none.
        let scan = if self.is_aborted(header) {
            Some(BatchScan::default())
        } else {
            self.scan_records(header, batch, yield_budget).await?
        };

        // While records of a transaction remain, its marker must remain too.
        let has_records = scan.as_ref().is_none_or(|scan| scan.kept > 0);
        if has_records && header.attributes.is_transactional() {
            self.producers_with_records.insert(header.producer_id);
        }

        // Avoid rewriting the batch if it is unreadable, empty or unchanged.
        let Some(scan) = scan else {
            self.saw_unreadable_batch = true;
            return Ok(BatchRetention::Keep);
        };
        if scan.kept == 0 {
            return Ok(self.without_records(header));
        }
        let horizon = self.new_horizon().filter(|_| scan.starts_horizon);
        if scan.kept == self.is_retained.len() && horizon.is_none() {
            return Ok(BatchRetention::Keep);
        }

        let rewritten = self.rewrite(header, batch, horizon, yield_budget).await?;
        // The batch was just decoded successfully. If rewriting it fails anyway, keep it unchanged.
        Ok(rewritten.map_or(BatchRetention::Keep, BatchRetention::Rewritten))
    }

    /// Returns the decision for a batch that has no retained records.
    fn without_records(&self, header: &BatchHeader) -> BatchRetention {
        if !self.is_last_of_producer(header) {
            return BatchRetention::Discard;
        }
        if header.record_count == 0 {
            return BatchRetention::Keep;
        }
        let (bytes, header) = emptied(header);
        BatchRetention::Emptied(header, bytes)
    }

    /// Decides what to do with a transaction marker. Consumers need the marker while records of the
    /// transaction remain, and for some time afterwards if they have just read those records.
    async fn apply_to_marker(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        yield_budget: &mut YieldBudget<'_>,
    ) -> Result<BatchRetention, CleanerError> {
        // The marker ends its producer's transaction, so forget that transaction's records.
        let transaction_has_records = self.producers_with_records.remove(&header.producer_id);

        // Keep the marker of a transaction that still has records. A marker that was emptied
        // earlier is kept only as its producer's last batch.
        let is_emptied = header.record_count == 0;
        if transaction_has_records || is_emptied {
            let is_needed = header.record_count > 0 || self.is_last_of_producer(header);
            return Ok(if is_needed {
                BatchRetention::Keep
            } else {
                BatchRetention::Discard
            });
        }

        // An earlier pass has set the delete horizon. Remove the marker once that has passed.
        if header.attributes.has_delete_horizon() {
            return Ok(if self.is_expired(header) {
                self.without_records(header)
            } else {
                BatchRetention::Keep
            });
        }

        // This pass is the first to see the marker without records, so it sets the horizon.
        let Some(horizon) = self.new_horizon() else {
            return Ok(BatchRetention::Keep);
        };

        // A marker batch has one record, which is retained.
        self.is_retained.clear();
        self.is_retained.push(true);
        let rewritten = self
            .rewrite(header, batch, Some(horizon), yield_budget)
            .await?;
        Ok(rewritten.map_or(BatchRetention::Keep, BatchRetention::Rewritten))
    }

    /// Returns the delete horizon that this pass sets, in Unix ms.
    fn new_horizon(&self) -> Option<i64> {
        Some(self.now_ms?.saturating_add(self.delete_retention_ms))
    }

    /// Returns whether the tombstones or the marker of a batch with a delete horizon may be
    /// removed.
    fn is_expired(&self, header: &BatchHeader) -> bool {
        // A batch with a delete horizon stores it in its base timestamp field.
        self.now_ms >= Some(header.base_timestamp) && !self.keeps_expired
    }

    /// Returns whether the batch is its producer's last, whose header preserves the producer's
    /// epoch and sequence number.
    fn is_last_of_producer(&self, header: &BatchHeader) -> bool {
        if mutant::is_injected(Mutant::LastSequenceCleaned) {
            return false;
        }
        if !header.has_producer_id() {
            return false;
        }
        match &self.last_batches {
            Some(last) => last(header.producer_id) == Some(header.last_offset()),
            None => true,
        }
    }

    /// Decides which records of the batch to retain. Returns `None` if the records cannot be
    /// decoded.
    async fn scan_records(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        yield_budget: &mut YieldBudget<'_>,
    ) -> Result<Option<BatchScan>, CleanerError> {
        let mut scan = BatchScan::default();
        self.is_retained.clear();
        let has_horizon = header.attributes.has_delete_horizon();

        // After an unreadable batch, no tombstone expires: it may delete a key in that batch.
        let expired = has_horizon && self.is_expired(header) && !self.saw_unreadable_batch;

        let Ok(mut stream) = RecordStream::new(batch, header, &self.limits, &mut self.workspace)
        else {
            return Ok(None);
        };
        let mut next_delta_min = 0;
        loop {
            let record = match stream.next() {
                Ok(Some(record)) => record,
                Ok(None) => return Ok(Some(scan)),
                Err(_) => return Ok(None),
            };
            if !(next_delta_min..=header.last_offset_delta).contains(&record.offset_delta) {
                return Ok(None);
            }
            next_delta_min = record.offset_delta + 1;

            // Remove a record if its key has a later record, or if it is an expired tombstone.
            let offset = header.base_offset + i64::from(record.offset_delta);
            let covered = offset < self.covered_upto;
            let is_tombstone = record.value.is_none();
            let is_retained = match record.key {
                Some(key) if covered => {
                    let newest = self.map.newest(key);
                    let offset =
                        mutant::mutate(Mutant::NewestRecordDropped, offset, |offset| offset - 1);
                    let expired =
                        mutant::mutate(Mutant::TombstoneRemovedTooEarly, expired, |_| true);
                    let is_latest_of_key = newest.is_none_or(|newest| offset >= newest);
                    let is_expired_tombstone = is_tombstone && expired;
                    is_latest_of_key && !is_expired_tombstone
                }
                // The record has no key, or lies beyond the offsets that the map covers.
                _ => true,
            };
            self.is_retained.push(is_retained);
            scan.kept += usize::from(is_retained);

            // A retained tombstone starts the batch's delete horizon, unless the batch has one.
            let is_new_tombstone = is_tombstone && record.key.is_some() && covered && !has_horizon;
            scan.starts_horizon |= is_retained && is_new_tombstone;

            let cost = cost(&record);
            yield_budget.spend(cost).await?;
        }
    }

    /// Writes the records that `self.is_retained` selects to `self.out`, as a new batch with the
    /// delete `horizon`, if given. Returns the new header, or `None` if the batch cannot be
    /// decoded.
    async fn rewrite(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        horizon: Option<i64>,
        yield_budget: &mut YieldBudget<'_>,
    ) -> Result<Option<BatchHeader>, CleanerError> {
        let retained = {
            let workspace = &mut self.workspace;
            let out = &mut self.out;
            let Ok(mut retain) =
                BatchFilter::new(batch, header, horizon, &self.limits, workspace, out)
            else {
                return Ok(None);
            };
            for is_retained in &self.is_retained {
                let Ok(bytes) = retain.next(*is_retained) else {
                    return Ok(None);
                };
                yield_budget.spend(bytes).await?;
                while retain.compress_pending(STEP_BYTES) {
                    yield_budget.spend(STEP_BYTES).await?;
                }
            }
            retain.finish()
        };
        Ok(Some(retained.seal(&mut self.out)))
    }
}

/// Estimates the number of bytes processed for a record.
fn cost(record: &Record<'_>) -> usize {
    RECORD_OVERHEAD_BYTES + record.key.map_or(0, <[u8]>::len) + record.value.map_or(0, <[u8]>::len)
}
