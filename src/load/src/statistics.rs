//! The statistics with which `bench`, `tune` and `tailwater-perf` compare two benchmark results.
//!
//! Each benchmark is repeated in several *rounds*, and has one value for each round. [`ratio`]
//! divides the medians of two benchmarks, and estimates a confidence interval by bootstrapping. A
//! [`Goal`] is met only if the whole interval is within its limit, and a [`Change`] is real only if
//! the whole interval is beyond a tolerance.
//!
//! `tune` makes about a dozen comparisons, of which one may succeed by chance, so it confirms its
//! winners in fresh rounds. `bench --baseline` cannot interleave its two runs, so its tolerance is
//! wider.

use crate::generator::frames::SplitMix64;

/// Number of bootstrap resamples.
const RESAMPLES: usize = 4000;
/// Quantiles that delimit the 95% confidence interval.
const LOW_QUANTILE: f64 = 0.025;
const HIGH_QUANTILE: f64 = 0.975;

/// The ratio between two scenarios' medians, each taken over all rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Ratio {
    /// The first median divided by the second.
    pub median: f64,
    /// Lower end of the 95% confidence interval, bootstrapped over rounds.
    pub low: f64,
    /// Upper end of that interval.
    pub high: f64,
    /// The smallest ratio of any single round.
    pub least: f64,
    /// The largest ratio of any single round.
    pub most: f64,
    /// The number of rounds.
    pub rounds: usize,
}

/// Minimum number of rounds for a confidence interval that is narrow enough to judge a [`Goal`].
pub const ROUNDS_MIN: usize = 10;

/// Minimum number of rounds for a [`Change`]. Chance alone puts all of six rounds on the same side
/// in 3% of the cases, and all of five in 6%.
pub const CHANGE_ROUNDS_MIN: usize = 6;

/// The direction in which one benchmark differs from another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The first benchmark's values are lower.
    Lower,
    /// The first benchmark's values are higher.
    Higher,
    /// The rounds do not show a difference beyond the tolerance.
    WithinNoise,
}

impl Ratio {
    /// Returns the direction of the difference. It counts only if one side exceeds the other by
    /// more than the fraction `tolerance` throughout the confidence interval.
    pub fn change(&self, tolerance: f64) -> Change {
        if self.rounds < CHANGE_ROUNDS_MIN {
            Change::WithinNoise
        } else if self.low > 1.0 + tolerance {
            Change::Higher
        } else if self.high < 1.0 / (1.0 + tolerance) {
            Change::Lower
        } else {
            Change::WithinNoise
        }
    }

    /// Formats the ratio as a relative change with its interval, such as `-20% (-31% to -12%)`.
    pub fn percentages(&self) -> String {
        let percent = |ratio: f64| format!("{:+}%", ((ratio - 1.0) * 100.0).round() as i64);
        let [median, low, high] = [self.median, self.low, self.high].map(percent);
        format!("{median} ({low} to {high})")
    }
}

/// Returns the ratio of the medians of `a` and `b`, which hold one value per round, or `None` if
/// they are empty. Resampling keeps each round's pair together, so a disturbance that affected both
/// sides counts once.
pub fn ratio(a: &[f64], b: &[f64]) -> Option<Ratio> {
    assert_eq!(a.len(), b.len(), "both sides have one value per round");
    if a.is_empty() {
        return None;
    }

    // Bootstrap: draw rounds with replacement many times, and compute the ratio for each draw.
    let mut random = SplitMix64::new(a.len() as u64);
    let mut resampled = Vec::with_capacity(RESAMPLES);
    for _ in 0..RESAMPLES {
        let mut drawn_a = Vec::with_capacity(a.len());
        let mut drawn_b = Vec::with_capacity(a.len());
        for _ in 0..a.len() {
            let round = (random.next_u64() % a.len() as u64) as usize;
            drawn_a.push(a[round]);
            drawn_b.push(b[round]);
        }
        resampled.push(median(&drawn_a) / median(&drawn_b));
    }
    resampled.sort_by(f64::total_cmp);

    let quantile = |part: f64| resampled[((RESAMPLES - 1) as f64 * part).round() as usize];
    let round_ratios = || a.iter().zip(b).map(|(a, b)| a / b);
    Some(Ratio {
        median: median(a) / median(b),
        low: quantile(LOW_QUANTILE),
        high: quantile(HIGH_QUANTILE),
        least: round_ratios().fold(f64::INFINITY, f64::min),
        most: round_ratios().fold(f64::NEG_INFINITY, f64::max),
        rounds: a.len(),
    })
}

/// Returns the median. For an even count, it is the mean of the two middle values.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    if sorted.is_empty() {
        f64::NAN
    } else if sorted.len() % 2 == 1 {
        sorted[middle]
    } else {
        f64::midpoint(sorted[middle - 1], sorted[middle])
    }
}

/// The smallest and the largest of some values.
pub struct Extremes {
    /// The smallest value.
    pub least: f64,
    /// The largest value.
    pub most: f64,
}

/// Returns the smallest and the largest of `values`.
pub fn range(values: &[f64]) -> Extremes {
    Extremes {
        least: values.iter().copied().fold(f64::INFINITY, f64::min),
        most: values.iter().copied().fold(f64::NEG_INFINITY, f64::max),
    }
}

/// Returns whether every value of `higher` is above every value of `lower`, and its median by at
/// least a tenth. With too few rounds for a confidence interval, any smaller difference is treated
/// as noise.
pub fn is_clearly_above(higher: &[f64], lower: &[f64]) -> bool {
    range(higher).least > range(lower).most && median(higher) >= 1.1 * median(lower)
}

/// The limit that a ratio must meet.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Goal {
    /// An upper limit.
    AtMost(f64),
    /// A lower limit.
    AtLeast(f64),
}

impl Goal {
    /// Returns whether `value` is within the limit.
    pub fn is_met_by(self, value: f64) -> bool {
        match self {
            Goal::AtMost(most) => value <= most,
            Goal::AtLeast(least) => value >= least,
        }
    }

    /// Returns whether the goal is met, as text: `undecided` if the confidence interval contains
    /// the limit.
    pub fn verdict(self, ratio: &Ratio) -> &'static str {
        if ratio.rounds < ROUNDS_MIN {
            return "too few rounds";
        }

        match self {
            Goal::AtMost(most) if ratio.high <= most => "met",
            Goal::AtMost(most) if ratio.low > most => "missed",
            Goal::AtLeast(least) if ratio.low >= least => "met",
            Goal::AtLeast(least) if ratio.high < least => "missed",
            _ => "undecided",
        }
    }
}

impl std::fmt::Display for Goal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Goal::AtMost(most) => write!(f, "at most {most}"),
            Goal::AtLeast(least) => write!(f, "at least {least}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_contains_true_ratio_and_narrows_with_rounds() {
        let mut noise = SplitMix64::new(9);
        let mut some = |centre: f64, count: usize| -> Vec<f64> {
            (0..count)
                .map(|_| centre * (0.9 + (noise.next_u64() % 2000) as f64 / 10_000.0))
                .collect()
        };
        let few_a = some(150.0, 6);
        let few_b = some(100.0, 6);
        let many_a = some(150.0, 60);
        let many_b = some(100.0, 60);
        let few = ratio(&few_a, &few_b).unwrap();
        let many = ratio(&many_a, &many_b).unwrap();
        assert!(many.low <= 1.5 && 1.5 <= many.high, "{many:?}");
        assert!(
            many.high - many.low < few.high - few.low,
            "{few:?} {many:?}"
        );
        assert!(many.least < many.low && many.high < many.most);
        assert_eq!(
            ratio(&few_a, &few_b),
            Some(few),
            "the same rounds give the same interval"
        );
    }

    #[test]
    fn ratio_is_one_for_equal_samples_and_none_for_empty() {
        let same = ratio(&[3.0, 4.0, 5.0], &[3.0, 4.0, 5.0]).unwrap();
        assert_eq!((same.median, same.low, same.high), (1.0, 1.0, 1.0));
        assert_eq!(ratio(&[], &[]), None);
    }

    #[test]
    fn change_needs_enough_rounds_and_an_interval_beyond_the_tolerance() {
        let before = [100.0, 102.0, 98.0, 101.0, 99.0, 100.0];
        let change = |after: [f64; 6], rounds: usize| {
            let found = ratio(&after[..rounds], &before[..rounds]).unwrap();
            found.change(0.05)
        };
        assert_eq!(change([120.0; 6], 6), Change::Higher);
        assert_eq!(change([80.0; 6], 6), Change::Lower);
        assert_eq!(change([80.0; 6], 5), Change::WithinNoise);
        assert_eq!(change([104.0; 6], 6), Change::WithinNoise);
        let scattered = [60.0, 70.0, 130.0, 65.0, 140.0, 75.0];
        assert_eq!(change(scattered, 6), Change::WithinNoise);
    }

    #[test]
    fn a_goal_within_the_interval_is_undecided() {
        let found = Ratio {
            median: 1.2,
            low: 1.1,
            high: 1.4,
            least: 1.0,
            most: 1.6,
            rounds: ROUNDS_MIN,
        };
        assert_eq!(Goal::AtMost(1.5).verdict(&found), "met");
        assert_eq!(Goal::AtMost(1.3).verdict(&found), "undecided");
        assert_eq!(Goal::AtMost(1.0).verdict(&found), "missed");
        assert_eq!(Goal::AtLeast(2.0).verdict(&found), "missed");
        assert_eq!(Goal::AtLeast(1.0).verdict(&found), "met");
        let few = Ratio {
            rounds: ROUNDS_MIN - 1,
            ..found
        };
        assert_eq!(Goal::AtLeast(1.0).verdict(&few), "too few rounds");
    }
}
