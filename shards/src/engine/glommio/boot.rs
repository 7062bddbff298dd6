//! Runs a glommio executor on a shard's thread.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use glommio::io::DmaFile;
use glommio::{CpuLocation, CpuSet, LocalExecutor, LocalExecutorBuilder, Placement, PoolPlacement};

use super::{Shard, barrier};
use crate::boot::{BootError, PollMode, RunConfig};
use crate::context;
use crate::embedded::run_main;
use crate::engine::probe::{self, ProbeFile};
use crate::engine::threads::{Main, ShardThread, ThreadEngine};
use crate::engine::{EngineHandle, napi};

/// Memory registered with each io_uring, for small reads. Larger reads and all writes use heap buffers. This is
/// glommio's minimum.
const IO_MEMORY_BYTES: usize = 64 << 10;

/// A duration longer than any process lives that does not overflow the clock.
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);

/// The [`ThreadEngine`] for glommio.
pub(crate) enum Glommio {}

impl ThreadEngine for Glommio {
    /// One probe file per device.
    type Prepared = Vec<ProbeFile>;

    fn prepare(cfg: &RunConfig) -> Result<Vec<ProbeFile>, BootError> {
        probe::rings(cfg.cpus.len(), cfg.is_embedded)?;
        let files = cfg.probe_dirs.iter().map(|dir| ProbeFile::make(dir));
        let files = files.collect::<Result<_, _>>()?;
        barrier::register();
        Ok(files)
    }

    fn run_shard(
        thread: &ShardThread,
        prepared: Arc<Vec<ProbeFile>>,
        main: &Main,
    ) -> Result<(), String> {
        let executor = match make_executor(thread) {
            Ok(executor) => executor,
            Err(error) => {
                thread.report_failure(match error.raw_os_error() {
                    Some(libc::ENOMEM) => BootError::LockedMemoryUsedUp,
                    _ => thread.startup_error(error.to_string()),
                });
                return Ok(());
            }
        };
        let shard =
            Shard::for_current_thread(thread.poll, thread.metrics.busy_time.poll_accounting());
        let _entered = context::enter(thread.context(EngineHandle::Glommio(shard.clone())));
        // Leak the executor on a panic, because the kernel may still write to its buffers.
        let executor = std::mem::ManuallyDrop::new(executor);
        let paths = prepared.iter().map(ProbeFile::path).collect();
        let result = executor.run(run(thread, shard.clone(), paths, main));
        drop(prepared);
        if result.is_ok() && shard.kernel_is_done() {
            drop(std::mem::ManuallyDrop::into_inner(executor));
        }
        shard.free_list().close();
        result
    }
}

/// Runs the root task of a shard's executor.
async fn run(
    thread: &ShardThread,
    shard: Shard,
    probe_files: Vec<PathBuf>,
    main: &Main,
) -> Result<(), String> {
    for path in &probe_files {
        match DmaFile::open(path).await {
            Ok(file) => drop(file.close().await),
            Err(error) => {
                thread.report_failure(
                    thread.startup_error(format!("opening {}: {error}", path.display())),
                );
                return Ok(());
            }
        }
    }
    // This blocks the executor, which has nothing else to do yet.
    if !thread.wait_until_all_ready() {
        return Ok(());
    }
    let forwarder = shard.begin();
    let id = thread.id;
    let main = Arc::clone(main);
    let main = run_main(async move { main(id).await });
    let result = shard.spawn("main", main).await;
    shard.end(forwarder).await;
    result
}

fn make_executor(thread: &ShardThread) -> io::Result<LocalExecutor> {
    // `Placement::Fixed` reads the CPU topology from /sys, which a container may expose only in part. `Fenced` with one
    // CPU also pins the thread, and reads nothing.
    let location = |cpu| CpuLocation {
        cpu,
        core: 0,
        package: 0,
        numa_node: 0,
    };
    let fenced =
        |cpus: Vec<usize>| Placement::Fenced(CpuSet::from_iter(cpus.into_iter().map(location)));
    let placement = match (thread.cpu, thread.poll) {
        (Some(cpu), _) => fenced(vec![cpu]),
        (None, PollMode::Park) => Placement::Unbound,
        // An unbound executor would ignore `spin_before_park`.
        (None, _) => fenced(crate::cpus::usable_cpus()?),
    };
    let builder = LocalExecutorBuilder::new(placement)
        .io_memory(IO_MEMORY_BYTES)
        .preempt_timer(FOREVER)
        .blocking_thread_pool_placement(PoolPlacement::Unbound(1));
    let builder = match thread.poll {
        PollMode::Park => builder,
        PollMode::Adaptive { spin } => builder.spin_before_park(spin.min(FOREVER)),
        PollMode::Spin => builder.spin_before_park(FOREVER),
    };
    let executor = builder.make()?;
    thread
        .napi_busy_poll_us
        .map_or(Ok(()), napi::enable_for_all_rings)?;
    Ok(executor)
}
