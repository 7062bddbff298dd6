//! What every engine on this machine takes from it alike: clocks, randomness, and its end.

use std::sync::atomic::{AtomicU64, Ordering};

/// The exit code of a process ended by `fatal` (EX_IOERR).
const FATAL_EXIT_CODE: i32 = 74;

/// What all instants count from. One for the process, so that shards may compare theirs.
static BASE_NANOS: AtomicU64 = AtomicU64::new(0);

/// The kernel's clocks that count from zero on, and have 584 years to go.
#[derive(Clone, Copy)]
pub(crate) enum Clock {
    /// Precise to the nanosecond.
    Monotonic = libc::CLOCK_MONOTONIC as isize,
    /// Since 1970; the kernel lets nobody set it to before.
    Wall = libc::CLOCK_REALTIME as isize,
    /// For how long this thread has had a processor. The kernel has to be entered.
    ThreadProcessor = libc::CLOCK_THREAD_CPUTIME_ID as isize,
}

impl Clock {
    /// Through the C library: under valgrind too, which hides the kernel's own way from it.
    pub(crate) fn nanos(self) -> u64 {
        let mut time = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: `time` is ours, and is written to.
        let result = unsafe { libc::clock_gettime(self as libc::clockid_t, &mut time) };
        assert_eq!(result, 0, "each kernel has these clocks");
        let (seconds, nanos) = (time.tv_sec.cast_unsigned(), time.tv_nsec.cast_unsigned());
        seconds.wrapping_mul(1_000_000_000).wrapping_add(nanos)
    }
}

/// Sets the clock's beginning, at the latest now. Each shard does so before it looks at the clock.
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
    // Up to 256 bytes come whole once the kernel has its entropy, which this waits for.
    assert_eq!(got, Ok(bytes.len()), "the kernel gives random bytes");
    u64::from_ne_bytes(bytes)
}

pub(crate) fn fatal(reason: &str) -> ! {
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!(reason, "fatal: the process ends");
    } else {
        // Nobody listens to the log, and this must not go unsaid.
        let line = format!("fatal: the process ends: {reason}\n");
        drop(std::io::Write::write_all(
            &mut std::io::stderr(),
            line.as_bytes(),
        ));
    }
    std::process::exit(FATAL_EXIT_CODE)
}
