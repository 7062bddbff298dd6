//! Measures how much time each shard spends working (its *busy time*), for any thread to read.
//!
//! For a shard that sleeps when idle, busy time is its thread's CPU time, which any thread can read
//! from the kernel. A busy-polling shard always uses its CPU, so it sums the durations of its task
//! polls instead, excluding polls that found nothing to do. Only those shards pay for the extra
//! accounting. When a shard changes its poll mode, the other measure continues from the same value.
//! A simulated shard sums the work that it declares with [`crate::sim::work_for`].
//!
//! Each shard also advances a *heartbeat* counter here, which shows other threads that it is not
//! stuck.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::time::Duration;

use crate::engine::host::Clock;
use crate::{PollMode, ShardId, context};

/// One shard's values, on their own cache lines.
#[repr(align(128))]
#[derive(Default)]
struct Row {
    /// The id of the shard's thread, or 0 if it is not running.
    thread: AtomicI32,
    /// Whether the shard busy-polls, and so sums its own poll times.
    sums_poll_times: AtomicBool,
    /// The difference between the thread's CPU time and the busy time of a shard that sleeps when
    /// idle, which is left from earlier busy-polling. It wraps if it is negative.
    idle_cpu_nanos: AtomicU64,
    /// The summed task poll times of a busy-polling shard. For a shard that sleeps when idle, its
    /// thread's final CPU time once it has exited.
    nanos: AtomicU64,
    /// A heartbeat counter that advances while the shard polls tasks.
    beats: AtomicU64,
}

/// The busy time of all shards in a process. Clones share the values.
#[derive(Clone)]
pub struct BusyTime {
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
        let row = |_| Row {
            sums_poll_times: AtomicBool::new(poll != PollMode::Park),
            ..Row::default()
        };
        BusyTime {
            rows: (0..shards).map(row).collect(),
        }
    }

    fn row(&self, shard: ShardId) -> &Row {
        &self.rows[usize::from(shard.0)]
    }

    /// Changes to the measure of another poll mode. Only `shard` itself may call this.
    pub(crate) fn set_poll_mode(&self, shard: ShardId, poll: PollMode) {
        let row = self.row(shard);
        let busy_nanos = nanos(self.of_shard(shard));
        let idle_cpu_nanos = Clock::ThreadCpu.nanos().wrapping_sub(busy_nanos);

        row.nanos.store(busy_nanos, Ordering::Relaxed);
        row.idle_cpu_nanos.store(idle_cpu_nanos, Ordering::Relaxed);
        row.sums_poll_times
            .store(poll != PollMode::Park, Ordering::Release);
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
        let sums_poll_times = row.sums_poll_times.load(Ordering::Acquire);
        let stored = Duration::from_nanos(row.nanos.load(Ordering::Relaxed));
        if sums_poll_times || thread == 0 {
            return stored;
        }

        // If the thread has just exited, fall back to the stored value.
        let Some(cpu_time) = thread_cpu_time(thread) else {
            return stored;
        };
        let idle_cpu_nanos = row.idle_cpu_nanos.load(Ordering::Relaxed);
        Duration::from_nanos(nanos(cpu_time).wrapping_sub(idle_cpu_nanos))
    }
}

/// Adds the duration of a poll that did work to the current shard's busy time.
pub(crate) fn add(worked_nanos: u64) {
    context::with(|context| context.metrics.busy_time.add(context.id, worked_nanos));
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
    fn busy_time_continues_after_a_change_of_the_poll_mode() {
        let burn = || {
            let began = Clock::ThreadCpu.nanos();
            while Clock::ThreadCpu.nanos() - began < 50_000_000 {}
        };
        let busy_time = BusyTime::new(1, PollMode::Park);
        busy_time.begin(ME);
        burn();

        busy_time.set_poll_mode(ME, PollMode::Spin);
        let before_spinning = busy_time.of_shard(ME);
        assert!(before_spinning >= Duration::from_millis(50));
        burn();
        assert_eq!(busy_time.of_shard(ME), before_spinning);

        busy_time.set_poll_mode(ME, PollMode::Park);
        let growth = busy_time.of_shard(ME) - before_spinning;
        assert!(growth < Duration::from_millis(50), "spinning is not work");
        burn();
        assert!(busy_time.of_shard(ME) - before_spinning >= Duration::from_millis(50));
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
