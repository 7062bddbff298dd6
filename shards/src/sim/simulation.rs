//! The simulation's main loop and process lifecycle.
//!
//! The loop is a sequence of [steps](Simulation::step). A step either polls one ready task or fires
//! one event, such as a timer or a disk completion. Polls take no virtual time, unless they have a
//! [cost](Simulation::set_poll_cost), so the clock moves to the next event only when no task is
//! ready. After each step, the loop applies any injected crash and ends the processes whose `main`
//! has returned.
//!
//! A *client task* is a task of the test itself. Client tasks run on one shard of the pseudo
//! process `CLIENTS`, so they survive kills and power cuts. The `world` holds all simulated state
//! except the tasks, and its `cut` is an injected crash that is now due.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use super::client::ClientTask;
use super::engine::Shard;
use super::executor::{self, ShardKey};
use super::io::CutKind;
use super::machine::{Machine, MachineId};
use super::trace::TraceKind;
use super::world::{CLIENTS, Event, ProcessExit, ProcessId, ProcessState, Shared};
use crate::ShardId;
use crate::context::{self, ShardContext};
use crate::engine::EngineHandle;
use crate::fatal::ProcessEnds;
use crate::metrics::ShardMetrics;
use crate::task::{CatchPanic, TaskPanicked, panic_message};
use crate::time::Instant;

/// Number of consecutive polls without an event after which the clock advances by
/// [`BUSY_LOOP_ADVANCE_NANOS`]. This lets a loop that checks the clock and yields terminate.
const POLLS_PER_INSTANT_MAX: u32 = 1000;
const BUSY_LOOP_ADVANCE_NANOS: u64 = 1000;

/// The shard on which all client tasks run.
const CLIENT_SHARD: ShardKey = ShardKey {
    process: CLIENTS,
    shard: 0,
};

/// A handle to one run of a simulated process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Process(pub(super) ProcessId);

impl Process {
    /// Returns the process id. Ids are assigned in start order, from 1.
    pub fn id(self) -> u32 {
        self.0
    }
}

/// The kind of a simulation step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StepKind {
    /// A task was polled.
    Polled {
        /// The task's process, or `None` for a client task.
        process: Option<Process>,
        /// The task's shard.
        shard: ShardId,
        /// The name given to `spawn`.
        task: &'static str,
    },
    /// A timer fired, a disk operation took effect, or bytes arrived.
    Event,
}

/// A simulation step that has just completed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Step {
    /// The virtual time of the step.
    pub at: Instant,
    /// The kind of step.
    pub kind: StepKind,
}

/// The result of a shard's `main` task.
struct EndedMain {
    key: ShardKey,
    result: Result<(), TaskPanicked>,
}

/// The finished `main` tasks, queued for the simulation loop.
type EndedMains = Rc<RefCell<Vec<EndedMain>>>;

type OnStep = Box<dyn FnMut(&Step)>;

/// The main function of each shard of a process.
type Main = Rc<dyn Fn(ShardId) -> LocalBoxFuture<'static, ()>>;

/// Simulated machines with their processes and disks, client tasks, and the network between them.
///
/// Methods that take no [`Machine`] act on the first machine, whose disk and wall clock the client
/// tasks also use.
pub struct Simulation {
    pub(super) shared: Arc<Shared>,
    contexts: BTreeMap<ShardKey, Rc<ShardContext>>,
    /// The shards of each live process whose `main` has not returned.
    mains: BTreeMap<ProcessId, BTreeSet<u16>>,
    ended_mains: EndedMains,
    next_process: ProcessId,
    on_step: Option<OnStep>,
    poll_cost: Option<Box<dyn FnMut() -> Duration>>,
    /// The shards that are spending CPU time, each with the time at which it can run again, in ns.
    work_ends: BTreeSet<(u64, ShardKey)>,
    polls_this_instant: u32,
    panics_expected: bool,
    panics: u64,
}

impl Simulation {
    /// Creates a machine with an empty disk. `seed` determines everything that happens on it.
    pub fn new(seed: u64) -> Simulation {
        let shared = Shared::new(seed);
        let mut simulation = Simulation {
            shared,
            contexts: BTreeMap::new(),
            mains: BTreeMap::new(),
            ended_mains: EndedMains::default(),
            next_process: CLIENTS + 1,
            on_step: None,
            poll_cost: None,
            work_ends: BTreeSet::new(),
            polls_this_instant: 0,
            panics_expected: false,
            panics: 0,
        };
        simulation.add_shard(
            CLIENT_SHARD,
            1,
            ShardMetrics::new(1, crate::PollStatus::default()),
        );
        simulation
    }

    fn add_shard(&mut self, key: ShardKey, shards: u16, metrics: ShardMetrics) {
        let engine = EngineHandle::Sim(Shard {
            shared: Arc::clone(&self.shared),
            key,
            machine: self.shared.world(|world| world.machine_of(key.process)),
        });
        let context = ShardContext::new(ShardId(key.shard), shards, engine, metrics);
        self.contexts.insert(key, context);
    }

    /// Starts a process with `shards` shards that each run `main`. Nothing executes until the
    /// simulation is run. A shard's other tasks are dropped when its `main` returns, and the
    /// process exits when all have returned.
    pub fn boot<F, Fut>(&mut self, shards: u16, main: F) -> Process
    where
        F: Fn(ShardId) -> Fut + 'static,
        Fut: Future<Output = ()> + 'static,
    {
        let main: Main = Rc::new(move |shard| Box::pin(main(shard)));
        self.start(MachineId::FIRST, shards, &main)
    }

    /// Starts a process on `machine`, like [`Self::boot`]. Powers the machine on if it is off.
    pub fn boot_on<F, Fut>(&mut self, machine: &Machine, shards: u16, main: F) -> Process
    where
        F: Fn(ShardId) -> Fut + 'static,
        Fut: Future<Output = ()> + 'static,
    {
        self.power_on(machine);
        let main: Main = Rc::new(move |shard| Box::pin(main(shard)));
        self.start(machine.id(), shards, &main)
    }

    /// Calls `inspect` in the context of a shard, between two steps, so that a test can read state
    /// that needs the shard's clock or id. Works on a paused process. Returns `None` if the process
    /// has exited.
    pub fn enter<R>(
        &self,
        process: Process,
        shard: ShardId,
        inspect: impl FnOnce() -> R,
    ) -> Option<R> {
        let key = ShardKey {
            process: process.0,
            shard: shard.0,
        };
        let _entered = context::enter(Rc::clone(self.contexts.get(&key)?));
        Some(inspect())
    }

    /// The non-generic part of `boot`, split out so that it is compiled only once.
    fn start(&mut self, machine: MachineId, shards: u16, main: &Main) -> Process {
        assert!(shards > 0, "a process has at least one shard");
        let process = self.next_process;
        self.next_process += 1;
        let state = ProcessState {
            machine,
            exit: None,
        };
        self.shared
            .world(|world| world.processes.insert(process, state));
        self.mains.insert(process, (0..shards).collect());

        let metrics = ShardMetrics::new(shards, crate::PollStatus::default());
        for shard in 0..shards {
            let key = ShardKey { process, shard };
            self.add_shard(key, shards, metrics.clone());
            let main = Rc::clone(main);
            // Call `main` inside the task, so that it also runs in its shard's context.
            let body = CatchPanic::new("main", async move { main(ShardId(shard)).await });
            self.spawn_main(key, body);
        }
        Process(process)
    }

    fn spawn_main(&self, key: ShardKey, body: CatchPanic<()>) {
        let ended = Rc::clone(&self.ended_mains);
        let body = async move {
            let result = body.await;
            ended.borrow_mut().push(EndedMain { key, result });
        };
        executor::spawn(&self.shared, key, "main", body).detach();
    }

    /// Spawns a client task outside any process. This crate's free functions work in it as on a
    /// shard.
    pub fn spawn<F>(&mut self, name: &'static str, future: F) -> ClientTask<F::Output>
    where
        F: Future + 'static,
    {
        let output = Rc::new(RefCell::new(None));
        let slot = Rc::clone(&output);
        let body: LocalBoxFuture<'static, ()> = Box::pin(async move {
            let value = future.await;
            *slot.borrow_mut() = Some(value);
        });
        executor::spawn(&self.shared, CLIENT_SHARD, name, body).detach();
        ClientTask { name, output }
    }

    /// Calls `check` after each step, outside any shard. Models use this to check their invariants.
    pub fn on_step(&mut self, check: impl FnMut(&Step) + 'static) {
        self.on_step = Some(Box::new(check));
    }

    /// Gives every shard a CPU of its own. After each poll, `cost` is called on the polled shard
    /// and returns the CPU time of that poll. The shard runs no task for that long, while the
    /// others continue, and the time counts as its [`BusyTime`](crate::BusyTime). Client tasks have
    /// no cost.
    pub fn set_poll_cost(&mut self, cost: impl FnMut() -> Duration + 'static) {
        self.poll_cost = Some(Box::new(cost));
    }

    /// Makes exactly one step: polls one task or fires one event. Returns false if nothing is left
    /// to do.
    pub fn step_once(&mut self) -> bool {
        self.step(u64::MAX)
    }

    /// From now on, only counts panics in the tasks of simulated processes. By default such a panic
    /// fails the test.
    pub fn expect_panics(&mut self) {
        self.panics_expected = true;
    }

    /// Returns the number of expected panics so far, including those of `main`.
    pub fn panics(&self) -> u64 {
        self.panics
    }

    /// Makes one step, if there is anything to do up to the virtual time `horizon`.
    pub(super) fn step(&mut self, horizon: u64) -> bool {
        let now = self.shared.world(|world| world.now());
        let next_event_at = self.shared.world(|world| world.next_event_at());
        let is_event_due = next_event_at.is_some_and(|at| at <= now);
        let has_ready = self.shared.ready().has_ready();

        // Choose at random between an event that is due and a ready task. With neither, jump to the
        // next event.
        let kind = if is_event_due && (!has_ready || self.shared.ready().coin()) {
            self.fire_event()
        } else if has_ready {
            self.poll_task()
        } else if next_event_at.is_some_and(|at| at <= horizon) {
            self.fire_event()
        } else {
            return false;
        };

        self.finish_step();
        if let Some(check) = &mut self.on_step {
            let at = Instant::from_nanos(self.shared.world(|world| world.now()));
            check(&Step { at, kind });
        }
        true
    }

    /// Fires the next event.
    fn fire_event(&mut self) -> StepKind {
        self.polls_this_instant = 0;
        self.shared.world(|world| world.next_event());

        while let Some(&(end, key)) = self.work_ends.first()
            && end <= self.shared.world(|world| world.now())
        {
            self.work_ends.pop_first();
            self.shared.ready().end_work(key);
        }
        StepKind::Event
    }

    /// Keeps a shard busy for the [cost](Self::set_poll_cost) of the poll that it has just made.
    fn charge_poll(&mut self, key: ShardKey, context: &Rc<ShardContext>) {
        let Some(poll_cost) = self.poll_cost.as_mut().filter(|_| key.process != CLIENTS) else {
            return;
        };
        let cost = {
            let _entered = context::enter(Rc::clone(context));
            poll_cost()
        };
        if cost.is_zero() {
            return;
        }

        let cost_nanos = u64::try_from(cost.as_nanos()).unwrap_or(u64::MAX);
        context.metrics.busy_time.add(context.id, cost_nanos);
        let end = self.shared.world(|world| {
            world.after(cost, Event::WorkEnds);
            world.now().saturating_add(cost_nanos)
        });
        self.work_ends.insert((end, key));
        self.shared.ready().begin_work(key);
    }

    /// Polls one ready task in its shard's context.
    fn poll_task(&mut self) -> StepKind {
        let (key, runnable) = self.shared.ready().next().expect("there is a ready task");
        let task = *runnable.metadata();

        // Trace the poll, and advance the clock if tasks have kept each other busy for long.
        self.polls_this_instant += 1;
        let subject = (u64::from(key.process) << 48) | (u64::from(key.shard) << 32) | task.id;
        let advances_clock = self.polls_this_instant > POLLS_PER_INSTANT_MAX;
        self.shared.world(|world| {
            let now = world.now();
            world.trace.step(TraceKind::TaskPoll, now, subject);
            if advances_clock {
                world.advance_to(now + BUSY_LOOP_ADVANCE_NANOS);
            }
        });
        if advances_clock {
            self.polls_this_instant = 0;
        }

        let context = Rc::clone(self.contexts.get(&key).expect("a live shard has a context"));
        let caught_before = context.caught_panics.get();
        let polled = {
            let _entered = context::enter(Rc::clone(&context));
            catch_unwind(AssertUnwindSafe(|| runnable.run()))
        };
        self.charge_poll(key, &context);

        // A panic has either unwound to here, or the task's `CatchPanic` has caught and counted it.
        if let Err(payload) = polled {
            self.task_unwound(key, task.name, &*payload);
        }
        if context.caught_panics.get() > caught_before {
            self.count_panic(key, task.name, "(see the panic message above)");
        }

        let process = (key.process != CLIENTS).then_some(Process(key.process));
        StepKind::Polled {
            process,
            shard: ShardId(key.shard),
            task: task.name,
        }
    }

    /// Handles a poll that unwound: a deliberate process exit, or a panic in a client task.
    fn task_unwound(
        &mut self,
        key: ShardKey,
        task: &'static str,
        payload: &(dyn std::any::Any + Send),
    ) {
        let Some(ends) = payload.downcast_ref::<ProcessEnds>() else {
            self.fail_on_panic(key, task, &panic_message(payload));
        };

        // An injected crash has stopped the task. `finish_step` applies the crash.
        if self.shared.world(|world| world.cut.is_some()) {
            return;
        }

        // Otherwise the task has called `fatal`.
        if key.process == CLIENTS {
            self.fail_on_panic(key, task, &format!("fatal: {}", ends.reason));
        }
        self.end(key.process, ProcessExit::Fatal(ends.reason.clone()));
    }

    /// Counts a caught panic, or fails the test if the panic is not expected.
    fn count_panic(&mut self, key: ShardKey, task: &'static str, message: &str) {
        if key.process == CLIENTS || !self.panics_expected {
            self.fail_on_panic(key, task, message);
        }
        self.panics += 1;
    }

    /// Fails the test because of a task's panic.
    fn fail_on_panic(&self, key: ShardKey, task: &'static str, message: &str) -> ! {
        let ShardKey { process, shard } = key;
        let owner = if process == CLIENTS {
            "client".to_owned()
        } else {
            let machine = self.shared.world(|world| world.machine_of(process));
            match machine {
                MachineId::FIRST => format!("process {process}, shard {shard}"),
                _ => format!("{machine}, process {process}, shard {shard}"),
            }
        };
        self.fail(&format!("task {task} ({owner}) panicked: {message}"))
    }

    /// Fails the test, reporting the seed and the virtual time.
    pub(super) fn fail(&self, message: &str) -> ! {
        let seed = self.shared.seed;
        let now = self.shared.world(|world| world.now());
        panic!("simulation of seed {seed} at {now} ns: {message}")
    }

    /// Applies any injected crash and handles finished `main` tasks, after a step.
    fn finish_step(&mut self) {
        if let Some((process, kind)) = self.shared.world(|world| world.cut.take()) {
            match kind {
                CutKind::Kill => self.end(process, ProcessExit::Killed),
                CutKind::PowerCut => {
                    let machine = self.shared.world(|world| world.machine_of(process));

                    // The first machine gets its power back at once. Any other machine stays off
                    // until the test powers it on.
                    let stays_off = machine != MachineId::FIRST;
                    self.lose_power(machine, stays_off);
                }
            }
        }

        let ended = std::mem::take(&mut *self.ended_mains.borrow_mut());
        for EndedMain { key, result } in ended {
            self.main_ended(key, result);
        }
    }

    /// Handles the end of a shard's `main`. The process exits when the last `main` returns, or when
    /// any panics.
    fn main_ended(&mut self, key: ShardKey, result: Result<(), TaskPanicked>) {
        let Some(running_shards) = self.mains.get_mut(&key.process) else {
            return;
        };
        match result {
            Ok(()) => {
                running_shards.remove(&key.shard);
                if running_shards.is_empty() {
                    self.end(key.process, ProcessExit::Returned);
                } else {
                    self.drop_tasks(key);
                }
            }
            Err(panicked) => self.end(key.process, ProcessExit::Panicked(panicked.message)),
        }
    }

    /// Terminates a process. It is marked as dead before its tasks are dropped, so that their
    /// destructors have no effect.
    pub(super) fn end(&mut self, process: ProcessId, exit: ProcessExit) {
        if self.mains.remove(&process).is_none() {
            return;
        }
        self.shared.world(|world| world.process_ends(process, exit));

        // Clear any pause of the process's shards, and drop their tasks.
        self.shared.ready().resume(process);
        for key in self.shards_of(process) {
            self.drop_tasks(key);
            self.contexts.remove(&key);
        }
    }

    /// Returns the shards of a process. The list is empty if the process has exited.
    pub(super) fn shards_of(&self, process: ProcessId) -> Vec<ShardKey> {
        let contexts = self.contexts.range(ShardKey::all_of(process));
        contexts.map(|(key, _)| *key).collect()
    }

    pub(super) fn live_processes(&self) -> Vec<ProcessId> {
        self.mains.keys().copied().collect()
    }

    /// Drops all futures of a shard inside its context, including any that their destructors spawn.
    fn drop_tasks(&mut self, key: ShardKey) {
        let Some(context) = self.contexts.get(&key) else {
            return;
        };
        let _entered = context::enter(Rc::clone(context));
        loop {
            // Waking a task puts it into the ready queue, and dropping it from there drops its
            // future.
            let wakers = self.shared.ready().wakers(key);
            for waker in wakers {
                waker.wake();
            }
            let ready = self.shared.ready().take_ready(key);
            if ready.is_empty() {
                break;
            }
            for runnable in ready {
                // No task is left to report a destructor's panic to, so only count it.
                let dropped = catch_unwind(AssertUnwindSafe(move || drop(runnable)));
                if dropped.is_err() {
                    self.panics += 1;
                }
            }
        }
        self.shared.ready().forget_shard(key);
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        if std::thread::panicking() {
            report_seed(self.shared.seed);
        }
        for process in self.live_processes() {
            self.end(process, ProcessExit::Killed);
        }
        self.drop_tasks(CLIENT_SHARD);
    }
}

#[allow(
    clippy::print_stderr,
    reason = "the seed is needed to reproduce a failed test"
)]
fn report_seed(seed: u64) {
    eprintln!("the simulation's seed was {seed}");
}

impl std::fmt::Debug for Simulation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Simulation")
            .field("seed", &self.shared.seed)
            .finish_non_exhaustive()
    }
}
