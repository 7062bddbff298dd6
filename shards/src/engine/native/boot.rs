//! Starts and stops Tailwater's own (*native*) executor on each shard's thread, with either
//! io_uring ([`Uring`]) or epoll ([`Epoll`]) as its I/O backend.
//!
//! `threads::Running::start` calls `prepare` once, to check the host, and then `run_shard` on every
//! new thread. The thread creates its backend, waits until all shards are ready, runs the event
//! loop until the application's `main` ends, and then cancels the remaining tasks.
//!
//! A startup failure goes to the starting thread through `report_failure`, and the shard then
//! returns `Ok(())`. An `Err` holds the message of a panic in `main`.

use std::cell::{Cell, RefCell};
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::sync::Arc;

use io_uring::{IoUring, Probe, opcode};

use super::event_loop::AdaptiveSpin;
use super::kernel::uring::Ring;
use super::kernel::{Kernel, epoll};
use super::operations::OpTable;
use super::queue::RunQueue;
use super::{Inner, Shard};
use crate::boot::{BootError, Engine, RunConfig};
use crate::buf::remote_free::RemoteFreeList;
use crate::cpus::{cpu_set, pin, usable_cpus};
use crate::embedded::run_main;
use crate::engine::blocking::Blocking;
use crate::engine::stall::StallDetector;
use crate::engine::threads::{Main, ShardThread, ThreadEngine};
use crate::engine::{EngineHandle, host, napi, probe};
use crate::task::TaskPanicked;
use crate::{ShardId, context};

/// Size of the io_uring submission queue. Further operations wait for the next I/O poll.
const SUBMISSIONS: u32 = 256;

/// Size of the io_uring completion queue. The kernel buffers any overflow.
const COMPLETIONS: u32 = 2048;

/// The native executor with the io_uring backend.
pub(crate) enum Uring {}

/// The native executor with the epoll backend.
pub(crate) enum Epoll {}

/// Host information shared by all shards.
pub(crate) struct Prepared {
    /// The CPUs available to the process.
    usable_cpus: Vec<usize>,
}

impl Prepared {
    fn for_current_thread() -> Result<Prepared, BootError> {
        Ok(Prepared {
            usable_cpus: usable_cpus().map_err(BootError::Cpus)?,
        })
    }
}

impl ThreadEngine for Uring {
    type Prepared = Prepared;

    fn prepare(cfg: &RunConfig) -> Result<Prepared, BootError> {
        probe::check_io_uring(Engine::Uring, cfg.cpus.len(), cfg.is_embedded)?;
        probe_ring()?;
        Prepared::for_current_thread()
    }

    fn run_shard(
        thread: &ShardThread,
        prepared: Arc<Prepared>,
        main: &Main,
    ) -> Result<(), TaskPanicked> {
        let shard = Shard::for_current_thread(thread, &prepared, |queue| {
            let uring = make_ring().map_err(|failure| failure.error)?;
            if let Some(busy_poll_us) = thread.napi_busy_poll_us {
                napi::enable_for_ring(uring.as_raw_fd(), busy_poll_us)?;
            }
            Ok(Kernel::Uring(Ring::new(uring, Arc::clone(queue))))
        });

        // io_uring reports an exhausted RLIMIT_MEMLOCK as ENOMEM.
        let shard = shard.map_err(|error| match error.raw_os_error() {
            Some(libc::ENOMEM) => BootError::LockedMemoryUsedUp,
            _ => thread.startup_error(error.to_string()),
        });
        run_shard(thread, shard, main)
    }
}

impl ThreadEngine for Epoll {
    type Prepared = Prepared;

    fn prepare(_: &RunConfig) -> Result<Prepared, BootError> {
        Prepared::for_current_thread()
    }

    fn run_shard(
        thread: &ShardThread,
        prepared: Arc<Prepared>,
        main: &Main,
    ) -> Result<(), TaskPanicked> {
        let cpus = cpu_set(prepared.usable_cpus.iter().copied());
        let shard = Shard::for_current_thread(thread, &prepared, |queue| {
            let epoll = epoll::Epoll::new(Arc::clone(queue), cpus)?;
            if let Some(busy_poll_us) = thread.napi_busy_poll_us {
                epoll.enable_napi(busy_poll_us)?;
            }
            Ok(Kernel::Epoll(epoll))
        });
        let shard = shard.map_err(|error| thread.startup_error(error.to_string()));
        run_shard(thread, shard, main)
    }
}

/// Runs a constructed shard until it exits, or reports its startup error.
fn run_shard(
    thread: &ShardThread,
    shard: Result<Shard, BootError>,
    main: &Main,
) -> Result<(), TaskPanicked> {
    let shard = match shard {
        Ok(shard) => shard,
        Err(error) => {
            thread.report_failure(error);
            return Ok(());
        }
    };

    let context = thread.context(EngineHandle::Native(shard.clone()));
    // If the event loop panics, leak the shard, because the kernel may still write to its buffers.
    let leak_guard = ManuallyDrop::new(shard.clone());
    let _entered = context::enter(context);

    // Wait for the other shards, and exit without running `main` if any of them failed to start.
    if !thread.wait_until_all_ready() {
        drop(ManuallyDrop::into_inner(leak_guard));
        return Ok(());
    }

    let result = shard.run(thread.id, main);

    // Cancel the remaining tasks. Release the shard only if all of its operations have completed.
    if shard.end() {
        drop(ManuallyDrop::into_inner(leak_guard));
    }
    result
}

impl Shard {
    /// Pins the calling thread if configured, and creates its shard. `make_kernel` creates the I/O
    /// backend.
    fn for_current_thread(
        thread: &ShardThread,
        prepared: &Prepared,
        make_kernel: impl FnOnce(&Arc<RunQueue>) -> io::Result<Kernel>,
    ) -> io::Result<Shard> {
        // Set the origin of the process's monotonic clock, before the timers below read that clock.
        host::begin();
        if let Some(cpu) = thread.cpu {
            pin(cpu)?;
        }

        let queue = RunQueue::for_current_thread()?;
        let kernel = make_kernel(&queue)?;
        let shard = Shard {
            inner: Rc::new(Inner {
                queue,
                alive: RefCell::default(),
                operations: OpTable::new(kernel),
                timers: Rc::default(),
                after_io_poll: RefCell::default(),
                defers_until_nanos: Cell::new(None),
                blocking: Rc::new(Blocking::new(cpu_set(prepared.usable_cpus.iter().copied()))),
                free_list: RemoteFreeList::for_current_thread(),
                stall_detector: StallDetector::default(),
                scheduling_delay_nanos: Cell::new(0),
                poll: Cell::default(),
                spinning: AdaptiveSpin::default(),
                cpu: thread.cpu,
                shares_with_workers: Cell::new(false),
            }),
        };
        shard.set_poll_mode(thread.poll);
        Ok(shard)
    }

    /// Runs `main` to completion.
    fn run(&self, id: ShardId, main: &Main) -> Result<(), TaskPanicked> {
        // Free the buffers that other threads have dropped, whenever enough of them have
        // accumulated.
        let free_list = Arc::clone(self.free_list());
        self.spawn("remote frees", None, async move {
            loop {
                std::future::poll_fn(|cx| free_list.poll_due(cx)).await;
                free_list.free();
            }
        })
        .detach();

        let ended = Rc::new(Cell::new(None));
        let result_slot = Rc::clone(&ended);
        let main = Arc::clone(main);
        let main = run_main(async move { main(id).await });
        self.spawn(
            "main",
            None,
            async move { result_slot.set(Some(main.await)) },
        )
        .detach();

        // Run the event loop until the main task has stored its result.
        let is_over = || {
            let result = ended.take();
            let has_ended = result.is_some();
            ended.set(result);
            has_ended
        };
        self.run_until(is_over);
        ended.take().expect("the loop runs until main has a result")
    }
}

/// An io_uring setup failure, with the missing feature if that was the cause.
struct RingSetupError {
    missing: Option<&'static str>,
    error: io::Error,
}

/// Creates an io_uring for this thread only. Completion work runs when the thread calls
/// `io_uring_enter`, or on any kernel entry before Linux 6.1.
fn make_ring() -> Result<IoUring, RingSetupError> {
    let is_einval = |error: &io::Error| error.raw_os_error() == Some(libc::EINVAL);
    let mut builder = IoUring::builder();
    builder.setup_cqsize(COMPLETIONS);
    builder.setup_submit_all();
    builder.setup_taskrun_flag();

    // Prefer deferred completion work, which kernels before Linux 6.1 reject with EINVAL.
    let mut deferred = builder.clone();
    deferred.setup_single_issuer().setup_defer_taskrun();
    match deferred.build(SUBMISSIONS) {
        Err(error) if is_einval(&error) => {}
        made => {
            return made.map_err(|error| RingSetupError {
                missing: None,
                error,
            });
        }
    }

    // Fall back to cooperative completion work.
    builder.setup_coop_taskrun();
    builder.build(SUBMISSIONS).map_err(|error| RingSetupError {
        missing: is_einval(&error).then_some("IORING_SETUP_COOP_TASKRUN"),
        error,
    })
}

/// Checks that this kernel's io_uring supports everything the engine needs.
pub(crate) fn probe_ring() -> Result<(), BootError> {
    let lacks = |missing| BootError::UringLacks {
        missing,
        release: probe::release(),
    };

    let uring = match make_ring() {
        Ok(uring) => uring,
        Err(RingSetupError {
            missing: Some(missing),
            ..
        }) => return Err(lacks(missing)),
        Err(failure) => {
            return Err(match failure.error.raw_os_error() {
                Some(libc::ENOMEM) => BootError::LockedMemoryUsedUp,
                _ => BootError::IoUringFails(failure.error),
            });
        }
    };

    // Check the features, and then the opcodes.
    if !uring.params().is_feature_ext_arg() {
        return Err(lacks("IORING_FEAT_EXT_ARG"));
    }
    if !uring.params().is_feature_nodrop() {
        return Err(lacks("IORING_FEAT_NODROP"));
    }

    let mut probe = Probe::new();
    let probed = uring.submitter().register_probe(&mut probe);
    probed.map_err(BootError::IoUringFails)?;
    let needed = [
        (opcode::PollAdd::CODE, "IORING_OP_POLL_ADD"),
        (opcode::AsyncCancel::CODE, "IORING_OP_ASYNC_CANCEL"),
        (opcode::OpenAt::CODE, "IORING_OP_OPENAT"),
        (opcode::Read::CODE, "IORING_OP_READ"),
        (opcode::Write::CODE, "IORING_OP_WRITE"),
        (opcode::Fsync::CODE, "IORING_OP_FSYNC"),
    ];
    if let Some((_, missing)) = needed.iter().find(|(code, _)| !probe.is_supported(*code)) {
        return Err(lacks(missing));
    }

    try_ring(uring).map_err(BootError::IoUringFails)
}

/// Submits one no-op, because some seccomp filters allow creating a ring but not entering it.
fn try_ring(mut uring: IoUring) -> io::Result<()> {
    let nothing = opcode::Nop::new().build();
    // SAFETY: the entry contains no pointers.
    let pushed = unsafe { uring.submission().push(&nothing) };
    pushed.expect("a new submission queue is empty");
    uring.submit_and_wait(1).map(drop)
}
