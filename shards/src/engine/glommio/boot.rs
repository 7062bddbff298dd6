//! Runs a glommio executor on a shard's thread.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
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

/// Memory registered with each io_uring, for small reads. Larger reads and all writes use heap buffers. This is
/// glommio's minimum.
const IO_MEMORY_BYTES: usize = 64 << 10;

/// A duration longer than any process lives that does not overflow the clock.
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);

/// The [`ThreadEngine`] for glommio.
pub(crate) enum Glommio {}

impl ThreadEngine for Glommio {
    /// The CPUs available to the process.
    type Prepared = Vec<usize>;

    fn prepare(cfg: &RunConfig) -> Result<Vec<usize>, BootError> {
        probe::rings(Engine::Glommio, cfg.cpus.len(), cfg.is_embedded)?;
        // The kernel polls the network card only for a thread that waits inside a ring, which the parker does not.
        if cfg.napi_busy_poll_us.is_some() {
            return Err(BootError::GlommioLacksNapi);
        }
        for dir in &cfg.probe_dirs {
            check_device(dir).map_err(|source| BootError::GlommioDevice {
                dir: dir.clone(),
                source,
            })?;
        }

        barrier::register();
        usable_cpus().map_err(BootError::Cpus)
    }

    fn run_shard(
        thread: &ShardThread,
        usable_cpus: Arc<Vec<usize>>,
        main: &Main,
    ) -> Result<(), String> {
        let (executor, shard) = match make_shard(thread, &usable_cpus) {
            Ok(made) => made,
            Err(error) => {
                thread.report_failure(match error.raw_os_error() {
                    Some(libc::ENOMEM) => BootError::LockedMemoryUsedUp,
                    _ => thread.startup_error(error.to_string()),
                });
                return Ok(());
            }
        };
        if !thread.wait_until_all_ready() {
            return Ok(());
        }

        let _entered = context::enter(thread.context(EngineHandle::Glommio(shard.clone())));
        // Leak the executor on a panic, because the kernel may still write to its buffers.
        let executor = std::mem::ManuallyDrop::new(executor);
        let result = executor.run(run(thread, shard.clone(), main));
        if result.is_ok() && shard.kernel_is_done() {
            drop(std::mem::ManuallyDrop::into_inner(executor));
        }
        shard.free_list().close();
        result
    }
}

/// Checks that glommio can use the device of `dir`.
fn check_device(dir: &Path) -> io::Result<()> {
    devices::check_sysfs(Path::new("/sys"), std::fs::metadata(dir)?.dev())
}

/// Runs the root task of a shard's executor.
async fn run(thread: &ShardThread, shard: Shard, main: &Main) -> Result<(), String> {
    let driver = shard.begin();
    let id = thread.id;
    let main = Arc::clone(main);
    let main = run_main(async move { main(id).await });
    let result = shard.spawn("main", main).await;
    shard.end(driver).await;
    result
}

/// Creates the executor of the calling thread, and the shard that runs on it.
fn make_shard(thread: &ShardThread, usable_cpus: &[usize]) -> io::Result<(LocalExecutor, Shard)> {
    host::begin();
    let created = ExecutorWithRings::create(|| make_executor(thread.cpu))?;
    let signal = Arc::new(WakeSignal::new()?);
    let parker = Parker::new(&created.rings(), Arc::clone(&signal), thread.poll)?;
    let watch = StallDetector::new(thread.metrics.busy_time.poll_accounting());
    let event_loop = Rc::new(EventLoop::new(parker, watch));

    let tasks = Tasks::for_current_thread(Rc::clone(&event_loop), signal);
    let blocking = Blocking::new(cpu_set(usable_cpus.iter().copied()));
    let shard = Shard::for_current_thread(event_loop, tasks, blocking, thread.poll);
    Ok((created.executor, shard))
}

/// Creates an executor, and pins the calling thread to `cpu` if that is given.
fn make_executor(cpu: Option<usize>) -> io::Result<LocalExecutor> {
    // `Placement::Fixed` reads the CPU topology from /sys, which a container may expose only in part. `Fenced` with one
    // CPU also pins the thread, and reads nothing.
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
