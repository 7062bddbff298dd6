//! Formatting of numbers, sizes, durations and times. Sizes are decimal, and times are in UTC.

/// The text for a value that is unknown.
pub(crate) const UNKNOWN: &str = "–";

/// Formats an integer with thousands separators.
pub(crate) fn integer(value: i64) -> String {
    let digits = value.unsigned_abs().to_string();
    let mut text = String::from(if value < 0 { "-" } else { "" });
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

pub(crate) fn count(value: usize) -> String {
    integer(i64::try_from(value).unwrap_or(i64::MAX))
}

/// Formats a count with its noun, such as `1 topic` or `2 topics`.
pub(crate) fn counted(value: usize, noun: &str) -> String {
    format!(
        "{} {noun}{}",
        count(value),
        if value == 1 { "" } else { "s" }
    )
}

/// Formats three significant digits with the unit that fits. Each unit is 1,000 times the previous
/// one.
fn scaled(mut value: f64, units: &[&str]) -> String {
    // Values from 999.5 would be rounded to four digits.
    let mut unit = 0;
    while value.abs() >= 999.5 && unit + 1 < units.len() {
        value /= 1000.0;
        unit += 1;
    }

    let decimals = match value.abs() {
        ..10.0 => 2,
        10.0..100.0 => 1,
        _ => 0,
    };
    let number = format!("{value:.decimals$}");
    let number = if decimals > 0 {
        number.trim_end_matches('0').trim_end_matches('.')
    } else {
        &number
    };
    format!("{number}{}", units[unit])
}

pub(crate) fn compact(value: f64) -> String {
    scaled(value, &["", "k", "M", "G", "T"])
}

pub(crate) fn bytes(value: f64) -> String {
    scaled(value, &[" B", " kB", " MB", " GB", " TB", " PB"])
}

pub(crate) fn byte_rate(value: f64) -> String {
    bytes(value) + "/s"
}

pub(crate) fn rate(value: f64) -> String {
    compact(value) + "/s"
}

pub(crate) fn nanos(value: f64) -> String {
    scaled(value, &[" ns", " µs", " ms", " s"])
}

pub(crate) fn millis(value: f64) -> String {
    let units = [
        (86_400_000.0, " d"),
        (3_600_000.0, " h"),
        (60_000.0, " min"),
        (1000.0, " s"),
    ];
    let (size, unit) = units
        .into_iter()
        .find(|(size, _)| value >= *size)
        .unwrap_or((1.0, " ms"));
    scaled(value / size, &[unit])
}

pub(crate) fn percent(ratio: f64) -> String {
    format!("{:.0}%", ratio * 100.0)
}

pub(crate) fn or_unknown(value: Option<f64>, format: fn(f64) -> String) -> String {
    value.map_or_else(|| UNKNOWN.to_owned(), format)
}

/// Formats a Unix time in milliseconds with a `strftime` pattern.
pub(crate) fn time(unix_ms: i64, pattern: &str) -> String {
    match jiff::Timestamp::from_millisecond(unix_ms) {
        Ok(at) if unix_ms >= 0 => at.strftime(pattern).to_string(),
        _ => UNKNOWN.to_owned(),
    }
}

pub(crate) fn timestamp(unix_ms: i64) -> String {
    time(unix_ms, "%Y-%m-%d %H:%M:%S%.3f")
}

pub(crate) fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items
        .into_iter()
        .map(|item| item.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_numbers_and_times() {
        assert_eq!([integer(-1_234_567), integer(100)], ["-1,234,567", "100"]);
        assert_eq!(
            [0.0, 100.0, 999.9, 1.5e6].map(bytes),
            ["0 B", "100 B", "1 kB", "1.5 MB"]
        );
        assert_eq!([nanos(20_000.0), millis(604_800_000.0)], ["20 µs", "7 d"]);
        assert_eq!(
            [1500, -1, i64::MAX].map(timestamp),
            ["1970-01-01 00:00:01.500", UNKNOWN, UNKNOWN]
        );
    }
}
