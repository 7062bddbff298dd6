//! Anomaly scores: the distance of a value from the earlier values of its series, in standard
//! deviations. Each function scores a value before it learns from it.

use datafusion::common::{Result, exec_err};

use crate::encoding::Datum::{self, Float, Int, Null};

/// The values that a score needs before it is not null.
const WARM_UP_VALUES: i64 = 5;
const MAD_VALUES_MAX: i64 = 1000;
/// The greatest magnitude of a score. A change in a constant series has this score, so that scores
/// can be added, averaged and written as JSON numbers.
const SCORE_MAX: f64 = 1000.0;
/// The standard deviation of a normal distribution, over its median absolute deviation.
const MEDIAN_DEVIATION_TO_SIGMA: f64 = 1.4826;
/// The standard deviation of a normal distribution, over its mean absolute deviation.
const MEAN_DEVIATION_TO_SIGMA: f64 = 1.2533;

fn score(distance: f64, sigma: f64) -> Datum {
    if distance == 0.0 {
        return Float(0.0);
    }
    Float((distance / sigma).clamp(-SCORE_MAX, SCORE_MAX))
}

/// Returns the median of at least one value, and reorders the values.
fn median(values: &mut [f64]) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

/// Returns the distance from the exponentially weighted mean, in which a new value has the weight
/// `alpha` (Finch, "Incremental calculation of weighted mean and variance", 2009).
pub(super) fn ewma_score(state: &mut Vec<Datum>, value: f64, alpha: f64) -> Result<Datum> {
    if !(alpha > 0.0 && alpha < 1.0) {
        return exec_err!("in ewma_score(value, alpha), alpha must be between 0 and 1");
    }
    let (count, mean, variance) = match state[..] {
        [Int(count), Float(mean), Float(variance)] => (count, mean, variance),
        _ => (0, value, 0.0),
    };

    // Give the first values equal weights, or the variance would start far too low. Stop counting
    // afterwards, so that the states after an inserted row can become what they were before.
    let weight = alpha.max(1.0 / (count + 1) as f64);
    let is_counted = count < WARM_UP_VALUES || weight > alpha;
    let distance = value - mean;
    *state = vec![
        Int(count + i64::from(is_counted)),
        Float(mean + weight * distance),
        Float((1.0 - weight) * (variance + weight * distance * distance)),
    ];

    if count < WARM_UP_VALUES {
        return Ok(Null);
    }
    Ok(score(distance, variance.sqrt()))
}

/// Returns the distance from the median of the previous `count` values, which `state` holds. This is
/// the modified z-score (Iglewicz and Hoaglin, "How to Detect and Handle Outliers", 1993).
pub(super) fn mad_score(state: &mut Vec<Datum>, value: f64, count: i64) -> Result<Datum> {
    if !(WARM_UP_VALUES..=MAD_VALUES_MAX).contains(&count) {
        return exec_err!(
            "in mad_score(value, count), count must be from {WARM_UP_VALUES} to {MAD_VALUES_MAX}"
        );
    }

    let mut earlier = Vec::from_iter(state.iter().filter_map(Datum::as_float));
    state.push(Float(value));
    state.drain(..state.len().saturating_sub(count as usize));
    if (earlier.len() as i64) < WARM_UP_VALUES {
        return Ok(Null);
    }

    let centre = median(&mut earlier);
    let mut deviations = Vec::from_iter(earlier.iter().map(|value| (value - centre).abs()));
    let mut sigma = MEDIAN_DEVIATION_TO_SIGMA * median(&mut deviations);

    // The median deviation is zero whenever most values are equal, as in counts and rounded
    // readings. The mean deviation is zero only if all of them are.
    if sigma == 0.0 {
        let mean_deviation = deviations.iter().sum::<f64>() / deviations.len() as f64;
        sigma = MEAN_DEVIATION_TO_SIGMA * mean_deviation;
    }
    Ok(score(value - centre, sigma))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the scores of the last value, as `[ewma_score, mad_score]`.
    fn last_scores(values: &[f64]) -> [f64; 2] {
        let mut ewma_state = Vec::new();
        let mut mad_state = Vec::new();
        let mut scores = [Null, Null];
        for value in values {
            scores = [
                ewma_score(&mut ewma_state, *value, 0.1).unwrap(),
                mad_score(&mut mad_state, *value, 30).unwrap(),
            ];
        }
        scores.map(|score| score.as_float().unwrap())
    }

    #[test]
    fn a_usual_step_in_mostly_equal_values_is_no_outlier() {
        let [_, mad] = last_scores(&[20.0, 20.0, 21.0, 20.0, 20.0, 21.0, 20.0, 21.0]);
        assert!((2.0..3.0).contains(&mad), "{mad}");
    }

    #[test]
    fn a_change_in_a_constant_series_has_the_greatest_score() {
        assert_eq!(last_scores(&[5.0; 9]), [0.0; 2]);
        assert_eq!(
            last_scores(&[5.0, 5.0, 5.0, 5.0, 5.0, 4.0]),
            [-SCORE_MAX; 2]
        );
    }
}
