//! In-flight disk operations: when each takes effect, and what happens to it if its process exits.
//!
//! [`World::io_submit`] draws a latency and schedules a completion event. When the event fires,
//! [`World::io_completes`] performs the operation on the disk and wakes its task. So an operation
//! takes effect at its completion, never earlier.
//!
//! An operation whose process is killed is *orphaned*. It completes later (possibly after a
//! restart) or never. Until then it keeps its descriptor open, and so holds the flock. On a power
//! loss an operation may take effect and then be torn like any unsynced change.
//!
//! A *cut* is an injected crash, a kill or a power loss, that a test schedules for the nth
//! operation that modifies the disk. During a *stall* no operation completes. `CLIENTS` is the
//! pseudo process of the test's own tasks, whose operations are not counted. The *trace* is a hash
//! of everything that happens, used to check that two runs are identical.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::disk::{BLOCK_BYTES, IoKind, Op, Output, SyncScope, error};
use super::machine::MachineId;
use super::rng::Rng;
use super::trace::TraceKind;
use super::volume::{ChannelModel, VolumeModel};
use super::world::{CLIENTS, Event, EventKey, ProcessId, Shared, World};
use rustix::io::Errno;

/// The maximum time that a killed process's operations stay in flight. Less than the 5 s that
/// startup waits for the directory lock.
const ORPHAN_DELAY_MAX: Duration = Duration::from_secs(4);

/// The transfer rate of the simulated disk, which corresponds to 2 GB/s.
const BYTES_PER_NANO: u64 = 2;

/// The point in an operation at which an injected crash happens.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CutMoment {
    /// The crash happens just after submission. The operation may take effect fully, partly or not
    /// at all.
    Submitted,
    /// The crash happens just after the operation takes effect, before its task is woken.
    Completed,
}

/// The kind of injected crash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CutKind {
    /// The process that submitted the operation is killed.
    Kill,
    /// The machine loses power.
    PowerCut,
}

/// A crash that is scheduled for the disk-modifying operation number `nth`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CutPlan {
    pub(crate) nth: u64,
    pub(crate) moment: CutMoment,
    pub(crate) kind: CutKind,
}

/// Counts of disk operations by processes (not by clients).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct IoCounts {
    /// Submitted operations that modify or sync the disk, as counted by `Simulation::cut_at_io`. A
    /// `write_durable` counts twice.
    pub changes: u64,
    /// All submitted operations.
    pub submitted: u64,
    /// All operations that took effect or failed.
    pub completed: u64,
    /// Submitted writes.
    pub writes: u64,
    /// Submitted file syncs.
    pub syncs: u64,
    /// Submitted reads.
    pub reads: u64,
}

/// An operation that has been submitted and has not taken effect yet.
#[derive(Debug)]
struct InFlight {
    op: Op,
    process: ProcessId,
    /// The completion event.
    event: EventKey,
    waker: Option<Waker>,
    /// The injected error, if any.
    fault: Option<Errno>,
    /// The operation's index among those that modify the disk, if it does.
    nth: Option<u64>,
    /// Whether its process has exited.
    orphaned: bool,
    /// Whether its future was dropped.
    is_future_dropped: bool,
    /// Whether it came due during a stall, and so has no completion event.
    held: bool,
}

/// In-flight operations, and results that have not been taken yet.
#[derive(Debug, Default)]
pub(crate) struct IoState {
    in_flight: BTreeMap<u64, InFlight>,
    done: BTreeMap<u64, io::Result<Output>>,
    next: u64,
    pub(crate) counts: IoCounts,
    pub(crate) plan: Option<CutPlan>,
    /// The limits on IOPS and bandwidth, if the disk has any.
    pub(crate) volume: Option<VolumeModel>,
    /// The limit on parallel reads and writes, if the disk has one.
    pub(crate) channels: Option<ChannelModel>,
    /// Whether the disk is stalled, so that no operation takes effect.
    is_stalled: bool,
    /// Whether no operation takes much longer than usual.
    pub(crate) is_tail_disabled: bool,
    /// The key of the event that ends the stall.
    stall_end: Option<EventKey>,
}

impl IoState {
    /// Returns whether the disk is stalled, and if so marks the operation as held.
    fn hold_if_stalled(&mut self, id: u64) -> bool {
        if self.is_stalled
            && let Some(in_flight) = self.in_flight.get_mut(&id)
        {
            in_flight.held = true;
        }
        self.is_stalled
    }
}

/// Returns whether the operation meets the alignment rules of direct I/O.
fn is_aligned(op: &Op) -> bool {
    let block = BLOCK_BYTES as u64;
    match op {
        Op::Write { pos, data, .. } => {
            pos.is_multiple_of(block) && data.len().is_multiple_of(BLOCK_BYTES) && !data.is_empty()
        }
        Op::Read { pos, len, .. } => pos.is_multiple_of(block) && len.is_multiple_of(BLOCK_BYTES),
        _ => true,
    }
}

/// Returns a random latency, modelled on an SSD with a long tail.
fn latency(op: &Op, rng: &mut Rng, is_tail_disabled: bool) -> Duration {
    let base_us = match op.kind() {
        IoKind::Write => rng.range(15..60),
        IoKind::Sync | IoKind::SyncDir => rng.range(40..160),
        IoKind::Read => rng.range(40..120),
        IoKind::RemoveDirAll | IoKind::CreateDirs => rng.range(50..400),
        _ => rng.range(5..60),
    };
    let transfer_ns = op.bytes() as u64 / BYTES_PER_NANO;

    // One operation in 200 takes milliseconds longer, and nine in 200 take up to a millisecond
    // longer.
    let tail_us = match rng.range(0..200) {
        _ if is_tail_disabled => 0,
        0 => rng.range(1_000..8_000),
        1..10 => rng.range(100..1_000),
        _ => 0,
    };
    Duration::from_nanos((base_us + tail_us) * 1_000 + transfer_ns)
}

impl World {
    /// Submits an operation, schedules its completion event, and returns its id.
    pub(crate) fn io_submit(&mut self, machine: MachineId, process: ProcessId, op: Op) -> u64 {
        let id = self.machine(machine).ios.next;
        self.machine(machine).ios.next += 1;

        // The operations of an exited process, which come from its destructors, never complete.
        if !self.is_alive(process) {
            return id;
        }
        if !is_aligned(&op) {
            self.machine(machine)
                .ios
                .done
                .insert(id, Err(error(Errno::INVAL)));
            return id;
        }

        // Keep the descriptor open, and its lock held, until the operation ends.
        if let Some(fd) = op.fd() {
            self.machine(machine).disk.begin(fd);
        }
        self.io_start(machine, id, process, op, None);
        id
    }

    /// Puts an operation in flight, with a random latency and any injected faults.
    fn io_start(
        &mut self,
        machine: MachineId,
        id: u64,
        process: ProcessId,
        op: Op,
        waker: Option<Waker>,
    ) {
        let now = self.now();
        self.trace.step(TraceKind::IoStart, now, id);
        self.trace.word(op.kind() as u64);

        let is_tail_disabled = self.machine(machine).ios.is_tail_disabled;

        // The latency is the disk's own, plus injected delays, plus any wait for the volume's
        // limits.
        let path = self.machine(machine).disk.path_of(&op);
        let effect = self.machine(machine).faults.effect(op.kind(), &path);
        let mut delay = latency(&op, &mut self.rng.disk, is_tail_disabled) + effect.delay;
        if matches!(op.kind(), IoKind::Read | IoKind::Write) {
            let ios = &mut self.machine(machine).ios;
            if let Some(volume) = &mut ios.volume {
                delay += volume.transfer(now, op.bytes());
            }
            if let Some(channels) = &mut ios.channels {
                delay += channels.transfer(now, op.bytes());
            }
        }

        let event = self.after(delay, Event::Io(machine, id));
        let nth = self.io_count(machine, process, &op);
        let in_flight = InFlight {
            op,
            process,
            event,
            waker,
            fault: effect.errno,
            nth,
            orphaned: false,
            is_future_dropped: false,
            held: false,
        };
        self.machine(machine).ios.in_flight.insert(id, in_flight);
        self.io_cut_if_planned(machine, process, nth, CutMoment::Submitted);
    }

    /// Counts a submitted operation. Returns its number among the operations that modify the disk,
    /// if it is one of them.
    fn io_count(&mut self, machine: MachineId, process: ProcessId, op: &Op) -> Option<u64> {
        if process == CLIENTS {
            return None;
        }

        let counts = &mut self.machine(machine).ios.counts;
        counts.submitted += 1;
        match op.kind() {
            IoKind::Write => counts.writes += 1,
            IoKind::Sync => counts.syncs += 1,
            IoKind::Read => counts.reads += 1,
            _ => {}
        }

        if !op.changes_the_disk() {
            return None;
        }
        counts.changes += 1;
        Some(counts.changes)
    }

    /// Makes the scheduled crash due if it is planned for operation number `nth` at this `moment`.
    fn io_cut_if_planned(
        &mut self,
        machine: MachineId,
        process: ProcessId,
        nth: Option<u64>,
        moment: CutMoment,
    ) {
        if let Some(plan) = self.machine(machine).ios.plan
            && nth == Some(plan.nth)
            && plan.moment == moment
        {
            self.machine(machine).ios.plan = None;
            self.cut = Some((process, plan.kind));
        }
    }

    /// Performs an operation when its completion event fires.
    pub(crate) fn io_completes(&mut self, machine: MachineId, id: u64) {
        if self.machine(machine).ios.hold_if_stalled(id) {
            return;
        }

        let in_flight = self
            .machine(machine)
            .ios
            .in_flight
            .remove(&id)
            .expect("an operation completes once");
        let InFlight {
            op,
            process,
            waker,
            fault,
            nth,
            orphaned,
            is_future_dropped,
            ..
        } = in_flight;
        let now = self.now();
        self.trace.step(TraceKind::IoCompletion, now, id);

        // An orphaned operation takes effect, but no task is left to receive its result.
        if orphaned {
            self.io_perform_orphaned(machine, &op);
            self.io_release_descriptor(machine, &op);
            return;
        }

        if process != CLIENTS {
            self.machine(machine).ios.counts.completed += 1;
        }
        let result = self.io_perform(machine, &op, process, fault);
        self.io_trace(&op, &result);

        // A successful durable write continues as a sync with the same id, unless a crash comes in
        // between.
        if let Op::Write {
            fd,
            then_sync: Some(scope),
            ..
        } = op
            && result.is_ok()
        {
            // The sync covers all changes so far, or with `only` just this write.
            let covers = self.machine(machine).disk.seq();
            let only = scope == SyncScope::Write;
            self.io_cut_if_planned(machine, process, nth, CutMoment::Completed);
            if self.cut.is_none() {
                self.io_start(machine, id, process, Op::Sync { fd, covers, only }, waker);
                if let Some(sync) = self.machine(machine).ios.in_flight.get_mut(&id) {
                    sync.is_future_dropped = is_future_dropped;
                }
            } else {
                self.io_release_descriptor(machine, &op);
            }
            return;
        }

        // Hand the result to the task, unless its future has been dropped.
        self.io_release_descriptor(machine, &op);
        self.io_cut_if_planned(machine, process, nth, CutMoment::Completed);
        if is_future_dropped {
            self.io_discard(machine, result);
        } else {
            self.machine(machine).ios.done.insert(id, result);
        }
        if let Some(waker) = waker {
            self.wake(waker);
        }
    }

    /// Performs an operation on the disk, or fails it with the injected `fault`.
    fn io_perform(
        &mut self,
        machine: MachineId,
        op: &Op,
        process: ProcessId,
        fault: Option<Errno>,
    ) -> io::Result<Output> {
        if let Some(errno) = fault {
            self.io_apply_failure(machine, op, process);
            return Err(error(errno));
        }

        let state = self.machine(machine);
        if state.faults.fake_syncs && matches!(op, Op::Sync { .. } | Op::SyncDir { .. }) {
            return Ok(Output::Done);
        }
        state.disk.perform(op, process)
    }

    /// Applies the effects that an operation has although it fails with an injected error.
    fn io_apply_failure(&mut self, machine: MachineId, op: &Op, process: ProcessId) {
        match op {
            Op::Sync { fd, covers, .. } => self.machine(machine).disk.abandon(*fd, *covers),
            Op::Write {
                fd,
                pos,
                data,
                then_sync,
            } => {
                // Simulate a partial write: some leading blocks may reach the disk before the
                // injected error.
                let blocks = data.len() / BLOCK_BYTES;
                let written = self.rng.disk.index(blocks + 1) * BLOCK_BYTES;
                if written > 0 {
                    let part = Op::Write {
                        fd: *fd,
                        pos: *pos,
                        data: data.slice(..written),
                        then_sync: *then_sync,
                    };
                    drop(self.machine(machine).disk.perform(&part, process));
                }
            }
            _ => {}
        }
    }

    /// Adds an operation's data and outcome to the trace.
    fn io_trace(&mut self, op: &Op, result: &io::Result<Output>) {
        if let Op::Write { pos, data, .. } = op {
            self.trace.word(*pos);
            self.trace.bytes(data);
        }
        match result {
            Ok(Output::Bytes(bytes)) => self.trace.bytes(bytes),
            Ok(_) => {}
            Err(failed) => self
                .trace
                .word(failed.raw_os_error().unwrap_or(-1).unsigned_abs().into()),
        }
    }

    fn io_perform_orphaned(&mut self, machine: MachineId, op: &Op) {
        let disk = &mut self.machines[machine.index()].disk;
        disk.perform_orphaned(op, &mut self.rng.disk);
    }

    /// Stalls a disk for `length`, or until it is released. Replaces an earlier stall's length.
    pub(crate) fn io_stall(&mut self, machine: MachineId, length: Option<Duration>) {
        let end = length.map(|length| self.after(length, Event::StallEnds(machine)));
        let ios = &mut self.machine(machine).ios;
        ios.is_stalled = true;
        if let Some(earlier) = std::mem::replace(&mut ios.stall_end, end) {
            self.cancel(earlier);
        }
    }

    /// Ends a stall, and reschedules the operations that it held.
    pub(crate) fn io_release_stall(&mut self, machine: MachineId) {
        let ios = &mut self.machine(machine).ios;
        ios.is_stalled = false;
        let end = ios.stall_end.take();
        let mut in_flight = std::mem::take(&mut ios.in_flight);
        if let Some(end) = end {
            self.cancel(end);
        }

        for (id, operation) in in_flight.iter_mut().filter(|(_, io)| io.held) {
            let is_tail_disabled = self.machine(machine).ios.is_tail_disabled;
            let delay = latency(&operation.op, &mut self.rng.disk, is_tail_disabled);
            operation.event = self.after(delay, Event::Io(machine, *id));
            operation.held = false;
        }
        self.machine(machine).ios.in_flight = in_flight;
    }

    /// Releases the operation's reference to its descriptor.
    fn io_release_descriptor(&mut self, machine: MachineId, op: &Op) {
        if let Some(fd) = op.fd() {
            self.machine(machine).disk.end(fd);
        }
    }

    /// Takes the operation's result, or stores the waker until it is available.
    pub(crate) fn io_poll(
        &mut self,
        machine: MachineId,
        id: u64,
        waker: &Waker,
    ) -> Poll<io::Result<Output>> {
        if let Some(result) = self.machine(machine).ios.done.remove(&id) {
            return Poll::Ready(result);
        }
        // If the operation is not found, its process has exited and it never completes.
        if let Some(in_flight) = self.machine(machine).ios.in_flight.get_mut(&id) {
            in_flight.waker = Some(waker.clone());
        }
        Poll::Pending
    }

    /// Handles a dropped future. The operation still runs, and any descriptor that it opens is
    /// closed.
    pub(crate) fn io_forget(&mut self, machine: MachineId, id: u64) {
        if let Some(in_flight) = self.machine(machine).ios.in_flight.get_mut(&id) {
            in_flight.waker = None;
            in_flight.is_future_dropped = true;
        }
        if let Some(result) = self.machine(machine).ios.done.remove(&id) {
            self.io_discard(machine, result);
        }
    }

    /// Discards a result that no task will take, and closes the descriptor if it is one.
    fn io_discard(&mut self, machine: MachineId, result: io::Result<Output>) {
        if let Ok(Output::Fd(fd)) = result {
            self.machine(machine).disk.close(fd);
        }
    }

    /// Decides for each in-flight operation of an exiting process whether it takes effect later or
    /// never.
    pub(crate) fn io_process_ends(&mut self, process: ProcessId) {
        let machine = self.machine_of(process);
        let is_owned = |in_flight: &InFlight| in_flight.process == process && !in_flight.orphaned;
        let all = self.machine(machine).ios.in_flight.iter();
        let ids: Vec<u64> = all
            .filter(|(_, io)| is_owned(io))
            .map(|(id, _)| *id)
            .collect();

        for id in ids {
            let mut in_flight = self
                .machine(machine)
                .ios
                .in_flight
                .remove(&id)
                .expect("listed above");
            self.cancel(in_flight.event);
            in_flight.waker = None;
            in_flight.orphaned = true;
            in_flight.held = false;

            // An operation that modifies the disk takes effect with a probability of one half.
            let is_applied = in_flight.op.changes_the_disk() && self.rng.disk.coin();
            if is_applied && in_flight.op.fd().is_none() {
                // A directory operation is a synchronous system call, so it finishes before the
                // process releases its descriptors and locks.
                self.io_perform_orphaned(machine, &in_flight.op);
                self.io_release_descriptor(machine, &in_flight.op);
            } else if is_applied {
                let delay = orphan_delay(&mut self.rng.disk);
                in_flight.event = self.after(delay, Event::Io(machine, id));
                self.machine(machine).ios.in_flight.insert(id, in_flight);
            } else {
                self.io_release_descriptor(machine, &in_flight.op);
            }
        }

        self.machine(machine).disk.close_all(process);
    }

    /// Applies a random subset of the in-flight operations in random order, just before a power
    /// loss.
    pub(crate) fn io_power_cut(&mut self, machine: MachineId) {
        let mut remaining: Vec<InFlight> = std::mem::take(&mut self.machine(machine).ios.in_flight)
            .into_values()
            .collect();
        while !remaining.is_empty() {
            let at = self.rng.disk.index(remaining.len());
            let in_flight = remaining.swap_remove(at);
            self.cancel(in_flight.event);
            if in_flight.op.changes_the_disk() && self.rng.disk.coin() {
                self.io_perform_orphaned(machine, &in_flight.op);
            }
        }
    }
}

/// Returns a random delay for an orphaned operation: usually short, sometimes up to the maximum.
fn orphan_delay(rng: &mut Rng) -> Duration {
    let max = u64::try_from(ORPHAN_DELAY_MAX.as_nanos()).expect("seconds");
    match rng.range(0..4) {
        0 => Duration::from_nanos(rng.range(0..max)),
        _ => Duration::from_nanos(rng.range(0..max / 1000)),
    }
}

/// The future for a disk operation. Dropping it does not cancel the operation.
pub(crate) struct IoFuture {
    shared: Arc<Shared>,
    machine: MachineId,
    id: u64,
    finished: bool,
}

impl IoFuture {
    pub(crate) fn new(shared: Arc<Shared>, machine: MachineId, id: u64) -> IoFuture {
        IoFuture {
            shared,
            machine,
            id,
            finished: false,
        }
    }
}

impl Future for IoFuture {
    type Output = io::Result<Output>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = self
            .shared
            .world(|world| world.io_poll(self.machine, self.id, cx.waker()));
        self.finished |= polled.is_ready();
        polled
    }
}

impl Drop for IoFuture {
    fn drop(&mut self) {
        if !self.finished {
            self.shared
                .world(|world| world.io_forget(self.machine, self.id));
        }
    }
}
