//! All simulation state except the tasks: clock, events, machines, network and processes.
//!
//! The state is an `Arc<Shared>` with mutexes because wakers and accepted sockets must be `Send`. There is only one
//! thread, so the mutexes are never contended. No outside code runs while the world is locked; wakers are collected and
//! woken afterwards. The ready queues have their own mutex, so that a waker can be used while the world is locked.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Duration;

use super::executor::Ready;
use super::io::CutKind;
use super::machine::{MachineId, MachineState};
use super::net::Net;
use super::rng::Rng;
use super::trace::Trace;

/// The id of one run of a process, counted from 1. Id 0 is the pseudo process of client tasks.
pub(crate) type ProcessId = u32;

/// The pseudo process of client tasks.
pub(crate) const CLIENTS: ProcessId = 0;

/// The wall clock's initial value: 2026-01-01T00:00:00Z.
const WALL_CLOCK_START_MS: i64 = 1_767_225_600_000;

/// A scheduled simulation event.
#[derive(Debug)]
pub(crate) enum Event {
    Timer(u64),
    /// The disk operation with this id takes effect.
    Io(MachineId, u64),
    /// The stall of this machine's disk ends.
    StallEnds(MachineId),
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

pub(crate) struct World {
    clock: u64,
    events: BTreeMap<(u64, u64), Event>,
    next_event: u64,
    timers: BTreeMap<u64, Timer>,
    next_timer: u64,
    to_wake: Vec<Waker>,
    pub(crate) processes: BTreeMap<ProcessId, ProcessState>,
    pub(crate) machines: Vec<MachineState>,
    /// An injected crash that is now due, with the process whose operation triggered it.
    pub(crate) cut: Option<(ProcessId, CutKind)>,
    pub(crate) net: Net,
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
    at: (u64, u64),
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
            cut: None,
            net: Net::default(),
            trace: Trace::default(),
            rng: Streams {
                disk: Rng::new(seed, 1),
                net: Rng::new(seed, 2),
                programs: Rng::new(seed, 3),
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
    pub(crate) fn after(&mut self, delay: Duration, event: Event) -> (u64, u64) {
        let nanos = u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX);
        self.at(self.clock.saturating_add(nanos), event)
    }

    pub(crate) fn at(&mut self, at: u64, event: Event) -> (u64, u64) {
        let key = (at.max(self.clock), self.next_event);
        self.next_event += 1;
        self.events.insert(key, event);
        key
    }

    pub(crate) fn cancel(&mut self, key: (u64, u64)) {
        self.events.remove(&key);
    }

    pub(crate) fn next_event_at(&self) -> Option<u64> {
        self.events.first_key_value().map(|(key, _)| key.0)
    }

    /// Returns whether any event other than a timer is pending.
    pub(crate) fn has_pending_io(&self) -> bool {
        self.events.len() > self.timers.len()
    }

    /// Advances the clock to the next event and fires it. Returns false if there is none.
    pub(crate) fn next_event(&mut self) -> bool {
        let Some((key, event)) = self.events.pop_first() else {
            return false;
        };
        self.advance_to(key.0);
        match event {
            Event::Timer(id) => {
                self.trace.step(4, self.clock, id);
                if let Some(timer) = self.timers.remove(&id) {
                    self.wake(timer.waker);
                }
            }
            Event::Io(machine, id) => self.io_completes(machine, id),
            Event::StallEnds(machine) => self.io_release_stall(machine),
            Event::Net(event) => self.handle_net_event(event),
        }
        true
    }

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
        let at = self.at(at, Event::Timer(id));
        self.timers.insert(id, Timer { at, waker });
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
            self.cancel(timer.at);
        }
    }

    /// Marks the process as exited and releases its disk and network resources. The executor drops its tasks
    /// separately.
    pub(crate) fn process_ends(&mut self, process: ProcessId, exit: ProcessExit) {
        let power_fails = exit == ProcessExit::PowerCut;
        let state = self
            .processes
            .get_mut(&process)
            .expect("a process that was booted");
        if state.exit.is_some() {
            return;
        }
        self.trace.step(5, self.clock, u64::from(process));
        state.exit = Some(exit);
        self.io_process_ends(process);
        self.net_process_ends(process, power_fails);
    }

    /// Applies a power loss to a machine's disk and staging memory. All its processes must have exited.
    pub(crate) fn disk_loses_power(&mut self, machine: MachineId) {
        self.io_power_cut(machine);
        let state = &mut self.machines[machine.index()];
        let rng = &mut self.rng.disk;
        state.disk.cut(rng);
        state.staging.retain(|_, memory| memory.survives_cut(rng));
        self.trace.step(6, self.clock, state.disk.used_bytes());
    }
}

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
            ready: Mutex::new(Ready::new(Rng::new(seed, 0))),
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

/// Unlocks the world and wakes the collected wakers. Non-generic, to avoid compiling it for hundreds of closures.
fn wake(mut world: MutexGuard<'_, World>) {
    let to_wake = std::mem::take(&mut world.to_wake);
    drop(world);
    for waker in to_wake {
        waker.wake();
    }
}
