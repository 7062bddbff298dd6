//! The clocks, randomness and process exit of a real host. The engines (I/O backends) call these
//! functions, except for the simulator, which has virtual equivalents.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::embedded::{self, Embedded};

/// The exit code of a process ended by `fatal` (EX_IOERR).
const FATAL_EXIT_CODE: i32 = 74;

/// The origin of all instants. It is process-wide, so instants from different shards are
/// comparable.
static BASE_NANOS: AtomicU64 = AtomicU64::new(0);

/// A kernel clock whose value is non-negative and fits in `u64` nanoseconds (584 years).
#[derive(Clone, Copy)]
pub(crate) enum Clock {
    /// The monotonic clock, with nanosecond resolution.
    Monotonic = libc::CLOCK_MONOTONIC as isize,
    /// Unix time. The kernel does not allow setting it before 1970.
    Wall = libc::CLOCK_REALTIME as isize,
    /// The calling thread's CPU time. Reading it needs a system call.
    ThreadCpu = libc::CLOCK_THREAD_CPUTIME_ID as isize,
}

impl Clock {
    /// Reads the clock, in nanoseconds. Calls the C library, which also works under valgrind, where
    /// the vDSO is hidden.
    pub(crate) fn nanos(self) -> u64 {
        let mut time = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: `time` is a valid, writable `timespec`.
        let result = unsafe { libc::clock_gettime(self as libc::clockid_t, &mut time) };
        assert_eq!(result, 0, "clock_gettime failed");
        let seconds = time.tv_sec.cast_unsigned();
        let nanos = time.tv_nsec.cast_unsigned();
        seconds.wrapping_mul(1_000_000_000).wrapping_add(nanos)
    }
}

/// Sets the clock's origin to now, unless it is already set. Each shard calls this before reading
/// the clock.
pub(crate) fn begin() {
    let now = Clock::Monotonic.nanos();
    let _first = BASE_NANOS.compare_exchange(0, now, Ordering::AcqRel, Ordering::Acquire);
}

pub(crate) fn now_nanos() -> u64 {
    Clock::Monotonic.nanos() - BASE_NANOS.load(Ordering::Relaxed)
}

pub(crate) fn wall_clock_ms() -> i64 {
    (Clock::Wall.nanos() / 1_000_000).cast_signed()
}

pub(crate) fn random_u64() -> u64 {
    let mut bytes = [0; 8];
    let got = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty());
    // `getrandom` waits until the kernel has entropy, and then never returns short for up to 256
    // bytes.
    assert_eq!(got, Ok(bytes.len()), "getrandom failed");
    u64::from_ne_bytes(bytes)
}

/// Implements [`crate::fatal()`] for the non-simulated engines.
pub(crate) fn fatal(reason: &str) -> ! {
    // Embedded shards run inside another program and must not exit its process. Record the failure
    // and unwind instead; `unwind_if_failed` does not return here.
    if Embedded::current().is_some() {
        embedded::fail(|| reason.to_owned());
        tracing::error!(reason, "fatal error; stopping the embedded shards");
        embedded::unwind_if_failed();
    }

    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!(reason, "fatal error; exiting");
    } else {
        // Error logging is disabled, so write the reason to stderr.
        let line = format!("fatal error; exiting: {reason}\n");
        drop(std::io::Write::write_all(
            &mut std::io::stderr(),
            line.as_bytes(),
        ));
    }
    std::process::exit(FATAL_EXIT_CODE)
}
