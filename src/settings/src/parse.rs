//! Parsers for setting values. Each error message says what was expected.

use std::str::FromStr;
use std::time::Duration;

/// The reason why a value is not of the expected form.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(
    missing_docs,
    reason = "each variant's message describes it and its fields"
)]
pub enum ValueError {
    #[error("expected a whole number from {least} to {most}")]
    Number { least: i128, most: i128 },
    #[error("expected a size such as 268435456, 256MiB or 1GiB")]
    Size,
    #[error("expected a duration such as 500us, 5ms or 1s, from {least:?} to {most:?}")]
    Duration { least: Duration, most: Duration },
    #[error("expected a CPU list such as 0,2-3, each at most once")]
    CpuList,
    #[error("expected one of: {}", .choices.join(", "))]
    Keyword { choices: Vec<String> },
}

/// Parses an integer in `least..=most`.
pub fn number<T>(text: &str, least: T, most: T) -> Result<T, ValueError>
where
    T: FromStr + PartialOrd + TryInto<i128>,
{
    match text.trim().parse() {
        Ok(value) if least <= value && value <= most => Ok(value),
        _ => Err(ValueError::Number {
            least: least.try_into().unwrap_or(i128::MIN),
            most: most.try_into().unwrap_or(i128::MAX),
        }),
    }
}

/// Parses a size in bytes: `4096`, `64KiB`, `1GB`.
pub fn size(text: &str) -> Result<u64, ValueError> {
    text.trim()
        .parse::<bytesize::ByteSize>()
        .map(|size| size.as_u64())
        .map_err(|_| ValueError::Size)
}

/// Parses a duration in `least..=most`: `500us`, `5ms`, `1s`, `10m`, `6h`.
pub fn duration(text: &str, least: Duration, most: Duration) -> Result<Duration, ValueError> {
    let expected = || ValueError::Duration { least, most };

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
pub fn cpu_list(text: &str) -> Result<Vec<usize>, ValueError> {
    const CPUS_MAX: usize = 4096;

    let mut cpus = Vec::new();
    for part in text.split(',') {
        let (first, last) = part
            .trim()
            .split_once('-')
            .unwrap_or((part.trim(), part.trim()));
        let first: usize = first.parse().map_err(|_| ValueError::CpuList)?;
        let last: usize = last.parse().map_err(|_| ValueError::CpuList)?;
        if first > last || last >= CPUS_MAX {
            return Err(ValueError::CpuList);
        }

        for cpu in first..=last {
            if cpus.contains(&cpu) {
                return Err(ValueError::CpuList);
            }
            cpus.push(cpu);
        }
    }
    Ok(cpus)
}

/// Parses one of the keywords in `choices`.
pub fn keyword<T: Copy>(text: &str, choices: &[(&str, T)]) -> Result<T, ValueError> {
    choices
        .iter()
        .find(|(word, _)| *word == text.trim())
        .map(|(_, value)| *value)
        .ok_or_else(|| ValueError::Keyword {
            choices: choices.iter().map(|(word, _)| (*word).to_owned()).collect(),
        })
}

/// Parses an interval or a timeout from 100 ms to 24 hours.
pub fn interval(text: &str) -> Result<Duration, ValueError> {
    duration(text, Duration::from_millis(100), Duration::from_hours(24))
}
