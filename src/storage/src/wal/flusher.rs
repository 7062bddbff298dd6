//! The flusher task, which turns queued appends into a WAL batch as soon as a write can be issued (group commit).
//!
//! At most `commits_in_flight_max` writes are in flight, and appends queued in the meantime form the next batch. The
//! flusher delays a batch only while the host is stalling writes ([`super::group_commit_delay`]). Beyond the in-flight
//! limit, it builds batches only for the staging ring. [`super::writer`] writes the batches.

use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::{Counter, Instant, count, now, sleep_until, spawn, timeout};

use super::cache::CachedRuns;
use super::commit::{Built, Chain, Plan, build_carries, build_headers, build_items};
use super::format::EntryKind;
use super::gather::{CarryItem, Item, Span};
use super::outgoing::Outgoing;
use super::progress::{CarriedTo, Flight, Touched};
use super::ring::{For, Placement};
use super::tenant::{Run, WalPosition};
use super::{ChainState, Wal};
use crate::fields::blocks;

/// Number of staged batches that are built without delay while the in-flight limit is reached. Further batches are
/// spaced out so that each collects more appends. Without the spacing, 64 clients each used a whole WAL block per
/// record and ran out of WAL files; without any such batches, they waited for the disk.
const HELD_AT_ONCE_MAX: usize = 2;
const HELD_APART: Duration = Duration::from_micros(250);

/// The flusher's next action.
enum Step {
    Commit(Outgoing),
    /// Wait for a notification.
    Wait,
    /// Wait for a notification or until this time.
    WaitUntil(Instant),
    /// Write a no-op batch if the WAL stays idle.
    CoverSoon,
    Stop,
}

/// The state changes to apply when a WAL batch completes.
struct Content {
    completes: u64,
    urgent: bool,
    cached: bool,
    touched: SmallVec<[Touched; 1]>,
    carried: Vec<CarriedTo>,
    metadata_end: u64,
}

impl Content {
    /// Creates the effects of a batch that only needs to become durable.
    fn none(completes: u64) -> Self {
        Self {
            completes,
            urgent: true,
            cached: false,
            touched: SmallVec::new(),
            carried: Vec::new(),
            metadata_end: 0,
        }
    }
}

impl Wal {
    pub(super) fn spawn_tasks(self: &Rc<Self>) {
        spawn("wal-flusher", Rc::clone(self).flush()).detach();
        spawn("wal-wake-waiters", Rc::clone(self).remind()).detach();
        spawn("wal-fsync-timer", Rc::clone(self).sync_cached()).detach();
        spawn("wal-end-marker", Rc::clone(self).bear_witness()).detach();
        for _ in 0..self.limits.commits_in_flight_max {
            spawn("wal-writer", Rc::clone(self).carry_out()).detach();
        }
    }

    async fn flush(self: Rc<Self>) {
        loop {
            self.wait_for_company().await;
            let rung = self.bells.work.notified();
            match self.next_step() {
                Step::Commit(outgoing) => {
                    self.outbox.spacing.leaves(outgoing.built);
                    self.stage_if_wanted();
                    self.send(outgoing);
                }
                Step::Wait => rung.await,
                Step::WaitUntil(next) => {
                    let _is_due = timeout(next - now(), rung).await;
                }
                Step::CoverSoon => {
                    if timeout(self.limits.idle_cover, rung).await.is_err() {
                        self.witness.say_now();
                        if let Some(outgoing) = self.cover() {
                            self.send(outgoing);
                        }
                    }
                }
                Step::Stop => break,
            }
        }
        self.witness.say(self.replay_lsn(), true).await;
        self.stopped.set(true);
        self.bells.waiting.notify_one();
        self.bells.leave.notify_all();
        self.witness.rung.notify_one();
        self.bells.ended.notify_all();
        self.bells.room.notify_all();
    }

    /// Applies the group commit delay, if it is active and a write is in flight. Batches that only need to reach the
    /// staging ring are not delayed.
    async fn wait_for_company(&self) {
        let has_company = self.outbox.in_flight.get() > 0 && !self.gather.borrow().is_empty();
        if has_company
            && let Some(next) = self.outbox.spacing.next()
            && !self.stages_next()
        {
            sleep_until(next).await;
        }
    }

    /// Writes the end marker periodically, and immediately when the WAL becomes idle.
    async fn bear_witness(self: Rc<Self>) {
        while !self.stopped.get() {
            let rung = self.witness.rung.notified();
            let due = self.witness.since.get();
            match due.map(|since| since + self.limits.witness_interval) {
                None if !self.witness.now.get() => rung.await,
                Some(due) if !self.witness.now.get() && now() < due => {
                    let rung = std::pin::pin!(rung);
                    let due = std::pin::pin!(sleep_until(due));
                    futures_util::future::select(due, rung).await;
                }
                _ => {
                    let durably = self.witness.now.get();
                    self.witness.say(self.replay_lsn(), durably).await;
                }
            }
        }
    }

    fn next_step(&self) -> Step {
        let is_empty = self.gather.borrow().is_empty();
        // In both cases, the completion of an in-flight write wakes the flusher.
        if (is_empty && !self.progress.borrow().is_settled()) || self.is_far_ahead() {
            return Step::Wait;
        }
        if self.outbox.in_flight.get() >= self.limits.commits_in_flight_max {
            if !self.stages_next() {
                return Step::Wait;
            }
            let next = self.outbox.spacing.left() + HELD_APART;
            if self.outbox.held.borrow().len() >= HELD_AT_ONCE_MAX && now() < next {
                return Step::WaitUntil(next);
            }
        }
        if is_empty {
            return self.step_when_settled();
        }
        if let Some(outgoing) = self.next_commit() {
            return Step::Commit(outgoing);
        }
        // The WAL has no space for the queued items yet.
        Step::Wait
    }

    /// Returns the next action when the queue is empty and every batch is durable.
    fn step_when_settled(&self) -> Step {
        match (self.is_uncovered(&self.chain.get()), self.stopping.get()) {
            (true, true) => self.cover().map_or(Step::Stop, Step::Commit),
            (true, false) => Step::CoverSoon,
            (false, true) => Step::Stop,
            (false, false) => Step::Wait,
        }
    }

    /// Returns whether the unwritten batches queued behind a slow write have reached their memory limit.
    fn is_far_ahead(&self) -> bool {
        let unwritten = self.progress.borrow().unwritten_bytes();
        unwritten >= self.ahead_bytes_max() as u64
    }

    /// Returns whether to build the next batch although it cannot be written yet: it fits in the staging ring, and a
    /// caller only needs it to survive a process crash.
    fn stages_next(&self) -> bool {
        let Some(staging) = &self.staging else {
            return false;
        };
        let gather = self.gather.borrow();
        let Some(next) = gather.front() else {
            return false;
        };
        let progress = self.progress.borrow();
        let wanted = next.cached || !progress.written_waiters.is_empty();
        wanted && staging.holds(progress.unwritten_bytes() + blocks(next.bytes) as u64)
    }

    /// Builds the next WAL batch, alternating between relocations and appends. If one kind does not fit in the ring,
    /// tries the other.
    fn next_commit(&self) -> Option<Outgoing> {
        let carries_first = !self.turns.carried_last.get();
        let first = if carries_first {
            self.commit_carries()
        } else {
            self.commit_list()
        };
        first.or_else(|| {
            if carries_first {
                self.commit_list()
            } else {
                self.commit_carries()
            }
        })
    }

    fn commit_list(&self) -> Option<Outgoing> {
        let (list, mut plan) = {
            let mut gather = self.gather.borrow_mut();
            let list = gather.pop()?;
            let plan = Plan::of_items(&list.items);
            (list, plan)
        };
        let awaits_zeros = self.ring.borrow().awaits_zeros(plan.length as u64);
        if awaits_zeros || self.rolls_too_early(&plan) {
            self.gather.borrow_mut().put_back(list);
            return None;
        }
        let purpose = self.purpose_of(list.seq);
        let Some(placement) = self.ring.borrow_mut().place(plan.length as u64, purpose) else {
            self.gather.borrow_mut().put_back(list);
            if !self.turns.starved.replace(true) {
                count(Counter::WaitsForWalFile);
            }
            self.bells.starving.notify_all();
            self.bells.keep.notify_one();
            self.bells.behind.notify_one();
            return None;
        };
        self.turns.starved.set(false);
        self.turns.carried_last.set(false);
        let built = build_items(
            &mut plan,
            &list.items,
            self.chain_at(&placement),
            &mut self.outbox.spares.borrow_mut(),
        );
        let mut metadata_end = 0;
        for item in &list.items {
            if let Item::Metadata { number, .. } = item {
                metadata_end = number + 1;
                placement.file.metadata_end.set(metadata_end);
            }
        }
        let touched = self.place_runs(&plan, &placement, &built);
        self.gather.borrow_mut().recycle(list.items);
        self.bells.room.notify_all();
        let content = Content {
            completes: list.seq,
            urgent: list.urgent,
            cached: list.cached,
            touched,
            carried: Vec::new(),
            metadata_end,
        };
        Some(self.outgoing(content, placement, plan.length, built))
    }

    /// Returns whether the batch would start a new file while nothing in the current one is durable. It must then wait,
    /// because recovery's search for later batches stops at files without a valid batch.
    fn rolls_too_early(&self, plan: &Plan) -> bool {
        let ring = self.ring.borrow();
        if ring.fits_current(plan.length as u64)
            || self.progress.borrow().has_durable_in(ring.current())
        {
            return false;
        }
        drop(ring);
        if self.progress.borrow().has_unsynced_behind() {
            self.sync_everything();
        }
        true
    }

    fn purpose_of(&self, seq: u64) -> For {
        if seq <= self.turns.drain_upto.get() {
            For::Freeing
        } else if seq <= self.turns.through_upto.get() && self.ring.borrow().is_growth_stopped() {
            For::MakingRoom
        } else {
            For::Appends
        }
    }

    fn commit_carries(&self) -> Option<Outgoing> {
        if !self.gather.borrow().has_carries() {
            return None;
        }
        let items = self
            .gather
            .borrow_mut()
            .pop_carries(self.limits.commit_bytes_max);
        let mut plan = Plan::of_carries(&items);
        let placement = match self.rolls_too_early(&plan) {
            true => None,
            false => {
                let mut ring = self.ring.borrow_mut();
                ring.place(plan.length as u64, For::Freeing)
            }
        };
        let Some(placement) = placement else {
            self.gather.borrow_mut().put_back_carries(items);
            return None;
        };
        self.turns.carried_last.set(true);
        let built = build_carries(&mut plan, &items, self.chain_at(&placement));
        let memory = self.tail_cache.borrow_mut().memory_of(&plan, &built);
        let place = |(item, entry): (CarryItem, &super::commit::PlannedEntry)| {
            placement.file.note(item.log.topic_partition());
            CarriedTo {
                item,
                position: placement.position + u64::from(entry.header.body_offset),
                mem: memory.slice(&entry.header),
                memory: memory.clone(),
            }
        };
        let carried = items.into_iter().zip(&plan.entries).map(place).collect();
        let content = Content {
            carried,
            ..Content::none(self.chain.get().last_completes)
        };
        Some(self.outgoing(content, placement, plan.length, built))
    }

    /// Returns whether the last batch header is out of date: a later LSN or a newer checkpoint has since become
    /// durable.
    fn is_uncovered(&self, chain: &ChainState) -> bool {
        chain.last_end_lsn > chain.told_durable_lsn || chain.told_checkpoint < self.checkpoint.get()
    }

    /// Builds an empty batch whose `durable_lsn` proves that the previous batch was durable.
    fn cover(&self) -> Option<Outgoing> {
        let chain = self.chain.get();
        let idle = self.gather.borrow().is_empty() && self.progress.borrow().is_settled();
        if !idle || self.outbox.in_flight.get() > 0 || !self.is_uncovered(&chain) {
            return None;
        }
        let mut plan = Plan::of_headers(Vec::new());
        let placement = self
            .ring
            .borrow_mut()
            .place(plan.length as u64, For::Appends)?;
        let built = build_headers(&mut plan, self.chain_at(&placement));
        let last_end_lsn = chain.last_end_lsn;
        let content = Content::none(chain.last_completes);
        let outgoing = self.outgoing(content, placement, plan.length, built);
        // A no-op batch acknowledges nothing, so it needs no no-op batch after it.
        self.chain.set(ChainState {
            last_end_lsn,
            ..self.chain.get()
        });
        Some(outgoing)
    }

    fn chain_at(&self, placement: &Placement) -> Chain {
        let (prev_lsn, prev_crc) = self.chain.get().before.unwrap_or((placement.lsn, 0));
        Chain {
            generation: self.generation,
            shard: self.shard,
            lsn: placement.lsn,
            prev_lsn,
            prev_crc,
            durable_lsn: self.progress.borrow().durable_lsn,
            checkpoint: self.checkpoint.get(),
        }
    }

    /// Notifies each log of its new extents' locations, and adds their memory to the tail cache.
    fn place_runs(
        &self,
        plan: &Plan,
        placement: &Placement,
        built: &Built,
    ) -> SmallVec<[Touched; 1]> {
        let mut touched = SmallVec::with_capacity(plan.entries.len());
        let mut cached = CachedRuns::with_capacity(plan.entries.len());
        let memory = self.tail_cache.borrow_mut().memory_of(plan, built);
        for entry in &plan.entries {
            let Some(log) = &entry.log else { continue };
            let header = &entry.header;
            placement.file.note(header.tp);
            if !header.kind.is_run() {
                touched.push(Touched {
                    log: log.clone(),
                    end: None,
                    log_start: (header.kind == EntryKind::LogStart).then_some(header.base),
                    bytes: 0,
                });
                continue;
            }
            log.placed(Run {
                span: Span::of(header),
                len: header.body_len,
                place: WalPosition {
                    file: Rc::clone(&placement.file),
                    position: placement.position + u64::from(header.body_offset),
                },
                lsn: placement.lsn,
                mem: Some(memory.slice(header)),
                in_segment: false,
            });
            let bytes = u64::from(header.body_len);
            touched.push(Touched {
                log: log.clone(),
                end: Some(header.end),
                log_start: None,
                bytes,
            });
            cached.push((log.clone(), header.base));
        }
        self.tail_cache
            .borrow_mut()
            .insert(placement.lsn, &memory, cached);
        touched
    }

    fn outgoing(
        &self,
        content: Content,
        placement: Placement,
        length: usize,
        built: Built,
    ) -> Outgoing {
        let Content {
            completes,
            urgent,
            cached,
            touched,
            carried,
            metadata_end,
        } = content;
        let mut progress = self.progress.borrow_mut();
        let end_lsn = placement.lsn + length as u64;
        self.chain.set(ChainState {
            before: Some((placement.lsn, built.header_crc)),
            last_end_lsn: end_lsn,
            told_durable_lsn: progress.durable_lsn,
            told_checkpoint: self.checkpoint.get(),
            last_completes: completes,
        });
        // Combine write and fsync in one operation, unless an earlier batch needs an fsync that it might not cover or a
        // caller is waiting for the write alone.
        let at_once =
            urgent && progress.written_waiters.is_empty() && !progress.has_unsynced_behind();
        let id = progress.next_id();
        let built_at = now();
        self.times.built(id, completes, built_at);
        if urgent {
            progress.sync_wanted = id;
        }
        let flight = Flight {
            id,
            completes,
            lsn: placement.lsn,
            end_lsn,
            file: Rc::clone(&placement.file),
            touched,
            carried,
            metadata_end,
            unwritten: Some(built.buf.clone()),
            cached,
            staged: false,
            written: false,
            covered: false,
            durable: false,
        };
        if planted::is(Planted::WitnessAhead) {
            self.witness.note(&flight);
        }
        progress.push(flight);
        Outgoing {
            ids: id..=id,
            placement,
            buf: built.buf,
            at_once,
            built: built_at,
        }
    }
}
