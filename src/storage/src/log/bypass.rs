//! A log's side of the [WAL bypass](crate::bypass), which writes large appends directly to their
//! segment file instead of to the write-ahead log (WAL). This module routes the log's changes to
//! the bypass or the WAL, and reads bypassed records back.
//!
//! A large append takes this path:
//!
//! 1. [`Log::queue_batch`] puts it in the log's *bypass queue*.
//! 2. A writer task takes the leading batches of the queue (a *round*), and gives the WAL an
//!    *external entry*, which describes the round's records.
//! 3. The task writes the round to the segment file and fsyncs the file.
//! 4. Once both the file and the entry are durable, in either order, the records are *committed*:
//!    recovery keeps them. See [`LogInner::commit_external`].
//!
//! The queue opens when its writer task starts, and closes when the task has emptied it. While it
//! is open, the log's small batches and its *marks* (changes without records, such as a new log
//! start offset) go through it too, so that they reach the WAL in order.
//!
//! The log tracks the records of an external entry as an *external extent*. They are in the segment
//! file, except for the last partial block, which is in the entry. [`Log::read_external`] joins the
//! two parts. It returns `None` if the extent has *moved* during the read, which means that a
//! flush, a copy to a newer WAL file, a truncation or a deletion has changed its location.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{DmaBuf, Instant, IoClass, is_wal_bandwidth_scarce};

use super::read::extent_is_valid;
use super::{Log, LogInner, WalExtent};
use crate::bypass::queue::{
    BypassQueue, HandOver, Queued, QueuedBatch, Released, Round, WriteStage,
};
use crate::error::{Corrupt, ReadError, StorageError};
use crate::segment::{SegmentName, log_path};
use crate::storage::StorageShard;
use crate::wal::external::ExternalBody;
use crate::wal::file::{read_unaligned, usize_of};
use crate::wal::write_queue::{Mark, PendingEntry};
use crate::wal::{WalSeq, WalWait};

/// The most batches that it may take to reach `run_bytes_min`: a batch below 1/8 of that size
/// starts no [run](Log::is_part_of_run). A producer of such small batches wants low latency. It has
/// `run_bytes_min` in flight only after a stall, and the bypass would then delay it further.
const RUN_BATCHES_MAX: usize = 8;

/// A segment whose file lacks some of its appends.
pub(crate) struct UnflushedSegment {
    pub(crate) name: SegmentName,
    /// The bytes that are durable in the file.
    pub(crate) durable_len: u64,
}

impl Log {
    /// Announces that batches of `bytes` in total are about to be appended in quick succession, as
    /// from a follower's fetch. If that is a large amount, they bypass the WAL together even if
    /// each one is small.
    pub fn expect_appends(&self, bytes: usize) {
        if let Ok(shared) = self.shared()
            && bytes >= shared.bypass.bytes_min
            && self.is_available()
        {
            self.open_bypass(&shared);
        }
    }

    /// Returns whether the log's bypass queue is open. Its appends may then not have reached the
    /// WAL yet, and later appends to other logs of the shard can become durable before them.
    #[must_use]
    #[inline]
    pub fn is_bypassing_wal(&self) -> bool {
        self.open_queue().is_some()
    }

    #[inline]
    pub(super) fn open_queue(&self) -> Option<&Rc<BypassQueue>> {
        self.inner.bypass.get().filter(|queue| queue.is_open())
    }

    /// Returns the log's bypass queue, after creating it and starting its writer if necessary.
    fn open_bypass(&self, shared: &Rc<StorageShard>) -> &BypassQueue {
        let queue = self.inner.bypass.get_or_init(|| {
            // A crash between creating a segment file and committing its first records leaves a
            // file that belongs to no segment. The cleaner task deletes such files.
            self.inner.cleaner.expect_orphans();
            shared.ensure_cleaner_started();
            Rc::default()
        });
        crate::bypass::open(shared, self, queue);
        queue
    }

    /// Returns whether a batch should bypass the WAL as part of a *run*: a series of batches that
    /// are each too small for the bypass, but are written together. That pays off if the disk lacks
    /// the bandwidth to write everything twice, and the log's producers keep enough in flight to
    /// fill a round.
    #[inline]
    pub(super) fn is_part_of_run(&self, shared: &StorageShard, batch: &QueuedBatch) -> bool {
        let is_large_enough = batch.body.len() * RUN_BATCHES_MAX >= shared.bypass.run_bytes_min;
        if !is_large_enough {
            return false;
        }

        // A write-cached batch (`write.caching`) need not wait for the disk, but in the bypass it
        // would wait for the segment's write.
        if batch.is_cached() {
            return false;
        }
        if !is_wal_bandwidth_scarce() {
            return false;
        }

        // While the shard is at its limit on pending bytes, it admits small appends only for logs
        // whose queue is closed. Opening the queue would block this log's next appends.
        if shared.wal.is_pending_full() {
            return false;
        }

        // Continue a run, or start one if this log has enough bytes in flight.
        let queue = self.inner.bypass.get();
        let continues_run = queue.is_some_and(|queue| queue.was_last_round_large.get());
        continues_run
            || self.inner.flush.pending_bytes() + batch.body.len() >= shared.bypass.run_bytes_min
    }

    /// Queues a batch for the bypass, and counts it against the shard's limit on pending bytes, at
    /// which producers wait.
    pub(super) fn queue_batch(&self, shared: &Rc<StorageShard>, batch: QueuedBatch) {
        let counted_bytes = shared.bypass.charge_of(batch.body.len());

        // The queue rejects the batch if its writer has given up, as it does at shutdown.
        let is_queued = self.open_bypass(shared).push(Queued::Batch(batch));
        if is_queued {
            shared.wal.charge_bypassing(counted_bytes);
        }
    }

    /// Queues a mark for the WAL, behind the records below `offset`. Returns its WAL batch, unless
    /// it has to wait in the bypass queue.
    pub(super) fn queue_mark(
        &self,
        shared: &StorageShard,
        mark: Mark,
        offset: i64,
    ) -> Option<WalSeq> {
        // A new log start offset within the records before the queue does not need the queue,
        // because retention must not wait for an append that is itself waiting for disk space.
        let first_queued = self.open_queue().and_then(|queue| queue.first_offset());
        let is_independent = matches!(mark, Mark::LogStart)
            && offset <= self.written_offset().0
            && first_queued.is_none_or(|first| offset <= first);
        let item = Queued::Mark(mark, offset);
        match self.open_queue() {
            Some(queue) if !is_independent && !mutant::is_injected(Mutant::MarkOvertakesBypass) => {
                queue.push(item);
                None
            }
            _ => Some(self.push_to_wal(shared, self.wal_entry(item), None)),
        }
    }

    /// Returns the ordinary WAL entry for a change.
    #[inline]
    pub(crate) fn wal_entry(&self, item: Queued) -> PendingEntry {
        let log = self.wal_listener();
        match item {
            Queued::Batch(QueuedBatch {
                body, span, stamp, ..
            }) => PendingEntry::Batch {
                log,
                body,
                span,
                stamp,
            },
            Queued::Mark(mark, offset) => PendingEntry::Mark { log, mark, offset },
        }
    }

    /// Queues an entry of this log for the WAL, and returns the number of its WAL batch.
    /// `fsync_delay` is how long a write-cached entry may wait for its fsync; `None` requests the
    /// fsync at once.
    #[inline]
    pub(crate) fn push_to_wal(
        &self,
        shared: &StorageShard,
        entry: PendingEntry,
        fsync_delay: Option<Duration>,
    ) -> WalSeq {
        let end = entry.span().map(|span| span.end);
        let bytes = match &entry {
            PendingEntry::Batch { body, .. } => body.len(),
            _ => 0,
        };
        let wal_seq = shared.wal.push(entry, fsync_delay);
        if let Some(end) = end {
            self.inner.flush.add_pending(end, bytes, wal_seq);
        }
        wal_seq
    }

    /// Returns a wait for the first `count` items of the bypass queue to reach the WAL, and then to
    /// be written or durable.
    pub(super) fn wait_behind_bypass(
        &self,
        shared: &StorageShard,
        count: u64,
        durable: bool,
    ) -> WalWait {
        let log = self.clone();
        let stage = if durable {
            WriteStage::Durable
        } else {
            WriteStage::Written
        };
        let handed_over = async move { log.wait_for_queue(count, stage).await };
        WalWait::deferred(&shared.wal, Box::pin(handed_over), durable)
    }

    /// Returns a wait for the marks in the bypass queue to be durable.
    pub(super) fn wait_for_queued_marks(&self, shared: &StorageShard) -> WalWait {
        let queue = self.open_queue().expect("marks are queued");
        self.wait_behind_bypass(shared, queue.pushed(), true)
    }

    /// Waits until the first `count` items of the bypass queue need only the WAL to reach `stage`.
    /// Returns the WAL batch of the last of them, or a later one.
    async fn wait_for_queue(&self, count: u64, stage: WriteStage) -> Result<WalSeq, StorageError> {
        let queue = self.inner.bypass.get().expect("items were queued");
        match queue.wait(count, stage).await {
            HandOver::Done(wal_seq) => Ok(wal_seq),
            HandOver::Discarded if self.is_dropped() => Err(StorageError::Dropped),
            HandOver::Discarded => Err(self
                .health()
                .map_or_else(StorageError::Offline, |()| StorageError::ShuttingDown)),
        }
    }

    /// Waits until the bypass queue's current items have been handed over. If the caller has
    /// stopped the log's appends, no bypass write can then race with its changes to the files.
    ///
    /// # Errors
    /// Fails if the items were discarded instead.
    pub(crate) async fn drain_bypass(&self) -> Result<(), StorageError> {
        if let Some(queue) = self.open_queue() {
            self.wait_for_queue(queue.pushed(), WriteStage::Durable)
                .await?;
        }
        Ok(())
    }

    /// Returns the name and the durable length of the segment at `base`, which has queued or
    /// unflushed appends.
    pub(crate) fn unflushed_segment(&self, base: i64) -> UnflushedSegment {
        let segments = self.inner.segments.borrow();
        let found = segments.by_base(base);
        let segment = found.expect("a segment is not removed before its appends");
        UnflushedSegment {
            name: segment.name(),
            durable_len: segment.durable_len,
        }
    }

    /// Records that a round's write to its segment has completed.
    pub(crate) fn record_round_written(&self, round: &Round) {
        if round.entry_stage >= WriteStage::Written {
            self.inner.offsets.advance_written(round.span.end);
            self.observe();
        }
    }

    /// Records that a round's fsync has made its segment durable up to `durable_end`, and that the
    /// round has left the bypass queue.
    pub(crate) fn record_round_synced(&self, round: &Round, durable_end: u64) {
        let inner = &self.inner;
        let base = round.span.segment_base;
        let bytes = self.unflushed_segment(base).durable_len..durable_end;
        inner.segments.borrow_mut().mark_flushed(base, bytes);
        inner.flush.add_pending(round.span.end, 0, round.wal_seq);
        inner.release_flushed();
        self.mark_changed();

        // If the WAL was faster, the round is durable now.
        if round.entry_stage == WriteStage::Durable {
            inner.advance_durable(round.span.end, round.entry_bytes, round.wal_seq);
            self.observe();
        }
    }

    /// Returns an extent's records if they are in memory. The bypass keeps those of an uncommitted
    /// round even after the tail cache has evicted them, because the file may not have them yet.
    pub(super) fn records_in_memory(&self, extent: &WalExtent) -> Option<Bytes> {
        let uncommitted = || self.inner.bypass.get()?.uncommitted_records(&extent.span);
        extent.mem.clone().or_else(uncommitted)
    }

    /// Returns when the bypass last began to write to one of the log's segments.
    pub(crate) fn last_bypassed_at(&self) -> Option<Instant> {
        self.inner.bypass.get()?.last_started_at()
    }

    /// Reads the body of an external extent's entry from the WAL, and checks that it decodes.
    /// Returns `None` if the extent has moved meanwhile.
    pub(crate) async fn read_external_body(
        &self,
        extent: &WalExtent,
    ) -> Result<Option<Bytes>, ReadError> {
        let body = self.read_from_wal(extent).await?;
        if let Some(body) = &body {
            self.decode_external(extent, body)?;
        }
        Ok(body)
    }

    /// Decodes the body of an external extent's entry. Takes the log offline if the body is
    /// corrupt.
    fn decode_external<'a>(
        &self,
        extent: &WalExtent,
        body: &'a [u8],
    ) -> Result<ExternalBody<'a>, ReadError> {
        let decoded = ExternalBody::decode(body, extent.span.position);
        decoded.ok_or_else(|| self.corrupt_extent(extent, "external WAL entry is corrupt"))
    }

    /// Reads an external extent from `position` to its end, which must all be in its last block.
    /// Returns `None` if the extent has moved meanwhile.
    pub(crate) async fn read_last_block(
        &self,
        extent: &WalExtent,
        position: u64,
    ) -> Result<Option<Bytes>, ReadError> {
        let Some(body) = self.read_from_wal(extent).await? else {
            return Ok(None);
        };
        let decoded = self.decode_external(extent, &body)?;

        // Convert the segment positions to positions within the last block.
        let from = position.checked_sub(decoded.last_block_position);
        let upto = extent
            .end_position()
            .checked_sub(decoded.last_block_position);
        let bytes = match (from, upto) {
            (Some(from), Some(upto)) => decoded.last_block.get(usize_of(from)..usize_of(upto)),
            _ => None,
        };
        let Some(bytes) = bytes else {
            return Err(
                self.corrupt_extent(extent, "external WAL entry does not match its segment")
            );
        };
        Ok(Some(body.slice_ref(bytes)))
    }

    /// Reads and validates an external extent: its whole blocks from the segment file, and the rest
    /// from the WAL. Returns `None` if the extent has moved meanwhile.
    pub(super) async fn read_external(
        &self,
        shared: &StorageShard,
        extent: &WalExtent,
    ) -> Result<Option<Bytes>, ReadError> {
        // Reserve memory for two copies. The whole extent is read and then copied, however little
        // of it the caller has reserved memory for.
        let _memory = shared.join_memory.acquire(2 * u64::from(extent.len)).await;
        let Some(body) = self.read_from_wal(extent).await? else {
            return Ok(None);
        };
        let decoded = self.decode_external(extent, &body)?;

        // Read the whole blocks from the segment file, and append the last block to them.
        let tp = self.inner.tp;
        let position = extent.span.position;
        let bytes_in_segment = decoded.last_block_position.min(extent.end_position()) - position;
        let name = self.unflushed_segment(extent.span.segment_base).name;
        let path = log_path(&shared.config.data_dir, tp, name);
        let read = async {
            let file = shared.cache.file(tp, name, &path).await?;
            // The length comes from the disk, so check it before allocating that much.
            if file.size().await? < position + bytes_in_segment {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
            let blocks = read_unaligned(
                &file,
                IoClass::TailRead,
                position,
                usize_of(bytes_in_segment),
            )
            .await?;
            let len = blocks.len() + decoded.last_block.len();
            let joined = DmaBuf::gathered_in_steps(len, [&blocks, decoded.last_block]).await;
            let mut bytes = joined.freeze().bytes();
            bytes.truncate(extent.len as usize);
            let is_valid = extent_is_valid(&bytes, extent, self).await;
            Ok(is_valid.then_some(bytes))
        };
        let read: std::io::Result<_> = read.await;

        // A failure says nothing about the log if the extent has moved during the read.
        if self.has_moved(extent)? {
            return Ok(None);
        }
        let what = match read {
            Ok(Some(bytes)) => return Ok(Some(bytes)),
            Ok(None) => "segment does not contain the expected record batches",
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                "segment file is shorter than expected"
            }
            Err(error) => return Err(ReadError::io(path, &error)),
        };

        let corruption = Corrupt {
            file: path,
            position,
            what: what.to_owned(),
        };
        self.take_offline(corruption.clone());
        Err(ReadError::Corrupt(corruption))
    }
}

impl LogInner {
    /// Records that the WAL entry that ends at offset `end` has reached `stage`. Returns `false` if
    /// it is a round's, and the log's offset must wait for the segment to reach that stage too.
    #[inline]
    pub(super) fn note_entry_stage(&self, end: i64, stage: WriteStage) -> bool {
        let queue = self.bypass.get();
        queue.is_none_or(|queue| queue.note_entry_stage(end, stage))
    }

    /// Returns whether the log's newest records bypassed the WAL while an earlier segment still has
    /// records only in the WAL. That segment needs a flush, but bypassed records add almost nothing
    /// to the byte count that normally triggers one.
    pub(super) fn has_unflushed_segment_before_bypass(&self) -> bool {
        let tail = self.tail.borrow();
        let Some(newest) = tail.unflushed().next_back() else {
            return false;
        };
        newest.is_external() && tail.first_unflushed_segment() != Some(newest.span.segment_base)
    }

    /// Releases the pending bytes and the memory of the external entry that ends at offset `end`,
    /// now that it is durable. Returns `false` if no external entry ends there.
    #[inline]
    pub(super) fn commit_external(&self, shared: &StorageShard, end: i64) -> bool {
        let committed = self.bypass.get().and_then(|queue| queue.commit(end));
        let Some(Released {
            charge,
            memory_bytes,
        }) = committed
        else {
            return false;
        };
        shared.wal.release_bypassing(charge);
        let uncommitted_bytes = &shared.bypass.uncommitted_bytes;
        uncommitted_bytes.update(|sum| sum - memory_bytes);

        // The entry's records are already durable in the segment file, and so is everything before
        // them in that file. Earlier extents may therefore no longer need the WAL. If so, the next
        // checkpoint must record that.
        let unflushed_bytes = self.flush.unflushed_bytes();
        self.release_flushed();
        if self.flush.unflushed_bytes() < unflushed_bytes
            && !mutant::is_injected(Mutant::BypassReleaseNotCheckpointed)
        {
            self.mark_changed();
        }
        true
    }
}
