//! The test-facing controls of a simulation: running it, ending processes and inspecting its state.
//!
//! The `run_*` methods repeat single *steps*, each of which polls one task or fires one event in
//! virtual time. A *client task* is a task of the test itself, which runs outside any simulated
//! process. A *cut* is an injected crash. Methods that take no machine act on the first machine.
//! The `world` holds all simulated state except the tasks.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::client::ClientTask;
use super::durable_view::DurableView;
use super::engine::Shard;
use super::faults::Faults;
use super::io::{CutKind, CutMoment, IoCounts};
use super::machine::{Machine, MachineId};
use super::net::Network;
use super::simulation::{Process, Simulation};
use super::world::{CLIENTS, ProcessExit};
use crate::context;
use crate::engine::EngineHandle;
use crate::time::Instant;

/// The virtual time after which `run_until` and related methods fail the test.
const RUN_MAX: Duration = Duration::from_secs(3600);

/// Simulates CPU work by advancing the clock by `time` while nothing else runs. Otherwise,
/// simulated code takes no time. The work counts as the shard's [`BusyTime`](crate::BusyTime).
///
/// # Panics
/// Outside a simulated shard or client task.
pub fn work_for(time: Duration) {
    let shared = Shard::current().shared;
    shared.world(|world| world.pass(time));

    let worked_nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    context::with(|context| context.metrics.busy_time.add(context.id, worked_nanos));
}

/// Returns the machine on which the caller runs, or `None` in a client task and outside a simulated
/// shard.
pub fn current_machine() -> Option<MachineId> {
    match &context::try_current()?.engine {
        EngineHandle::Sim(shard) if shard.process() != CLIENTS => Some(shard.machine),
        _ => None,
    }
}

impl Simulation {
    /// Returns the seed that determines all random choices.
    pub fn seed(&self) -> u64 {
        self.shared.seed
    }

    /// Returns the monotonic clock's time.
    pub fn now(&self) -> Instant {
        Instant::from_nanos(self.shared.world(|world| world.now()))
    }

    /// Returns the wall clock's time, in Unix milliseconds.
    pub fn wall_clock_ms(&self) -> i64 {
        self.first_machine().wall_clock_ms()
    }

    /// Moves the wall clock forward, or back if `by_ms` is negative. The monotonic clock is
    /// unaffected.
    pub fn jump_wall_clock(&mut self, by_ms: i64) {
        self.shared
            .world(|world| world.machine(MachineId::FIRST).wall_offset_ms += by_ms);
    }

    /// Runs until no task is ready and no disk or network operation is in flight. Timers may
    /// remain. Like the other `run_until` methods, panics after an hour of virtual time.
    pub fn run_until_idle(&mut self) {
        let end = (self.now() + RUN_MAX).as_nanos();
        loop {
            let is_busy = self.shared.ready().has_ready()
                || self.shared.world(|world| world.has_pending_io());
            if !is_busy {
                return;
            }
            if !self.step(end) {
                self.fail_waiting_for("the simulation to become idle");
            }
        }
    }

    /// Runs for `duration` of virtual time.
    pub fn run_for(&mut self, duration: Duration) {
        let end = (self.now() + duration).as_nanos();
        while self.now().as_nanos() < end && self.step(end) {}
        self.shared.world(|world| world.advance_to(end));
    }

    /// Runs until `done` returns true. It is called before each step.
    pub fn run_until(&mut self, mut done: impl FnMut() -> bool) {
        let end = (self.now() + RUN_MAX).as_nanos();
        while !done() {
            if self.now().as_nanos() >= end || !self.step(end) {
                self.fail_waiting_for("the test's condition");
            }
        }
    }

    /// Runs until the task finishes, and returns its output.
    pub fn run_until_done<T>(&mut self, task: &ClientTask<T>) -> T {
        let end = (self.now() + RUN_MAX).as_nanos();
        loop {
            if let Some(output) = task.take() {
                return output;
            }
            if self.now().as_nanos() >= end || !self.step(end) {
                self.fail_waiting_for(&format!("client task {} to return", task.name()));
            }
        }
    }

    /// Runs `future` to completion as a client task.
    pub fn run<F: Future + 'static>(&mut self, future: F) -> F::Output {
        let task = self.spawn("run", future);
        self.run_until_done(&task)
    }

    /// Runs until the process exits, and returns the reason.
    pub fn run_until_ended(&mut self, process: Process) -> ProcessExit {
        let end = (self.now() + RUN_MAX).as_nanos();
        loop {
            if let Some(exit) = self.exit_reason(process) {
                return exit;
            }
            if self.now().as_nanos() >= end || !self.step(end) {
                self.fail_waiting_for(&format!("process {} to exit", process.id()));
            }
        }
    }

    /// Fails the test because `what` did not happen, and lists the live tasks.
    fn fail_waiting_for(&self, what: &str) -> ! {
        let alive = self.shared.ready().alive();
        self.fail(&format!(
            "gave up waiting for {what}. Tasks: {}",
            alive.join(", ")
        ))
    }

    /// Returns why the process exited, or `None` while it is running.
    pub fn exit_reason(&self, process: Process) -> Option<ProcessExit> {
        self.shared
            .world(|world| world.processes.get(&process.id())?.exit.clone())
    }

    /// Returns whether the process is still running.
    pub fn is_running(&self, process: Process) -> bool {
        self.exit_reason(process).is_none()
    }

    /// Simulates `kill -9`. Completed writes remain. In-flight writes complete later (possibly
    /// after a restart) or never, and hold the process's file locks until then. Its sockets are
    /// closed.
    pub fn kill(&mut self, process: Process) {
        self.end(process.id(), ProcessExit::Killed);
    }

    /// Stops running the tasks of a process, as SIGSTOP does. Its timers expire, its disk
    /// operations complete, and its sockets accept connections and buffer data. Does nothing if the
    /// process has exited.
    pub fn pause(&mut self, process: Process) {
        for key in self.shards_of(process.id()) {
            self.shared.ready().pause(key);
        }
    }

    /// Like [`Self::pause`], but for one shard, as if its thread were blocked.
    pub fn pause_shard(&mut self, process: Process, shard: crate::ShardId) {
        let mut keys = self.shards_of(process.id()).into_iter();
        if let Some(key) = keys.find(|key| key.shard == shard.0) {
            self.shared.ready().pause(key);
        }
    }

    /// Resumes all paused shards of a process.
    pub fn resume(&mut self, process: Process) {
        self.shared.ready().resume(process.id());
    }

    /// Returns whether any shard of the process is paused.
    pub fn is_paused(&self, process: Process) -> bool {
        self.shared.ready().is_paused(process.id())
    }

    /// Adds a machine that has power and an empty disk.
    pub fn add_machine(&mut self) -> Machine {
        Machine::add(&self.shared)
    }

    /// Sets whether the disks have FUA (force unit access), which `File::has_fast_dsync` reports.
    /// By default, they do with half of the seeds.
    pub fn set_disks_have_fua(&mut self, have_fua: bool) {
        self.shared.world(|world| world.disks_have_fua = have_fua);
    }

    /// Returns the machine on which [`Self::boot`] starts processes.
    pub fn first_machine(&self) -> Machine {
        Machine::new(self.shared.clone(), MachineId::FIRST)
    }

    /// Simulates a brief power loss of the first machine. Its processes exit, and each unsynced
    /// change is lost, torn or kept. Clients keep running and see their connections reset a few
    /// seconds later.
    pub fn power_cut(&mut self) {
        // `false`: the power returns at once.
        self.lose_power(MachineId::FIRST, false);
    }

    /// Cuts a machine's power, with the effects of [`Self::power_cut`] on its processes and its
    /// disk. Until it is powered on, it neither refuses nor resets connections: its peers only see
    /// timeouts.
    pub fn power_off(&mut self, machine: &Machine) {
        // `true`: the machine stays off.
        self.lose_power(machine.id(), true);
    }

    /// Restores a machine's power. It refuses connections until a process listens, and resets its
    /// old connections within a second.
    pub fn power_on(&mut self, machine: &Machine) {
        self.shared.world(|world| {
            let had_power = std::mem::replace(&mut world.machine(machine.id()).has_power, true);
            if !had_power {
                world.net_power_returns(machine.id());
            }
        });
    }

    /// Ends all processes of a machine and applies a power loss to its disk. Unless `stays_off`,
    /// the power returns at once.
    pub(super) fn lose_power(&mut self, machine: MachineId, stays_off: bool) {
        let mut processes = self.live_processes();
        // Mark all processes as dead before dropping any of their futures.
        self.shared.world(|world| {
            world.machine(machine).has_power = !stays_off;
            world.machine(machine).has_lost_power = true;
            processes.retain(|process| world.machine_of(*process) == machine);
            for process in &processes {
                world.process_ends(*process, ProcessExit::PowerCut);
            }
            world.disk_loses_power(machine);
        });

        for process in processes {
            self.end(process, ProcessExit::PowerCut);
        }
    }

    /// Schedules a crash at the `nth` disk-modifying or sync operation from now, counted from 1;
    /// see [`IoCounts::changes`]. A crash at submission stops the submitting task immediately.
    pub fn cut_at_io(&mut self, nth: u64, moment: CutMoment, kind: CutKind) {
        self.first_machine().cut_at_io(nth, moment, kind);
    }

    /// Cancels a crash scheduled by [`Self::cut_at_io`] that has not happened yet.
    pub fn cancel_cut(&mut self) {
        self.first_machine().cancel_cut();
    }

    /// Returns a handle for injecting disk faults.
    pub fn faults(&self) -> Faults {
        self.first_machine().faults()
    }

    /// Returns a live view of the data that would survive a power loss.
    pub fn durable_view(&self) -> DurableView {
        self.first_machine().durable_view()
    }

    /// Returns a handle for controlling network partitions and delays.
    pub fn network(&self) -> Network {
        Network::new(self.shared.clone())
    }

    /// Returns a hash of all steps so far and the bytes that they transferred.
    pub fn trace_hash(&self) -> u64 {
        self.shared.world(|world| world.trace.hash())
    }

    /// Returns the number of traced steps.
    pub fn trace_steps(&self) -> u64 {
        self.shared.world(|world| world.trace.steps())
    }

    /// Returns the disk operation counts of all processes so far.
    pub fn io_counts(&self) -> IoCounts {
        self.first_machine().io_counts()
    }

    /// Returns whether a power loss now would change nothing on the disk.
    pub fn disk_is_synced(&self) -> bool {
        self.shared
            .world(|world| world.machine(MachineId::FIRST).disk.is_synced())
    }

    /// Returns the disk space used by files, in bytes.
    pub fn disk_used_bytes(&self) -> u64 {
        self.first_machine().disk_used_bytes()
    }

    /// Returns a file's contents as a process would see them now.
    pub fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.first_machine().read_file(path)
    }
}
