//! Detects host pauses: periods in which no core of this virtual machine ran. A hypervisor that
//! throttles its guests causes them at regular intervals, and they would otherwise be mistaken for
//! the broker's tail latency.
//!
//! A thread on each core sleeps in short ticks and records late wakeups. One late core is merely
//! busy; if all are late together, the machine was paused. With a single core the two cases look
//! the same, so detection is disabled.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::schedule::Window;
use crate::clock::now_ns;
use crate::histogram::LatencyHistogram;
use crate::host;

/// Sleep time of a watcher thread. A pause may start up to this long before it is observed.
const TICK_NS: u64 = 4_000_000;
/// Minimum delay that counts as a late wakeup. Shorter delays may be caused by normal scheduling on
/// a busy core.
const LATE_NS: u64 = 4_000_000;
/// Maximum difference between the cores' wakeup times. The host resumes all cores together, so
/// wakeups further apart have another cause.
const WAKEUP_SKEW_MAX_NS: u64 = LATE_NS;

/// The time ranges in which all cores were paused, in order.
#[derive(Clone, Debug, PartialEq)]
pub struct HostPauses(Vec<Range<u64>>);

impl HostPauses {
    /// Watches all available cores until the window ends. Returns `None` if there is only one core.
    pub(super) fn watch(window: Window) -> anyhow::Result<Option<Self>> {
        let cpus = host::usable_cpus()?;
        if cpus.len() < 2 {
            return Ok(None);
        }
        let late_wakeups = host::in_parallel(cpus, |cpu| late_wakes(cpu, window))?;
        Ok(Some(Self::common(late_wakeups)))
    }

    /// Returns the pauses that all cores observed, given the late wakeups of each core.
    fn common(of_cores: Vec<Vec<Range<u64>>>) -> Self {
        let common = of_cores
            .into_iter()
            .reduce(|ours, theirs| simultaneous(&ours, &theirs));
        Self(common.unwrap_or_default())
    }

    /// Returns the total observed pause time in milliseconds.
    pub fn total_ms(&self) -> f64 {
        self.0.iter().map(|stop| stop.end - stop.start).sum::<u64>() as f64 / 1e6
    }

    /// Returns the median interval between the ends of consecutive pauses, if most intervals (and
    /// at least three) are within 5% of it.
    pub fn period_ms(&self) -> Option<f64> {
        let mut intervals: Vec<u64> = self
            .0
            .windows(2)
            .map(|pair| pair[1].end - pair[0].end)
            .collect();
        intervals.sort_unstable();

        let median = *intervals.get(intervals.len() / 2)?;
        let near = intervals
            .iter()
            .filter(|ns| ns.abs_diff(median) <= median / 20)
            .count();
        (near >= 3 && 2 * near > intervals.len()).then_some(median as f64 / 1e6)
    }

    /// Returns the latencies of the requests that overlap no host pause. Requests delayed only by
    /// the backlog that a pause left are included.
    pub fn between(&self, requests: &[Range<u64>]) -> LatencyHistogram {
        let mut times = LatencyHistogram::default();
        for request in requests
            .iter()
            .filter(|own| overlap(&self.0, own).is_none())
        {
            times.record(request.end.saturating_sub(request.start));
        }
        times
    }
}

impl fmt::Display for HostPauses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the host paused all cores {} times, for {:.0} ms or more",
            self.0.len(),
            self.total_ms()
        )?;
        match self.period_ms() {
            Some(ms) => write!(f, ", with a period of {ms:.0} ms"),
            None => Ok(()),
        }
    }
}

/// Returns the intersections of those late wakeups of two cores that ended at about the same time.
fn simultaneous(ours: &[Range<u64>], theirs: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut common = Vec::new();
    for own in ours {
        let first = theirs.partition_point(|other| other.end + WAKEUP_SKEW_MAX_NS < own.end);
        if let Some(other) = theirs.get(first)
            && other.end <= own.end + WAKEUP_SKEW_MAX_NS
        {
            common.push(own.start.max(other.start)..own.end.min(other.end));
        }
    }
    common
}

/// Returns the first of the sorted `spans` that overlaps `own`.
fn overlap<'a>(spans: &'a [Range<u64>], own: &Range<u64>) -> Option<&'a Range<u64>> {
    let first = spans.partition_point(|span| span.end <= own.start);
    spans.get(first).filter(|span| span.start < own.end)
}

/// Sleeps in ticks on `cpu` until the window ends. Returns the due and the actual time of each late
/// wakeup.
fn late_wakes(cpu: usize, window: Window) -> anyhow::Result<Vec<Range<u64>>> {
    host::pin(cpu)?;
    let mut late = Vec::new();
    let mut woke_ns = now_ns();
    while woke_ns < window.end_ns {
        let due_ns = woke_ns + TICK_NS;
        std::thread::sleep(Duration::from_nanos(TICK_NS));
        woke_ns = now_ns();
        if woke_ns >= due_ns + LATE_NS && woke_ns > window.begin_ns {
            late.push(due_ns..woke_ns);
        }
    }
    Ok(late)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spans(ms: &[(u64, u64)]) -> Vec<Range<u64>> {
        ms.iter()
            .map(|(from, to)| from * 1_000_000..to * 1_000_000)
            .collect()
    }

    #[test]
    fn delay_on_one_core_is_not_a_host_pause() {
        let one = spans(&[(85, 100), (130, 160), (188, 200), (285, 300), (385, 400)]);
        let other = spans(&[(87, 100), (140, 150), (186, 200), (285, 300), (385, 400)]);
        let pauses = HostPauses::common(vec![one, other]);
        let expected =
            "the host paused all cores 4 times, for 55 ms or more, with a period of 100 ms";
        assert_eq!(pauses.to_string(), expected);
        let between = pauses.between(&spans(&[(10, 11), (50, 101), (130, 160), (199, 201)]));
        assert_eq!((between.len(), between.ns(1.0) / 1_000_000), (2, 30));
    }

    #[test]
    fn irregular_pauses_have_no_period() {
        let odd = spans(&[(0, 10), (50, 60), (300, 310), (420, 430), (1000, 1010)]);
        assert_eq!(HostPauses(odd).period_ms(), None);
    }
}
