//! Writes and fsyncs WAL batches, and applies their completions.
//!
//! With a staging ring, batches are also built and staged while `commits_in_flight_max` writes are in flight, and they
//! linger while no caller needs them on disk. Such batches are held here and later coalesced into one write.
//!
//! A batch for which no caller needs durability is written without an fsync, until its deadline or until another fsync
//! covers it. A failed write or fsync terminates the process: the kernel may have dropped the dirty pages, so a retry
//! is not safe.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::planted::{self, Planted};
use tailwater_shards::{
    Counter, DmaBuf, Instant, IoClass, SharedBuf, Spares, count, fatal, now, poll_began,
    sleep_until, spawn,
};

use super::progress::Advance;
use super::ring::{FREE_FROM_PERCENT, Placement};
use super::spacing::Spacing;
use super::tenant::WalPosition;
use super::{Ticket, Wal};

/// Time that a staged batch that no caller needs on disk waits, so that later batches can share its write.
const LINGER: Duration = Duration::from_millis(1);

/// Maximum number of lingering batches, because each takes whole blocks of the WAL.
const LINGERING_MAX: usize = 32;

/// WAL batches that are built but not yet written and fsynced.
pub(super) struct Outbox {
    /// Batches waiting for a write slot, in order. Bounded by the limit on unwritten bytes.
    pub(super) held: RefCell<VecDeque<Outgoing>>,
    /// Writes that are ready for a writer task.
    leaving: RefCell<VecDeque<Outgoing>>,
    pub(super) in_flight: Cell<usize>,
    pub(super) spacing: Spacing,
    pub(super) spares: RefCell<Spares>,
    /// Whether the linger timer is running.
    lingers: Cell<bool>,
    /// Deadline for fsyncing the oldest write-cached data.
    pub(super) cached_due: Cell<Option<Instant>>,
}

impl Outbox {
    pub(super) fn new() -> Self {
        Self {
            held: RefCell::default(),
            leaving: RefCell::default(),
            in_flight: Cell::new(0),
            spacing: Spacing::new(),
            spares: RefCell::default(),
            lingers: Cell::new(false),
            cached_due: Cell::new(None),
        }
    }
}

/// One disk write: a WAL batch, or several consecutive ones.
pub(super) struct Outgoing {
    pub(super) ids: RangeInclusive<u64>,
    pub(super) placement: Placement,
    pub(super) buf: SharedBuf,
    /// Whether to write and fsync in a single operation.
    pub(super) at_once: bool,
    pub(super) built: Instant,
}

impl Outgoing {
    fn end_position(&self) -> u64 {
        self.placement.position + self.buf.len() as u64
    }

    fn is_followed_by(&self, next: &Self) -> bool {
        Rc::ptr_eq(&self.placement.file, &next.placement.file)
            && self.end_position() == next.placement.position
    }

    /// Coalesces consecutive writes into one, at the cost of a copy.
    fn together(mut parts: Vec<Self>) -> Option<Self> {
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
            at_once: false,
            built: first.built,
        })
    }
}

impl Wal {
    /// Submits a batch for writing. It is held while all write slots are busy or while it lingers.
    pub(super) fn send(self: &Rc<Self>, outgoing: Outgoing) {
        if self.ring.borrow().wants_keeper() {
            self.bells.keep.notify_one();
        }
        self.outbox.held.borrow_mut().push_back(outgoing);
        self.carry_out_held();
    }

    /// Hands held batches to the writer tasks. The rest are submitted when a write completes or their linger time ends.
    fn carry_out_held(self: &Rc<Self>) {
        while self.outbox.in_flight.get() < self.limits.commits_in_flight_max
            && let Some(next) = self.next_due()
        {
            self.outbox.in_flight.set(self.outbox.in_flight.get() + 1);
            self.outbox.leaving.borrow_mut().push_back(next);
            self.bells.leave.notify_one();
        }
    }

    /// Runs a writer task until shutdown. There is one such task per allowed in-flight write.
    pub(super) async fn carry_out(self: Rc<Self>) {
        loop {
            let rung = self.bells.leave.notified();
            let mut next = self.outbox.leaving.borrow_mut().pop_front();
            if next.is_none() {
                if self.stopped.get() {
                    return;
                }
                rung.await;
                continue;
            }
            while let Some(outgoing) = next {
                self.write(outgoing).await;
                next = self.next_due();
                self.bells.work.notify_one();
            }
            self.outbox.in_flight.set(self.outbox.in_flight.get() - 1);
        }
    }

    /// Returns the next write, unless the held batches are lingering.
    fn next_due(self: &Rc<Self>) -> Option<Outgoing> {
        let Some(until) = self.lingers_until() else {
            return self.next_held();
        };
        if !self.outbox.lingers.replace(true) {
            spawn("wal-linger", Rc::clone(self).linger(until)).detach();
        }
        None
    }

    /// Returns the time until which the held batches may linger: they must be staged, small, and not needed on disk by
    /// any caller.
    fn lingers_until(&self) -> Option<Instant> {
        let held = self.outbox.held.borrow();
        let first = held.front()?;
        let progress = self.progress.borrow();
        let is_little = held.len() <= LINGERING_MAX
            && progress.unwritten_bytes() < self.limits.commit_bytes_max as u64;
        let until = first.built + LINGER;
        (is_little && progress.is_only_kept_from(*first.ids.start()) && now() < until)
            .then_some(until)
    }

    async fn linger(self: Rc<Self>, until: Instant) {
        sleep_until(until).await;
        self.outbox.lingers.set(false);
        self.carry_out_held();
    }

    /// Dequeues the oldest held batches, as many as fit in one write.
    fn next_held(&self) -> Option<Outgoing> {
        let mut held = self.outbox.held.borrow_mut();
        if held.len() < 2 {
            return held.pop_front();
        }
        let mut bytes = 0;
        let mut parts: Vec<Outgoing> = Vec::new();
        while let Some(next) = held.front() {
            bytes += next.buf.len();
            let joins = |last: &Outgoing| {
                last.is_followed_by(next) && bytes <= self.limits.commit_bytes_max
            };
            if !parts.last().is_none_or(joins) {
                break;
            }
            parts.extend(held.pop_front());
        }
        Outgoing::together(parts)
    }

    async fn write(&self, outgoing: Outgoing) {
        let Outgoing {
            ids,
            placement,
            buf,
            at_once,
            ..
        } = outgoing;
        let (file, began) = (placement.file.handle(), poll_began());
        let noted = |at| ids.clone().for_each(|id| self.times.written(id, at));
        let written = if planted::twist(Planted::AckBeforeSync, at_once, |_| false) {
            file.write_durable_noting(IoClass::Commit, placement.position, &buf, noted)
                .await
        } else {
            file.write(IoClass::Commit, placement.position, &buf).await
        };
        drop(buf);
        if let Err(error) = written {
            fatal(&format!(
                "cannot write {}: {error}",
                placement.file.path.display()
            ));
        }
        count(Counter::Commits);
        if at_once {
            count(Counter::Flushes);
        } else {
            noted(now());
        }
        let advance = self.progress.borrow_mut().written(ids.clone(), at_once);
        self.tell(advance);
        if !at_once {
            self.sync_if_wanted(ids).await;
        }
        self.outbox.spacing.came_through(began);
    }

    /// Copies built batches to the staging ring, if a caller only needs them to survive a process crash.
    pub(super) fn stage_if_wanted(&self) {
        if self.staging.is_some() && self.progress.borrow().wants_staging() {
            self.stage();
        }
    }

    /// Copies built batches to the staging ring for a caller that is about to wait for an already built batch.
    pub(super) fn stage_upto(&self, ticket: Ticket) {
        let is_built = self.chain.get().last_completes >= ticket.0;
        if is_built && self.progress.borrow().written_ticket < ticket.0 {
            self.stage();
        }
    }

    fn stage(&self) {
        let Some(staging) = &self.staging else { return };
        let put = |unwritten_lsn, lsn, commit: &[u8]| staging.put(unwritten_lsn, lsn, commit);
        let advance = self.progress.borrow_mut().stage(put);
        self.tell(advance);
    }

    /// Fsyncs these batches, along with everything else written to their files, if durability was requested for one of
    /// them and no fsync issued after its write is in flight.
    async fn sync_if_wanted(&self, ids: RangeInclusive<u64>) {
        let begun = {
            let mut progress = self.progress.borrow_mut();
            let last_wanted = progress.sync_wanted.min(*ids.end());
            if last_wanted < *ids.start() {
                None
            } else {
                progress.begin_sync(last_wanted)
            }
        };
        let Some((ids, files)) = begun else { return };
        for file in files {
            if let Err(error) = file.handle().sync(IoClass::Commit).await {
                fatal(&format!("cannot sync {}: {error}", file.path.display()));
            }
        }
        count(Counter::Flushes);
        let advance = self.progress.borrow_mut().end_sync(&ids);
        self.tell(advance);
        self.bells.work.notify_one();
    }

    /// Applies progress in order: first all log offsets advance, then observers are notified, then waiters are woken.
    fn tell(&self, advance: Advance) {
        for touched in &advance.written {
            if let Some(end) = touched.end {
                touched.log.written(end);
            }
        }
        for flight in &advance.durable {
            self.times.durable(flight.id);
            self.witness.note(flight);
            for touched in &flight.touched {
                if let Some(end) = touched.end {
                    touched
                        .log
                        .durable(end, touched.bytes, Ticket(advance.durable_ticket));
                }
                if let Some(log_start) = touched.log_start {
                    touched.log.durable_log_start(log_start);
                }
            }
        }
        for touched in &advance.written {
            touched.log.observe();
        }
        // Shrink the tail cache after writes too: write-cached batches may not become durable for a long time.
        let any_written = !advance.written.is_empty();
        let mut any_durable = false;
        for flight in advance.durable {
            any_durable = true;
            for touched in flight.touched {
                touched.log.observe();
            }
            let runs = flight
                .carried
                .iter()
                .map(|c| (c.item.log.clone(), c.item.span.base));
            if let Some(first) = flight.carried.first() {
                self.tail_cache
                    .borrow_mut()
                    .insert(flight.lsn, &first.memory, runs.collect());
            }
            for carried in flight.carried {
                let place = WalPosition {
                    file: Rc::clone(&flight.file),
                    position: carried.position,
                };
                carried
                    .item
                    .log
                    .carried(&carried.item.span, place, flight.lsn, carried.mem);
                carried.item.group.finish_one();
            }
        }
        for waker in advance.wakers {
            waker.wake();
        }
        if any_written || any_durable {
            let unwritten_lsn = self.progress.borrow().unwritten_lsn();
            self.tail_cache.borrow_mut().shrink(unwritten_lsn);
        }
        if any_durable
            && (!self.bells.behind_rests.get() || self.used_percent() >= FREE_FROM_PERCENT)
        {
            self.bells.behind.notify_one();
        }
    }

    /// Requests that this batch be made durable now, even if it is write-cached.
    pub(super) fn want_durable(self: &Wal, ticket: Ticket) {
        if ticket.0 > self.chain.get().last_completes {
            return self.gather.borrow_mut().make_urgent(ticket.0);
        }
        let kick = {
            let mut progress = self.progress.borrow_mut();
            if progress.durable_ticket >= ticket.0 {
                return;
            }
            let before = progress.sync_wanted;
            progress.want_sync_of(ticket.0).filter(|id| *id > before)
        };
        if kick.is_some() {
            self.cached_now();
        }
    }

    /// Makes the timer task issue the requested fsync, since that task holds no borrow and can await.
    fn cached_now(&self) {
        self.outbox.cached_due.set(Some(tailwater_shards::now()));
        self.bells.cached.notify_one();
    }

    /// Requests an immediate fsync of all built and queued batches.
    pub(super) fn sync_everything(&self) {
        let last = self.progress.borrow().last_id();
        self.progress.borrow_mut().sync_wanted = last;
        self.cached_now();
    }

    /// Fsyncs write-cached batches when the earliest deadline is reached.
    pub(super) async fn sync_cached(self: Rc<Self>) {
        while !self.stopped.get() {
            let rung = self.bells.cached.notified();
            let Some(due) = self.outbox.cached_due.get() else {
                rung.await;
                continue;
            };
            if due > tailwater_shards::now() {
                futures_util::future::select(
                    std::pin::pin!(sleep_until(due)),
                    std::pin::pin!(rung),
                )
                .await;
                continue;
            }
            self.outbox.cached_due.set(None);
            let last = {
                let mut progress = self.progress.borrow_mut();
                let last = progress.last_id();
                progress.sync_wanted = progress.sync_wanted.max(last);
                last
            };
            self.carry_out_held();
            self.gather.borrow_mut().make_urgent(u64::MAX);
            self.sync_if_wanted(last..=last).await;
        }
    }
}
