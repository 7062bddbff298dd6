//! The simulated *engine*: the backend behind this crate's clocks, timers, tasks, files and sockets
//! when a shard runs in the simulator. Each call acts on the simulation's shared state (the
//! *world*) instead of the kernel. See `crate::engine` for the interface that it implements.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::disk::Op;
use super::executor::{self, ShardKey};
use super::io::IoFuture;
use super::machine::{MachineId, MachineState};
use super::world::{ProcessId, Shared};
use crate::context;
use crate::engine::EngineHandle;
use crate::fatal::ProcessEnds;

pub(crate) mod dir;
pub(crate) mod file;
pub(crate) mod net;
pub(crate) mod staging;

/// A simulated shard's handle.
#[derive(Clone)]
pub(crate) struct Shard {
    pub(super) shared: Arc<Shared>,
    pub(super) key: ShardKey,
    pub(super) machine: MachineId,
}

impl Shard {
    /// Returns the current shard.
    ///
    /// # Panics
    /// Outside a simulated shard.
    pub(crate) fn current() -> Shard {
        context::with(|context| match &context.engine {
            EngineHandle::Sim(shard) => shard.clone(),
            _ => panic!("this shard is not simulated"),
        })
    }

    pub(super) fn process(&self) -> ProcessId {
        self.key.process
    }

    /// Runs `act` on the state of this shard's machine.
    fn on_machine<R>(&self, act: impl FnOnce(&mut MachineState) -> R) -> R {
        self.shared.world(|world| act(world.machine(self.machine)))
    }

    pub(crate) fn now_nanos(&self) -> u64 {
        self.shared.world(|world| world.now())
    }

    pub(crate) fn wall_clock_ms(&self) -> i64 {
        self.shared.world(|world| world.wall_clock_ms(self.machine))
    }

    pub(crate) fn random_u64(&self) -> u64 {
        self.shared.world(|world| world.rng.programs.next_u64())
    }

    pub(crate) fn sleep_until(&self, at_nanos: u64) -> Sleep {
        Sleep {
            shared: Arc::clone(&self.shared),
            at: at_nanos,
            timer: None,
        }
    }

    pub(crate) fn spawn<F: Future + 'static>(
        &self,
        name: &'static str,
        future: F,
    ) -> TaskHandle<F::Output> {
        TaskHandle {
            task: executor::spawn(&self.shared, self.key, name, future),
        }
    }

    /// Unwinds to the simulation's loop, which then terminates the process as if it had been
    /// killed.
    pub(crate) fn fatal(&self, reason: &str) -> ! {
        ProcessEnds::unwind(reason)
    }

    /// Submits a disk operation.
    pub(super) fn submit(&self, op: Op) -> IoFuture {
        let id = self
            .shared
            .world(|world| world.io_submit(self.machine, self.process(), op));
        let future = IoFuture::new(Arc::clone(&self.shared), self.machine, id);
        if self.shared.world(|world| world.cut.is_some()) {
            // The scheduled crash is at this operation, so the rest of the poll must not run.
            ProcessEnds::unwind("crash injected at a disk operation");
        }
        future
    }
}

/// A future that completes at a virtual instant.
pub(crate) struct Sleep {
    shared: Arc<Shared>,
    at: u64,
    timer: Option<u64>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Sleep { shared, at, timer } = &mut *self;
        shared.world(|world| {
            if world.now() >= *at {
                if let Some(id) = timer.take() {
                    world.remove_timer(id);
                }
                return Poll::Ready(());
            }

            // Keep the pending timer if there is one, and set a new timer otherwise.
            match *timer {
                Some(id) if world.update_timer(id, cx.waker()) => {}
                _ => *timer = Some(world.add_timer(*at, cx.waker().clone())),
            }
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(id) = self.timer.take() {
            self.shared.world(|world| world.remove_timer(id));
        }
    }
}

pub(crate) struct TaskHandle<T> {
    task: executor::TaskHandle<T>,
}

impl<T> TaskHandle<T> {
    pub(crate) fn detach(self) {
        self.task.detach();
    }
}

impl<T> Future for TaskHandle<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        Pin::new(&mut self.task).poll(cx)
    }
}
