//! The queue of appends that are not yet in a WAL batch. Queueing fixes an append's order but
//! copies nothing: the bytes stay in the request frame until the WAL batch's size is known.
//!
//! A *WAL batch* is one write to the shard's write-ahead log (WAL). `Wal::push` adds items at the
//! back of the queue, and the flusher task takes whole batches from the front. An *extent* is a run
//! of one log's record batches. *Relocation* copies a log's unflushed records to the newest WAL
//! file, so that an old file can be freed. An *external* entry only describes records that were
//! written directly to their segment file.
//!
//! The queue is already divided into the [`PendingBatch`]es that will become WAL batches, so an
//! append knows its batch's sequence number at once. Relocations wait in a queue of their own, and
//! have no sequence numbers.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use tailwater_record::{set_base_offset, set_leader_epoch};
use tailwater_shards::sync::Notify;

use super::format::{ENTRY_HEADER_BYTES, EntryHeader, WAL_BATCH_HEADER_BYTES};
use super::listener::WalListener;
use super::unconfirmed::SegmentSync;
use crate::ids::Timeline;

/// The largest capacity that is kept for reuse by the next pending batch.
const SPARE_ITEMS_MAX: usize = 256;

/// The offsets and segment position of a record batch or extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogSpan {
    /// The log's truncation count at the time of the append.
    pub(crate) timeline: Timeline,
    /// The log end offset before the append. A gap before the first record batch is part of the
    /// span.
    pub(crate) base: i64,
    /// The offset after the last record.
    pub(crate) end: i64,
    /// Base offset of the segment.
    pub(crate) segment_base: i64,
    /// Byte position within the segment.
    pub(crate) position: u64,
    pub(crate) max_timestamp: i64,
    /// Append time of the last record batch, in Unix milliseconds; 0 if unknown.
    pub(crate) appended_ms: i64,
}

impl LogSpan {
    /// Returns the span of an extent's entry.
    pub(crate) fn of(header: &EntryHeader) -> Self {
        Self {
            timeline: header.timeline,
            base: header.base,
            end: header.end,
            segment_base: header.segment_base,
            position: header.position,
            max_timestamp: header.max_timestamp,
            appended_ms: header.appended_ms,
        }
    }

    /// Returns the append time of the last record batch, or `now_ms` if it is unknown.
    pub(crate) fn appended_or(&self, now_ms: i64) -> i64 {
        match self.appended_ms {
            0 => now_ms,
            appended_ms => appended_ms,
        }
    }
}

/// The values patched into a record batch's header when it is copied into a WAL batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchStamp {
    pub(crate) base_offset: i64,
    pub(crate) epoch: i32,
}

impl BatchStamp {
    #[inline]
    pub(crate) fn apply(self, batch: &mut [u8]) {
        set_base_offset(batch, self.base_offset);
        set_leader_epoch(batch, self.epoch);
    }
}

/// A change to a log that has an offset but no records, such as a new log start offset.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Mark {
    LogStart,
    Truncated,
    EpochStart(i32),
}

/// Record batches that are written directly to their segment file, except for their last block.
pub(crate) struct ExternalEntry {
    pub(crate) log: Rc<dyn WalListener>,
    pub(crate) span: LogSpan,
    /// The encoded body of the WAL entry: the batches' headers and their last block. See
    /// [`super::external`].
    pub(crate) body: Bytes,
    /// The batches, for the tail cache.
    pub(crate) records: Bytes,
    /// The size of the allocation that `records` keeps alive.
    pub(crate) memory_bytes: usize,
    /// The fsync that makes the batches durable in their segment file.
    pub(crate) segment_sync: SegmentSync,
}

/// One queued append.
pub(crate) enum PendingEntry {
    Batch {
        log: Rc<dyn WalListener>,
        body: Bytes,
        span: LogSpan,
        stamp: BatchStamp,
    },
    External(Box<ExternalEntry>),
    Mark {
        log: Rc<dyn WalListener>,
        mark: Mark,
        offset: i64,
    },
    Metadata {
        number: u64,
        body: Bytes,
    },
}

impl PendingEntry {
    /// Returns the entry's body, if it has one.
    pub(crate) fn body(&self) -> Option<&[u8]> {
        match self {
            PendingEntry::Batch { body, .. } | PendingEntry::Metadata { body, .. } => Some(body),
            PendingEntry::External(entry) => Some(&entry.body),
            PendingEntry::Mark { .. } => None,
        }
    }

    /// Returns the span of the entry's record batches, if it has any.
    #[inline]
    pub(crate) fn span(&self) -> Option<&LogSpan> {
        match self {
            PendingEntry::Batch { span, .. } => Some(span),
            PendingEntry::External(entry) => Some(&entry.span),
            PendingEntry::Mark { .. } | PendingEntry::Metadata { .. } => None,
        }
    }

    pub(crate) fn external(&self) -> Option<&ExternalEntry> {
        match self {
            PendingEntry::External(entry) => Some(entry),
            _ => None,
        }
    }

    /// Returns the size of the entry in a WAL batch, including its header.
    fn bytes(&self) -> usize {
        ENTRY_HEADER_BYTES + self.body().map_or(0, <[u8]>::len)
    }
}

/// A run of record batches to be copied from an older WAL file to the head of the WAL. Their
/// offsets and leader epochs are already set.
pub(crate) struct Relocation {
    pub(crate) log: Rc<dyn WalListener>,
    pub(crate) span: LogSpan,
    /// Whether the extent is external, so that `pieces` is the body of its entry.
    pub(crate) is_external: bool,
    /// The extent's bytes, as slices to be concatenated.
    pub(crate) pieces: Vec<Bytes>,
    pub(crate) group: Rc<RelocationGroup>,
}

impl Relocation {
    pub(crate) fn body_len(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }
}

/// Counts the relocated extents that are not durable yet.
#[derive(Default)]
pub(crate) struct RelocationGroup {
    left: Cell<usize>,
    done: Notify,
}

impl RelocationGroup {
    pub(crate) fn add(&self) {
        self.left.set(self.left.get() + 1);
    }

    pub(crate) fn finish_one(&self) {
        self.left.set(self.left.get() - 1);
        if self.left.get() == 0 {
            self.done.notify_one();
        }
    }

    /// Waits until all relocations of the group are durable.
    pub(crate) async fn finished(&self) {
        while self.left.get() > 0 {
            self.done.notified().await;
        }
    }
}

/// The durability that a queued item requires.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteRequirement {
    /// The item must be fsynced immediately.
    pub(crate) urgent: bool,
    /// The item becomes visible as soon as it survives a process crash.
    pub(crate) wants_staging: bool,
}

/// The queued items that will form one WAL batch.
pub(crate) struct PendingBatch {
    /// Sequence number of the WAL batch.
    pub(crate) seq: u64,
    pub(crate) items: Vec<PendingEntry>,
    /// The size of the WAL batch without padding.
    pub(crate) bytes: usize,
    /// Whether some item must be fsynced immediately.
    pub(crate) urgent: bool,
    /// Whether some item becomes visible as soon as it survives a process crash.
    pub(crate) wants_staging: bool,
}

/// Record batches that wait in the write queue.
pub(crate) struct QueuedRecords {
    /// Their byte position in their segment.
    pub(crate) position: u64,
    /// The batches, as they will be written.
    pub(crate) bytes: Bytes,
}

/// Pending WAL batches and extents waiting for relocation.
#[derive(Default)]
pub(crate) struct WriteQueue {
    batches: VecDeque<PendingBatch>,
    relocations: VecDeque<Relocation>,
    /// Reused allocation for the next pending batch, capped at [`SPARE_ITEMS_MAX`] items.
    spare: Vec<PendingEntry>,
    /// The sequence number of the latest pending batch.
    last_seq: u64,
    /// Batches up to this sequence number are fsynced as soon as they are written.
    urgent_upto: u64,
    /// The size of the entries in `batches`. It excludes the WAL batch headers and relocations.
    bytes: usize,
}

impl WriteQueue {
    /// Queues an item and returns the sequence number of its WAL batch. Starts a new batch if the
    /// current one would exceed `batch_bytes_max`.
    pub(crate) fn push(
        &mut self,
        item: PendingEntry,
        need: WriteRequirement,
        batch_bytes_max: usize,
    ) -> u64 {
        let bytes = item.bytes();
        let fits = self
            .batches
            .back()
            .is_some_and(|last| last.bytes + bytes <= batch_bytes_max);
        if !fits {
            self.last_seq += 1;
            let seq = self.last_seq;
            let pending = PendingBatch {
                seq,
                items: std::mem::take(&mut self.spare),
                bytes: WAL_BATCH_HEADER_BYTES,
                urgent: false,
                wants_staging: false,
            };
            self.batches.push_back(pending);
        }

        let pending = self.batches.back_mut().expect("a pending batch exists");
        pending.items.push(item);
        pending.bytes += bytes;
        pending.urgent |= need.urgent;
        pending.wants_staging |= need.wants_staging;
        self.bytes += bytes;
        pending.seq
    }

    /// Returns the queued record batches of one segment of a log, as they will be written, with
    /// their positions.
    pub(crate) fn records_of(
        &self,
        wanted_log: &dyn WalListener,
        segment_base: i64,
    ) -> Vec<QueuedRecords> {
        let is_wanted = |log: &Rc<dyn WalListener>, span: &LogSpan| {
            std::ptr::addr_eq(Rc::as_ptr(log), wanted_log) && span.segment_base == segment_base
        };
        let records = |item: &PendingEntry| match item {
            PendingEntry::Batch {
                log,
                body,
                span,
                stamp,
            } if is_wanted(log, span) => {
                let mut batch = body.to_vec();
                stamp.apply(&mut batch);
                Some(QueuedRecords {
                    position: span.position,
                    bytes: batch.into(),
                })
            }
            PendingEntry::External(entry) if is_wanted(&entry.log, &entry.span) => {
                Some(QueuedRecords {
                    position: entry.span.position,
                    bytes: entry.records.clone(),
                })
            }
            _ => None,
        };
        let items = self.batches.iter().flat_map(|pending| &pending.items);
        items.filter_map(records).collect()
    }

    /// Returns the next pending batch.
    pub(crate) fn front(&self) -> Option<&PendingBatch> {
        self.batches.front()
    }

    /// Returns the size of the next pending batch, if it has only write-cached record batches whose
    /// fsync can wait, and no relocation is queued.
    #[inline]
    pub(crate) fn next_cached_bytes(&self) -> Option<usize> {
        let next = self.batches.front()?;
        if next.urgent || next.seq <= self.urgent_upto || self.has_relocations() {
            return None;
        }

        let is_records = |item: &PendingEntry| matches!(item, PendingEntry::Batch { .. });
        next.items.iter().all(is_records).then_some(next.bytes)
    }

    /// Removes the next pending batch.
    pub(crate) fn pop(&mut self) -> Option<PendingBatch> {
        let mut pending = self.batches.pop_front()?;
        pending.urgent |= pending.seq <= self.urgent_upto;
        self.bytes -= pending.bytes - WAL_BATCH_HEADER_BYTES;
        Some(pending)
    }

    /// Drops the items of a batch that has been encoded, and keeps the allocation for reuse.
    pub(crate) fn recycle(&mut self, mut items: Vec<PendingEntry>) {
        items.clear();
        items.shrink_to(SPARE_ITEMS_MAX);
        self.spare = items;
    }

    /// Requeues a batch that did not fit in the WAL.
    pub(crate) fn put_back(&mut self, pending: PendingBatch) {
        self.bytes += pending.bytes - WAL_BATCH_HEADER_BYTES;
        self.batches.push_front(pending);
    }

    pub(crate) fn push_relocation(&mut self, item: Relocation) {
        item.group.add();
        self.relocations.push_back(item);
    }

    /// Dequeues the relocations that fit in one WAL batch of `bytes_max`, and at least one if any
    /// are queued.
    pub(crate) fn pop_relocations(&mut self, bytes_max: usize) -> Vec<Relocation> {
        let mut bytes = WAL_BATCH_HEADER_BYTES;
        let mut taken = Vec::new();
        while let Some(next) = self.relocations.front() {
            bytes += ENTRY_HEADER_BYTES + next.body_len();
            if bytes > bytes_max && !taken.is_empty() {
                break;
            }
            taken.extend(self.relocations.pop_front());
        }
        taken
    }

    /// Requeues relocations that did not fit in the WAL, preserving their order.
    pub(crate) fn put_back_relocations(&mut self, items: Vec<Relocation>) {
        for item in items.into_iter().rev() {
            self.relocations.push_front(item);
        }
    }

    pub(crate) fn has_relocations(&self) -> bool {
        !self.relocations.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty() && self.relocations.is_empty()
    }

    /// Returns the queued bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Requires an immediate fsync for all pending batches up to `seq`.
    pub(crate) fn make_urgent(&mut self, seq: u64) {
        self.urgent_upto = self.urgent_upto.max(seq.min(self.last_seq));
    }

    /// Returns the sequence number of the latest batch, whether still pending or not.
    pub(crate) fn last_seq(&self) -> u64 {
        self.last_seq
    }

    /// Drops all queued items at shutdown, so that they do not keep their logs alive.
    pub(crate) fn clear(&mut self) {
        self.batches.clear();
        self.relocations.clear();
    }
}
