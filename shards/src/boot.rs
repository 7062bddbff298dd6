//! Starts the shards (one executor thread per CPU) and waits for them to exit.
//!
//! The program calls [`run`] with a [`RunConfig`] and the `main` future of a shard. Unless an
//! [`Engine`] is configured, `run` tries each engine in order of preference and uses the first that
//! starts on this host.
//!
//! Startup has three phases. First, all preconditions are checked, before any executor exists and
//! before anything on disk changes. Then all executors start. Only when all of them are ready does
//! `main` begin on each.

use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::counters::Counters;
use crate::embedded::Failure;
use crate::engine::glommio::boot::Glommio;
use crate::engine::native::boot::{Epoll, Uring};
use crate::engine::threads::{self, Main};
use crate::memory_dir::TmpfsQuota;
use crate::metrics::ShardMetrics;
use crate::{PollMode, ShardId};

/// The I/O engine that the shards run on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Engine {
    /// The glommio executor on io_uring, which is the default.
    Glommio,
    /// Tailwater's own executor on io_uring, which makes fewer system calls and needs a newer
    /// kernel.
    Uring,
    /// The same executor as `uring`, on epoll, for hosts where io_uring is unavailable.
    Epoll,
    /// The deterministic simulator. Started by [`crate::sim::Simulation`], never by [`run`].
    Sim,
}

/// A Linux kernel version. Later versions compare as greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    /// The first number, such as the 6 of 6.8.
    pub major: u32,
    /// The second number, such as the 8 of 6.8.
    pub minor: u32,
}

impl Release {
    /// Creates the version `major.minor`.
    pub const fn new(major: u32, minor: u32) -> Release {
        Release { major, minor }
    }
}

/// The kernel versions that an engine needs. 0.0 means any version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KernelVersions {
    /// The minimum on which the engine runs.
    pub required: Release,
    /// The version from which the kernel no longer interrupts shards unnecessarily.
    pub recommended: Release,
}

impl Engine {
    /// The engine that is tried first unless another is configured.
    pub const DEFAULT: Engine = Engine::REAL[0];

    /// The non-simulated engines in order of preference. By default [`run`] uses the first that
    /// starts.
    pub const REAL: [Engine; 3] = [Engine::Glommio, Engine::Uring, Engine::Epoll];

    /// Returns the engine's name as used in configuration.
    pub const fn name(self) -> &'static str {
        match self {
            Engine::Glommio => "glommio",
            Engine::Uring => "uring",
            Engine::Epoll => "epoll",
            Engine::Sim => "sim",
        }
    }

    /// Returns the kernel versions that the engine needs.
    pub fn kernels(self) -> KernelVersions {
        match self {
            Engine::Glommio => KernelVersions {
                required: Release::new(5, 8),
                recommended: Release::new(5, 15),
            },
            Engine::Uring => KernelVersions {
                required: Release::new(5, 19),
                recommended: Release::new(6, 1),
            },
            Engine::Epoll | Engine::Sim => KernelVersions {
                required: Release::new(0, 0),
                recommended: Release::new(0, 0),
            },
        }
    }
}

/// Startup configuration of the shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RunConfig {
    /// The engine to use. `None` selects the first of [`Engine::REAL`] that starts on this host.
    pub engine: Option<Engine>,
    /// The CPU that each shard is pinned to. The length is the number of shards.
    pub cpus: Vec<usize>,
    /// Whether to pin the shards to `cpus`. Otherwise they inherit the calling thread's affinity.
    pub is_pinned: bool,
    /// Whether the shards are *embedded*: they run inside another program's process. Embedded
    /// shards change neither that program's allocator nor its resource limits, and a fatal error or
    /// a panic in any task stops these shards only.
    pub is_embedded: bool,
    /// The directory that holds all files, if it is on tmpfs. Files are then opened without
    /// O_DIRECT, which tmpfs rejects before Linux 6.6.
    pub tmpfs: Option<TmpfsQuota>,
    /// Whether an idle shard sleeps or busy-polls.
    pub poll: PollMode,
    /// How long the kernel polls the network card before a shard sleeps (NAPI). Startup fails if it
    /// cannot.
    pub napi_busy_poll_us: Option<u32>,
    /// Existing directories, one on each device that will hold files. Startup fails if any lacks
    /// direct I/O. Probing leaves no files behind.
    pub probe_dirs: Vec<PathBuf>,
}

impl RunConfig {
    /// Returns a configuration with one shard on each of `cpus` that sleeps when idle.
    pub fn new(cpus: Vec<usize>) -> RunConfig {
        RunConfig {
            engine: None,
            cpus,
            is_pinned: true,
            is_embedded: false,
            tmpfs: None,
            poll: PollMode::Park,
            napi_busy_poll_us: None,
            probe_dirs: Vec::new(),
        }
    }
}

/// The reason why the shards could not be started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BootError {
    /// `cpus` is empty or has more than 65535 entries.
    #[error("the number of shards must be between 1 and 65535, not {0}")]
    ShardCount(usize),
    /// [`Engine::Sim`] was passed to [`run`].
    #[error("the simulated engine can only be started by a simulation")]
    SimEngine,
    /// The process's CPU affinity could not be read.
    #[error("cannot read the CPU affinity of this process: {0}")]
    Cpus(#[source] io::Error),
    /// A configured CPU is not available to this process.
    #[error("CPU {cpu} is not available to this process; available CPUs: {usable:?}")]
    NoSuchCpu {
        /// The configured CPU.
        cpu: usize,
        /// The CPUs available to this process.
        usable: Vec<usize>,
    },
    /// The kernel does not support io_uring (ENOSYS).
    #[error(
        "this kernel does not support io_uring: Linux 5.8 or newer, built with io_uring, is \
         required"
    )]
    NoIoUring,
    /// A seccomp filter blocks io_uring.
    #[error("a seccomp filter forbids io_uring (container runtimes do this by default)")]
    IoUringForbidden,
    /// io_uring is disabled by a sysctl.
    #[error(
        "the sysctl kernel.io_uring_disabled is {value}, which disables io_uring for this process"
    )]
    IoUringDisabled {
        /// The sysctl's value: 1 disables io_uring for unprivileged processes, 2 for all.
        value: String,
    },
    /// io_uring setup failed for another reason.
    #[error("io_uring setup failed: {0}")]
    IoUringFails(#[source] io::Error),
    /// The kernel lacks operations that the engine uses.
    #[error("Linux {release} is too old: 5.8 or newer is required")]
    KernelTooOld {
        /// The kernel release, as printed by `uname -r`.
        release: String,
    },
    /// The kernel's io_uring lacks a feature that the `uring` engine requires.
    #[error(
        "the uring engine requires {missing}, which Linux {release} lacks: use Linux 5.19 or \
         newer (6.1 or newer recommended)"
    )]
    UringLacks {
        /// The missing flag, feature or opcode.
        missing: &'static str,
        /// The kernel release, as printed by `uname -r`.
        release: String,
    },
    /// NAPI busy polling is configured, which the `glommio` engine cannot do.
    #[error("NAPI busy polling needs the uring or the epoll engine")]
    GlommioLacksNapi,
    /// glommio cannot read the limits of a directory's device from sysfs.
    #[error("the device of {} cannot be used: {source}", dir.display())]
    GlommioDevice {
        /// The directory.
        dir: PathBuf,
        /// The missing or unreadable entry.
        source: io::Error,
    },
    /// RLIMIT_MEMLOCK is too low and cannot be raised.
    #[error(
        "the locked memory limit (RLIMIT_MEMLOCK) is {hard_bytes} bytes, but at least \
         {needed_bytes} are required"
    )]
    LockedMemory {
        /// The hard RLIMIT_MEMLOCK in bytes, or the soft one for embedded shards.
        hard_bytes: u64,
        /// The lowest RLIMIT_MEMLOCK that the shards need, in bytes.
        needed_bytes: u64,
    },
    /// RLIMIT_MEMLOCK is high enough, but this user's processes have exhausted it (ENOMEM).
    #[error("this user's processes have exhausted their locked memory limit (RLIMIT_MEMLOCK)")]
    LockedMemoryUsedUp,
    /// A probe directory is missing, or a file cannot be created in it.
    #[error("the directory {} cannot be used: {source}", dir.display())]
    Directory {
        /// The directory.
        dir: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file system does not support direct I/O.
    #[error(
        "the file system of {} does not support direct I/O (O_DIRECT), which is required \
         for durable writes",
        dir.display()
    )]
    NoDirectIo {
        /// The directory.
        dir: PathBuf,
    },
    /// A thread could not be started.
    #[error("failed to start a shard thread: {0}")]
    Thread(#[source] io::Error),
    /// An executor could not be started.
    #[error("failed to start the executor of {shard}: {message}")]
    Executor {
        /// The shard that failed.
        shard: ShardId,
        /// The executor's error message.
        message: String,
    },
}

impl BootError {
    /// Returns advice on how to make the engine available, including the command if there is one.
    pub fn remedy(&self) -> String {
        let advice = match self {
            BootError::LockedMemory { needed_bytes, .. } => {
                let needed_kib = needed_bytes / 1024;
                return format!(
                    "ulimit -l {needed_kib} (systemd: LimitMEMLOCK={needed_bytes}, container: \
                     --ulimit memlock={needed_bytes})"
                );
            }
            BootError::LockedMemoryUsedUp => {
                "ulimit -l unlimited (systemd: LimitMEMLOCK=infinity, container: --ulimit \
                 memlock=-1)"
            }
            BootError::IoUringForbidden => {
                "--security-opt seccomp=packaging/seccomp.json (Docker, podman; localhostProfile \
                 in Kubernetes)"
            }
            BootError::IoUringDisabled { .. } => "sysctl -w kernel.io_uring_disabled=0",
            BootError::NoIoUring
            | BootError::KernelTooOld { .. }
            | BootError::UringLacks { .. } => "Linux 6.1 or newer, built with io_uring",
            BootError::GlommioLacksNapi => "remove --napi-busy-poll-us",
            BootError::GlommioDevice { .. } => "use a directory on another device",
            _ => "see io_uring_setup(2) for what this error means",
        };
        advice.to_owned()
    }

    /// Returns whether the error is specific to one engine, so that another engine may still start.
    pub fn is_engine_specific(&self) -> bool {
        match self {
            BootError::NoIoUring
            | BootError::IoUringForbidden
            | BootError::IoUringDisabled { .. }
            | BootError::IoUringFails(_)
            | BootError::KernelTooOld { .. }
            | BootError::UringLacks { .. }
            | BootError::GlommioLacksNapi
            | BootError::GlommioDevice { .. }
            | BootError::LockedMemory { .. }
            | BootError::LockedMemoryUsedUp
            | BootError::Executor { .. } => true,
            BootError::ShardCount(_)
            | BootError::SimEngine
            | BootError::Cpus(_)
            | BootError::NoSuchCpu { .. }
            | BootError::Directory { .. }
            | BootError::NoDirectIo { .. }
            | BootError::Thread(_) => false,
        }
    }
}

/// The error for a shard whose main future panicked, that never started, or that is embedded and
/// had a [`Failure`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{shard} failed: {message}")]
pub struct ShardPanicked {
    /// The shard that failed.
    pub shard: ShardId,
    /// The panic message, or the reason of a fatal error.
    pub message: String,
}

/// An engine that automatic selection tried first and could not start.
#[derive(Debug)]
pub struct SkippedEngine {
    /// The engine.
    pub engine: Engine,
    /// The reason why it did not start.
    pub reason: BootError,
}

/// A handle to the running shards.
#[derive(Debug)]
pub struct Running {
    inner: threads::Running,
    engine: Engine,
    skipped: Vec<SkippedEngine>,
}

impl Running {
    /// Returns the engine in use.
    pub fn engine(&self) -> Engine {
        self.engine
    }

    /// Returns the engines that automatic selection passed over, in order of preference.
    pub fn skipped_engines(&self) -> &[SkippedEngine] {
        &self.skipped
    }

    /// Returns the shards' counters, which any thread may read, even after the shards exit.
    pub fn counters(&self) -> Counters {
        self.inner.metrics.counters.clone()
    }

    /// Returns all of the shards' metrics, which any thread may read, even after the shards exit.
    pub fn metrics(&self) -> ShardMetrics {
        self.inner.metrics.clone()
    }

    /// Returns the handle that reports a fatal error or a panic, if the shards are embedded.
    pub fn failure(&self) -> Option<Failure> {
        self.inner.failure.clone()
    }

    /// Waits for `main` to finish on every shard. Returns as soon as one shard panics; the others
    /// may still be running, so the caller should exit the process. Embedded shards have always
    /// exited when this returns.
    pub fn join(self) -> Result<(), ShardPanicked> {
        self.inner.join()
    }
}

/// Starts one pinned executor for each of `cfg.cpus` and runs `main` on each.
///
/// Returns once all executors are ready. On error, nothing is left running and nothing has been
/// modified.
pub fn run<F, Fut>(cfg: RunConfig, main: F) -> Result<Running, BootError>
where
    F: Fn(ShardId) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = ()> + 'static,
{
    if cfg.cpus.is_empty() || cfg.cpus.len() > usize::from(u16::MAX) {
        return Err(BootError::ShardCount(cfg.cpus.len()));
    }

    // Make glibc return freed memory to the kernel, unless the process belongs to another program.
    if !cfg.is_embedded {
        crate::allocator::set_malloc_thresholds(crate::allocator::SHARD_MMAP_THRESHOLD_BYTES);
    }

    let main: Main = Arc::new(move |id| Box::pin(main(id)));

    // Try the configured engine, or else each engine in order of preference until one starts.
    let candidates = match &cfg.engine {
        Some(engine) => std::slice::from_ref(engine),
        None => &Engine::REAL,
    };
    let mut skipped = Vec::new();
    for &engine in candidates {
        let is_last = Some(&engine) == candidates.last();
        match start_after(&skipped, engine, &cfg, &main) {
            Ok(inner) => {
                return Ok(Running {
                    inner,
                    engine,
                    skipped,
                });
            }
            Err(reason) if !is_last && reason.is_engine_specific() => {
                skipped.push(SkippedEngine { engine, reason });
            }
            Err(error) => return Err(error),
        }
    }
    unreachable!("the last engine either starts or returns an error")
}

/// Starts `engine` after the `skipped` engines have failed.
///
/// If the previous engine used up the locked memory limit, the start is retried for a moment,
/// because the kernel releases the locked memory of closed rings in the background.
fn start_after(
    skipped: &[SkippedEngine],
    engine: Engine,
    cfg: &RunConfig,
    main: &Main,
) -> Result<threads::Running, BootError> {
    const RETRIES_MAX: u32 = 10;
    const RETRY_INTERVAL: Duration = Duration::from_millis(50);

    let previous_reason = skipped.last().map(|previous| &previous.reason);
    if matches!(previous_reason, Some(BootError::LockedMemoryUsedUp)) {
        for _ in 0..RETRIES_MAX {
            match start(engine, cfg, main) {
                Err(BootError::LockedMemoryUsedUp) => std::thread::sleep(RETRY_INTERVAL),
                other => return other,
            }
        }
    }
    start(engine, cfg, main)
}

fn start(engine: Engine, cfg: &RunConfig, main: &Main) -> Result<threads::Running, BootError> {
    match engine {
        Engine::Glommio => threads::Running::start::<Glommio>(cfg, main),
        Engine::Uring => threads::Running::start::<Uring>(cfg, main),
        Engine::Epoll => threads::Running::start::<Epoll>(cfg, main),
        Engine::Sim => Err(BootError::SimEngine),
    }
}
