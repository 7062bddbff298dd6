//! Adds small write-cached appends to the [open batch](super::open_batch), and closes that batch.
//!
//! The flusher task offers every queued batch to [`Wal::append_to_open_batch`] before it builds a
//! WAL batch of its own. The open batch *lingers*: it is not written while no caller needs it on
//! disk. It is always the last batch of the WAL, so it grows by taking the next blocks of the file.

use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::{Instant, now, poll_began, sleep_until, spawn};

use super::batch::BatchLayout;
use super::format::{BatchLink, WAL_BATCH_HEADER_BYTES};
use super::open_batch::{OpenBatch, entries_bytes};
use super::progress::InFlightBatch;
use super::ring::{Placement, Purpose};
use super::staging::Staging;
use super::write_queue::PendingBatch;
use super::writer::DiskWrite;
use super::{ChainState, Wal};
use crate::config::blocks;

/// The longest time that a batch stays open. It equals the default of `flush.ms`, whose fsync
/// closes the batch anyway.
const LINGER: Duration = Duration::from_millis(100);

/// The size limit of an open batch. Its padding is then below 3%, and a durable append that has to
/// wait for its write is delayed little.
const OPEN_BYTES_MAX: usize = 128 << 10;

impl Wal {
    /// Moves the next queued batch to the open batch, which it opens if necessary, and reports that
    /// its appends survive a process crash. Returns `false` if they need a batch of their own.
    pub(super) fn append_to_open_batch(self: &Rc<Self>) -> bool {
        let Some(staging) = &self.staging else {
            return false;
        };
        let bytes_max = OPEN_BYTES_MAX.min(self.limits.wal_batch_bytes_max);
        let Some(queued_bytes) = self.write_queue.borrow().next_cached_bytes() else {
            return false;
        };
        if queued_bytes > bytes_max / 2 {
            return false;
        }

        if self.open_bytes() + queued_bytes > bytes_max {
            self.close_open_batch();
            self.submit_held();
        }

        // Batches are staged in order, so the earlier ones must be staged or written first. That
        // runs the logs' observers, which may queue further items.
        if !self.progress.borrow().is_all_kept() {
            self.stage();
            let is_unchanged = self.write_queue.borrow().next_cached_bytes() == Some(queued_bytes);
            if !is_unchanged || !self.progress.borrow().is_all_kept() {
                return false;
            }
        }

        let pending = self.write_queue.borrow_mut().pop();
        let pending = pending.expect("a batch is queued");
        let plan = BatchLayout::from_entries(&pending.items);
        let Some(placement) = self.allocate_for_open_batch(staging, entries_bytes(&plan)) else {
            self.write_queue.borrow_mut().put_back(pending);
            return false;
        };

        self.extend_open_batch(staging, placement, plan, pending);
        true
    }

    /// Returns the size of the open batch without padding, or 0 if there is none.
    fn open_bytes(&self) -> usize {
        let open = self.writes.open.borrow();
        open.as_ref().map_or(0, |open| open.bytes().len())
    }

    /// Allocates the blocks, if any, that the open batch needs for `added_bytes` more. Returns
    /// `None` if the current WAL file or the staging buffer has no room for them.
    fn allocate_for_open_batch(&self, staging: &Staging, added_bytes: usize) -> Option<Placement> {
        let bytes_before = self.open_bytes();
        let bytes_after = bytes_before.max(WAL_BATCH_HEADER_BYTES) + added_bytes;
        let growth = (blocks(bytes_after) - blocks(bytes_before)) as u64;

        let mut ring = self.ring.borrow_mut();
        let end_lsn = ring.end_lsn();
        let unwritten_lsn = self.progress.borrow().unwritten_lsn().unwrap_or(end_lsn);
        if !ring.fits_current(growth) || !staging.holds(end_lsn + growth - unwritten_lsn) {
            return None;
        }
        ring.allocate(growth, Purpose::Appends)
    }

    /// Adds `pending`, whose layout is `plan`, to the open batch. If there is none, opens one at
    /// `placement`.
    fn extend_open_batch(
        self: &Rc<Self>,
        staging: &Staging,
        placement: Placement,
        mut plan: BatchLayout,
        pending: PendingBatch,
    ) {
        let staged_bytes = self.open_bytes();
        let mut slot = self.writes.open.borrow_mut();
        let open = slot.get_or_insert_with(|| self.open_batch(staging, placement));
        open.append(&mut plan, &pending.items);
        staging.put_open(open.placement.lsn, open.bytes(), staged_bytes);

        // The logs get provisional positions. Nothing reads from those, because the tail cache
        // keeps the records until they are written.
        let memory = self.tail_cache.borrow_mut().copy_of(&plan, open.bytes());
        let log_updates = self.place_extents(&plan, &pending.items, &open.placement, &memory);
        let end_lsn = open.placement.lsn + blocks(open.bytes().len()) as u64;
        self.times.built(open.id, pending.seq, now());
        drop(slot);

        self.chain.update(|chain| ChainState {
            last_end_lsn: end_lsn,
            last_built_seq: pending.seq,
            ..chain
        });
        self.placement_state.starved.set(false);
        self.write_queue.borrow_mut().recycle(pending.items);
        self.signals.capacity_freed.notify_all();

        let mut progress = self.progress.borrow_mut();
        let advance = progress.extend_open(pending.seq, end_lsn, log_updates);
        drop(progress);
        self.apply_advance(advance);
    }

    /// Begins a batch at `placement`, and registers it as in flight.
    fn open_batch(self: &Rc<Self>, staging: &Staging, placement: Placement) -> OpenBatch {
        let chain = self.chain_at(&placement);
        self.chain.update(|state| ChainState {
            recorded_durable_lsn: chain.durable_lsn,
            recorded_confirmed_lsn: chain.confirmed_lsn,
            recorded_checkpoint: chain.checkpoint,
            ..state
        });

        let mut progress = self.progress.borrow_mut();
        let id = progress.allocate_id();
        progress.push(InFlightBatch::open(id, &placement));

        let opened_at = poll_began();
        self.start_linger_timer(opened_at + LINGER);
        let mask = staging.entry_mask(placement.lsn);
        OpenBatch::new(id, placement, chain, mask, opened_at)
    }

    /// Closes the open batch if an fsync has been requested for it or its linger time has ended.
    pub(super) fn close_open_batch_if_due(self: &Rc<Self>) {
        let is_due = match &*self.writes.open.borrow() {
            None => false,
            Some(open) if open.id <= self.progress.borrow().sync_wanted_upto_id => true,
            Some(open) if now() >= open.opened_at + LINGER => true,
            Some(open) => {
                self.start_linger_timer(open.opened_at + LINGER);
                false
            }
        };
        if is_due {
            self.close_open_batch();
        }
    }

    /// Closes the open batch, if there is one, and holds it for a writer task. Returns whether
    /// there was one.
    pub(super) fn close_open_batch(&self) -> bool {
        let Some(open) = self.writes.open.take() else {
            return false;
        };

        let built = open.close(|log, entry| {
            let position = open.placement.position + u64::from(entry.body_offset);
            log.repositioned(entry.base, position);
        });
        let link = BatchLink {
            lsn: open.placement.lsn,
            crc: built.header_crc,
        };
        self.chain.update(|chain| ChainState {
            before: Some(link),
            ..chain
        });

        let closed_at = now();
        self.progress.borrow_mut().close_open(closed_at);
        self.hold(DiskWrite {
            ids: open.id..=open.id,
            placement: open.placement,
            buf: built.buf,
            with_fsync: false,
        });
        true
    }

    /// Has the open batch checked at `until`. A timer that is already running ends earlier, and the
    /// check then starts the next one.
    fn start_linger_timer(self: &Rc<Self>, until: Instant) {
        if self.writes.has_linger_timer.replace(true) {
            return;
        }

        let wal = Rc::clone(self);
        let timer = async move {
            sleep_until(until).await;
            wal.writes.has_linger_timer.set(false);
            wal.submit_held();
        };
        spawn("wal-linger", timer).detach();
    }
}
