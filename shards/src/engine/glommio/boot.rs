//! Starts and stops a glommio executor on each shard's thread.
//!
//! `threads::Running::start` calls `prepare` once, to check the host, and then `run_shard` on every
//! new thread. `run_shard` creates the executor and gives it one root task, [`run`], which takes
//! these steps:
//!
//! 1. It *prepares* each block device that holds a data directory, by opening one file there.
//!    glommio inspects a device when it first opens a file on it, and that can fail (devices.rs).
//! 2. It waits until all shards are ready.
//! 3. It starts the *driver*: a task that runs in every iteration of glommio's loop, fires our
//!    timers and passes on wakeups from other threads (event_loop.rs).
//! 4. It runs the application's `main`, and then cancels all remaining tasks.
//!
//! The two kinds of failure take different paths. A startup failure goes to the starting thread
//! through `report_failure`, and the shard then returns `Ok(())`. An `Err` holds the message of a
//! panic in `main`.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use glommio::{CpuLocation, CpuSet, LocalExecutor, LocalExecutorBuilder, Placement, PoolPlacement};

use super::event_loop::EventLoop;
use super::parker::Parker;
use super::rings::{ExecutorWithRings, RING_DEPTH};
use super::wake::Tasks;
use super::{Shard, barrier, devices};
use crate::boot::{BootError, Engine, RunConfig};
use crate::context;
use crate::cpus::{cpu_set, usable_cpus};
use crate::embedded::run_main;
use crate::engine::blocking::Blocking;
use crate::engine::stall::StallDetector;
use crate::engine::threads::{Main, ShardThread, ThreadEngine};
use crate::engine::wake_signal::WakeSignal;
use crate::engine::{EngineHandle, host, probe};
use crate::task::TaskPanicked;

/// Memory registered with each io_uring, for small reads. Larger reads and all writes use heap
/// buffers. This is glommio's minimum.
const IO_MEMORY_BYTES: usize = 64 << 10;

/// A duration longer than any process lives that does not overflow the clock.
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);

/// The [`ThreadEngine`] for glommio. It is only a type parameter, and has no values.
pub(crate) enum Glommio {}

/// What the shards need from the thread that starts them.
pub(crate) struct Prepared {
    /// The CPUs available to the process.
    usable_cpus: Vec<usize>,
    /// An unnamed file in each data directory. Every shard opens these files once at startup, so
    /// that its executor inspects their devices before the broker needs them.
    probe_files: Vec<OwnedFd>,
}

impl ThreadEngine for Glommio {
    type Prepared = Prepared;

    fn prepare(cfg: &RunConfig) -> Result<Prepared, BootError> {
        check_host(cfg)?;
        let mut probe_files = Vec::new();
        for dir in &cfg.probe_dirs {
            let file = probe::unnamed_file(dir).map_err(|source| BootError::Directory {
                dir: dir.clone(),
                source,
            })?;
            probe_files.push(file);
        }

        // Register for membarrier(2) before the shard threads exist. glommio would otherwise
        // register later, which stalls a shard for milliseconds once the process has several
        // threads.
        barrier::register();
        Ok(Prepared {
            usable_cpus: usable_cpus().map_err(BootError::Cpus)?,
            probe_files,
        })
    }

    fn run_shard(
        thread: &ShardThread,
        prepared: Arc<Prepared>,
        main: &Main,
    ) -> Result<(), TaskPanicked> {
        let (executor, shard) = match make_shard(thread, &prepared.usable_cpus) {
            Ok(made) => made,
            Err(error) => {
                // io_uring reports an exhausted RLIMIT_MEMLOCK as ENOMEM.
                let error = match error.raw_os_error() {
                    Some(libc::ENOMEM) => BootError::LockedMemoryUsedUp,
                    _ => thread.startup_error(error.to_string()),
                };

                // The starting thread returns this error to its caller. `main` has not run, so
                // there is no panic to return here.
                thread.report_failure(error);
                return Ok(());
            }
        };

        // Make this the thread's current shard, which `spawn`, `now` and the like act on.
        let _entered = context::enter(thread.context(EngineHandle::Glommio(shard.clone())));
        // Leak the executor on a panic, because the kernel may still write to its buffers.
        let executor = std::mem::ManuallyDrop::new(executor);
        let result = executor.run(run(thread, shard.clone(), prepared, main));

        // Drop the executor only if no file operation can still use its buffers.
        if result.is_ok() && shard.kernel_is_done() {
            drop(std::mem::ManuallyDrop::into_inner(executor));
        }

        // Free the buffers that other threads have dropped and handed back to this shard. A buffer
        // that is handed back from now on is leaked.
        shard.free_list().close();
        result
    }
}

/// Checks that glommio can run on this host with `cfg`.
pub(crate) fn check_host(cfg: &RunConfig) -> Result<(), BootError> {
    probe::check_io_uring(Engine::Glommio, cfg.cpus.len(), cfg.is_embedded)?;

    // NAPI busy polling works only for a thread that waits inside an io_uring. An idle glommio
    // shard waits in `epoll_wait` instead (parker.rs).
    if cfg.napi_busy_poll_us.is_some() {
        return Err(BootError::GlommioLacksNapi);
    }

    for dir in &cfg.probe_dirs {
        check_device(dir).map_err(|source| BootError::GlommioDevice {
            dir: dir.clone(),
            source,
        })?;
    }
    Ok(())
}

/// Checks that sysfs has the entries that glommio reads for the block device of `dir`.
fn check_device(dir: &Path) -> io::Result<()> {
    devices::check_sysfs(Path::new("/sys"), std::fs::metadata(dir)?.dev())
}

/// Runs the root task of a shard's executor: the four steps in the module comment.
async fn run(
    thread: &ShardThread,
    shard: Shard,
    prepared: Arc<Prepared>,
    main: &Main,
) -> Result<(), TaskPanicked> {
    // The driver is not running yet, so glommio waits for this I/O in its own way.
    if let Err(error) = prepare_devices(&shard, &prepared.probe_files).await {
        let message = format!("cannot open a file in the data directory: {error}");
        thread.report_failure(thread.startup_error(message));
        return Ok(());
    }

    // Release the probe files. They are closed when the last shard gets here.
    drop(prepared);

    // Wait for the other shards, and exit without running `main` if any of them failed to start.
    // The wait blocks the executor, which has nothing else to do yet.
    if !thread.wait_until_all_ready() {
        return Ok(());
    }

    // Start the driver and the shard's other background tasks.
    let driver = shard.begin();

    let id = thread.id;
    let main = Arc::clone(main);
    let main = run_main(async move { main(id).await });
    let result = shard.spawn("main", main).await;

    // Cancel the remaining tasks and wait for their file I/O. The driver is stopped last.
    shard.end(driver).await;
    result
}

/// Makes glommio inspect the block devices that hold `files`, by opening each file again.
async fn prepare_devices(shard: &Shard, files: &[OwnedFd]) -> io::Result<()> {
    let parker = &shard.inner.event_loop.parker;
    for file in files {
        let device = rustix::fs::fstat(file)?.st_dev;

        // The file has no name, but glommio opens files only by path.
        let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        shard.inner.devices.prepare(device, &path, parker).await?;
    }
    Ok(())
}

/// Creates the executor of the calling thread, and the shard that runs on it.
fn make_shard(thread: &ShardThread, usable_cpus: &[usize]) -> io::Result<(LocalExecutor, Shard)> {
    // Set the origin of the process's monotonic clock, before the timers below read that clock.
    host::begin();

    // Create the executor, and the parker that puts the thread to sleep when it is idle. The sleep
    // ends when one of the executor's io_uring rings has a completion, or when another thread
    // raises `signal`.
    let created = ExecutorWithRings::create(|| make_executor(thread.cpu))?;
    let signal = Arc::new(WakeSignal::new()?);
    let parker = Parker::new(&created.rings(), Arc::clone(&signal), thread.poll)?;
    let stall_detector = StallDetector::new(thread.poll);
    let event_loop = Rc::new(EventLoop::new(parker, stall_detector));

    // Add the table of tasks, and the helper thread for blocking calls, which may use any CPU.
    let tasks = Tasks::for_current_thread(Rc::clone(&event_loop), signal);
    let blocking = Blocking::new(cpu_set(usable_cpus.iter().copied()));
    let shard = Shard::for_current_thread(event_loop, tasks, blocking);
    Ok((created.executor, shard))
}

/// Creates an executor, and pins the calling thread to `cpu` if that is given.
fn make_executor(cpu: Option<usize>) -> io::Result<LocalExecutor> {
    // `Placement::Fixed` reads the CPU topology from /sys, which a container may expose only in
    // part. `Fenced` with one CPU also pins the thread, and reads nothing.
    let placement = match cpu {
        Some(cpu) => Placement::Fenced(CpuSet::from_iter([CpuLocation {
            cpu,
            core: 0,
            package: 0,
            numa_node: 0,
        }])),
        None => Placement::Unbound,
    };
    LocalExecutorBuilder::new(placement)
        .io_memory(IO_MEMORY_BYTES)
        .ring_depth(RING_DEPTH)
        // Never let the preemption timer expire. If it did while the thread was paused, glommio
        // could go to sleep although tasks are ready.
        .preempt_timer(FOREVER)
        // glommio requires one blocking thread, which stays idle.
        .blocking_thread_pool_placement(PoolPlacement::Unbound(1))
        .make()
        .map_err(io::Error::from)
}
