//! Formats floating-point numbers as Java does, so that DescribeConfigs returns the same strings as
//! Kafka.

/// Formats like Java's `Double.toString` (`0.5`, `1.0E-5`): always a fractional digit, and an
/// exponent below 0.001 and from 10,000,000 up.
pub(super) fn canonical_double(number: f64) -> String {
    let plain = 1e-3..1e7;
    if number == 0.0 || !number.is_finite() || plain.contains(&number.abs()) {
        return format!("{number:?}");
    }
    let shown = format!("{number:E}");
    match shown.split_once('E') {
        Some((digits, exponent)) if !digits.contains('.') => format!("{digits}.0E{exponent}"),
        _ => shown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_doubles_like_java() {
        for (number, shown) in [
            (0.0, "0.0"),
            (0.5, "0.5"),
            (1.0, "1.0"),
            (0.001, "0.001"),
            (0.000_01, "1.0E-5"),
            (0.000_125, "1.25E-4"),
            (9_999_999.0, "9999999.0"),
            (10_000_000.0, "1.0E7"),
            (f64::MAX, "1.7976931348623157E308"),
            (f64::NAN, "NaN"),
        ] {
            assert_eq!(canonical_double(number), shown);
        }
    }
}
