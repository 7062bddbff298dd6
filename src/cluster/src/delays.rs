//! Measures this node's own delays, which its timeouts then allow for.
//!
//! A node that was paused or short of CPU is likely to be so again, and replacing it each time
//! costs more than waiting. The same holds for a disk that was slow. A delay counts for half a
//! minute to a minute.

use std::cell::Cell;
use std::time::Duration;

use tailwater_metadata::cluster_request::ADAPTED_SESSION_MAX;
use tailwater_partition::RecentMax;
use tailwater_shards::{Instant, now, sleep_until};

/// The period of the timer that finds pauses. A pause is measured too short by up to this time. It
/// differs from the 100 ms of a CPU quota, so that the timer does not always fire as a period begins.
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_millis(90);
/// The shortest pause that is logged. It costs a lease with the default timeouts.
const LOGGED_PAUSE_MIN: Duration = Duration::from_millis(400);
/// A write takes about this many turns of its shard, each of which a shortage of CPU delays.
const TURNS_PER_WRITE: u32 = 5;
/// Even without CPU, a stall grows by this fraction of the interval, so that a dead disk is found.
const STALL_GROWTH_DIVISOR: u32 = 10;

/// The last check of the disk.
#[derive(Clone, Copy, Default)]
struct DiskCheck {
    /// The time on the [`clock`].
    at: Duration,
    /// How long a shard had been waiting for the disk.
    waited: Duration,
    /// How much of that was the disk's fault.
    stall: Duration,
}

/// A node's recent pauses and disk stalls.
#[derive(Default)]
pub(crate) struct LocalDelays {
    pauses: Cell<RecentMax>,
    /// The stalls that have ended.
    stalls: Cell<RecentMax>,
    last_check: Cell<DiskCheck>,
    /// The sum of the pauses since that check.
    paused_since_check: Cell<Duration>,
}

fn clock() -> Duration {
    now() - Instant::from_nanos(0)
}

/// Adds a sample, unless it is an outage that no timeout would allow for.
fn record(samples: &Cell<RecentMax>, delay: Duration, clock: Duration) {
    if delay < ADAPTED_SESSION_MAX {
        samples.update(|samples| samples.with(delay, clock));
    }
}

impl LocalDelays {
    /// Measures how late a timer fires. Never returns.
    pub(crate) async fn watch_pauses(&self) {
        loop {
            let due = now() + PAUSE_CHECK_INTERVAL;
            sleep_until(due).await;
            let pause = due.elapsed();
            self.record_pause(pause);
            if pause >= LOGGED_PAUSE_MIN {
                tracing::info!(?pause, "this node was paused or had no CPU");
            }
        }
    }

    /// Records a time for which a shard did not run its tasks.
    pub(crate) fn record_pause(&self, pause: Duration) {
        self.paused_since_check.update(|paused| paused + pause);
        record(&self.pauses, pause, clock());
    }

    /// Records by how much a heartbeat was confirmed late, although the controller stayed the same.
    /// A heartbeat needs several turns on two nodes, so it suffers more than a timer.
    pub(crate) fn record_late_heartbeat(&self, delay: Duration) {
        record(&self.pauses, delay, clock());
    }

    /// Returns how much of a shard's current wait for the disk is the disk's fault. Call it once in
    /// each `interval`.
    pub(crate) fn measure_stall(&self, waited: Duration, interval: Duration) -> Duration {
        self.measure_stall_at(clock(), waited, interval)
    }

    /// A shard that does not run cannot see that its write has completed. Each call therefore adds
    /// at most `interval` to the stall, however late it comes, and less after pauses.
    fn measure_stall_at(&self, clock: Duration, waited: Duration, interval: Duration) -> Duration {
        let last = self.last_check.get();
        let mut before = last.stall;
        let is_new_wait = waited < last.waited + (clock - last.at) / 2;
        if is_new_wait {
            record(&self.stalls, std::mem::take(&mut before), clock);
        }

        let lost = self.paused_since_check.take() * TURNS_PER_WRITE;
        let growth = interval
            .saturating_sub(lost)
            .max(interval / STALL_GROWTH_DIVISOR);
        let stall = waited.min(before + growth);
        self.last_check.set(DiskCheck {
            at: clock,
            waited,
            stall,
        });
        stall
    }

    /// Returns the longest recent stall of the disk, including the current one.
    pub(crate) fn disk_latency(&self) -> Duration {
        let current = self.last_check.get().stall;
        self.stalls.get().max_at(clock()).max(current)
    }

    /// Returns the longest recent delay that has ended.
    pub(crate) fn longest(&self) -> Duration {
        let pause = self.pauses.get().max_at(clock());
        pause.max(self.stalls.get().max_at(clock()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the stall after each check, given its time and the wait that it sees, in ms.
    fn stalls(checks: &[(u64, u64)]) -> Vec<u128> {
        let ms = Duration::from_millis;
        let delays = LocalDelays::default();
        let check = |&(at, waited)| delays.measure_stall_at(ms(at), ms(waited), ms(100));
        checks
            .iter()
            .map(check)
            .map(|stall| stall.as_millis())
            .collect()
    }

    #[test]
    fn stall_grows_while_the_shard_runs_and_the_write_does_not_complete() {
        let checks = [(100, 30), (200, 130), (300, 230), (400, 2)];
        assert_eq!(stalls(&checks), [30, 130, 230, 2]);
    }

    #[test]
    fn time_without_cpu_is_no_stall() {
        assert_eq!(stalls(&[(100, 1), (1600, 1501), (1700, 1)]), [1, 101, 1]);
        let starved: Vec<_> = (1..20).map(|check| (check * 700, 600)).collect();
        assert!(stalls(&starved).iter().all(|stall| *stall < 500));
    }

    #[test]
    fn many_short_pauses_delay_a_stall_but_do_not_hide_a_dead_disk() {
        let ms = Duration::from_millis;
        let delays = LocalDelays::default();
        let is_stalled = |check: &u64| {
            delays.paused_since_check.set(ms(50));
            delays.measure_stall_at(ms(check * 150), ms(check * 150), ms(100)) >= ms(500)
        };
        assert_eq!((1..100).find(is_stalled), Some(50));
    }
}
