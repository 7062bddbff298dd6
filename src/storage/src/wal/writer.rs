//! Performs the writes and fsyncs of a shard's write-ahead log (WAL). When one completes, this
//! module tells the logs and the callers that wait for it.
//!
//! - A *WAL batch* is the data of one write to the WAL.
//! - The *staging buffer* is a memory-mapped file that holds copies of unwritten WAL batches, so
//!   that they survive a process crash.
//! - A *write-cached* append (`write.caching`) is acknowledged before its fsync.
//! - A *relocated extent* is a run of a log's records that was copied from an older WAL file.
//!
//! The task that builds the batches [sends](Wal::send) each one here. A batch is *held* until one
//! of the `wal_in_flight_max` writer tasks is free. Every completed write or fsync is reported to
//! [`super::progress`], and `apply_advance` passes the result on to the logs and the waiters.
//!
//! With a staging buffer, batches are also built and staged while all writes are in flight, and
//! they *linger* while no caller needs them on disk. Such batches are later coalesced into one
//! write.
//!
//! A batch for which no caller needs durability is written without an fsync, until its deadline or
//! until another fsync covers it. A failed write or fsync terminates the process: the kernel may
//! have dropped the dirty pages, so a retry is not safe.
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

use super::listener::WalPosition;
use super::progress::{Advance, InFlightBatch, PendingSync};
use super::ring::{FREE_FROM_PERCENT, Placement};
use super::{Wal, WalSeq};

/// Linger time of a WAL batch that is already in the staging buffer and that no caller needs on
/// disk yet. The wait lets later batches share its disk write, which costs as much CPU time as
/// several requests.
const LINGER: Duration = Duration::from_millis(5);

/// Maximum number of lingering batches, because each takes whole blocks of the WAL.
const LINGERING_MAX: usize = 32;

/// Time without other appends after which a shard counts as serving only write-cached topics.
const WRITE_CACHED_ONLY_AFTER: Duration = Duration::from_secs(1);

/// WAL batches that are built but not yet written and fsynced.
pub(super) struct InFlightWrites {
    /// Batches waiting for a write slot, in order. Bounded by the limit on unwritten bytes.
    pub(super) held: RefCell<VecDeque<InFlightWrite>>,
    /// Writes that are ready for a writer task.
    ready: RefCell<VecDeque<InFlightWrite>>,
    /// The number of write slots in use.
    pub(super) in_flight: Cell<usize>,
    /// When the last batch was built.
    pub(super) last_built: Cell<Instant>,
    /// Buffers that are reused for new batches.
    pub(super) spares: RefCell<BufferPool>,
    /// Whether the linger timer is running.
    lingers: Cell<bool>,
    /// Deadline for fsyncing the oldest write-cached data.
    pub(super) cached_due: Cell<Option<Instant>>,
    /// Whether an item that is not write-cached was queued after `uncached_seen`. A flag spares
    /// appends a clock read.
    pub(super) has_new_uncached: Cell<bool>,
    /// When `has_new_uncached` was last found set.
    uncached_seen: Cell<Option<Instant>>,
}

impl InFlightWrites {
    pub(super) fn new() -> Self {
        Self {
            held: RefCell::default(),
            ready: RefCell::default(),
            in_flight: Cell::new(0),
            last_built: Cell::new(now()),
            spares: RefCell::default(),
            lingers: Cell::new(false),
            cached_due: Cell::new(None),
            has_new_uncached: Cell::new(false),
            uncached_seen: Cell::new(None),
        }
    }
}

/// One disk write: a WAL batch, or several consecutive ones.
pub(super) struct InFlightWrite {
    /// The IDs of the batches.
    pub(super) ids: RangeInclusive<u64>,
    pub(super) placement: Placement,
    pub(super) buf: SharedBuf,
    /// Whether to write and fsync in a single operation.
    pub(super) with_fsync: bool,
    /// When the first batch was built.
    pub(super) built: Instant,
}

impl InFlightWrite {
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
            built: first.built,
        })
    }
}

impl Wal {
    /// Submits a batch for writing. It is held while all write slots are busy or while it lingers.
    pub(super) fn send(self: &Rc<Self>, outgoing: InFlightWrite) {
        if self.ring.borrow().needs_preallocation() {
            self.signals.preallocate.notify_one();
        }
        self.writes.held.borrow_mut().push_back(outgoing);
        self.submit_held();
    }

    /// Hands held batches to the writer tasks. The rest are submitted when a write completes or
    /// their linger time ends.
    fn submit_held(self: &Rc<Self>) {
        while self.writes.in_flight.get() < self.limits.wal_in_flight_max
            && let Some(next) = self.next_due()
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
                next = self.next_due();
                self.signals.work.notify_one();
            }
            self.writes.in_flight.set(self.writes.in_flight.get() - 1);
        }
    }

    /// Returns the next write, unless the held batches are lingering.
    fn next_due(self: &Rc<Self>) -> Option<InFlightWrite> {
        let Some(until) = self.lingers_until() else {
            return self.next_held();
        };
        if !self.writes.lingers.replace(true) {
            spawn("wal-linger", Rc::clone(self).linger(until)).detach();
        }
        None
    }

    /// Returns the time until which the held batches may linger: they must be staged, small, and
    /// not needed on disk by any caller.
    fn lingers_until(&self) -> Option<Instant> {
        let held = self.writes.held.borrow();
        let first = held.front()?;
        let progress = self.progress.borrow();
        let is_small = held.len() <= LINGERING_MAX
            && progress.unwritten_bytes() < self.limits.wal_batch_bytes_max as u64;
        let until = first.built + LINGER;
        if is_small && progress.is_only_staged_from(*first.ids.start()) && now() < until {
            Some(until)
        } else {
            None
        }
    }

    /// Runs the linger timer, which submits the held batches at `until`.
    async fn linger(self: Rc<Self>, until: Instant) {
        sleep_until(until).await;
        self.writes.lingers.set(false);
        self.submit_held();
    }

    /// Dequeues the oldest held batches, as many as fit in one write.
    fn next_held(&self) -> Option<InFlightWrite> {
        let mut held = self.writes.held.borrow_mut();

        // A single batch needs no copy.
        if held.len() < 2 {
            return held.pop_front();
        }

        // Take batches for as long as they are adjacent in one file and within the size limit. The
        // first is always taken.
        let mut bytes = 0;
        let mut parts: Vec<InFlightWrite> = Vec::new();
        while let Some(next) = held.front() {
            bytes += next.buf.len();
            let joins = |last: &InFlightWrite| {
                last.is_followed_by(next) && bytes <= self.limits.wal_batch_bytes_max
            };
            if !parts.last().is_none_or(joins) {
                break;
            }
            parts.extend(held.pop_front());
        }
        InFlightWrite::coalesce(parts)
    }

    /// Performs one write, and the fsync that its batches need, if any.
    async fn write(&self, outgoing: InFlightWrite) {
        let InFlightWrite {
            ids,
            placement,
            buf,
            with_fsync,
            ..
        } = outgoing;

        let file = placement.file.handle();
        let record_write_time = |at| {
            for id in ids.clone() {
                self.times.written(id, at);
            }
        };
        let written = if mutant::mutate(Mutant::AckBeforeSync, with_fsync, |_| false) {
            file.write_durable_with_callback(
                IoClass::Wal,
                placement.position,
                &buf,
                record_write_time,
            )
            .await
        } else {
            file.write(IoClass::Wal, placement.position, &buf).await
        };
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

        let advance = self.progress.borrow_mut().written(ids.clone(), with_fsync);
        self.apply_advance(advance);
        if !with_fsync {
            self.sync_if_wanted(ids).await;
        }
    }

    /// Returns whether the shard is appending, but only write-cached records that are acknowledged
    /// from the staging buffer. None of its acknowledgements then waits for the disk.
    pub(crate) fn is_write_cached_only(&self) -> bool {
        let writes = &self.writes;
        if writes.has_new_uncached.take() {
            writes.uncached_seen.set(Some(now()));
        }
        let is_old = |seen: Instant| now() - seen >= WRITE_CACHED_ONLY_AFTER;
        self.is_staged()
            && writes.cached_due.get().is_some()
            && writes.uncached_seen.get().is_none_or(is_old)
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
        let is_built = self.chain.get().last_completes >= wal_seq.0;
        if is_built && self.progress.borrow().written_seq < wal_seq.0 {
            self.stage();
        }
    }

    /// Copies the built batches to the staging buffer as far as they fit, and reports them as
    /// written.
    fn stage(&self) {
        let Some(staging) = &self.staging else { return };
        let put = |unwritten_lsn, lsn, wal_batch: &[u8]| staging.put(unwritten_lsn, lsn, wal_batch);
        let advance = self.progress.borrow_mut().stage(put);
        self.apply_advance(advance);
    }

    /// Fsyncs these batches, along with everything else written to their files. Does nothing unless
    /// one of the batches has been requested to be durable and is not covered by an in-flight fsync
    /// issued after its write.
    async fn sync_if_wanted(&self, ids: RangeInclusive<u64>) {
        let sync = {
            let mut progress = self.progress.borrow_mut();
            let last_wanted = progress.sync_wanted.min(*ids.end());
            if last_wanted < *ids.start() {
                None
            } else {
                progress.begin_sync(last_wanted, poll_began())
            }
        };

        let Some(PendingSync { ids, files }) = sync else {
            return;
        };
        for file in files {
            if let Err(error) = file.handle().sync(IoClass::Wal).await {
                fatal(&format!("cannot sync {}: {error}", file.path.display()));
            }
        }

        count(Counter::WalFsyncs);
        let advance = self.progress.borrow_mut().end_sync(&ids);
        self.apply_advance(advance);
        self.signals.work.notify_one();
    }

    /// Applies progress in order: first all log offsets advance, then observers are notified, then
    /// waiters are woken.
    fn apply_advance(&self, advance: Advance) {
        for update in &advance.written {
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

        // Observers may append and read, so they run only once all offsets have advanced.
        let any_written = !advance.written.is_empty();
        let any_durable = !advance.durable.is_empty();
        for update in &advance.written {
            update.log.observe();
        }
        for batch in advance.durable {
            self.finish_durable(batch);
        }
        for waker in advance.wakers {
            waker.wake();
        }

        // Shrink the tail cache after writes too: write-cached batches may not become durable for a
        // long time.
        if any_written || any_durable {
            let unwritten_lsn = self.progress.borrow().unwritten_lsn();
            self.tail_cache.borrow_mut().shrink(unwritten_lsn);
        }

        // The segment flush task may have been waiting for these batches to become durable.
        if any_durable
            && (!self.signals.flush_task_idle.get() || self.used_percent() >= FREE_FROM_PERCENT)
        {
            self.signals.needs_segment_flush.notify_one();
        }
    }

    /// Notifies the observers of a durable batch's logs, and switches its relocated extents to
    /// their new location.
    #[inline]
    fn finish_durable(&self, batch: InFlightBatch) {
        for update in batch.log_updates {
            update.log.observe();
        }

        // Relocated records enter the cache only now, when their logs switch to the copies. They
        // all share the batch's memory.
        if let Some(first) = batch.relocated.first() {
            let extents = batch
                .relocated
                .iter()
                .map(|relocated| (relocated.item.log.clone(), relocated.item.span.base));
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
        if wal_seq.0 > self.chain.get().last_completes {
            return self.write_queue.borrow_mut().make_urgent(wal_seq.0);
        }

        let is_new_request = {
            let mut progress = self.progress.borrow_mut();
            if progress.durable_seq >= wal_seq.0 {
                return;
            }
            let wanted_before = progress.sync_wanted;
            progress
                .want_sync_of(wal_seq.0)
                .is_some_and(|id| id > wanted_before)
        };
        if is_new_request {
            self.wake_fsync_timer();
        }
    }

    /// Makes the timer task issue the requested fsync, since that task holds no borrow and can
    /// await.
    fn wake_fsync_timer(&self) {
        self.writes.cached_due.set(Some(tailwater_shards::now()));
        self.signals.cached.notify_one();
    }

    /// Requests an immediate fsync of all built and queued batches.
    pub(super) fn sync_everything(&self) {
        let last = self.progress.borrow().last_id();
        self.progress.borrow_mut().sync_wanted = last;
        self.wake_fsync_timer();
    }

    /// Fsyncs write-cached batches when the earliest deadline is reached.
    pub(super) async fn sync_cached(self: Rc<Self>) {
        while !self.stopped.get() {
            let notified = self.signals.cached.notified();
            let Some(due) = self.writes.cached_due.get() else {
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
            self.writes.cached_due.set(None);
            let last = {
                let mut progress = self.progress.borrow_mut();
                let last = progress.last_id();
                progress.sync_wanted = progress.sync_wanted.max(last);
                last
            };
            self.submit_held();
            self.write_queue.borrow_mut().make_urgent(u64::MAX);
            self.sync_if_wanted(last..=last).await;
        }
    }
}
