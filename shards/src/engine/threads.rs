//! Coordinated startup and exit of the shard threads.
//!
//! [`Running::start`] spawns one thread per shard. Each thread creates its executor, reports
//! whether that worked, and waits at a barrier. Once all threads have reported, the barrier lets
//! all of them run `main`, or makes all of them exit if any has failed. So `main` never runs on
//! only some of the shards.
//!
//! The engine-specific part is a [`ThreadEngine`].

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use futures_util::future::LocalBoxFuture;

use super::{EngineHandle, probe};
use crate::ShardId;
use crate::boot::{BootError, RunConfig, ShardPanicked};
use crate::context::ShardContext;
use crate::embedded::{self, Embedded, Failure};
use crate::memory_dir::TmpfsQuota;
use crate::metrics::ShardMetrics;
use crate::task::{TaskPanicked, panic_message};
use crate::{PollMode, PollStatus};

/// The main function of each shard. Type-erased, so that each engine is compiled only once.
pub(crate) type Main = Arc<dyn Fn(ShardId) -> LocalBoxFuture<'static, ()> + Send + Sync>;

/// An engine that runs each shard on its own thread.
pub(crate) trait ThreadEngine: 'static {
    /// Startup state shared by all shards.
    type Prepared: Send + Sync;

    /// Runs all checks that can fail before any thread is spawned.
    fn prepare(cfg: &RunConfig) -> Result<Self::Prepared, BootError>;

    /// Runs one shard on its thread, inside its context: reports readiness through `thread`, waits
    /// for the other shards, and runs `main`. Returns an error if `main` panics. After a
    /// startup failure, which it reports through `thread`, it returns `Ok(())`.
    fn run_shard(
        thread: &ShardThread,
        prepared: Arc<Self::Prepared>,
        main: &Main,
    ) -> Result<(), TaskPanicked>;
}

/// The running threads.
#[derive(Debug)]
pub(crate) struct Running {
    threads: Vec<JoinHandle<()>>,
    /// Receives each shard's result when its thread exits.
    ends: Receiver<Result<(), ShardPanicked>>,
    pub(crate) metrics: ShardMetrics,
    /// The shards' first fatal error or panic. `None` unless the shards are *embedded*: they run
    /// inside another program, and all stop when one of them fails.
    pub(crate) failure: Option<Failure>,
}

impl Running {
    /// Starts a thread for each shard, and waits until all are ready. On error, all threads have
    /// exited.
    pub(crate) fn start<E: ThreadEngine>(
        cfg: &RunConfig,
        main: &Main,
    ) -> Result<Running, BootError> {
        check(cfg)?;
        let prepared = Arc::new(E::prepare(cfg)?);

        let barrier = Arc::new(StartBarrier::default());
        let (started_tx, started) = channel();
        let (end_tx, ends) = channel();
        let mut threads = Vec::with_capacity(cfg.cpus.len());
        let mut first_error = None;
        let shard_count = u16::try_from(cfg.cpus.len()).expect("checked by `run`");
        let metrics = ShardMetrics::new(shard_count, PollStatus::new(cfg));
        let embedded = cfg.is_embedded.then(Embedded::default);

        // Spawn the threads, and stop at the first that cannot be spawned.
        for (index, &cpu) in cfg.cpus.iter().enumerate() {
            let id = ShardId(u16::try_from(index).expect("checked by `run`"));
            let shard = ShardThread {
                id,
                shard_count,
                metrics: metrics.clone(),
                cpu: cfg.is_pinned.then_some(cpu),
                embedded: embedded.clone(),
                tmpfs: cfg.tmpfs.clone(),
                poll: cfg.poll,
                napi_busy_poll_us: cfg.napi_busy_poll_us,
                started: StartReporter::new(id, started_tx.clone()),
                barrier: Arc::clone(&barrier),
            };

            let main = Arc::clone(main);
            let end = end_tx.clone();
            let prepared = Arc::clone(&prepared);
            let spawned = thread::Builder::new()
                .name(format!("shard-{index}"))
                .spawn(move || shard.run_shard::<E>(prepared, &main, &end));
            match spawned {
                Ok(thread) => threads.push(thread),
                Err(error) => {
                    first_error = Some(BootError::Thread(error));
                    break;
                }
            }
        }

        // Wait for each thread's startup result.
        drop(started_tx);
        for _ in 0..threads.len() {
            // Every thread reports exactly once, even if it panics.
            if let Ok(Err(error)) = started.recv() {
                first_error.get_or_insert(error);
            }
        }

        // If every thread is ready, let all of them run `main`.
        let Some(error) = first_error else {
            barrier.decide(true);
            return Ok(Running {
                threads,
                ends,
                metrics,
                failure: embedded.map(|embedded| embedded.failure),
            });
        };

        // Startup has failed, so make all threads exit without running `main`.
        barrier.decide(false);
        for thread in threads {
            drop(thread.join());
        }
        Err(error)
    }

    /// Waits until every shard has finished, or one has panicked. See [`crate::Running::join`].
    pub(crate) fn join(self) -> Result<(), ShardPanicked> {
        // Return at the first shard that panics, because the others may run forever. This is not
        // needed for embedded shards, which all exit when one of them fails.
        if self.failure.is_none() {
            for _ in 0..self.threads.len() {
                self.ends
                    .recv()
                    .expect("every shard thread reports its exit")?;
            }
        }

        for thread in self.threads {
            drop(thread.join());
        }
        match self.failure.as_ref().and_then(Failure::get) {
            Some(panicked) => Err(panicked.clone()),
            None => Ok(()),
        }
    }
}

/// Runs the startup checks common to all engines.
fn check(cfg: &RunConfig) -> Result<(), BootError> {
    let usable = crate::cpus::usable_cpus().map_err(BootError::Cpus)?;
    for &cpu in &cfg.cpus {
        if !usable.contains(&cpu) {
            return Err(BootError::NoSuchCpu { cpu, usable });
        }
    }
    for dir in &cfg.probe_dirs {
        probe::check_direct_io(dir)?;
    }
    Ok(())
}

/// A barrier that holds the shards until all are ready or one has failed.
#[derive(Default)]
struct StartBarrier {
    /// Whether the shards may run `main`, or `None` until that has been decided.
    proceed: Mutex<Option<bool>>,
    decided: Condvar,
}

impl StartBarrier {
    fn decide(&self, proceed: bool) {
        *self.proceed.lock().unwrap_or_else(PoisonError::into_inner) = Some(proceed);
        self.decided.notify_all();
    }

    /// Blocks until [`StartBarrier::decide`] has been called, and returns the decision.
    fn wait(&self) -> bool {
        let proceed = self.proceed.lock().unwrap_or_else(PoisonError::into_inner);
        let proceed = self
            .decided
            .wait_while(proceed, |proceed| proceed.is_none());
        proceed
            .unwrap_or_else(PoisonError::into_inner)
            .expect("waited until decided")
    }
}

/// The parameters and startup channels of one shard thread.
pub(crate) struct ShardThread {
    pub(crate) id: ShardId,
    shard_count: u16,
    pub(crate) metrics: ShardMetrics,
    /// The CPU to pin the thread to, if any.
    pub(crate) cpu: Option<usize>,
    embedded: Option<Embedded>,
    tmpfs: Option<TmpfsQuota>,
    pub(crate) poll: PollMode,
    pub(crate) napi_busy_poll_us: Option<u32>,
    started: StartReporter,
    barrier: Arc<StartBarrier>,
}

/// Reports a shard's startup result exactly once. Reports a failure if dropped before that.
struct StartReporter {
    shard: ShardId,
    sender: Cell<Option<Sender<Result<(), BootError>>>>,
}

impl StartReporter {
    fn new(shard: ShardId, sender: Sender<Result<(), BootError>>) -> StartReporter {
        let sender = Cell::new(Some(sender));
        StartReporter { shard, sender }
    }

    fn report(&self, result: Result<(), BootError>) {
        if let Some(sender) = self.sender.take() {
            // The receiver is gone if startup has already failed.
            drop(sender.send(result));
        }
    }
}

impl Drop for StartReporter {
    fn drop(&mut self) {
        let shard = self.shard;
        let message = "the thread exited during startup".to_owned();
        self.report(Err(BootError::Executor { shard, message }));
    }
}

impl ShardThread {
    /// Creates the shard's context.
    pub(crate) fn context(&self, engine: EngineHandle) -> Rc<ShardContext> {
        let context = ShardContext::new(self.id, self.shard_count, engine, self.metrics.clone());
        if let Some(tmpfs) = &self.tmpfs {
            context.tmpfs.get_or_init(|| tmpfs.clone());
        }
        context
    }

    /// Reports that the shard is ready, and blocks until all are. Returns false if another shard
    /// failed and this one must exit.
    pub(crate) fn wait_until_all_ready(&self) -> bool {
        self.started.report(Ok(()));
        self.barrier.wait()
    }

    /// Reports a startup failure. Has no effect once the shard has reported readiness.
    pub(crate) fn report_failure(&self, error: BootError) {
        self.started.report(Err(error));
    }

    /// Builds the error for an executor that failed to start with `message`.
    pub(crate) fn startup_error(&self, message: String) -> BootError {
        let shard = self.id;
        BootError::Executor { shard, message }
    }

    /// Runs the shard's thread. Reports its startup result once and its exit result once.
    fn run_shard<E: ThreadEngine>(
        self,
        prepared: Arc<E::Prepared>,
        main: &Main,
        end: &Sender<Result<(), ShardPanicked>>,
    ) {
        // Set up the thread: its cache of freed memory, the failure state of embedded shards, and
        // the measurement of its CPU time.
        let _thread_cache = crate::allocator::enable_thread_cache();
        if let Some(embedded) = self.embedded.clone() {
            embedded.enter(self.id);
        }
        let busy_time = self.metrics.busy_time.clone();
        busy_time.begin(self.id);

        let outcome = catch_unwind(AssertUnwindSafe(|| E::run_shard(&self, prepared, main)));
        let result = match outcome {
            Ok(result) => result.map_err(|panicked| panicked.message),
            Err(payload) => Err(panic_message(&*payload)),
        };

        // The failure may have happened during startup. `report_failure` does nothing otherwise.
        if let Err(message) = &result {
            embedded::fail(|| message.clone());
            self.report_failure(self.startup_error(message.clone()));
        }

        let shard = self.id;
        busy_time.end(shard);
        // The receiver is gone if another shard failed first.
        drop(end.send(result.map_err(|message| ShardPanicked { shard, message })));
    }
}
