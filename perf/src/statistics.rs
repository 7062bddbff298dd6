//! The statistics with which the report compares two benchmark results.
//!
//! Each benchmark is repeated in several *rounds*, and has one value for each round. [`ratio`]
//! divides the medians of two benchmarks, and estimates a confidence interval by bootstrapping. A
//! [`Goal`] is met only if the whole interval is within its limit.

use crate::load::frames::SplitMix64;

/// Number of bootstrap resamples.
const RESAMPLES: usize = 4000;
/// Quantiles that delimit the 95% confidence interval.
const LOW_QUANTILE: f64 = 0.025;
const HIGH_QUANTILE: f64 = 0.975;

/// The ratio between two scenarios' medians, each taken over all rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Ratio {
    pub(crate) median: f64,
    /// Lower end of the 95% confidence interval, bootstrapped over rounds. `high` is the upper end.
    pub(crate) low: f64,
    pub(crate) high: f64,
    /// The smallest ratio of any single round. `most` is the largest.
    pub(crate) least: f64,
    pub(crate) most: f64,
    pub(crate) rounds: usize,
}

/// Minimum number of rounds for a confidence interval.
pub(crate) const ROUNDS_MIN: usize = 10;

/// Returns the ratio of the medians of `a` and `b`, which hold one value per round, or `None` if
/// they are empty. Resampling keeps each round's pair together, so a disturbance that affected both
/// sides counts once.
pub(crate) fn ratio(a: &[f64], b: &[f64]) -> Option<Ratio> {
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
            let round = (random.next() % a.len() as u64) as usize;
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
pub(crate) fn median(values: &[f64]) -> f64 {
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
pub(crate) struct Extremes {
    pub(crate) least: f64,
    pub(crate) most: f64,
}

/// Returns the smallest and the largest of `values`.
pub(crate) fn range(values: &[f64]) -> Extremes {
    Extremes {
        least: values.iter().copied().fold(f64::INFINITY, f64::min),
        most: values.iter().copied().fold(f64::NEG_INFINITY, f64::max),
    }
}

/// Returns whether every value of `higher` is above every value of `lower`, and its median by at
/// least a tenth. With too few rounds for a confidence interval, any smaller difference is treated
/// as noise.
pub(crate) fn is_clearly_above(higher: &[f64], lower: &[f64]) -> bool {
    range(higher).least > range(lower).most && median(higher) >= 1.1 * median(lower)
}

/// The limit that a ratio must meet.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Goal {
    AtMost(f64),
    AtLeast(f64),
}

impl Goal {
    /// Returns whether `value` is within the limit.
    pub(crate) fn is_met_by(self, value: f64) -> bool {
        match self {
            Goal::AtMost(most) => value <= most,
            Goal::AtLeast(least) => value >= least,
        }
    }

    /// Returns whether the goal is met, as text: `undecided` if the confidence interval contains
    /// the limit.
    pub(crate) fn verdict(self, ratio: &Ratio) -> &'static str {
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
                .map(|_| centre * (0.9 + (noise.next() % 2000) as f64 / 10_000.0))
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
