//! Latency samples and their percentiles.

use std::time::Duration;

/// A list of latency samples.
#[derive(Debug, Default, Clone)]
pub(crate) struct Latencies(Vec<Duration>);

impl Latencies {
    pub(crate) fn push(&mut self, took: Duration) {
        self.0.push(took);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the value at quantile `part`, in milliseconds.
    fn ms(sorted: &[Duration], part: f64) -> f64 {
        let at = (sorted.len() as f64 * part) as usize;
        let at = at.min(sorted.len().saturating_sub(1));
        sorted
            .get(at)
            .map_or(f64::NAN, |took| took.as_secs_f64() * 1e3)
    }

    /// Returns p50, p99, p99.9 and the maximum, in milliseconds.
    pub(crate) fn percentiles(&self) -> [f64; 4] {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        [0.5, 0.99, 0.999, 1.0].map(|part| Self::ms(&sorted, part))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computes_percentiles_of_1000_samples() {
        let mut times = Latencies::default();
        for ms in (1..=1000).rev() {
            times.push(Duration::from_millis(ms));
        }
        assert_eq!(
            times.percentiles().map(f64::round),
            [501.0, 991.0, 1000.0, 1000.0]
        );
    }
}
