//! The flusher task, which turns queued appends into a *WAL batch*, one write to the shard's
//! write-ahead log (WAL), as soon as a write can be issued (group commit).
//!
//! The task is a loop around `next_step`, which decides synchronously whether to wait or to build a
//! batch. Building takes the items from the write queue, allocates space in the *ring* of WAL
//! files, encodes the batch, and tells each log where its *extent* (its run of record batches) is.
//! [`super::writer`] then writes the batch. A batch holds either appends or *relocations*: copies
//! of extents from an old WAL file, made so that the file can be freed.
//!
//! At most `wal_in_flight_max` writes are in flight, and appends queued in the meantime form the
//! next batch. The flusher delays a batch only while the device is at its limit
//! ([`reserve_wal_write`]). Beyond the in-flight limit, it builds batches only for the *staging
//! buffer*, a memory-mapped file in which unwritten batches survive a process crash.
//!
//! Small write-cached appends get no batch of their own, but [join the open one](super::linger).
//!
//! An idle WAL ends with a *no-op batch*, which has no entries. Its header proves to recovery that
//! the last real batch was durable. The [end marker](super::end_marker) is a second such proof.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{
    Counter, Instant, count, now, reserve_wal_write, sleep_until, spawn, timeout,
};

use super::batch::{
    BatchChain, BatchLayout, EncodedBatch, build_append_batch, build_header_only_batch,
    build_relocation_batch,
};
use super::cache::{BatchMemory, CachedExtent, CachedExtents};
use super::contents::NO_RECORDS;
use super::end_marker::LogEndEntry;
use super::format::{BatchLink, EntryKind};
use super::listener::{WalExtent, WalPosition};
use super::progress::{InFlightBatch, LogUpdate, RelocatedExtent};
use super::ring::{Placement, Purpose};
use super::write_queue::{ExternalEntry, LogSpan, PendingEntry, Relocation};
use super::writer::DiskWrite;
use super::{ChainState, Wal, external};
use crate::config::blocks;

/// The number of built WAL batches that may wait for a free write slot before further ones are
/// delayed. Such *held* batches are acknowledged from the staging buffer. The delay lets each batch
/// collect more appends.
///
/// Measured with 64 clients: without the delay, each record took a whole WAL block until the WAL
/// ran out of files. With a value of zero, the clients had to wait for the disk.
const HELD_UNDELAYED_MAX: usize = 2;
/// The minimum time between two such batches, once [`HELD_UNDELAYED_MAX`] are waiting.
const HELD_BATCH_INTERVAL: Duration = Duration::from_micros(250);
/// The size from which a batch is not delayed, because its padding is small.
const UNDELAYED_BYTES_MIN: usize = 64 << 10;

/// The flusher's next action.
enum FlusherAction {
    Write(DiskWrite),
    /// Appends were added to the open batch, which needs no write yet.
    Extended,
    /// Wait for a notification.
    Wait,
    /// Wait for a notification or until this time.
    WaitUntil(Instant),
    /// Write a no-op batch if the WAL stays idle.
    NoopWhenIdle,
    Stop,
}

/// The state changes to apply when a WAL batch completes. See [`InFlightBatch`] for the fields.
struct BatchEffects {
    /// The append sequence number that is reached once this batch has completed.
    end_seq: u64,
    /// Whether the batch must be fsynced as soon as it is written.
    urgent: bool,
    /// Whether a caller only needs the batch to survive a process crash.
    wants_staging: bool,
    log_updates: SmallVec<LogUpdate, 1>,
    relocated: Vec<RelocatedExtent>,
    metadata_end: u64,
}

impl BatchEffects {
    /// Creates the effects of a batch that only needs to become durable.
    fn none(end_seq: u64) -> Self {
        Self {
            end_seq,
            urgent: true,
            wants_staging: false,
            log_updates: SmallVec::new(),
            relocated: Vec::new(),
            metadata_end: 0,
        }
    }
}

impl Wal {
    pub(super) fn spawn_tasks(self: &Rc<Self>) {
        spawn("wal-flusher", Rc::clone(self).flush()).detach();
        spawn(
            "wal-wake-waiters",
            Rc::clone(self).wake_waiters_periodically(),
        )
        .detach();
        spawn("wal-fsync-timer", Rc::clone(self).run_fsync_timer()).detach();
        spawn("wal-end-marker", Rc::clone(self).write_end_markers()).detach();
        for _ in 0..self.limits.wal_in_flight_max {
            spawn("wal-writer", Rc::clone(self).run_writer()).detach();
        }
    }

    /// Runs the flusher until shutdown.
    async fn flush(self: Rc<Self>) {
        // The deadline is kept across iterations, so that notifications which lead to no batch do
        // not postpone the no-op batch.
        let mut noop_due: Option<Instant> = None;
        loop {
            let notified = self.signals.flusher_work.notified();
            match self.next_step() {
                FlusherAction::Write(outgoing) => {
                    noop_due = None;
                    self.stage_if_wanted();
                    self.send(outgoing);
                    self.notify_replicas();
                }
                FlusherAction::Extended => noop_due = None,
                FlusherAction::Wait => notified.await,
                FlusherAction::WaitUntil(next) => {
                    let _is_due = timeout(next - now(), notified).await;
                }
                FlusherAction::NoopWhenIdle => {
                    let due = *noop_due.get_or_insert_with(|| now() + self.limits.idle_noop);
                    if timeout(due - now(), notified).await.is_err() {
                        // The WAL has stayed idle.
                        noop_due = None;
                        self.end_marker.request_durable_write();
                        if let Some(outgoing) = self.build_noop_batch() {
                            self.send(outgoing);
                        }
                    }
                }
                FlusherAction::Stop => break,
            }
        }

        // Everything is durable. Write the final end marker, and wake all tasks so that they exit.
        self.persist_end_marker(true).await;
        self.stopped.set(true);
        self.signals.waiting.notify_one();
        self.signals.write_ready.notify_all();
        self.end_marker.writer_work.notify_one();
        self.signals.ended.notify_all();
        self.signals.capacity_freed.notify_all();
    }

    /// Tells the replicas with records in the batch just built that followers can read them.
    fn notify_replicas(&self) {
        if !self.has_replicas.get() {
            return;
        }
        let replicas: SmallVec<_, 8> = {
            let progress = self.progress.borrow();
            let updates = progress.last_log_updates().iter();
            let extents = updates.filter(|update| update.end.is_some() && update.log.is_replica());
            extents.map(|update| Rc::clone(&update.log)).collect()
        };
        for log in &replicas {
            log.observe();
        }
    }

    /// Reserves the write of the next batch within the device's limits, and returns until when they
    /// delay it, if they do. A batch that only has to be staged is not delayed.
    fn reserve_next_write(&self) -> Option<Instant> {
        let bytes = self.write_queue.borrow().front()?.bytes;
        let until = reserve_wal_write(bytes)?;
        if self.should_stage_next() {
            None
        } else {
            Some(until)
        }
    }

    /// Writes the end marker periodically, and immediately when the WAL becomes idle.
    async fn write_end_markers(self: Rc<Self>) {
        while !self.stopped.get() {
            let notified = self.end_marker.writer_work.notified();
            let is_requested = self.end_marker.is_durable_write_requested.get();
            if !is_requested {
                let Some(changed_at) = self.end_marker.changed_at.get() else {
                    // Nothing has changed since the last write.
                    notified.await;
                    continue;
                };
                let due = changed_at + self.limits.end_marker_interval;
                if now() < due {
                    let notified = std::pin::pin!(notified);
                    let due = std::pin::pin!(sleep_until(due));
                    futures_util::future::select(due, notified).await;
                    continue;
                }
            }

            // A periodic write is not fsynced if the WAL's own fsyncs flush the device's cache,
            // which DSYNC writes do not.
            let durably = is_requested || self.ring.borrow().current().has_dsync();
            self.persist_end_marker(durably).await;
        }
    }

    /// Writes the end marker if it has changed, with an fsync if `durably` is set.
    async fn persist_end_marker(&self, durably: bool) {
        let covered = || self.replay_lsn()..self.confirmed_lsn();
        self.end_marker.persist(covered, durably).await;
    }

    /// Decides what the flusher does next, and builds the batch if that is a write.
    fn next_step(self: &Rc<Self>) -> FlusherAction {
        let is_empty = self.write_queue.borrow().is_empty();

        // Wait if the queue is empty but some batch is not durable yet, or if unwritten batches are
        // at their limit. In both cases, the completion of an in-flight write wakes the flusher.
        if (is_empty && !self.progress.borrow().is_all_durable()) || self.is_unwritten_at_limit() {
            return FlusherAction::Wait;
        }

        if self.append_to_open_batch() {
            return FlusherAction::Extended;
        }

        // With all write slots busy, build a batch only to stage it, and not too often.
        if self.writes.in_flight.get() >= self.limits.wal_in_flight_max {
            if !self.should_stage_next() {
                return FlusherAction::Wait;
            }
            let next_build_at = self.writes.last_built.get() + HELD_BATCH_INTERVAL;
            let is_delayed = self.writes.held.borrow().len() >= HELD_UNDELAYED_MAX
                && self.write_queue.borrow().bytes() < UNDELAYED_BYTES_MIN;
            if is_delayed && now() < next_build_at {
                return FlusherAction::WaitUntil(next_build_at);
            }
        }

        if is_empty {
            return self.step_when_idle();
        }
        if let Some(start) = self.reserve_next_write() {
            return FlusherAction::WaitUntil(start);
        }

        // The next batch follows the open one, and shares its write if possible.
        let was_open = self.close_open_batch();
        if let Some(outgoing) = self.build_next_batch() {
            return FlusherAction::Write(outgoing);
        }

        // The WAL has no space for the queued items yet.
        if was_open {
            self.submit_held();
        }
        FlusherAction::Wait
    }

    /// Returns the next action when the queue is empty and every batch is durable.
    fn step_when_idle(&self) -> FlusherAction {
        let needs_noop = self.needs_noop(&self.chain.get());
        if !self.stopping.get() {
            return if needs_noop {
                FlusherAction::NoopWhenIdle
            } else {
                FlusherAction::Wait
            };
        }

        // At shutdown, write the no-op batch without waiting for the idle time.
        if needs_noop && let Some(outgoing) = self.build_noop_batch() {
            return FlusherAction::Write(outgoing);
        }
        FlusherAction::Stop
    }

    /// Returns whether the unwritten batches queued behind a slow write have reached their memory
    /// limit.
    fn is_unwritten_at_limit(&self) -> bool {
        let unwritten = self.progress.borrow().unwritten_bytes();
        unwritten >= self.ahead_bytes_max() as u64
    }

    /// Returns whether to build the next batch although it cannot be written yet: it fits in the
    /// staging buffer, and a caller only needs it to survive a process crash.
    fn should_stage_next(&self) -> bool {
        let Some(staging) = &self.staging else {
            return false;
        };
        let write_queue = self.write_queue.borrow();
        let Some(next) = write_queue.front() else {
            return false;
        };

        let progress = self.progress.borrow();
        // `kept_waiters` are the callers that wait for a batch to survive a process crash.
        let is_staging_wanted = next.wants_staging || !progress.kept_waiters.is_empty();
        is_staging_wanted && staging.holds(progress.unwritten_bytes() + blocks(next.bytes) as u64)
    }

    /// Builds the next WAL batch, alternating between relocations and appends. If one kind does not
    /// fit in the ring, tries the other.
    fn build_next_batch(&self) -> Option<DiskWrite> {
        if self.placement_state.relocated_last.get() {
            self.next_append_batch()
                .or_else(|| self.next_relocation_batch())
        } else {
            self.next_relocation_batch()
                .or_else(|| self.next_append_batch())
        }
    }

    /// Builds a WAL batch from the oldest pending batch of the write queue. Returns `None`, and
    /// leaves the queue as it was, if that batch cannot be placed yet.
    fn next_append_batch(&self) -> Option<DiskWrite> {
        let pending = self.write_queue.borrow_mut().pop()?;
        let mut plan = BatchLayout::from_entries(&pending.items);

        // Find space in the ring. Zero-filling and the first fsync of a file end by themselves, but
        // a full ring needs the other tasks to prepare or free a file.
        let awaits_zero_fill = self.ring.borrow().awaits_zero_fill(plan.length as u64);
        if awaits_zero_fill || self.must_wait_to_roll(&plan) {
            self.write_queue.borrow_mut().put_back(pending);
            return None;
        }
        let purpose = self.purpose_of(pending.seq);
        let Some(placement) = self.ring.borrow_mut().allocate(plan.length as u64, purpose) else {
            self.write_queue.borrow_mut().put_back(pending);

            // The WAL is now *starved*: appends wait until a file is prepared or freed.
            if !self.placement_state.starved.replace(true) {
                count(Counter::BackpressureWalFile);
            }
            if self.ring.borrow().is_full() {
                self.placement_state.was_full.set(true);
            }
            self.signals.starving.notify_all();
            self.signals.preallocate.notify_one();
            self.signals.needs_segment_flush.notify_one();
            return None;
        };
        self.placement_state.starved.set(false);
        self.placement_state.relocated_last.set(false);

        let built = build_append_batch(
            &mut plan,
            &pending.items,
            self.chain_at(&placement),
            &mut self.writes.spares.borrow_mut(),
        );

        // The file may not be freed until a checkpoint covers its cluster metadata entries.
        let mut metadata_end = 0;
        for item in &pending.items {
            if let PendingEntry::Metadata { number, .. } = item {
                metadata_end = number + 1;
                placement.file.metadata_end.set(metadata_end);
            }
        }

        let memory = self.tail_cache.borrow_mut().memory_of(&plan, &built);
        let log_updates = self.place_extents(&plan, &pending.items, &placement, &memory);

        self.write_queue.borrow_mut().recycle(pending.items);
        self.signals.capacity_freed.notify_all();

        let effects = BatchEffects {
            end_seq: pending.seq,
            urgent: pending.urgent,
            wants_staging: pending.wants_staging,
            log_updates,
            relocated: Vec::new(),
            metadata_end,
        };
        Some(self.register_in_flight(effects, placement, plan.length, built))
    }

    /// Returns whether the batch would start a new WAL file while nothing in the current file is
    /// durable. The batch must then wait, and this requests the fsync that ends the wait.
    ///
    /// Recovery stops its search at files without any valid batch. Without the wait, a crash could
    /// leave the current file in that state, and recovery would miss the batches after it.
    fn must_wait_to_roll(&self, plan: &BatchLayout) -> bool {
        let ring = self.ring.borrow();
        if ring.fits_current(plan.length as u64)
            || self
                .progress
                .borrow()
                .durable_prefix_reaches(ring.current())
        {
            return false;
        }
        drop(ring);

        // Write-cached batches in flight may have no fsync coming.
        if self.progress.borrow().has_deferred_fsync() {
            self.request_fsync_of_all();
        }
        true
    }

    /// Returns the purpose of the append batch `seq`, which determines the reserved WAL space that
    /// it may use. A batch that a checkpoint waits for helps to free a file. On a full disk, a
    /// batch up to the last deletion may use the space for deletions.
    fn purpose_of(&self, seq: u64) -> Purpose {
        if seq <= self.placement_state.drain_upto.get() {
            Purpose::Freeing
        } else if seq <= self.placement_state.full_disk_exempt_upto.get()
            && self.ring.borrow().is_growth_stopped()
        {
            Purpose::Deletions
        } else {
            Purpose::Appends
        }
    }

    /// Builds a WAL batch from queued relocations. Returns `None` if there are none, or if they
    /// cannot be placed yet.
    fn next_relocation_batch(&self) -> Option<DiskWrite> {
        if !self.write_queue.borrow().has_relocations() {
            return None;
        }

        let items = self
            .write_queue
            .borrow_mut()
            .pop_relocations(self.limits.wal_batch_bytes_max);
        let mut plan = BatchLayout::from_relocations(&items);
        let placement = if self.must_wait_to_roll(&plan) {
            None
        } else {
            let mut ring = self.ring.borrow_mut();
            ring.allocate(plan.length as u64, Purpose::Freeing)
        };
        let Some(placement) = placement else {
            self.write_queue.borrow_mut().put_back_relocations(items);
            return None;
        };
        self.placement_state.relocated_last.set(true);

        // Encode the batch. The logs switch to the copies only once the batch is durable.
        let built = build_relocation_batch(&mut plan, &items, self.chain_at(&placement));
        let memory = self.tail_cache.borrow_mut().memory_of(&plan, &built);
        let to_extent = |(item, entry): (Relocation, &super::batch::PlannedEntry)| {
            let tp = item.log.topic_partition();
            placement.file.record_entry_of(tp, item.span.base);
            RelocatedExtent {
                item,
                position: placement.position + u64::from(entry.header.body_offset),
                mem: memory.slice(&entry.header),
                memory: memory.clone(),
            }
        };
        let relocated = items
            .into_iter()
            .zip(&plan.entries)
            .map(to_extent)
            .collect();

        // A relocation batch has no appends, so it reaches no new sequence number.
        let effects = BatchEffects {
            relocated,
            ..BatchEffects::none(self.last_built_seq())
        };
        Some(self.register_in_flight(effects, placement, plan.length, built))
    }

    /// Returns whether an idle WAL needs a no-op batch. It does if no header records yet that the
    /// last real batch is durable, how far the real batches are confirmed, or that the latest
    /// checkpoint is durable. It also needs one to leave a closed file.
    fn needs_noop(&self, chain: &ChainState) -> bool {
        chain.last_end_lsn > chain.recorded_durable_lsn
            || chain.last_end_lsn.min(self.confirmed_lsn()) > chain.recorded_confirmed_lsn
            || chain.recorded_checkpoint < self.checkpoint.get()
            || self.ring.borrow().is_current_closed()
    }

    /// Builds an empty batch whose `durable_lsn` proves that the previous batch was durable.
    fn build_noop_batch(&self) -> Option<DiskWrite> {
        let chain = self.chain.get();
        let idle = self.write_queue.borrow().is_empty() && self.progress.borrow().is_all_durable();
        if !idle || self.writes.in_flight.get() > 0 || !self.needs_noop(&chain) {
            return None;
        }

        let mut plan = BatchLayout::from_headers(Vec::new());
        let placement = self
            .ring
            .borrow_mut()
            .allocate(plan.length as u64, Purpose::Appends)?;
        let built = build_header_only_batch(&mut plan, self.chain_at(&placement));
        count(Counter::WalEmptyBatches);

        let last_end_lsn = chain.last_end_lsn;
        let effects = BatchEffects::none(chain.last_built_seq);
        let outgoing = self.register_in_flight(effects, placement, plan.length, built);
        // A no-op batch holds no acknowledged data, so it needs no further no-op batch to prove
        // that it was durable.
        self.chain.set(ChainState {
            last_end_lsn,
            ..self.chain.get()
        });
        Some(outgoing)
    }

    /// Returns the header fields that link a batch at `placement` to the stream. The first batch
    /// links to itself.
    pub(super) fn chain_at(&self, placement: &Placement) -> BatchChain {
        let previous = self.chain.get().before.unwrap_or(BatchLink {
            lsn: placement.lsn,
            crc: 0,
        });
        BatchChain {
            generation: self.generation,
            shard: self.shard,
            lsn: placement.lsn,
            prev_lsn: previous.lsn,
            prev_crc: previous.crc,
            durable_lsn: self.durable_lsn(),
            confirmed_lsn: self.confirmed_lsn(),
            checkpoint: self.checkpoint.get(),
        }
    }

    /// Tells each log where its newly appended records are in the WAL, and adds their memory to the
    /// tail cache. Returns the changes that take effect when the batch completes.
    pub(super) fn place_extents(
        &self,
        plan: &BatchLayout,
        items: &[PendingEntry],
        placement: &Placement,
        memory: &BatchMemory,
    ) -> SmallVec<LogUpdate, 1> {
        let mut log_updates = SmallVec::with_capacity(plan.entries.len());
        let mut cached = CachedExtents::with_capacity(plan.entries.len());
        let mut externals = items.iter().filter_map(PendingEntry::external);

        for entry in &plan.entries {
            let Some(log) = &entry.log else { continue };
            let header = &entry.header;

            // A mark, such as a new log start offset, has no records to place.
            if !header.kind.is_extent() {
                placement.file.record_entry_of(header.tp, NO_RECORDS);
                log_updates.push(LogUpdate {
                    log: log.clone(),
                    end: None,
                    log_start: (header.kind == EntryKind::LogStart).then_some(header.base),
                    bytes: 0,
                    is_unconfirmed: false,
                });
                continue;
            }

            placement.file.record_entry_of(header.tp, header.base);
            let mut extent = WalExtent {
                span: LogSpan::of(header),
                len: header.body_len,
                location: WalPosition {
                    file: Rc::clone(&placement.file),
                    position: placement.position + u64::from(header.body_offset),
                },
                external_body_len: None,
                lsn: placement.lsn,
                mem: Some(memory.slice(header)),
                in_segment: false,
            };
            if header.kind.is_external() {
                let external = externals.next().expect("entries are in the items' order");
                self.place_external(&mut extent, external);
            } else {
                cached.push(CachedExtent {
                    log: log.clone(),
                    base: header.base,
                });
            }
            log_updates.push(LogUpdate {
                log: log.clone(),
                end: Some(header.end),
                log_start: None,
                bytes: extent.wal_bytes(),
                is_unconfirmed: header.kind == EntryKind::Unconfirmed,
            });
            log.placed(extent);
        }

        self.tail_cache
            .borrow_mut()
            .insert(placement.lsn, memory, cached);
        log_updates
    }

    /// Makes `extent` refer to an external entry's records, and adds them to the tail cache. Those
    /// records are written directly to their segment; the entry's body only describes them.
    fn place_external(&self, extent: &mut WalExtent, entry: &ExternalEntry) {
        if !entry.segment_sync.is_done() {
            let log_end = LogEndEntry {
                tp: entry.log.topic_partition(),
                timeline: entry.span.timeline,
                end: entry.span.end,
                log_start: 0,
                lsn: extent.lsn,
            };
            let mut unconfirmed = self.unconfirmed.borrow_mut();
            unconfirmed.push(log_end, entry.segment_sync.clone());
        }

        extent.external_body_len = Some(external::body_len(entry.body.len()));
        extent.len = u32::try_from(entry.records.len()).expect("size is far below 4 GiB");
        extent.mem = Some(entry.records.clone());
        let cached = CachedExtents::from([CachedExtent {
            log: entry.log.clone(),
            base: entry.span.base,
        }]);
        let mut tail_cache = self.tail_cache.borrow_mut();
        tail_cache.insert(extent.lsn, &BatchMemory::of_external(entry), cached);
    }

    /// Registers a built batch as in flight, makes it the end of the chain, and returns its write.
    fn register_in_flight(
        &self,
        effects: BatchEffects,
        placement: Placement,
        length: usize,
        built: EncodedBatch,
    ) -> DiskWrite {
        let BatchEffects {
            end_seq,
            urgent,
            wants_staging,
            log_updates,
            relocated,
            metadata_end,
        } = effects;

        let recorded_confirmed_lsn = self.confirmed_lsn();
        let mut progress = self.progress.borrow_mut();
        let end_lsn = placement.lsn + length as u64;
        self.chain.set(ChainState {
            before: Some(BatchLink {
                lsn: placement.lsn,
                crc: built.header_crc,
            }),
            last_end_lsn: end_lsn,
            recorded_durable_lsn: progress.durable_lsn,
            recorded_confirmed_lsn,
            recorded_checkpoint: self.checkpoint.get(),
            last_built_seq: end_seq,
        });

        // Combine the write and the fsync of an urgent batch in one operation, with two exceptions.
        // A caller that waits for the write alone (`kept_waiters`) would have to wait for the fsync
        // too. And an earlier batch may have no fsync coming, which a DSYNC write would not
        // provide.
        let ignores_earlier =
            mutant::is_injected(Mutant::DsyncCoversEarlierWrites) && placement.file.has_dsync();
        let with_fsync = urgent
            && progress.kept_waiters.is_empty()
            && (!progress.has_deferred_fsync() || ignores_earlier);

        let id = progress.allocate_id();
        let built_at = now();
        self.writes.last_built.set(built_at);
        self.times.built(id, end_seq, built_at);
        if urgent {
            progress.sync_wanted_upto_id = id;
        }

        let batch = InFlightBatch {
            id,
            end_seq,
            lsn: placement.lsn,
            end_lsn,
            file: Rc::clone(&placement.file),
            log_updates,
            relocated,
            metadata_end,
            unwritten: Some(built.buf.clone()),
            wants_staging,
            staged: false,
            written: false,
            covered: false,
            durable: false,
            io_began: Some(built_at),
        };
        if mutant::is_injected(Mutant::EndMarkerAhead) {
            self.end_marker.note(&batch);
        }
        progress.push(batch);

        DiskWrite {
            ids: id..=id,
            placement,
            buf: built.buf,
            with_fsync,
        }
    }
}
