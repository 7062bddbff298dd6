//! Starts, reuses and stops a service's *workers*: child processes that run untrusted work, such as
//! a query, for one principal.
//!
//! A service takes a [`WorkerProcess`] from a [`ProcessPool`], exchanges messages with it while
//! polling [`WorkerProcess::watch`], and releases it for reuse. A worker that fails or is dropped
//! is killed. A *background* worker has the lowest CPU priority. A worker gets that priority
//! permanently once one of its tasks has used 200 ms of CPU time.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::process::{Pid, Signal, setpriority_pgrp};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::{buffer, decode, encode};
use crate::lock;
use crate::memory::{
    MEASUREMENT_INTERVAL, MemoryReservation, WorkerMeasurement, WorkerMemory,
    is_worker_memory_short, reserve_memory,
};

/// How much of a worker's standard error is kept.
const STDERR_BYTES_MAX: u64 = 8 << 10;
/// Limits on the idle workers of a pool: their number, the memory of each, and how long each is
/// kept.
const IDLE_WORKERS_MAX: usize = 8;
const IDLE_BYTES_MAX: usize = 96 << 20;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The lowest priority. Long work gets it, so that short requests are served first.
const BACKGROUND_NICE: i32 = 19;
/// The CPU time after which a task counts as long, in the kernel's ticks of 10 ms.
const FOREGROUND_TICKS_MAX: u64 = 20;

/// The worker processes of one service. A worker serves only one principal, so nothing leaks from
/// one to another.
pub struct ProcessPool {
    service: &'static str,
    /// The workers without a task, oldest first.
    idle: Mutex<Vec<IdleWorker>>,
}

struct IdleWorker {
    worker: WorkerProcess,
    /// The task that ends the worker after [`IDLE_TIMEOUT`]. Dropping the set cancels it.
    _expiry: JoinSet<()>,
}

impl ProcessPool {
    /// Creates an empty pool of processes that run `tailwater services --worker SERVICE`.
    #[must_use]
    pub fn new(service: &'static str) -> Arc<Self> {
        Arc::new(Self {
            service,
            idle: Mutex::default(),
        })
    }

    /// Returns an idle worker of `principal`, or starts one. With `is_background` it has the lowest
    /// priority from the start. Ends the other idle workers if memory is short.
    ///
    /// # Errors
    /// Fails if no process can be started.
    pub fn take(&self, principal: &str, is_background: bool) -> io::Result<WorkerProcess> {
        let mut idle = lock(&self.idle);
        idle.retain_mut(|idle| idle.worker.is_running());
        let found = idle.iter().rposition(|IdleWorker { worker, .. }| {
            worker.principal == principal && worker.is_background() == is_background
        });
        let reused = found.map(|index| idle.remove(index).worker);

        if is_worker_memory_short() {
            idle.clear();
        }
        drop(idle);
        if let Some(worker) = reused {
            return Ok(worker);
        }

        let worker = WorkerProcess::spawn(self.service, principal)?;
        if is_background {
            lower_priority(worker.id);
        }
        Ok(worker)
    }

    /// Keeps a worker that has finished its task for the principal's next one, unless it has grown
    /// large.
    pub fn release(self: &Arc<Self>, worker: WorkerProcess) {
        let may_keep = match WorkerMemory::measure(worker.id) {
            WorkerMeasurement::Bytes(bytes) => bytes <= IDLE_BYTES_MAX,
            WorkerMeasurement::MustStop => false,
        };
        if !may_keep {
            // Returning drops the worker, which kills it.
            return;
        }

        let pool = Arc::downgrade(self);
        let id = worker.id;
        let mut expiry = JoinSet::new();
        expiry.spawn(async move {
            sleep(IDLE_TIMEOUT).await;
            if let Some(pool) = pool.upgrade() {
                lock(&pool.idle).retain(|idle| idle.worker.id != id);
            }
        });

        let mut idle = lock(&self.idle);
        if idle.len() == IDLE_WORKERS_MAX {
            idle.remove(0);
        }
        idle.push(IdleWorker {
            worker,
            _expiry: expiry,
        });
    }
}

/// A running worker, which is killed when this is dropped. It also exits if the service is killed.
pub struct WorkerProcess {
    /// `None` once it is being stopped.
    child: Option<Child>,
    /// The ID of the process and of its process group.
    id: u32,
    principal: String,
    socket: UnixStream,
    stderr: JoinHandle<Vec<u8>>,
    _memory: WorkerMemory,
}

fn socket_pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    Ok((UnixStream::from_std(ours)?, theirs.into()))
}

/// Returns the CPU time of a worker: `utime` plus `stime` in `proc_pid_stat(5)`. Returns `None` if
/// the worker has exited or is still starting. A starting worker is recognized by having only one
/// thread, because it starts a second when it opens its channel.
fn cpu_ticks(id: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).ok()?;

    // The second field is the command in parentheses, which may contain spaces. The fields after it
    // are numbered from 3.
    let fields = stat.rsplit(')').next()?.split_whitespace();
    let field = |number: usize| fields.clone().nth(number - 3)?.parse::<u64>().ok();
    let user = field(14)?;
    let system = field(15)?;
    let threads = field(20)?;
    (threads > 1).then_some(user + system)
}

/// Gives all threads of a worker the lowest priority, for good. A sandbox may forbid that.
fn lower_priority(id: u32) {
    if let Some(group) = Pid::from_raw(id.cast_signed()) {
        let _ = setpriority_pgrp(Some(group), BACKGROUND_NICE);
    }
}

impl WorkerProcess {
    /// Starts `tailwater services --worker SERVICE/ROLE` outside any pool, with the priority of
    /// other long work.
    ///
    /// # Errors
    /// Fails if no process can be started.
    pub fn for_job(service: &str, role: &str, principal: &str) -> io::Result<Self> {
        Self::spawn(&format!("{service}/{role}"), principal)
            .inspect(|worker| lower_priority(worker.id))
    }

    fn spawn(service: &str, principal: &str) -> io::Result<Self> {
        let (socket, stdin) = socket_pair()?;
        let (diagnostics, stderr) = socket_pair()?;
        // This path is the running binary even after an upgrade has replaced its file.
        let child = Command::new("/proc/self/exe")
            .arg0("tailwater")
            .args(["services", "--worker", service])
            // A backtrace needs memory, which a failing worker may not have.
            .env("RUST_BACKTRACE", "0")
            .process_group(0)
            .stdin(stdin)
            .stdout(Stdio::null())
            .stderr(stderr)
            .spawn()?;

        let stderr = tokio::spawn(async move {
            let mut text = Vec::new();
            // After an error, the text so far is all there is.
            let _ = diagnostics
                .take(STDERR_BYTES_MAX)
                .read_to_end(&mut text)
                .await;
            text
        });
        Ok(Self {
            id: child.id(),
            _memory: WorkerMemory::new(child.id(), principal),
            child: Some(child),
            principal: principal.to_owned(),
            socket,
            stderr,
        })
    }

    fn is_running(&mut self) -> bool {
        let child = self.child.as_mut();
        child.is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Returns whether the worker has a lower priority than the service.
    fn is_background(&self) -> bool {
        use rustix::process::getpriority_process as nice;
        nice(Pid::from_raw(self.id.cast_signed())) != nice(None)
    }

    /// Sends a message.
    ///
    /// # Errors
    /// Fails if it exceeds 64 MiB, or the worker has ended.
    pub async fn send(&mut self, message: &(impl Serialize + Sync)) -> io::Result<()> {
        let (mut sender, _) = self.split();
        sender.send(message).await
    }

    /// Waits for a message, and returns it with a reservation of its size in the principal's share
    /// of memory. After a cancelled call the worker must not be used again.
    ///
    /// # Errors
    /// [`io::ErrorKind::OutOfMemory`] if the principal's share cannot hold it. Otherwise the worker
    /// has ended, and [`WorkerProcess::stop`] tells why.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<(T, MemoryReservation)> {
        let (_, mut receiver) = self.split();
        receiver.receive().await
    }

    /// Returns the two directions of the connection, to use them concurrently.
    pub fn split(&mut self) -> (WorkerSender<'_>, WorkerReceiver<'_>) {
        let (socket, writer) = self.socket.split();
        (
            WorkerSender(writer),
            WorkerReceiver {
                socket,
                principal: &self.principal,
            },
        )
    }

    /// Returns a function that measures the worker. It returns the CPU time so far, or `None` if
    /// the worker must be stopped because the services are at their memory limit.
    pub fn usage(&self) -> impl Fn() -> Option<Duration> + use<> {
        let id = self.id;
        move || {
            if WorkerMemory::measure(id) == WorkerMeasurement::MustStop {
                return None;
            }
            Some(Duration::from_millis(10 * cpu_ticks(id).unwrap_or(0)))
        }
    }

    /// Returns a future to poll while the worker has a task. It lowers the priority of a long task,
    /// and completes if the worker must be stopped because the services are at their memory limit.
    pub fn watch(&self) -> impl Future<Output = ()> + use<> {
        // Count CPU time only from the end of the worker's startup. Otherwise a slow machine would
        // lower the priority of every new worker, and reuse none.
        let id = self.id;
        let mut ticks_at_start = cpu_ticks(self.id);
        async move {
            loop {
                sleep(MEASUREMENT_INTERVAL).await;
                if let Some(ticks) = cpu_ticks(id) {
                    let start = *ticks_at_start.get_or_insert(ticks);
                    if ticks >= start + FOREGROUND_TICKS_MAX {
                        lower_priority(id);
                    }
                }
                if WorkerMemory::measure(id) == WorkerMeasurement::MustStop {
                    break;
                }
            }
        }
    }

    /// Kills the worker unless it has exited, waits until its memory is free, and returns how it
    /// has ended.
    pub async fn stop(mut self) -> WorkerExit {
        let child = self.child.take();
        let status = spawn_blocking(move || kill(child?).ok()).await;
        let signal = status.ok().and_then(|status| status?.signal());
        let stderr = (&mut self.stderr).await.unwrap_or_default();
        let stderr = String::from_utf8_lossy(&stderr);

        // Classify the exit by the error output, because Rust aborts with the same signal for a
        // failed allocation and for a stack overflow.
        let texts = [
            "memory allocation of",
            "allocate memory",
            "capacity overflow",
        ];
        if texts.iter().any(|text| stderr.contains(text)) {
            WorkerExit::OutOfMemory
        } else if stderr.contains("overflowed its stack") || signal == Some(Signal::SEGV.as_raw()) {
            WorkerExit::StackOverflow
        } else {
            WorkerExit::Other(format!("signal {signal:?}: {stderr}"))
        }
    }
}

/// The sending half of a [`WorkerProcess`].
pub struct WorkerSender<'a>(WriteHalf<'a>);

impl WorkerSender<'_> {
    /// Sends a message to the worker. See [`WorkerProcess::send`].
    pub async fn send(&mut self, message: &(impl Serialize + Sync)) -> io::Result<()> {
        self.0.write_all(&encode(message)?).await
    }
}

/// The receiving half of a [`WorkerProcess`].
pub struct WorkerReceiver<'a> {
    socket: ReadHalf<'a>,
    principal: &'a str,
}

impl WorkerReceiver<'_> {
    /// Waits for a message from the worker, and returns it with a memory reservation of its size.
    /// See [`WorkerProcess::receive`].
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<(T, MemoryReservation)> {
        let mut bytes = buffer(self.socket.read_u32().await?.to_be_bytes())?;
        let memory = reserve_memory(self.principal, bytes.len())
            .map_err(|error| io::Error::new(io::ErrorKind::OutOfMemory, error))?;
        self.socket.read_exact(&mut bytes).await?;
        Ok((decode(&bytes)?, memory))
    }
}

fn kill(mut child: Child) -> io::Result<std::process::ExitStatus> {
    child.kill().and_then(|()| child.wait())
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        if let (Some(child), Ok(runtime)) =
            (self.child.take(), tokio::runtime::Handle::try_current())
        {
            runtime.spawn_blocking(move || kill(child));
        }
    }
}

/// How a worker has ended.
#[derive(Debug)]
pub enum WorkerExit {
    /// It has reached its own memory limit.
    OutOfMemory,
    /// Its input was nested too deeply.
    StackOverflow,
    /// It was killed, or has failed for this reason, which is for the log.
    Other(String),
}
