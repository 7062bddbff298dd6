//! Coordinated startup and exit of the shard threads.
//!
//! The engine-specific part is a [`ThreadEngine`].

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use futures_util::future::LocalBoxFuture;

use super::probe;
use crate::boot::{BootError, Poll, RunConfig, ShardPanicked};
use crate::context::ShardId;
use crate::figures::Figures;
use crate::task::panic_message;

/// The main function of each shard. Type-erased, so that each engine is compiled only once.
pub(crate) type Main = Arc<dyn Fn(ShardId) -> LocalBoxFuture<'static, ()> + Send + Sync>;

/// An engine that runs each shard on its own thread.
pub(crate) trait ThreadEngine: 'static {
    /// Startup state shared by all shards.
    type Prepared: Send + Sync;

    /// Runs all checks that can fail before any thread is spawned.
    fn prepare(cfg: &RunConfig) -> Result<Self::Prepared, BootError>;

    /// Runs one shard on its thread, inside its context: reports readiness through `thread`, waits for the other
    /// shards, and runs `main`. Returns the panic message if `main` panics.
    fn live(thread: &ShardThread, prepared: Arc<Self::Prepared>, main: &Main)
    -> Result<(), String>;
}

/// The running threads.
#[derive(Debug)]
pub(crate) struct Running {
    threads: Vec<JoinHandle<()>>,
    ends: Receiver<Result<(), ShardPanicked>>,
    pub(crate) figures: Figures,
}

impl Running {
    pub(crate) fn start<E: ThreadEngine>(
        cfg: &RunConfig,
        main: &Main,
    ) -> Result<Running, BootError> {
        check(cfg)?;
        let prepared = Arc::new(E::prepare(cfg)?);
        let gate = Arc::new(Gate::default());
        let (started_tx, started) = channel();
        let (end_tx, ends) = channel();
        let mut threads = Vec::with_capacity(cfg.cpus.len());
        let mut refused = None;
        let shard_count = u16::try_from(cfg.cpus.len()).expect("checked by `run`");
        let figures = Figures::new(shard_count, cfg.poll);
        for (index, &cpu) in cfg.cpus.iter().enumerate() {
            let id = ShardId(u16::try_from(index).expect("checked by `run`"));
            let shard = ShardThread {
                id,
                shard_count,
                figures: figures.clone(),
                cpu,
                poll: cfg.poll,
                started: Started::new(id, started_tx.clone()),
                gate: Arc::clone(&gate),
            };
            let (main, end) = (Arc::clone(main), end_tx.clone());
            let prepared = Arc::clone(&prepared);
            let spawned = thread::Builder::new()
                .name(format!("shard-{index}"))
                .spawn(move || shard.live::<E>(prepared, &main, &end));
            match spawned {
                Ok(thread) => threads.push(thread),
                Err(error) => {
                    refused = Some(BootError::Thread(error));
                    break;
                }
            }
        }
        drop(started_tx);
        for _ in 0..threads.len() {
            // Every thread reports exactly once, even if it panics.
            if let Ok(Err(error)) = started.recv() {
                refused.get_or_insert(error);
            }
        }
        let Some(error) = refused else {
            gate.decide(true);
            return Ok(Running {
                threads,
                ends,
                figures,
            });
        };
        gate.decide(false);
        for thread in threads {
            drop(thread.join());
        }
        Err(error)
    }

    pub(crate) fn join(self) -> Result<(), ShardPanicked> {
        for _ in 0..self.threads.len() {
            self.ends.recv().expect("every shard thread reports its exit")?;
        }
        for thread in self.threads {
            drop(thread.join());
        }
        Ok(())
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
        probe::direct_io(dir)?;
    }
    Ok(())
}

/// A barrier that holds the shards until all are ready or one has failed.
#[derive(Default)]
struct Gate {
    go: Mutex<Option<bool>>,
    decided: Condvar,
}

impl Gate {
    fn decide(&self, go: bool) {
        *self.go.lock().unwrap_or_else(PoisonError::into_inner) = Some(go);
        self.decided.notify_all();
    }

    fn wait(&self) -> bool {
        let go = self.go.lock().unwrap_or_else(PoisonError::into_inner);
        let go = self.decided.wait_while(go, |go| go.is_none());
        go.unwrap_or_else(PoisonError::into_inner)
            .expect("waited until decided")
    }
}

/// The parameters and startup channels of one shard thread.
pub(crate) struct ShardThread {
    pub(crate) id: ShardId,
    pub(crate) shard_count: u16,
    pub(crate) figures: Figures,
    pub(crate) cpu: usize,
    pub(crate) poll: Poll,
    started: Started,
    gate: Arc<Gate>,
}

/// Reports a shard's startup result exactly once. Reports a failure if dropped before that.
struct Started {
    shard: ShardId,
    sender: Cell<Option<Sender<Result<(), BootError>>>>,
}

impl Started {
    fn new(shard: ShardId, sender: Sender<Result<(), BootError>>) -> Started {
        let sender = Cell::new(Some(sender));
        Started { shard, sender }
    }

    fn say(&self, how: Result<(), BootError>) {
        if let Some(sender) = self.sender.take() {
            // The receiver is gone if startup has already failed.
            drop(sender.send(how));
        }
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        let (shard, message) = (self.shard, "the thread exited during startup".to_owned());
        self.say(Err(BootError::Executor { shard, message }));
    }
}

impl ShardThread {
    /// Reports that the shard is ready, and blocks until all are. Returns false if another shard failed and this one
    /// must exit.
    pub(crate) fn stands(&self) -> bool {
        self.started.say(Ok(()));
        self.gate.wait()
    }

    /// Reports a startup failure. Has no effect once the shard has reported readiness.
    pub(crate) fn fails(&self, why: BootError) {
        self.started.say(Err(why));
    }

    /// Builds the error for an executor that failed to start with `message`.
    pub(crate) fn refusal(&self, message: String) -> BootError {
        let shard = self.id;
        BootError::Executor { shard, message }
    }

    /// Runs the shard's thread. Reports its startup result once and its exit result once.
    fn live<E: ThreadEngine>(
        self,
        prepared: Arc<E::Prepared>,
        main: &Main,
        end: &Sender<Result<(), ShardPanicked>>,
    ) {
        let _keeps = crate::allocator::keep_buffers();
        let work = self.figures.work.clone();
        work.begin(self.id);
        let lived = catch_unwind(AssertUnwindSafe(|| E::live(&self, prepared, main)));
        let result = match lived {
            Ok(result) => result,
            Err(payload) => Err(panic_message(&*payload)),
        };
        if let Err(message) = &result {
            self.fails(self.refusal(message.clone()));
        }
        let shard = self.id;
        work.end(shard);
        // The receiver is gone if another shard failed first.
        drop(end.send(result.map_err(|message| ShardPanicked { shard, message })));
    }
}
