//! Parses offset and time ranges: `start`, `end`, `-5`, `+5`, `100:200`, `@-1m:end`,
//! `@2026-01-15T14:30`.

use jiff::ZonedDateTime;
use tailwater_terminal::Usage;

use crate::times;

/// A position, resolved separately in each partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OffsetSpec {
    Start,
    End,
    /// This many records before the end.
    BeforeEnd(u64),
    /// This many records after the start.
    AfterStart(u64),
    Offset(i64),
    /// The first record at or after this Unix time in milliseconds.
    At(i64),
}

/// A range of positions. If `to` is `None`, the range ends at the current end offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) from: OffsetSpec,
    pub(crate) to: Option<OffsetSpec>,
}

impl Range {
    pub(crate) fn parse(text: &str, now: &ZonedDateTime) -> Result<Self, Usage> {
        if let Some(times) = text.strip_prefix('@') {
            return between_times(times, now);
        }
        let (from, to) = match text.split_once(':') {
            Some((from, to)) => (from, Some(to)),
            None => (text, None),
        };
        Ok(Self {
            from: parse_offset(from)?,
            to: to.map(parse_offset).transpose()?,
        })
    }
}

fn parse_offset(text: &str) -> Result<OffsetSpec, Usage> {
    let invalid = || {
        Usage(format!(
            "invalid offset `{text}`: expected start, end, 100, 100:200, -5 (last five), +5 (skip \
             five) or @TIME"
        ))
    };
    let count = |text: &str| text.parse::<u64>().map_err(|_| invalid());

    match text {
        "start" | "beginning" | "earliest" | "oldest" => Ok(OffsetSpec::Start),
        "end" | "latest" | "newest" => Ok(OffsetSpec::End),
        _ => {
            if let Some(last) = text.strip_prefix('-') {
                Ok(OffsetSpec::BeforeEnd(count(last)?))
            } else if let Some(skipped) = text.strip_prefix('+') {
                Ok(OffsetSpec::AfterStart(count(skipped)?))
            } else {
                let offset = i64::try_from(count(text)?).map_err(|_| invalid())?;
                Ok(OffsetSpec::Offset(offset))
            }
        }
    }
}

/// Parses a time or a time range. Times contain colons too, so a range is split at the first colon
/// that leaves a valid time on both sides.
fn between_times(text: &str, now: &ZonedDateTime) -> Result<Range, Usage> {
    let at = |text: &str| match text {
        "end" => Ok(OffsetSpec::End),
        _ => times::parse_time(text, now).map(OffsetSpec::At),
    };

    let error = match at(text) {
        Ok(from) => return Ok(Range { from, to: None }),
        Err(error) => error,
    };

    for (colon, _) in text.match_indices(':') {
        let (from, to) = text.split_at(colon);
        if let Ok(from) = at(from)
            && let Ok(to) = at(to.trim_start_matches(':'))
        {
            return Ok(Range { from, to: Some(to) });
        }
    }
    Err(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_offset_and_time_ranges() {
        let now: ZonedDateTime = "2026-03-02T10:00:00+00:00[UTC]".parse().unwrap();
        let hour = 1_772_445_600_000 - 3_600_000;
        for (text, from, to) in [
            ("start", OffsetSpec::Start, None),
            ("-5", OffsetSpec::BeforeEnd(5), None),
            ("+5", OffsetSpec::AfterStart(5), None),
            (
                "100:200",
                OffsetSpec::Offset(100),
                Some(OffsetSpec::Offset(200)),
            ),
            ("@-1h:end", OffsetSpec::At(hour), Some(OffsetSpec::End)),
            ("@2026-03-02T09:00", OffsetSpec::At(hour), None),
            (
                "@2026-03-02T09:00:2026-03-02T10:00",
                OffsetSpec::At(hour),
                Some(OffsetSpec::At(hour + 3_600_000)),
            ),
        ] {
            assert_eq!(
                Range::parse(text, &now).unwrap(),
                Range { from, to },
                "{text}"
            );
        }
        for invalid in ["", "1.5", "-", "@", "@x:y", "5:x", "99999999999999999999"] {
            assert!(Range::parse(invalid, &now).is_err(), "{invalid}");
        }
    }
}
