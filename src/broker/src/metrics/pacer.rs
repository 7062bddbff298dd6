//! Spreads the work of a metrics scrape over time.
//!
//! A scrape visits every partition and committed offset, on the threads that also serve clients.
//! Its loops report their progress to a [`ScrapePacer`], which sleeps briefly after each *slice* of
//! work.

use std::time::Duration;

use tailwater_shards::{now, sleep, yield_now};

/// Units of work between two pauses. A unit is one partition or offset.
const UNITS_PER_SLICE: usize = 128;
/// The sleep after each slice of work.
const PAUSE: Duration = Duration::from_micros(100);
/// The total pause after which a loop only yields, so that a very large scrape still completes in
/// time.
const PAUSED_MAX: Duration = Duration::from_millis(100);

/// A counter that sleeps after each slice of work.
///
/// Yielding alone would keep the shard's thread running. The kernel threads that complete the
/// shard's fsyncs run on the same CPU, and would have to wait for the end of the thread's time
/// slice.
#[derive(Debug, Default)]
pub struct ScrapePacer {
    spent: usize,
    paused: Duration,
}

impl ScrapePacer {
    /// Records `units` of work, and pauses if that completes a slice.
    pub async fn spend(&mut self, units: usize) {
        self.spent += units;
        if self.spent < UNITS_PER_SLICE {
            return;
        }
        self.spent = 0;

        if self.paused >= PAUSED_MAX {
            return yield_now().await;
        }
        let started = now();
        sleep(PAUSE).await;
        self.paused += now() - started;
    }
}

#[cfg(test)]
mod tests {
    use tailwater_shards::sim::Simulation;

    use super::*;

    #[test]
    fn pauses_until_the_limit() {
        Simulation::new(1).run(async {
            let mut pacer = ScrapePacer::default();
            let started = now();
            for _ in 0..5000 {
                pacer.spend(UNITS_PER_SLICE).await;
            }
            assert!((PAUSED_MAX..2 * PAUSED_MAX).contains(&(now() - started)));
        });
    }
}
