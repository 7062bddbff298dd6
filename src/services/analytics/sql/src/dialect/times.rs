//! PostgreSQL's dates and times: their input formats, arithmetic, fields and time zones.
//!
//! [`define`] registers each operator and function as a Rust closure that is called for every row.
//! A name that is added several times has an overload for each list of argument types.
//! `NaiveDateTime` is SQL's `timestamp`, and `DateTime<Utc>` is `timestamptz`. The session's zone
//! is always UTC.

use std::sync::LazyLock;

use bigdecimal::BigDecimal;
use chrono::{
    DateTime, Datelike as _, FixedOffset, NaiveDate, NaiveDateTime, NaiveTime, Offset as _,
    TimeDelta, TimeZone as _, Utc,
};
use datafusion::arrow::array::timezone::Tz;
use datafusion::common::{Result, exec_datafusion_err, exec_err};
use regex::Regex;

use super::cast::convert;
use super::function::Functions;
use super::interval::{Interval, MICROS_PER_DAY};
use super::numbers::divisor;
use super::time_patterns;
use super::value::{Text, Type, Value, micros_of_day, out_of_range};

/// Checks the length of a window of `tumble`, `hop` or `session`, and returns it in microseconds.
pub(crate) const WINDOW_LENGTH: &str = "#length";
/// Returns an interval's length in seconds. Intervals are compared and grouped by it.
pub(super) const SPAN: &str = "#span";

const MICROS_PER_SECOND: i64 = 1_000_000;
const MICROS_PER_MINUTE: i64 = 60 * MICROS_PER_SECOND;
const MICROS_PER_HOUR: i64 = 60 * MICROS_PER_MINUTE;

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the pattern is valid")
}

/// A date with an optional time and zone. The groups are the year (1), the month and day with
/// separators (2, 3) or without (4, 5), the time (6) and the zone (7).
static TIMESTAMP: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"^([0-9]{4})(?:[-/]([0-9]{1,2})[-/]([0-9]{1,2})|([0-9]{2})([0-9]{2}))(?:[ T]+([0-9:.]+))? *([-+A-Za-z].*)?$",
    )
});
/// A time of day. The groups are the hour, the minute, the second and its fraction.
static CLOCK: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"^([0-9]{1,2}):([0-9]{2})(?::([0-9]{2})(\.[0-9]+)?)?$"));
/// A UTC offset. The groups are the sign (1), and the hours and minutes of `H[H][:MM]` (2, 3) or of
/// `HHMM` (4, 5).
static OFFSET: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"^([-+])(?:([0-9]{1,2})(?::([0-5][0-9]))?|([0-9]{2})([0-5][0-9]))$"));

/// A time that was read from text.
pub(super) struct ParsedTime {
    /// The date and time as written, without regard to the zone.
    pub(super) local: NaiveDateTime,
    /// The instant that the text means. Text without a zone is in UTC.
    pub(super) instant: DateTime<Utc>,
}

/// Parses `HH:MM[:SS[.FRACTION]]` as microseconds since midnight. Rounding can make that a whole
/// day.
fn parse_clock(text: &str) -> Option<i64> {
    let found = CLOCK.captures(text)?;
    let field = |index, end: i64| match found.get(index) {
        Some(digits) => digits.as_str().parse().ok().filter(|value| *value < end),
        None => Some(0),
    };

    // The second can be 60, which is a leap second.
    let whole = field(1, 24)? * MICROS_PER_HOUR
        + field(2, 60)? * MICROS_PER_MINUTE
        + field(3, 61)? * MICROS_PER_SECOND;
    let fraction: f64 = match found.get(4) {
        Some(digits) => digits.as_str().parse().ok()?,
        None => 0.0,
    };
    Some(whole + (fraction * 1e6).round_ties_even() as i64)
}

pub(super) fn parse_time(text: &str) -> Option<NaiveTime> {
    let micros = parse_clock(text).filter(|micros| *micros < MICROS_PER_DAY)?;
    Some(NaiveTime::MIN + TimeDelta::microseconds(micros))
}

/// Parses an ISO 8601 date with an optional time and zone.
pub(super) fn parse_timestamp(text: &str) -> Option<ParsedTime> {
    let found = TIMESTAMP.captures(text)?;

    // The month and the day each have two possible groups, two apart: with and without separators.
    let field = |index: usize| {
        found
            .get(index)
            .or(found.get(index + 2))?
            .as_str()
            .parse()
            .ok()
    };
    let date = NaiveDate::from_ymd_opt(found[1].parse().ok()?, field(2)?, field(3)?)?;
    let micros = found
        .get(6)
        .map_or(Some(0), |clock| parse_clock(clock.as_str()))?;
    let local = date.and_time(NaiveTime::MIN) + TimeDelta::microseconds(micros);

    let zone = found.get(7).map_or("UTC", |zone| zone.as_str());
    let instant = match parse_offset(zone) {
        Some(seconds) => (local - TimeDelta::seconds(seconds.into())).and_utc(),
        None => from_local(local, named_zone(zone)?),
    };
    Some(ParsedTime { local, instant })
}

/// Parses `+HH[[:]MM]` as seconds.
pub(super) fn parse_offset(text: &str) -> Option<i32> {
    let found = OFFSET.captures(text)?;

    // The hours and the minutes each have two possible groups, two apart.
    let field = |index: usize| {
        found
            .get(index)
            .or(found.get(index + 2))
            .map_or(Ok(0), |digits| digits.as_str().parse::<i32>())
    };
    let seconds = field(2).ok()? * 3600 + field(3).ok()? * 60;
    Some(if &found[1] == "-" { -seconds } else { seconds })
}

/// Returns UTC or a zone such as `Europe/Oslo`. Rejects abbreviations such as `CET`, because they
/// mean different things to different systems.
fn named_zone(name: &str) -> Option<Tz> {
    if ["UTC", "GMT", "Z"]
        .iter()
        .any(|alias| alias.eq_ignore_ascii_case(name))
    {
        "+00:00".parse().ok()
    } else {
        name.parse().ok().filter(|_| name.contains('/'))
    }
}

/// Parses the zone in `AT TIME ZONE`. As in POSIX, an offset there counts westwards: `UTC+1` is one
/// hour behind UTC.
fn zone(name: &str) -> Result<Tz> {
    let offset = name.trim_start_matches("UTC");
    // Reject `+0100`, which in POSIX would be a hundred hours.
    let seconds =
        parse_offset(offset).filter(|_| offset.contains(':') || offset.len() <= "+01".len());
    let fixed =
        seconds.and_then(|seconds| FixedOffset::west_opt(seconds)?.to_string().parse().ok());
    fixed.or_else(|| named_zone(name)).ok_or_else(|| {
        exec_datafusion_err!(
            "time zone \"{name:.80}\" is not recognized: use UTC or a name such as Europe/Oslo"
        )
    })
}

/// Returns the instant of a local time. If the clocks skip that time, the offset before the change
/// applies. If they repeat it, the offset after the change applies.
fn from_local(local: NaiveDateTime, zone: Tz) -> DateTime<Utc> {
    let before = || {
        zone.offset_from_utc_datetime(&(local - TimeDelta::days(1)))
            .fix()
    };
    let found = zone.from_local_datetime(&local).latest();
    found.map_or_else(|| (local - before()).and_utc(), |instant| instant.to_utc())
}

fn to_local(instant: DateTime<Utc>, zone: Tz) -> NaiveDateTime {
    instant.with_timezone(&zone).naive_local()
}

fn checked<T>(result: Option<T>) -> Result<T> {
    result.ok_or_else(|| out_of_range("date, time or interval"))
}

/// Returns the singular name of a unit, in lower case.
fn unit(name: &str) -> String {
    let name = name.to_lowercase();
    name.strip_suffix('s').unwrap_or(&name).to_owned()
}

fn unknown_unit<T>(name: &str) -> Result<T> {
    exec_err!("the unit \"{name:.80}\" is not supported here")
}

/// Returns microseconds as a decimal number with `scale` places: seconds for 6, and milliseconds
/// for 3.
fn from_micros(micros: impl Into<i128>, scale: i64) -> BigDecimal {
    BigDecimal::new(micros.into().into(), scale)
}

/// Implements `extract` for a time of day, given in microseconds.
fn clock_field(name: &str, micros: i64) -> Result<BigDecimal> {
    Ok(match name {
        "hour" => (micros / MICROS_PER_HOUR).into(),
        "minute" => (micros % MICROS_PER_HOUR / MICROS_PER_MINUTE).into(),
        "second" => from_micros(micros % MICROS_PER_MINUTE, 6),
        "millisecond" => from_micros(micros % MICROS_PER_MINUTE, 3),
        "microsecond" => (micros % MICROS_PER_MINUTE).into(),
        "epoch" => from_micros(micros, 6),
        _ => return unknown_unit(name),
    })
}

fn timestamp_field(name: &str, time: NaiveDateTime) -> Result<BigDecimal> {
    Ok(match name {
        "year" => time.year().into(),
        "isoyear" => time.iso_week().year().into(),
        "decade" => (time.year() / 10).into(),
        "century" => ((time.year() + 99) / 100).into(),
        "millennium" => ((time.year() + 999) / 1000).into(),
        "quarter" => time.quarter().into(),
        "month" => time.month().into(),
        "week" => time.iso_week().week().into(),
        "day" => time.day().into(),
        "doy" => time.ordinal().into(),
        "dow" => time.weekday().num_days_from_sunday().into(),
        "isodow" => time.weekday().number_from_monday().into(),
        "epoch" => from_micros(time.and_utc().timestamp_micros(), 6),
        _ => return clock_field(name, micros_of_day(time.time())),
    })
}

fn interval_field(name: &str, interval: Interval) -> Result<BigDecimal> {
    let years = interval.months / 12;
    Ok(match name {
        "year" => years.into(),
        "month" => (interval.months % 12).into(),
        "day" => interval.days.into(),
        // PostgreSQL counts 365.25 days for each whole year. `span_micros` counts 12 months of 30
        // days, so add 5.25 (21/4) days for each year.
        "epoch" => from_micros(
            interval.span_micros() + i128::from(years) * i128::from(MICROS_PER_DAY / 4 * 21),
            6,
        ),
        _ => return clock_field(name, interval.micros),
    })
}

/// Implements `date_trunc`.
fn truncate(name: &str, time: NaiveDateTime) -> Result<NaiveDateTime> {
    let round_down_to = |unit| time - TimeDelta::microseconds(micros_of_day(time.time()) % unit);

    // Units up to a week return at once. For a longer unit, find the first month of the period.
    let (year, month) = match unit(name).as_str() {
        "microsecond" => return Ok(time),
        "millisecond" => return Ok(round_down_to(1000)),
        "second" => return Ok(round_down_to(MICROS_PER_SECOND)),
        "minute" => return Ok(round_down_to(MICROS_PER_MINUTE)),
        "hour" => return Ok(round_down_to(MICROS_PER_HOUR)),
        "day" => return Ok(round_down_to(MICROS_PER_DAY)),
        "week" => {
            return Ok(round_down_to(MICROS_PER_DAY)
                - TimeDelta::days(time.weekday().num_days_from_monday().into()));
        }
        "month" => (time.year(), time.month()),
        "quarter" => (time.year(), time.quarter() * 3 - 2),
        "year" => (time.year(), 1),
        "decade" => (time.year() / 10 * 10, 1),
        "century" => ((time.year() - 1) / 100 * 100 + 1, 1),
        _ => return unknown_unit(name),
    };
    checked(NaiveDate::from_ymd_opt(year, month, 1).map(NaiveDateTime::from))
}

/// Implements `age`, which subtracts field by field. A borrowed month has as many days as the month
/// of the earlier time.
fn age(end: NaiveDateTime, start: NaiveDateTime) -> Option<Interval> {
    if end < start {
        return age(start, end)?.negate();
    }

    let mut months = 12 * (end.year() - start.year()) + end.month() as i32 - start.month() as i32;
    let mut days = end.day() as i32 - start.day() as i32;
    let mut micros = micros_of_day(end.time()) - micros_of_day(start.time());

    // Borrow from the next larger field where a difference is negative.
    if micros < 0 {
        micros += MICROS_PER_DAY;
        days -= 1;
    }
    if days < 0 {
        days += i32::from(start.num_days_in_month());
        months -= 1;
    }
    Some(Interval::new(months, days, micros))
}

pub(super) fn define(functions: &mut Functions) {
    functions.add("age", |end, start| checked(age(end, start)));
    define_arithmetic(functions);
    define_fields(functions);
    define_conversions(functions);

    functions.add(WINDOW_LENGTH, |length: Interval| {
        match i64::try_from(length.span_micros()) {
            Ok(micros @ 1..) if length.months == 0 => Ok(micros),
            _ => exec_err!(
                "the length of a window must be positive and have no months, unlike {length}"
            ),
        }
    });

    functions.add(SPAN, |interval: Interval| {
        from_micros(interval.span_micros(), 6)
    });
}

/// Defines `extract`, `date_part` and `date_trunc`.
fn define_fields(functions: &mut Functions) {
    let as_float = |field: Result<BigDecimal>| match convert(Value::Numeric(field?), Type::Float)? {
        Value::Float(float) => Ok(float),
        other => exec_err!("{other} is not a double"),
    };

    functions.add("extract", |name: Text, time: NaiveDateTime| {
        timestamp_field(&unit(&name), time)
    });
    functions.add("extract", |name: Text, interval: Interval| {
        interval_field(&unit(&name), interval)
    });
    functions.add("extract", |name: Text, time: NaiveTime| {
        clock_field(&unit(&name), micros_of_day(time))
    });

    functions.add("date_part", move |name: Text, time: NaiveDateTime| {
        as_float(timestamp_field(&unit(&name), time))
    });
    functions.add("date_part", move |name: Text, interval: Interval| {
        as_float(interval_field(&unit(&name), interval))
    });
    functions.add("date_part", move |name: Text, time: NaiveTime| {
        as_float(clock_field(&unit(&name), micros_of_day(time)))
    });

    functions.add("date_trunc", |name: Text, time: NaiveDateTime| {
        truncate(&name, time)
    });
    functions.add("date_trunc", |name: Text, date: NaiveDate| {
        truncate(&name, date.into()).map(|start| start.and_utc())
    });
    functions.add(
        "date_trunc",
        |name: Text, instant: DateTime<Utc>, within: Text| -> Result<_> {
            let zone = zone(&within)?;
            let truncated = truncate(&name, to_local(instant, zone))?;
            // A unit below a day keeps the instant's UTC offset, even in the hour that repeats when
            // daylight saving time ends.
            let is_below_day = clock_field(&unit(&name), 0).is_ok();
            Ok(if is_below_day {
                instant - (to_local(instant, zone) - truncated)
            } else {
                from_local(truncated, zone)
            })
        },
    );
}

/// Defines the conversions between zones, and from and to text.
fn define_conversions(functions: &mut Functions) {
    const WITH_ZONE: bool = true;
    const WITHOUT_ZONE: bool = false;

    functions.add("timezone", |name: Text, instant: DateTime<Utc>| {
        zone(&name).map(|zone| to_local(instant, zone))
    });
    functions.add("timezone", |name: Text, date: NaiveDate| {
        zone(&name).map(|zone| to_local(NaiveDateTime::from(date).and_utc(), zone))
    });
    functions.add("timezone", |name: Text, local: NaiveDateTime| {
        zone(&name).map(|zone| from_local(local, zone))
    });

    functions.add("date", |time: NaiveDateTime| time.date());
    functions.add("to_timestamp", |instant: DateTime<Utc>| instant);
    functions.add("to_timestamp", |seconds: f64| {
        let micros = ((seconds - seconds.floor()) * 1e6).round_ties_even() as i64;
        let whole =
            DateTime::from_timestamp(seconds.floor() as i64, 0).filter(|_| seconds.is_finite());
        checked(whole.and_then(|whole| whole.checked_add_signed(TimeDelta::microseconds(micros))))
    });
    functions.add("to_timestamp", |text: Text, pattern: Text| {
        time_patterns::parse(&text, &pattern).map(|parsed| parsed.instant)
    });
    functions.add("to_date", |text: Text, pattern: Text| {
        time_patterns::parse(&text, &pattern).map(|parsed| parsed.local.date())
    });

    // PostgreSQL formats a date as a `timestamptz`.
    functions.add("to_char", |instant: DateTime<Utc>, pattern: Text| {
        time_patterns::format(instant.naive_utc(), WITH_ZONE, &pattern)
    });
    functions.add("to_char", |date: NaiveDate, pattern: Text| {
        time_patterns::format(date.into(), WITH_ZONE, &pattern)
    });
    functions.add("to_char", |time: NaiveDateTime, pattern: Text| {
        time_patterns::format(time, WITHOUT_ZONE, &pattern)
    });
}

fn define_arithmetic(functions: &mut Functions) {
    let add_days = |date: NaiveDate, days: Option<i64>| {
        checked(days.and_then(|days| date.checked_add_signed(TimeDelta::try_days(days)?)))
    };
    let add_to_time = |time: NaiveTime, micros: i64| time + TimeDelta::microseconds(micros);
    functions.add("+", move |a: NaiveDate, b: i64| add_days(a, Some(b)));
    functions.add("+", move |a: i64, b: NaiveDate| add_days(b, Some(a)));
    functions.add("+", |a: NaiveDateTime, b: Interval| checked(b.after(a)));
    functions.add("+", |a: Interval, b: Interval| checked(a.add(b)));
    functions.add("+", |a: Interval, b: NaiveDateTime| checked(a.after(b)));
    functions.add("+", |a: NaiveDate, b: NaiveTime| a.and_time(b));
    functions.add("+", move |a: NaiveTime, b: Interval| {
        add_to_time(a, b.micros)
    });

    functions.add("-", |a: NaiveDate, b: NaiveDate| (a - b).num_days());
    functions.add("-", move |a: NaiveDate, b: i64| {
        add_days(a, b.checked_neg())
    });
    functions.add("-", |a: NaiveDateTime, b: NaiveDateTime| {
        checked((a - b).num_microseconds().and_then(Interval::from_micros))
    });
    functions.add("-", |a: NaiveDateTime, b: Interval| {
        checked(b.negate().and_then(|b| b.after(a)))
    });
    functions.add("-", |a: Interval, b: Interval| {
        checked(b.negate().and_then(|b| b.add(a)))
    });
    functions.add("-", |a: NaiveTime, b: NaiveTime| {
        Interval::new(0, 0, micros_of_day(a) - micros_of_day(b))
    });
    functions.add("-", move |a: NaiveTime, b: Interval| {
        add_to_time(a, -b.micros)
    });
    functions.add("-", |a: Interval| checked(a.negate()));

    functions.add("*", |a: Interval, b: f64| {
        checked(a.scale(|field| field * b))
    });
    functions.add("*", |a: f64, b: Interval| {
        checked(b.scale(|field| field * a))
    });
    functions.add("/", |a: Interval, b: f64| {
        divisor(b).and_then(|b| checked(a.scale(|field| field / b)))
    });
}
