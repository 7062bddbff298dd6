//! Implements `--latency-target`: throttles background I/O while durable acknowledgements (produces
//! that wait for an fsync) are slower than the target.
//!
//! The *share* is the fraction of time that background I/O may use, in thousandths. Once a second,
//! the share is halved if more than one acknowledgement in a thousand was late, and raised by a
//! step otherwise (AIMD). Each shard (server thread) runs its own loop. All loops observe the
//! acknowledgements of the whole process, because the shards use the same device.
//!
//! Some background I/O frees space in the write-ahead log (WAL). The share never falls below what
//! that I/O needs, and that I/O is not throttled at all while the WAL is nearly full. A full WAL
//! would delay appends more than any background I/O does.
//!
//! The cost is two counters per shard and some integer arithmetic.

use std::time::Duration;

use tailwater_shards::{AckCounts, FULL_SHARE, metrics, set_background_share, shard, sleep, spawn};
use tailwater_storage::{Storage, WalPressure};

/// The interval between checks of whether the WAL is nearly full.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The number of checks between adjustments of the background I/O share, chosen to give one
/// adjustment per second.
const CHECKS_PER_DECISION: u32 = 20;

/// One in this many acknowledgements may be late: p99.9.
const ONE_IN: u64 = 1000;

/// The step by which the background I/O share grows after a second that met the latency target.
const STEP: u32 = FULL_SHARE / 20;

/// The lower limit of the background I/O share.
const SHARE_MIN: u32 = FULL_SHARE / 32;

/// The feedback loop that sets the background's share of I/O.
#[derive(Debug)]
struct BackgroundIoThrottle {
    share: u32,
    /// The remaining budget of late acknowledgements, in thousandths. Every acknowledgement earns
    /// 1, and a late acknowledgement costs 1,000. For example, 5,000 acknowledgements in a second
    /// pay for 5 late ones.
    allowance: u64,
}

impl BackgroundIoThrottle {
    fn new() -> Self {
        Self {
            share: FULL_SHARE,
            allowance: ONE_IN,
        }
    }

    /// Returns the background I/O share for the next second, given the last second's
    /// acknowledgement counts.
    fn decide(&mut self, of_second: AckCounts) -> u32 {
        // The unused allowance for late acknowledgements carries over, so cap it at the larger of
        // one late acknowledgement and one second's allowance. Otherwise a quiet hour could hide a
        // bad minute.
        let allowance_max = of_second.all.max(ONE_IN);
        let allowance = self
            .allowance
            .saturating_add(of_second.all)
            .min(allowance_max);

        let used = of_second.late.saturating_mul(ONE_IN);
        match allowance.checked_sub(used) {
            // The target was met: additive increase.
            Some(left) => {
                self.allowance = left;
                self.share = (self.share + STEP).min(FULL_SHARE);
            }
            // Too many acknowledgements were late: multiplicative decrease.
            None => {
                self.allowance = 0;
                self.share = (self.share / 2).max(SHARE_MIN);
            }
        }
        self.share
    }
}

/// Runs the feedback loop on the current shard until its storage shuts down.
pub(crate) fn start(target: Duration, storage: Storage) {
    metrics().acknowledgements.set_target(target);
    spawn("latency target", run(move || storage.pressure())).detach();
}

/// Applies the share at every check, and adjusts it once a second. Returns when storage stops.
async fn run(pressure: impl Fn() -> WalPressure) {
    let acknowledgements = metrics().acknowledgements;
    let mut controller = BackgroundIoThrottle::new();
    let mut before = acknowledgements.total();
    let mut checks = 0;

    loop {
        let is_freeing = match pressure() {
            WalPressure::Low => false,
            WalPressure::High => true,
            WalPressure::Stopping => break,
        };
        set_background_share(controller.share, is_freeing);
        sleep(CHECK_INTERVAL).await;

        checks += 1;
        if checks == CHECKS_PER_DECISION {
            checks = 0;
            let now = acknowledgements.total();
            let share = controller.decide(AckCounts {
                all: now.all - before.all,
                late: now.late - before.late,
            });
            acknowledgements.set_share(shard(), share);
            before = now;
        }
    }

    // Shutdown waits for the remaining writes, so lift the throttle.
    set_background_share(FULL_SHARE, true);
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::path::Path;
    use std::rc::Rc;

    use tailwater_shards::sim::Simulation;
    use tailwater_shards::{
        DmaBuf, File, IoClass, OpenOptions, io_stats, now, record_acknowledgement,
    };

    use super::*;

    fn of(all: u64, late: u64) -> AckCounts {
        AckCounts { all, late }
    }

    #[test]
    fn share_halves_while_target_is_missed_then_recovers_slowly() {
        let mut controller = BackgroundIoThrottle::new();
        assert_eq!(
            controller.decide(of(5000, 5)),
            FULL_SHARE,
            "one in a thousand"
        );
        let falling: Vec<u32> = (0..7).map(|_| controller.decide(of(5000, 6))).collect();
        assert_eq!(falling, [500, 250, 125, 62, 31, 31, 31]);
        let rising: Vec<u32> = (0..3).map(|_| controller.decide(of(5000, 0))).collect();
        assert_eq!(rising, [81, 131, 181]);
        for _ in 0..20 {
            controller.decide(of(0, 0));
        }
        assert_eq!(
            controller.share, FULL_SHARE,
            "no acknowledgements, so no throttling"
        );
    }

    #[test]
    fn late_fraction_is_the_same_at_low_rates() {
        let mut controller = BackgroundIoThrottle::new();
        // One acknowledgement in a thousand is late over ten seconds, which meets the target.
        assert_eq!(controller.decide(of(100, 1)), FULL_SHARE);
        for _ in 0..8 {
            assert_eq!(controller.decide(of(100, 0)), FULL_SHARE);
        }
        // A second late acknowledgement within the same thousand misses the target.
        assert_eq!(controller.decide(of(50, 1)), FULL_SHARE / 2);
    }

    #[test]
    fn unused_allowance_is_capped() {
        let mut controller = BackgroundIoThrottle::new();
        for _ in 0..3600 {
            controller.decide(of(10_000, 0));
        }
        assert_eq!(controller.decide(of(10_000, 11)), FULL_SHARE / 2);
    }

    /// Runs a backfill reader beside a producer for twenty seconds. Returns the blocks read and the
    /// final background share. The producer's acknowledgement latency is its write latency.
    fn backfilled(target: Duration, pressure: WalPressure, class: IoClass) -> (u64, u32) {
        const CREATE: OpenOptions = OpenOptions::CREATE;
        let read = Rc::new(Cell::new(0));
        let share = Rc::new(Cell::new(0));
        let reported = Rc::new(RefCell::new((Rc::clone(&read), Rc::clone(&share))));
        let mut simulation = Simulation::new(7);
        simulation.boot(1, move |me| {
            let (read, share) = reported.borrow().clone();
            async move {
                metrics().acknowledgements.set_target(target);
                spawn("latency target", run(move || pressure)).detach();
                let block = DmaBuf::zeroed(tailwater_shards::BLOCK_BYTES).freeze();
                let old = File::open(Path::new("/old"), CREATE).await.unwrap();
                old.write(IoClass::Wal, 0, &block).await.unwrap();
                let log = File::open(Path::new("/log"), CREATE).await.unwrap();
                spawn("backfill", async move {
                    loop {
                        let bytes = old.read(class, 0, tailwater_shards::BLOCK_BYTES).await;
                        assert!(bytes.is_ok());
                    }
                })
                .detach();
                let until = now() + Duration::from_secs(20);
                while now() < until {
                    let began = now();
                    log.write_durable(IoClass::Wal, 0, &block).await.unwrap();
                    let took = now() - began;
                    record_acknowledgement(u64::try_from(took.as_nanos()).unwrap());
                    sleep(Duration::from_millis(1)).await;
                }
                read.set(io_stats().class(class).reads);
                share.set(metrics().acknowledgements.share(me));
            }
        });
        simulation.run(sleep(Duration::from_secs(30)));
        (read.get(), share.get())
    }

    #[test]
    fn backfill_is_throttled_when_target_is_missed() {
        let never = Duration::from_secs(1);
        let always = Duration::from_nanos(1);
        let (met, all) = backfilled(never, WalPressure::Low, IoClass::ColdRead);
        let (missed, least) = backfilled(always, WalPressure::Low, IoClass::ColdRead);
        assert_eq!((all, least), (FULL_SHARE, SHARE_MIN));
        assert!(met > 0 && missed < met / 4, "{missed} and {met}");
        assert!(missed > met / 200, "{missed}: it is slowed, not stopped");
    }

    #[test]
    fn nearly_full_wal_is_flushed_at_full_speed() {
        let always = Duration::from_nanos(1);
        let read = |pressure| backfilled(always, pressure, IoClass::Maintenance).0;
        let held = read(WalPressure::Low);
        let lifted = read(WalPressure::High);
        assert!(held < lifted / 2, "{held} and {lifted}");
        let never = Duration::from_secs(1);
        let free = backfilled(never, WalPressure::Low, IoClass::Maintenance).0;
        assert!(lifted * 10 > free * 9, "{lifted} and {free}");
        let cold = |pressure| backfilled(always, pressure, IoClass::ColdRead).0;
        assert!(
            cold(WalPressure::High) < free / 4,
            "cold reads stay throttled when the WAL is nearly full"
        );
    }
}
