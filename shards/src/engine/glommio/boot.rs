//! Runs a glommio executor on a shard's thread.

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

/// Memory registered with each io_uring, for small reads. Larger reads and all writes use heap
/// buffers. This is glommio's minimum.
const IO_MEMORY_BYTES: usize = 64 << 10;

/// A duration longer than any process lives that does not overflow the clock.
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);

/// The [`ThreadEngine`] for glommio.
pub(crate) enum Glommio {}

/// What the shards need from the thread that starts them.
pub(crate) struct Prepared {
    /// The CPUs available to the process.
    usable_cpus: Vec<usize>,
    /// An unnamed file in each data directory, with which every shard prepares that device.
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

        barrier::register();
        Ok(Prepared {
            usable_cpus: usable_cpus().map_err(BootError::Cpus)?,
            probe_files,
        })
    }

    fn run_shard(thread: &ShardThread, prepared: Arc<Prepared>, main: &Main) -> Result<(), String> {
        let (executor, shard) = match make_shard(thread, &prepared.usable_cpus) {
            Ok(made) => made,
            Err(error) => {
                let error = match error.raw_os_error() {
                    Some(libc::ENOMEM) => BootError::LockedMemoryUsedUp,
                    _ => thread.startup_error(error.to_string()),
                };
                thread.report_failure(error);
                return Ok(());
            }
        };

        let _entered = context::enter(thread.context(EngineHandle::Glommio(shard.clone())));
        // Leak the executor on a panic, because the kernel may still write to its buffers.
        let executor = std::mem::ManuallyDrop::new(executor);
        let result = executor.run(run(thread, shard.clone(), prepared, main));

        // Drop the executor only if no file operation can still use its buffers.
        if result.is_ok() && shard.kernel_is_done() {
            drop(std::mem::ManuallyDrop::into_inner(executor));
        }
        shard.free_list().close();
        result
    }
}

/// Checks that glommio can run on this host with `cfg`.
pub(crate) fn check_host(cfg: &RunConfig) -> Result<(), BootError> {
    probe::rings(Engine::Glommio, cfg.cpus.len(), cfg.is_embedded)?;

    // The kernel polls the network card only for a thread that waits inside a ring. The parker
    // waits in epoll.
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

/// Checks that glommio can use the device of `dir`.
fn check_device(dir: &Path) -> io::Result<()> {
    devices::check_sysfs(Path::new("/sys"), std::fs::metadata(dir)?.dev())
}

/// Runs the root task of a shard's executor.
async fn run(
    thread: &ShardThread,
    shard: Shard,
    prepared: Arc<Prepared>,
    main: &Main,
) -> Result<(), String> {
    // glommio parks by itself until the driver starts.
    if let Err(error) = prepare_devices(&shard, &prepared.probe_files).await {
        let message = format!("cannot open a file in the data directory: {error}");
        thread.report_failure(thread.startup_error(message));
        return Ok(());
    }
    drop(prepared);

    // This blocks the executor, which has nothing else to do yet.
    if !thread.wait_until_all_ready() {
        return Ok(());
    }

    let driver = shard.begin();
    let id = thread.id;
    let main = Arc::clone(main);
    let main = run_main(async move { main(id).await });
    let result = shard.spawn("main", main).await;
    shard.end(driver).await;
    result
}

/// Prepares the shard for the devices that hold `files`.
async fn prepare_devices(shard: &Shard, files: &[OwnedFd]) -> io::Result<()> {
    let parker = &shard.inner.event_loop.parker;
    for file in files {
        let device = rustix::fs::fstat(file)?.st_dev;
        let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        shard.inner.devices.prepare(device, &path, parker).await?;
    }
    Ok(())
}

/// Creates the executor of the calling thread, and the shard that runs on it.
fn make_shard(thread: &ShardThread, usable_cpus: &[usize]) -> io::Result<(LocalExecutor, Shard)> {
    host::begin();
    let created = ExecutorWithRings::create(|| make_executor(thread.cpu))?;
    let signal = Arc::new(WakeSignal::new()?);
    let parker = Parker::new(&created.rings(), Arc::clone(&signal), thread.poll)?;
    let stall_detector = StallDetector::new(thread.metrics.busy_time.poll_accounting());
    let event_loop = Rc::new(EventLoop::new(parker, stall_detector));

    let tasks = Tasks::for_current_thread(Rc::clone(&event_loop), signal);
    let blocking = Blocking::new(cpu_set(usable_cpus.iter().copied()));
    let shard = Shard::for_current_thread(event_loop, tasks, blocking, thread.poll);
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
        .preempt_timer(FOREVER)
        // glommio requires one blocking thread, which stays idle.
        .blocking_thread_pool_placement(PoolPlacement::Unbound(1))
        .make()
        .map_err(io::Error::from)
}
