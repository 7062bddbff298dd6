//! The parts of a report: a [`page`] with tables, line [`chart`]s, and formatted numbers.

pub mod chart;
pub mod page;

use crate::statistics::{median, range};

/// Formats the median, followed by the range if the values differ.
pub fn summary(values: &[f64]) -> String {
    if values.is_empty() {
        return String::new();
    }
    let extremes = range(values);
    let [middle, least, most] = [median(values), extremes.least, extremes.most].map(number);
    if least == most {
        middle
    } else {
        format!("{middle} ({least}–{most})")
    }
}

/// Formats a number with three significant digits, or as an integer from 100 up.
pub fn number(value: f64) -> String {
    match value.abs() {
        v if v >= 100.0 => thousands(value),
        v if v >= 10.0 => format!("{value:.1}"),
        v if v > 0.0 => format!("{value:.2}"),
        _ => "0".to_owned(),
    }
}

/// Formats a number as an integer with thousands separators.
fn thousands(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut out = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) && !out.ends_with('-') {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_numbers_and_computes_medians() {
        assert_eq!(
            [0.0, 1.234, 56.78, 999.4, 1_234_567.0].map(number),
            ["0", "1.23", "56.8", "999", "1,234,567"]
        );
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0]), 2.5);
    }
}
