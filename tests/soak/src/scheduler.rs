//! Kernel scheduler statistics: how long threads ran, and how long they were runnable but waiting
//! for a CPU. They separate CPU contention with the hostile load from delays caused by the broker.

use std::fs;

/// Cumulative scheduler statistics of a set of threads.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SchedulerStats {
    ran_ns: u64,
    waited_ns: u64,
    time_slices: u64,
}

impl SchedulerStats {
    /// Sums the statistics of the threads of `process` whose name starts with `names`.
    pub(crate) fn of(process: u32, names: &str) -> Self {
        let mut sum = Self::default();
        let threads = fs::read_dir(format!("/proc/{process}/task"));
        for thread in threads.into_iter().flatten().flatten() {
            let read = |what: &str| fs::read_to_string(thread.path().join(what));
            // Skip threads that have exited in the meantime.
            let Ok(name) = read("comm") else {
                continue;
            };
            let Ok(stat) = read("schedstat") else {
                continue;
            };
            if !name.starts_with(names) {
                continue;
            }
            let mut numbers = stat.split_whitespace().map_while(|word| word.parse().ok());
            sum.ran_ns += numbers.next().unwrap_or(0);
            sum.waited_ns += numbers.next().unwrap_or(0);
            sum.time_slices += numbers.next().unwrap_or(0);
        }
        sum
    }

    /// Returns the difference from the earlier sample `then`.
    pub(crate) fn since(self, then: Self) -> Self {
        Self {
            ran_ns: self.ran_ns.saturating_sub(then.ran_ns),
            waited_ns: self.waited_ns.saturating_sub(then.waited_ns),
            time_slices: self.time_slices.saturating_sub(then.time_slices),
        }
    }
}

impl std::fmt::Display for SchedulerStats {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ms = |ns: u64| ns as f64 / 1e6;
        let each = ms(self.waited_ns) / (self.time_slices.max(1) as f64);
        write!(
            f,
            "ran {:.0} ms, waited {:.0} ms for a CPU, {each:.3} ms per time slice",
            ms(self.ran_ns),
            ms(self.waited_ns)
        )
    }
}
