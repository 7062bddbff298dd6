//! Parsers for setting values. Each error message says what was expected.

use std::str::FromStr;
use std::time::Duration;

/// Parses an integer in `least..=most`.
pub fn number<T>(text: &str, least: T, most: T) -> Result<T, String>
where
    T: FromStr + PartialOrd + std::fmt::Display,
{
    let expected = || format!("expected a whole number from {least} to {most}");
    let value: T = text.trim().parse().map_err(|_| expected())?;
    if value < least || value > most {
        Err(expected())
    } else {
        Ok(value)
    }
}

/// Parses a size in bytes: `4096`, `64KiB`, `1GB`.
pub fn size(text: &str) -> Result<u64, String> {
    text.trim()
        .parse::<bytesize::ByteSize>()
        .map(|size| size.as_u64())
        .map_err(|_| "expected a size such as 268435456, 256MiB or 1GiB".to_owned())
}

/// Parses a duration in `least..=most`: `500us`, `5ms`, `1s`, `10m`, `6h`.
pub fn duration(text: &str, least: Duration, most: Duration) -> Result<Duration, String> {
    let expected =
        || format!("expected a duration such as 500us, 5ms or 1s, from {least:?} to {most:?}");

    let text = text.trim();
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let number: u64 = number.parse().map_err(|_| expected())?;

    let unit_us = match unit.trim() {
        "us" => 1,
        "ms" => 1_000,
        "s" => 1_000_000,
        "m" => 60_000_000,
        "h" => 3_600_000_000,
        _ => return Err(expected()),
    };

    let time = Duration::from_micros(number.saturating_mul(unit_us));
    if (least..=most).contains(&time) {
        Ok(time)
    } else {
        Err(expected())
    }
}

/// Parses a CPU list such as `0,2-3`, keeping its order. Duplicates are rejected.
pub fn cpu_list(text: &str) -> Result<Vec<usize>, String> {
    const CPUS_MAX: usize = 4096;
    let expected = || "expected a CPU list such as 0,2-3, each at most once".to_owned();

    let mut cpus = Vec::new();
    for part in text.split(',') {
        let (first, last) = part
            .trim()
            .split_once('-')
            .unwrap_or((part.trim(), part.trim()));
        let first: usize = first.parse().map_err(|_| expected())?;
        let last: usize = last.parse().map_err(|_| expected())?;
        if first > last || last >= CPUS_MAX {
            return Err(expected());
        }

        for cpu in first..=last {
            if cpus.contains(&cpu) {
                return Err(expected());
            }
            cpus.push(cpu);
        }
    }
    Ok(cpus)
}

/// Parses one of the keywords in `choices`.
pub fn words<T: Copy>(text: &str, choices: &[(&str, T)]) -> Result<T, String> {
    choices
        .iter()
        .find(|(word, _)| *word == text.trim())
        .map(|(_, value)| *value)
        .ok_or_else(|| {
            let all: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
            format!("expected one of: {}", all.join(", "))
        })
}

/// Parses an interval or a timeout from 100 ms to 24 hours.
pub fn interval(text: &str) -> Result<Duration, String> {
    duration(text, Duration::from_millis(100), Duration::from_hours(24))
}
