//! Which records are meant: `start`, `end`, `-5`, `+5`, `100:200`, `@-1m:end`, `@2026-01-15T14:30`.

use jiff::Zoned;

use super::{Usage, times};

/// A place in every partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OffsetSpec {
    Start,
    End,
    /// Before so many records from the end.
    BeforeEnd(u64),
    /// After so many records from the start.
    AfterStart(u64),
    Offset(i64),
    /// The first record of that Unix time in ms, or after it.
    At(i64),
}

/// From one place to another; to where there is an end now if that is `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Range {
    pub(super) from: OffsetSpec,
    pub(super) to: Option<OffsetSpec>,
}

impl Range {
    pub(super) fn parse(text: &str, now: &Zoned) -> Result<Self, Usage> {
        if let Some(times) = text.strip_prefix('@') {
            return between_times(times, now);
        }
        let (from, to) = match text.split_once(':') {
            Some((from, to)) => (from, Some(to)),
            None => (text, None),
        };
        Ok(Self {
            from: place(from)?,
            to: to.map(place).transpose()?,
        })
    }
}

fn place(text: &str) -> Result<OffsetSpec, Usage> {
    let wrong = || {
        Usage(format!(
            "`{text}` is no offset: write start, end, 100, 100:200, -5 (the last five), +5 (after five), or @ and a time"
        ))
    };
    let count = |text: &str| text.parse::<u64>().map_err(|_| wrong());
    match text {
        "start" | "beginning" | "earliest" => Ok(OffsetSpec::Start),
        "end" | "latest" => Ok(OffsetSpec::End),
        _ => match (text.strip_prefix('-'), text.strip_prefix('+')) {
            (Some(last), _) => Ok(OffsetSpec::BeforeEnd(count(last)?)),
            (_, Some(after)) => Ok(OffsetSpec::AfterStart(count(after)?)),
            _ => Ok(OffsetSpec::Offset(
                i64::try_from(count(text)?).map_err(|_| wrong())?,
            )),
        },
    }
}

/// A time has colons, too: the first at which both sides are times divides them.
fn between_times(text: &str, now: &Zoned) -> Result<Range, Usage> {
    let at = |text: &str| match text {
        "end" => Ok(OffsetSpec::End),
        _ => times::moment(text, now).map(OffsetSpec::At),
    };
    let whole = at(text);
    if let Ok(from) = whole {
        return Ok(Range { from, to: None });
    }
    let splits = text
        .match_indices(':')
        .map(|(colon, _)| text.split_at(colon));
    let mut ranges = splits.filter_map(|(from, to)| {
        let (from, to) = (at(from).ok()?, at(to.trim_start_matches(':')).ok()?);
        Some(Range { from, to: Some(to) })
    });
    ranges
        .next()
        .map_or_else(|| whole.map(|from| Range { from, to: None }), Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_as_people_write_them() {
        let now: Zoned = "2026-03-02T10:00:00+00:00[UTC]".parse().unwrap();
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
        for wrong in ["", "1.5", "-", "@", "@x:y", "5:x", "99999999999999999999"] {
            assert!(Range::parse(wrong, &now).is_err(), "{wrong}");
        }
    }
}
