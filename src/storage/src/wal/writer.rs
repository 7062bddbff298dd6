//! Performs the writes and fsyncs of a shard's write-ahead log (WAL), whose unit is the *WAL
//! batch*. When one completes, this module tells the logs and the callers that wait for it.
//!
//! The task that builds the batches [sends](Wal::send) each one here. A batch is *held* until one
//! of the `wal_in_flight_max` writer tasks is free. Every completed write or fsync is reported to
//! [`super::progress`], and `apply_advance` passes the result on to the logs and the waiters.
//!
//! The *staging buffer* is a memory-mapped file in which copies of unwritten batches survive a
//! process crash. With one, batches are also built and staged while all writes are in flight. Such
//! batches are later coalesced into one write.
//!
//! A batch for which no caller needs durability, as with *write-cached* topics (`write.caching`),
//! is written without an fsync, until its deadline or until another fsync covers it. A failed write
//! or fsync terminates the process: the kernel may have dropped the dirty pages, so a retry is not
//! safe.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{
    BufferPool, Counter, DmaBuf, Instant, IoClass, SharedBuf, count, fatal, now, poll_began,
    sleep_until, spawn,
};

use super::cache::CachedExtent;
use super::listener::WalPosition;
use super::open_batch::OpenBatch;
use super::progress::{Advance, InFlightBatch, PendingSync};
use super::ring::{FREE_FROM_PERCENT, Placement};
use super::{Wal, WalSeq};

/// The size from which a write of staged batches leaves its fsync to a separate task. A few such
/// writes reach the limit on unwritten bytes, so their producers would wait for the fsync if it
/// occupied a write slot.
const BACKGROUND_FSYNC_BYTES_MIN: usize = 64 << 10;

/// Time without other appends after which a shard counts as serving only write-cached topics.
const WRITE_CACHED_ONLY_AFTER: Duration = Duration::from_secs(1);

/// The state of the writer tasks and the timers. A [`DiskWrite`] is first `held`, then `ready`, and
/// then owned by the writer task that performs it.
pub(super) struct WriterState {
    /// The batch that accepts small write-cached appends. It follows the held batches.
    pub(super) open: RefCell<Option<OpenBatch>>,
    /// Batches waiting for a write slot, in order. Bounded by the limit on unwritten bytes.
    pub(super) held: RefCell<VecDeque<DiskWrite>>,
    /// Writes that are ready for a writer task.
    ready: RefCell<VecDeque<DiskWrite>>,
    /// The number of write slots in use.
    pub(super) in_flight: Cell<usize>,
    /// When the last batch was built.
    pub(super) last_built: Cell<Instant>,
    /// Buffers that are reused for new batches.
    pub(super) spares: RefCell<BufferPool>,
    /// Whether the timer that closes the open batch is running.
    pub(super) has_linger_timer: Cell<bool>,
    /// Whether the task of [`Wal::sync_in_background`] is running.
    is_syncing_in_background: Cell<bool>,
    /// When the fsync timer task must fsync all batches: the deadline of the oldest write-cached
    /// data, or the time at which a caller requested an fsync.
    pub(super) fsync_due: Cell<Option<Instant>>,
    /// Whether an item that is not write-cached was queued after `last_uncached_at`. Appends only
    /// set this flag, which spares them a clock read.
    pub(super) has_queued_uncached: Cell<bool>,
    /// When [`Wal::sample_no_disk_waits`] last found `has_queued_uncached` set.
    last_uncached_at: Cell<Option<Instant>>,
}

impl WriterState {
    pub(super) fn new() -> Self {
        Self {
            open: RefCell::default(),
            held: RefCell::default(),
            ready: RefCell::default(),
            in_flight: Cell::new(0),
            last_built: Cell::new(now()),
            spares: RefCell::default(),
            has_linger_timer: Cell::new(false),
            is_syncing_in_background: Cell::new(false),
            fsync_due: Cell::new(None),
            has_queued_uncached: Cell::new(false),
            last_uncached_at: Cell::new(None),
        }
    }
}

/// One disk write: a WAL batch, or several consecutive ones.
pub(super) struct DiskWrite {
    /// The IDs of the batches.
    pub(super) ids: RangeInclusive<u64>,
    pub(super) placement: Placement,
    pub(super) buf: SharedBuf,
    /// Whether to write and fsync in a single operation, which may cover no other write.
    pub(super) with_fsync: bool,
}

impl DiskWrite {
    fn end_position(&self) -> u64 {
        self.placement.position + self.buf.len() as u64
    }

    fn is_followed_by(&self, next: &Self) -> bool {
        Rc::ptr_eq(&self.placement.file, &next.placement.file)
            && self.end_position() == next.placement.position
    }

    /// Coalesces consecutive writes into one, at the cost of a copy.
    fn coalesce(mut parts: Vec<Self>) -> Option<Self> {
        if parts.len() < 2 {
            return parts.pop();
        }
        let len = parts.iter().map(|part| part.buf.len()).sum();
        let buf = DmaBuf::gathered(len, 0, parts.iter().map(|part| &part.buf[..]));
        let last = *parts.last()?.ids.end();
        let first = parts.swap_remove(0);
        Some(Self {
            ids: *first.ids.start()..=last,
            placement: first.placement,
            buf: buf.freeze(),
            // The combined write gets a separate fsync afterwards, if any of its batches needs one.
            with_fsync: false,
        })
    }
}

impl Wal {
    /// Submits a batch for writing. It is held while all write slots are busy.
    pub(super) fn send(self: &Rc<Self>, outgoing: DiskWrite) {
        self.hold(outgoing);
        self.submit_held();
    }

    /// Adds a batch to those that wait for a write slot.
    pub(super) fn hold(&self, outgoing: DiskWrite) {
        if self.ring.borrow().needs_preallocation() {
            self.signals.preallocate.notify_one();
        }
        self.writes.held.borrow_mut().push_back(outgoing);
    }

    /// Hands held batches to the writer tasks. The rest are submitted when a write completes.
    pub(super) fn submit_held(self: &Rc<Self>) {
        while self.writes.in_flight.get() < self.limits.wal_in_flight_max
            && let Some(next) = self.take_due_write()
        {
            self.writes.in_flight.set(self.writes.in_flight.get() + 1);
            self.writes.ready.borrow_mut().push_back(next);
            self.signals.write_ready.notify_one();
        }
    }

    /// Runs a writer task until shutdown. There is one such task per allowed in-flight write.
    pub(super) async fn run_writer(self: Rc<Self>) {
        loop {
            let notified = self.signals.write_ready.notified();
            let mut next = self.writes.ready.borrow_mut().pop_front();
            if next.is_none() {
                if self.stopped.get() {
                    return;
                }
                notified.await;
                continue;
            }

            // Keep the write slot for as long as further writes are due.
            while let Some(outgoing) = next {
                self.write(outgoing).await;
                next = self.take_due_write();
                self.signals.flusher_work.notify_one();
            }
            self.writes.in_flight.set(self.writes.in_flight.get() - 1);
        }
    }

    /// Dequeues the next write, which includes the open batch if that is due.
    fn take_due_write(self: &Rc<Self>) -> Option<DiskWrite> {
        self.close_open_batch_if_due();
        self.take_held_write()
    }

    /// Dequeues the oldest held batches, as many as fit in one write.
    fn take_held_write(&self) -> Option<DiskWrite> {
        let mut held = self.writes.held.borrow_mut();

        // A single batch needs no copy.
        if held.len() < 2 {
            return held.pop_front();
        }

        // Take batches for as long as they are adjacent in one file and within the size limit. The
        // first is always taken.
        let mut bytes = 0;
        let mut parts: Vec<DiskWrite> = Vec::new();
        while let Some(next) = held.front() {
            bytes += next.buf.len();
            let joins = |last: &DiskWrite| {
                last.is_followed_by(next) && bytes <= self.limits.wal_batch_bytes_max
            };
            if !parts.last().is_none_or(joins) {
                break;
            }
            parts.extend(held.pop_front());
        }
        DiskWrite::coalesce(parts)
    }

    /// Performs one write, and the fsync that its batches need, if any.
    async fn write(self: &Rc<Self>, outgoing: DiskWrite) {
        let DiskWrite {
            ids,
            placement,
            buf,
            with_fsync,
        } = outgoing;

        tailwater_shards::set_wal_awaited(!self.sample_no_disk_waits());

        let file = placement.file.handle();
        let record_write_time = |at| {
            for id in ids.clone() {
                self.times.written(id, at);
            }
        };
        let position = placement.position;
        let written = if !with_fsync || mutant::is_injected(Mutant::AckBeforeSync) {
            file.write(IoClass::Wal, position, &buf).await
        } else if let Some(dsync) = placement.file.dsync_upto(position + buf.len() as u64) {
            // This makes only these batches durable. Each earlier batch has an fsync of its own
            // coming, and the durable prefix waits for it.
            let written = dsync.overwrite(IoClass::Wal, position, &buf).await;
            record_write_time(now());
            count(Counter::WalDsyncWrites);
            written
        } else {
            file.write_durable_with_callback(IoClass::Wal, position, &buf, record_write_time)
                .await
        };
        let is_large = buf.len() >= BACKGROUND_FSYNC_BYTES_MIN;
        drop(buf);
        if let Err(error) = written {
            fatal(&format!(
                "cannot write {}: {error}",
                placement.file.path.display()
            ));
        }

        count(Counter::WalWrites);
        if with_fsync {
            count(Counter::WalFsyncs);
        } else {
            record_write_time(now());
        }

        let advance = self
            .progress
            .borrow_mut()
            .record_written(ids.clone(), with_fsync);
        self.apply_advance(advance);
        if with_fsync {
            return;
        }

        if is_large && self.progress.borrow().is_fsync_unawaited(*ids.start()) {
            self.sync_in_background();
        } else {
            self.sync_if_wanted(ids).await;
        }
    }

    /// Has a task issue the requested fsyncs of written batches, one after the other.
    fn sync_in_background(self: &Rc<Self>) {
        if self.writes.is_syncing_in_background.replace(true) {
            return;
        }

        let wal = Rc::clone(self);
        let task = async move {
            while wal.sync_if_wanted(0..=u64::MAX).await {}
            wal.writes.is_syncing_in_background.set(false);
        };
        spawn("wal-fsync", task).detach();
    }

    /// Returns whether the shard is appending, but only write-cached records that are acknowledged
    /// from the staging buffer.
    pub(crate) fn sample_write_cached_only(&self) -> bool {
        // A running fsync timer is taken as the sign that write-cached records are arriving.
        self.sample_no_disk_waits() && self.writes.fsync_due.get().is_some()
    }

    /// Returns whether no recent acknowledgement has waited for the disk, because all appends were
    /// write-cached and acknowledged from the staging buffer.
    ///
    /// Other appends only set a flag, to avoid a clock read. This call clears the flag, and records
    /// the current time as theirs.
    fn sample_no_disk_waits(&self) -> bool {
        let writes = &self.writes;
        if writes.has_queued_uncached.take() {
            writes.last_uncached_at.set(Some(poll_began()));
        }

        let is_old = |seen: Instant| poll_began() - seen >= WRITE_CACHED_ONLY_AFTER;
        self.has_staging_buffer() && writes.last_uncached_at.get().is_none_or(is_old)
    }

    /// Copies built batches to the staging buffer, if a caller only needs them to survive a process
    /// crash.
    pub(super) fn stage_if_wanted(&self) {
        if self.staging.is_some() && self.progress.borrow().wants_staging() {
            self.stage();
        }
    }

    /// Copies built batches to the staging buffer for a caller that is about to wait for an already
    /// built batch.
    pub(super) fn stage_upto(&self, wal_seq: WalSeq) {
        let is_built = self.last_built_seq() >= wal_seq.0;
        if is_built && self.progress.borrow().kept_seq < wal_seq.0 {
            self.stage();
        }
    }

    /// Copies the built batches to the staging buffer as far as they fit, and reports that they now
    /// survive a process crash.
    pub(super) fn stage(&self) {
        let Some(staging) = &self.staging else { return };
        let put = |unwritten_lsn, lsn, wal_batch: &[u8]| staging.put(unwritten_lsn, lsn, wal_batch);
        let advance = self.progress.borrow_mut().stage(put);
        self.apply_advance(advance);
    }

    /// Does nothing unless an fsync has been requested for one of the batches `ids`. Otherwise
    /// fsyncs the files of the last such batch and of all earlier ones, skipping batches that are
    /// not written yet or that an fsync in flight already covers. Returns whether there were any
    /// others.
    async fn sync_if_wanted(&self, ids: RangeInclusive<u64>) -> bool {
        let sync = {
            let mut progress = self.progress.borrow_mut();
            let last_wanted = progress.sync_wanted_upto_id.min(*ids.end());
            if last_wanted < *ids.start() {
                None
            } else {
                progress.begin_sync(last_wanted, poll_began())
            }
        };

        let Some(PendingSync { ids, files }) = sync else {
            return false;
        };
        for file in files {
            if let Err(error) = file.handle().sync(IoClass::Wal).await {
                fatal(&format!("cannot sync {}: {error}", file.path.display()));
            }
        }

        count(Counter::WalFsyncs);
        let advance = self.progress.borrow_mut().end_sync(&ids);
        self.apply_advance(advance);
        self.signals.flusher_work.notify_one();
        true
    }

    /// Applies progress in order: first all log offsets advance, then observers are notified, then
    /// waiters are woken.
    pub(super) fn apply_advance(&self, advance: Advance) {
        // The *kept* updates are those that now survive a process crash, staged or written.
        for update in &advance.kept {
            if let Some(end) = update.end {
                update.log.written(end);
            }
        }
        for batch in &advance.durable {
            self.times.durable(batch.id);
            self.end_marker.note(batch);
            for update in &batch.log_updates {
                if let Some(end) = update.end {
                    update
                        .log
                        .durable(end, update.bytes, WalSeq(advance.durable_seq));
                }
                if let Some(log_start) = update.log_start {
                    update.log.durable_log_start(log_start);
                }
            }
        }

        if !advance.durable.is_empty() {
            self.confirm_entries();
        }

        // A log's observer is the partition that owns it. Observers may append and read, so they
        // run only once all offsets have advanced.
        let any_kept = !advance.kept.is_empty();
        let any_durable = !advance.durable.is_empty();
        for update in &advance.kept {
            update.log.observe();
        }
        for batch in advance.durable {
            self.finish_durable(batch);
        }
        for waker in advance.wakers {
            waker.wake();
        }

        // Shrink the tail cache after writes too: write-cached batches may not become durable for a
        // long time. The segment flush task acts on the evictions that the cache announces.
        if any_kept || any_durable {
            let unwritten_lsn = self.progress.borrow().unwritten_lsn();
            let mut tail_cache = self.tail_cache.borrow_mut();
            tail_cache.shrink(unwritten_lsn);
            if tail_cache.horizon().is_some() {
                self.signals.needs_segment_flush.notify_one();
            }
        }

        if any_durable {
            self.wake_flush_task_after_fsync();
        }
    }

    /// Wakes the segment flush task if it may be waiting for entries to become durable: either to
    /// retire the files of previous generations, or to free a file of this WAL.
    pub(super) fn wake_flush_task_after_fsync(&self) {
        let wants_every_fsync = !self.signals.flush_task_ignores_fsyncs.get();
        if wants_every_fsync || self.used_percent() >= FREE_FROM_PERCENT || self.is_starved() {
            self.signals.needs_segment_flush.notify_one();
        }
    }

    /// Notifies the observers of a durable batch's logs, and switches its relocated extents
    /// (records copied from an older WAL file) to their new location.
    #[inline]
    fn finish_durable(&self, batch: InFlightBatch) {
        for update in batch.log_updates {
            update.log.observe();
        }

        // Relocated records enter the cache only now, when their logs switch to the copies. They
        // all share the batch's memory.
        if let Some(first) = batch.relocated.first() {
            let extents = batch.relocated.iter().map(|relocated| CachedExtent {
                log: relocated.item.log.clone(),
                base: relocated.item.span.base,
            });
            self.tail_cache
                .borrow_mut()
                .insert(batch.lsn, &first.memory, extents.collect());
        }
        for relocated in batch.relocated {
            let location = WalPosition {
                file: Rc::clone(&batch.file),
                position: relocated.position,
            };
            relocated
                .item
                .log
                .relocated(&relocated.item.span, location, batch.lsn, relocated.mem);
            relocated.item.group.finish_one();
        }
    }

    /// Requests that this batch be made durable now, even if it is write-cached.
    pub(super) fn want_durable(self: &Wal, wal_seq: WalSeq) {
        // A batch that is not built yet gets its fsync together with its write.
        if wal_seq.0 > self.last_built_seq() {
            return self.write_queue.borrow_mut().make_urgent(wal_seq.0);
        }

        let is_new_request = {
            let mut progress = self.progress.borrow_mut();
            if progress.durable_seq >= wal_seq.0 {
                return;
            }
            let wanted_before = progress.sync_wanted_upto_id;
            progress
                .want_sync_of(wal_seq.0)
                .is_some_and(|id| id > wanted_before)
        };
        if is_new_request {
            self.expire_fsync_timer();
        }
    }

    /// Makes the fsync timer due at once. The callers are synchronous, so they leave it to the
    /// timer task to issue the fsync and await it.
    fn expire_fsync_timer(&self) {
        self.writes.fsync_due.set(Some(tailwater_shards::now()));
        self.signals.fsync_timer.notify_one();
    }

    /// Requests an immediate fsync of all built and queued batches.
    pub(super) fn request_fsync_of_all(&self) {
        let last = self.progress.borrow().last_id();
        self.progress.borrow_mut().sync_wanted_upto_id = last;
        self.expire_fsync_timer();
    }

    /// Runs the fsync timer task until shutdown. The task fsyncs all batches whenever `fsync_due`
    /// is reached, which serves both write-cached data and [`Self::expire_fsync_timer`].
    pub(super) async fn run_fsync_timer(self: Rc<Self>) {
        while !self.stopped.get() {
            let notified = self.signals.fsync_timer.notified();
            let Some(due) = self.writes.fsync_due.get() else {
                notified.await;
                continue;
            };
            if due > tailwater_shards::now() {
                futures_util::future::select(
                    std::pin::pin!(sleep_until(due)),
                    std::pin::pin!(notified),
                )
                .await;
                continue;
            }

            // The deadline has passed. Request an fsync of all built and queued batches, and issue
            // it for those that are already written.
            self.writes.fsync_due.set(None);
            let last = {
                let mut progress = self.progress.borrow_mut();
                let last = progress.last_id();
                progress.sync_wanted_upto_id = progress.sync_wanted_upto_id.max(last);
                last
            };

            // The request closes the open batch. `u64::MAX` stands for all queued
            // batches, and the fsync for `last` includes all earlier written ones.
            self.submit_held();
            self.write_queue.borrow_mut().make_urgent(u64::MAX);
            self.sync_if_wanted(last..=last).await;
        }
    }
}
