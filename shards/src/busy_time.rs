//! Measures how much time each shard spends working (its *busy time*), for any thread to read.
//!
//! For a shard that sleeps when idle, busy time is its thread's CPU time, which any thread can read
//! from the kernel. A busy-polling shard always uses its CPU, so it sums the durations of its task
//! polls instead, excluding polls that found nothing to do. Only those shards pay for the extra
//! accounting. A simulated shard sums the work that it declares with [`crate::sim::work_for`].
//!
//! Each shard also advances a *heartbeat* counter here, which shows other threads that it is not
//! stuck.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::time::Duration;

use crate::boot::PollMode;
use crate::{ShardId, context};

/// One shard's values, on their own cache lines.
#[repr(align(128))]
#[derive(Default)]
struct Row {
    /// The id of the shard's thread, or 0 if it is not running.
    thread: AtomicI32,
    /// The summed task poll times of a busy-polling shard. For a shard that sleeps when idle, its
    /// thread's final CPU time once it has exited.
    nanos: AtomicU64,
    /// A heartbeat counter that advances while the shard polls tasks.
    beats: AtomicU64,
}

/// The busy time of all shards in a process. Clones share the values.
#[derive(Clone)]
pub struct BusyTime {
    poll: PollMode,
    rows: Arc<[Row]>,
}

impl std::fmt::Debug for BusyTime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BusyTime").finish_non_exhaustive()
    }
}

impl BusyTime {
    /// Creates zeroed values for `shards` shards.
    pub(crate) fn new(shards: u16, poll: PollMode) -> BusyTime {
        BusyTime {
            poll,
            rows: (0..shards).map(|_| Row::default()).collect(),
        }
    }

    fn row(&self, shard: ShardId) -> &Row {
        &self.rows[usize::from(shard.0)]
    }

    /// Returns whether the shards sum their own poll times.
    fn sums_poll_times(&self) -> bool {
        self.poll != PollMode::Park
    }

    /// Returns the accumulator for poll times, if the shards sum them.
    pub(crate) fn poll_accounting(&self) -> Option<BusyTime> {
        self.sums_poll_times().then(|| self.clone())
    }

    /// Records that `shard` has started on the calling thread.
    pub(crate) fn begin(&self, shard: ShardId) {
        let thread = rustix::thread::gettid().as_raw_nonzero().get();
        self.row(shard).thread.store(thread, Ordering::Release);
    }

    /// Records that `shard` is exiting. Saves its final time, because the thread id may be reused.
    pub(crate) fn end(&self, shard: ShardId) {
        let used = self.of_shard(shard);
        let row = self.row(shard);
        row.thread.store(0, Ordering::Release);
        row.nanos.store(nanos(used), Ordering::Release);
    }

    /// Advances the heartbeat. Only `shard` itself may call this.
    pub(crate) fn beat(&self, shard: ShardId) {
        let cell = &self.row(shard).beats;
        cell.store(cell.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Returns the shard's heartbeat counter, which advances at most about once per millisecond
    /// while the shard polls tasks. Every shard has work at least once a second, so a value that is
    /// unchanged for several seconds means that the shard is stuck. Simulated shards have no
    /// heartbeat.
    ///
    /// # Panics
    /// If the process has no such shard.
    pub fn beats(&self, shard: ShardId) -> u64 {
        self.row(shard).beats.load(Ordering::Relaxed)
    }

    /// Adds the duration of a poll that did work. Only `shard` itself may call this.
    pub(crate) fn add(&self, shard: ShardId, worked_nanos: u64) {
        let cell = &self.row(shard).nanos;
        let before = cell.load(Ordering::Relaxed);
        cell.store(before.wrapping_add(worked_nanos), Ordering::Relaxed);
    }

    /// Returns the id of the shard's thread while it runs. Simulated shards have none.
    ///
    /// # Panics
    /// If the process has no such shard.
    pub fn thread_id(&self, shard: ShardId) -> Option<i32> {
        let thread = self.row(shard).thread.load(Ordering::Acquire);
        if thread == 0 { None } else { Some(thread) }
    }

    /// Returns the shard's busy time since it started.
    ///
    /// # Panics
    /// If the process has no such shard.
    pub fn of_shard(&self, shard: ShardId) -> Duration {
        let row = self.row(shard);
        let thread = row.thread.load(Ordering::Acquire);
        let stored = Duration::from_nanos(row.nanos.load(Ordering::Relaxed));
        if self.sums_poll_times() || thread == 0 {
            return stored;
        }

        // If the thread has just exited, fall back to the stored value.
        thread_cpu_time(thread).unwrap_or(stored)
    }
}

/// Advances the current shard's heartbeat.
pub(crate) fn beat() {
    context::with_current(|context| context.metrics.busy_time.beat(context.id));
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns the CPU time of a thread in this process.
fn thread_cpu_time(thread: i32) -> Option<Duration> {
    // Build the thread's clock id as the kernel does (include/linux/posix-timers.h): the complement
    // of the thread id, the per-thread flag and the scheduler clock type.
    const CPUCLOCK_PERTHREAD: libc::clockid_t = 4;
    const CPUCLOCK_SCHED: libc::clockid_t = 2;
    let clock = (!thread << 3) | CPUCLOCK_PERTHREAD | CPUCLOCK_SCHED;

    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the call writes only the given `timespec`, and returns an error for an invalid clock
    // id.
    let outcome = unsafe { libc::clock_gettime(clock, &raw mut time) };
    if outcome != 0 {
        return None;
    }

    let seconds = u64::try_from(time.tv_sec).ok()?;
    let nanos = u32::try_from(time.tv_nsec).ok()?;
    Some(Duration::new(seconds, nanos))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: ShardId = ShardId(0);

    #[test]
    fn parking_shard_busy_time_is_thread_cpu_time() {
        let busy_time = BusyTime::new(1, PollMode::Park);
        assert_eq!(busy_time.of_shard(ME), Duration::ZERO);
        let on_thread = busy_time.clone();
        let ended = std::thread::spawn(move || {
            on_thread.begin(ME);
            let began = std::time::Instant::now();
            while on_thread.of_shard(ME) < Duration::from_millis(20) {
                assert!(began.elapsed() < Duration::from_secs(60));
            }
            on_thread.end(ME);
        });
        ended.join().expect("the thread's CPU time advances");
        let worked = busy_time.of_shard(ME);
        assert!(worked >= Duration::from_millis(20), "{worked:?}");
        assert_eq!(
            busy_time.of_shard(ME),
            worked,
            "busy time is frozen after exit"
        );
    }

    #[test]
    fn spinning_shard_busy_time_is_sum_of_polls() {
        let busy_time = BusyTime::new(2, PollMode::Spin);
        busy_time.begin(ME);
        busy_time.add(ME, 3_000);
        busy_time.add(ME, 4_000);
        assert_eq!(busy_time.of_shard(ME), Duration::from_micros(7));
        busy_time.end(ME);
        assert_eq!(busy_time.of_shard(ME), Duration::from_micros(7));
        assert_eq!(busy_time.of_shard(ShardId(1)), Duration::ZERO);
    }
}
