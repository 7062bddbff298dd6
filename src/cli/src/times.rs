//! Parses absolute and relative times.

use jiff::civil::DateTime;
use jiff::{Span, Timestamp, ToSpan, ZonedDateTime};
use tailwater_terminal::Usage;

/// Parses a time into Unix milliseconds. Accepts `now`, `today`, `yesterday`, `-5m` (five minutes
/// ago), `2026-01-15T14:30` (local time), `2026-01-15T14:30Z`, or Unix milliseconds.
pub(crate) fn parse_time(text: &str, now: &ZonedDateTime) -> Result<i64, Usage> {
    let invalid = || {
        Usage(format!(
            "invalid time `{text}`: expected a value such as yesterday, -5m, 2026-01-15T14:30 or \
             Unix milliseconds"
        ))
    };
    let ms = |at: &ZonedDateTime| at.timestamp().as_millisecond();
    let day = |at: &ZonedDateTime| at.start_of_day().map(|at| ms(&at)).map_err(|_| invalid());

    // Try the relative forms first.
    match text {
        "now" => return Ok(ms(now)),
        "today" => return day(now),
        "yesterday" => return day(&now.checked_sub(1.day()).map_err(|_| invalid())?),
        _ => {}
    }
    if let Some(ago) = text.strip_prefix('-') {
        return time_before(ago, now).ok_or_else(invalid);
    }

    // Then try Unix milliseconds, a time with an offset, and a local time.
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return text.parse().map_err(|_| invalid());
    }
    if text.contains('[') {
        // The parsers below would accept a time zone such as `[Europe/Berlin]`, but ignore it.
        let at: ZonedDateTime = text.parse().map_err(|_| invalid())?;
        return Ok(ms(&at));
    }
    if let Ok(at) = text.parse::<Timestamp>() {
        return Ok(at.as_millisecond());
    }
    let civil: DateTime = text.parse().map_err(|_| invalid())?;
    let at = civil
        .to_zoned_datetime(now.time_zone().clone())
        .map_err(|_| invalid())?;
    Ok(ms(&at))
}

/// Returns the Unix time in milliseconds that lies `span` before `now`, for a span such as `5m`,
/// `1h30m` or `2 days`.
pub(crate) fn time_before(span: &str, now: &ZonedDateTime) -> Option<i64> {
    let span: Span = span.parse().ok()?;
    let at = now.checked_sub(span).ok()?;
    (at <= *now).then(|| at.timestamp().as_millisecond())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(ms: i64) -> String {
        format!("{:.3}", Timestamp::from_millisecond(ms).unwrap())
    }

    #[test]
    fn parses_absolute_and_relative_times() {
        let now: ZonedDateTime = "2026-03-02T10:00:00+01:00[Europe/Berlin]".parse().unwrap();
        let at = |text: &str| parse_time(text, &now).map(shown).unwrap_or_default();
        assert_eq!(at("now"), "2026-03-02T09:00:00.000Z");
        assert_eq!(at("-1h30m"), "2026-03-02T07:30:00.000Z");
        assert_eq!(at("-2 days"), "2026-02-28T09:00:00.000Z");
        assert_eq!(at("yesterday"), "2026-02-28T23:00:00.000Z");
        assert_eq!(at("2026-01-15T14:30"), "2026-01-15T13:30:00.000Z");
        assert_eq!(at("2026-01-15T14:30Z"), "2026-01-15T14:30:00.000Z");
        assert_eq!(
            at("2026-01-15T14:30[Asia/Tokyo]"),
            "2026-01-15T05:30:00.000Z"
        );
        assert_eq!(at("1700000000000"), "2023-11-14T22:13:20.000Z");
        for invalid in ["", "-", "soon", "2026-13-01", "--5m"] {
            assert!(parse_time(invalid, &now).is_err(), "{invalid}");
        }
    }
}
