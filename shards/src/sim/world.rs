//! All simulation state except the tasks: clock, events, machines, network and processes.
//!
//! Everything that takes time is an [`Event`] in one queue. [`World::next_event`] moves the virtual
//! clock to the earliest event and fires it. All times are in nanoseconds.
//!
//! The state is an `Arc<Shared>` with mutexes because wakers and accepted sockets must be `Send`.
//! There is only one thread, so the mutexes are never contended. No outside code runs while the
//! world is locked; wakers are collected and woken afterwards. The ready queues have their own
//! mutex, so that a waker can be used while the world is locked.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Duration;

use super::executor::Ready;
use super::io::CutKind;
use super::machine::{MachineId, MachineState};
use super::net::Net;
use super::rng::Rng;
use super::trace::{Trace, TraceKind};

/// The id of one run of a process, counted from 1. Id 0 is the pseudo process of client tasks.
pub(crate) type ProcessId = u32;

/// The pseudo process of *client tasks*: the test's own tasks, which run outside any simulated
/// process.
pub(crate) const CLIENTS: ProcessId = 0;

/// The wall clock's initial value: 2026-01-01T00:00:00Z.
const WALL_CLOCK_START_MS: i64 = 1_767_225_600_000;

/// The numbers of the random streams that are derived from the seed.
const SCHEDULER_STREAM: u64 = 0;
const DISK_STREAM: u64 = 1;
const NET_STREAM: u64 = 2;
const PROGRAMS_STREAM: u64 = 3;

/// The place of an event in the queue, with which the event can be cancelled. The order of the
/// fields defines the order of the queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct EventKey {
    at: u64,
    /// The number of events that were scheduled before this one.
    number: u64,
}

/// A scheduled simulation event.
#[derive(Debug)]
pub(crate) enum Event {
    /// The timer with this id fires.
    Timer(u64),
    /// The disk operation with this id takes effect.
    Io(MachineId, u64),
    /// The stall of this machine's disk ends.
    StallEnds(MachineId),
    /// A shard has spent the CPU time of its last poll. The simulation loop resumes the shard.
    WorkEnds,
    Net(super::net::NetEvent),
}

/// The reason why a simulated process exited.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ProcessExit {
    /// `main` returned on every shard.
    Returned,
    /// The process was killed by `Simulation::kill` or by an injected crash.
    Killed,
    /// The machine lost power.
    PowerCut,
    /// The process called `fatal` with this reason.
    Fatal(String),
    /// `main` panicked on a shard.
    Panicked(String),
}

#[derive(Debug, Default)]
pub(crate) struct ProcessState {
    pub(crate) machine: MachineId,
    pub(crate) exit: Option<ProcessExit>,
}

/// The simulated clock, events, machines and network.
pub(crate) struct World {
    clock: u64,
    events: BTreeMap<EventKey, Event>,
    next_event: u64,
    timers: BTreeMap<u64, Timer>,
    next_timer: u64,
    /// The tasks to wake once the world is unlocked.
    to_wake: Vec<Waker>,
    pub(crate) processes: BTreeMap<ProcessId, ProcessState>,
    pub(crate) machines: Vec<MachineState>,
    /// Whether the disks have FUA (force unit access). See `Simulation::set_disks_have_fua`.
    pub(crate) disks_have_fua: bool,
    /// An injected crash that is now due, with the process whose operation triggered it.
    pub(crate) cut: Option<(ProcessId, CutKind)>,
    pub(crate) net: Net,
    /// The hash of everything that has happened, used to check that two runs are identical.
    pub(crate) trace: Trace,
    pub(crate) rng: Streams,
}

/// The independent random streams of the simulation's components.
pub(crate) struct Streams {
    pub(crate) disk: Rng,
    pub(crate) net: Rng,
    /// The stream for the simulated programs.
    pub(crate) programs: Rng,
}

struct Timer {
    event: EventKey,
    waker: Waker,
}

impl World {
    fn new(seed: u64) -> World {
        World {
            clock: 0,
            events: BTreeMap::new(),
            next_event: 0,
            timers: BTreeMap::new(),
            next_timer: 0,
            to_wake: Vec::new(),
            processes: BTreeMap::from([(CLIENTS, ProcessState::default())]),
            machines: vec![MachineState::new()],
            // The parity of the bits is independent of what tests choose by `seed % n`.
            disks_have_fua: seed.count_ones().is_multiple_of(2),
            cut: None,
            net: Net::default(),
            trace: Trace::default(),
            rng: Streams {
                disk: Rng::new(seed, DISK_STREAM),
                net: Rng::new(seed, NET_STREAM),
                programs: Rng::new(seed, PROGRAMS_STREAM),
            },
        }
    }

    pub(crate) fn now(&self) -> u64 {
        self.clock
    }

    pub(crate) fn advance_to(&mut self, at: u64) {
        self.clock = self.clock.max(at);
    }

    /// Advances the clock by the time that the running code is simulated to take.
    pub(crate) fn pass(&mut self, time: Duration) {
        self.clock += u64::try_from(time.as_nanos()).unwrap_or(u64::MAX / 4);
    }

    pub(crate) fn wall_clock_ms(&self, machine: MachineId) -> i64 {
        let since = i64::try_from(self.clock / 1_000_000).expect("292 million years");
        WALL_CLOCK_START_MS + since + self.machines[machine.index()].wall_offset_ms
    }

    pub(crate) fn machine(&mut self, machine: MachineId) -> &mut MachineState {
        &mut self.machines[machine.index()]
    }

    pub(crate) fn machine_of(&self, process: ProcessId) -> MachineId {
        self.processes[&process].machine
    }

    /// Schedules `event` after `delay`. Events at the same instant fire in scheduling order.
    pub(crate) fn after(&mut self, delay: Duration, event: Event) -> EventKey {
        let nanos = u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX);
        self.at(self.clock.saturating_add(nanos), event)
    }

    /// Schedules `event` at the time `at`, or now if that time has passed.
    pub(crate) fn at(&mut self, at: u64, event: Event) -> EventKey {
        let key = EventKey {
            at: at.max(self.clock),
            number: self.next_event,
        };
        self.next_event += 1;
        self.events.insert(key, event);
        key
    }

    pub(crate) fn cancel(&mut self, key: EventKey) {
        self.events.remove(&key);
    }

    pub(crate) fn next_event_at(&self) -> Option<u64> {
        self.events.first_key_value().map(|(key, _)| key.at)
    }

    /// Returns whether any event other than a timer is pending.
    pub(crate) fn has_pending_io(&self) -> bool {
        // Every pending timer has exactly one event.
        self.events.len() > self.timers.len()
    }

    /// Advances the clock to the next event and fires it. Returns false if there is none.
    pub(crate) fn next_event(&mut self) -> bool {
        let Some((key, event)) = self.events.pop_first() else {
            return false;
        };
        self.advance_to(key.at);

        match event {
            Event::Timer(id) => {
                self.trace.step(TraceKind::Timer, self.clock, id);
                if let Some(timer) = self.timers.remove(&id) {
                    self.wake(timer.waker);
                }
            }
            Event::Io(machine, id) => self.io_completes(machine, id),
            Event::StallEnds(machine) => self.io_release_stall(machine),
            Event::WorkEnds => {}
            Event::Net(event) => self.handle_net_event(event),
        }
        true
    }

    /// Wakes a task once the world is unlocked.
    pub(crate) fn wake(&mut self, waker: Waker) {
        self.to_wake.push(waker);
    }

    pub(crate) fn is_alive(&self, process: ProcessId) -> bool {
        self.processes
            .get(&process)
            .is_some_and(|state| state.exit.is_none())
    }

    pub(crate) fn add_timer(&mut self, at: u64, waker: Waker) -> u64 {
        let id = self.next_timer;
        self.next_timer += 1;
        let event = self.at(at, Event::Timer(id));
        self.timers.insert(id, Timer { event, waker });
        id
    }

    /// Updates a pending timer's waker. Returns false if the timer has fired.
    pub(crate) fn update_timer(&mut self, id: u64, waker: &Waker) -> bool {
        match self.timers.get_mut(&id) {
            Some(timer) => {
                timer.waker.clone_from(waker);
                true
            }
            None => false,
        }
    }

    pub(crate) fn remove_timer(&mut self, id: u64) {
        if let Some(timer) = self.timers.remove(&id) {
            self.cancel(timer.event);
        }
    }

    /// Marks the process as exited and releases its disk and network resources. The executor drops
    /// its tasks separately.
    pub(crate) fn process_ends(&mut self, process: ProcessId, exit: ProcessExit) {
        let power_fails = exit == ProcessExit::PowerCut;
        let state = self
            .processes
            .get_mut(&process)
            .expect("a process that was booted");
        if state.exit.is_some() {
            return;
        }

        self.trace
            .step(TraceKind::ProcessExit, self.clock, u64::from(process));
        state.exit = Some(exit);
        self.io_process_ends(process);
        self.net_process_ends(process, power_fails);
    }

    /// Applies a power loss (a *cut*) to a machine's disk, and to its staging memory, which would
    /// have survived a process kill. All its processes must have exited.
    pub(crate) fn disk_loses_power(&mut self, machine: MachineId) {
        self.io_power_cut(machine);
        let state = &mut self.machines[machine.index()];
        let rng = &mut self.rng.disk;
        state.disk.cut(rng);
        state.staging.retain(|_, memory| memory.survives_cut(rng));
        self.trace
            .step(TraceKind::PowerLoss, self.clock, state.disk.used_bytes());
    }
}

/// The state that the simulation shares with its shards, wakers and handles.
pub(crate) struct Shared {
    pub(crate) seed: u64,
    world: Mutex<World>,
    ready: Mutex<Ready>,
}

impl Shared {
    pub(crate) fn new(seed: u64) -> Arc<Shared> {
        Arc::new(Shared {
            seed,
            world: Mutex::new(World::new(seed)),
            ready: Mutex::new(Ready::new(Rng::new(seed, SCHEDULER_STREAM))),
        })
    }

    /// Runs `act` on the simulation state, then wakes the tasks that `act` made ready.
    pub(crate) fn world<R>(&self, act: impl FnOnce(&mut World) -> R) -> R {
        let mut world = self.world.lock().unwrap_or_else(PoisonError::into_inner);
        let result = act(&mut world);
        wake(world);
        result
    }

    pub(crate) fn ready(&self) -> MutexGuard<'_, Ready> {
        self.ready.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Unlocks the world and wakes the collected wakers. Non-generic, to avoid compiling it for
/// hundreds of closures.
fn wake(mut world: MutexGuard<'_, World>) {
    let to_wake = std::mem::take(&mut world.to_wake);
    drop(world);
    for waker in to_wake {
        waker.wake();
    }
}
