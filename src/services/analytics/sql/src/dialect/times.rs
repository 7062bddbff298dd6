//! Dates and times: their input formats, arithmetic, fields and time zones. The session's zone is always UTC.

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

const SECOND: i64 = 1_000_000;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the pattern is valid")
}

static TIMESTAMP: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"^([0-9]{4})(?:[-/]([0-9]{1,2})[-/]([0-9]{1,2})|([0-9]{2})([0-9]{2}))(?:[ T]+([0-9:.]+))? *([-+A-Za-z].*)?$",
    )
});
static CLOCK: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"^([0-9]{1,2}):([0-9]{2})(?::([0-9]{2})(\.[0-9]+)?)?$"));
static OFFSET: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"^([-+])(?:([0-9]{1,2})(?::([0-5][0-9]))?|([0-9]{2})([0-5][0-9]))$"));

/// Parses `HH:MM[:SS[.FRACTION]]` as microseconds since midnight. Rounding can make that a whole day.
fn parse_clock(text: &str) -> Option<i64> {
    let found = CLOCK.captures(text)?;
    let field = |index, end| {
        found
            .get(index)
            .map_or(Some(0), |it| it.as_str().parse().ok())
            .filter(|it| *it < end)
    };
    let fraction: f64 = found
        .get(4)
        .map_or(Ok(0.0), |it| it.as_str().parse())
        .ok()?;
    Some(
        field(1, 24)? * HOUR
            + field(2, 60)? * MINUTE
            + field(3, 61)? * SECOND
            + (fraction * 1e6).round_ties_even() as i64,
    )
}

pub(super) fn parse_time(text: &str) -> Option<NaiveTime> {
    let micros = parse_clock(text).filter(|it| *it < MICROS_PER_DAY)?;
    Some(NaiveTime::MIN + TimeDelta::microseconds(micros))
}

/// Parses an ISO 8601 date with an optional time and zone. Returns the time as written, and the instant that it means.
pub(super) fn parse_timestamp(text: &str) -> Option<(NaiveDateTime, DateTime<Utc>)> {
    let found = TIMESTAMP.captures(text)?;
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
        .map_or(Some(0), |it| parse_clock(it.as_str()))?;
    let local = date.and_time(NaiveTime::MIN) + TimeDelta::microseconds(micros);
    let zone = found.get(7).map_or("UTC", |it| it.as_str());
    let instant = match parse_offset(zone) {
        Some(seconds) => (local - TimeDelta::seconds(seconds.into())).and_utc(),
        None => from_local(local, named_zone(zone)?),
    };
    Some((local, instant))
}

/// Parses `+HH[[:]MM]` as seconds.
pub(super) fn parse_offset(text: &str) -> Option<i32> {
    let found = OFFSET.captures(text)?;
    let field = |index: usize| {
        found
            .get(index)
            .or(found.get(index + 2))
            .map_or(Ok(0), |it| it.as_str().parse::<i32>())
    };
    let seconds = field(2).ok()? * 3600 + field(3).ok()? * 60;
    Some(if &found[1] == "-" { -seconds } else { seconds })
}

/// Returns UTC or a zone such as `Europe/Oslo`. Abbreviations such as `CET` mean different things to different systems.
fn named_zone(name: &str) -> Option<Tz> {
    if ["UTC", "GMT", "Z"]
        .iter()
        .any(|it| it.eq_ignore_ascii_case(name))
    {
        "+00:00".parse().ok()
    } else {
        name.parse().ok().filter(|_| name.contains('/'))
    }
}

/// Returns the zone in `AT TIME ZONE`, where an offset counts westwards, as in POSIX.
fn zone(name: &str) -> Result<Tz> {
    let offset = name.trim_start_matches("UTC");
    // There, `+0100` would be a hundred hours.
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

/// Returns the instant of a local time. In a gap the earlier offset applies, and in an overlap the later one.
fn from_local(local: NaiveDateTime, zone: Tz) -> DateTime<Utc> {
    let before = || {
        zone.offset_from_utc_datetime(&(local - TimeDelta::days(1)))
            .fix()
    };
    let found = zone.from_local_datetime(&local).latest();
    found.map_or_else(|| (local - before()).and_utc(), |it| it.to_utc())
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

fn from_micros(micros: impl Into<i128>, scale: i64) -> BigDecimal {
    BigDecimal::new(micros.into().into(), scale)
}

fn clock_field(name: &str, micros: i64) -> Result<BigDecimal> {
    Ok(match name {
        "hour" => (micros / HOUR).into(),
        "minute" => (micros % HOUR / MINUTE).into(),
        "second" => from_micros(micros % MINUTE, 6),
        "millisecond" => from_micros(micros % MINUTE, 3),
        "microsecond" => (micros % MINUTE).into(),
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
        // A year has 365.25 days here, which is 5.25 more than its months.
        "epoch" => from_micros(
            interval.span_micros() + i128::from(years) * i128::from(MICROS_PER_DAY / 4 * 21),
            6,
        ),
        _ => return clock_field(name, interval.micros),
    })
}

fn truncate(name: &str, time: NaiveDateTime) -> Result<NaiveDateTime> {
    let of_day = |unit| time - TimeDelta::microseconds(micros_of_day(time.time()) % unit);
    let (year, month) = match unit(name).as_str() {
        "microsecond" => return Ok(time),
        "millisecond" => return Ok(of_day(1000)),
        "second" => return Ok(of_day(SECOND)),
        "minute" => return Ok(of_day(MINUTE)),
        "hour" => return Ok(of_day(HOUR)),
        "day" => return Ok(of_day(MICROS_PER_DAY)),
        "week" => {
            return Ok(of_day(MICROS_PER_DAY)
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

/// Subtracts field by field. A borrowed month has as many days as that of the earlier time.
fn age(end: NaiveDateTime, start: NaiveDateTime) -> Option<Interval> {
    if end < start {
        return age(start, end)?.negate();
    }
    let micros = micros_of_day(end.time()) - micros_of_day(start.time());
    let days = end.day() as i32 - start.day() as i32 - i32::from(micros < 0);
    let months = 12 * (end.year() - start.year()) + end.month() as i32 - start.month() as i32;
    let borrowed = i32::from(days < 0);
    Some(Interval::new(
        months - borrowed,
        days + borrowed * i32::from(start.num_days_in_month()),
        micros.rem_euclid(MICROS_PER_DAY),
    ))
}

pub(super) fn define(functions: &mut Functions) {
    functions.add("age", |end, start| checked(age(end, start)));
    functions.add("#length", |it: Interval| {
        match i64::try_from(it.span_micros()) {
            Ok(micros @ 1..) if it.months == 0 => Ok(micros),
            _ => {
                exec_err!("the length of a window must be positive and have no months, unlike {it}")
            }
        }
    });
    define_arithmetic(functions);
    let as_float = |field: Result<BigDecimal>| match convert(Value::Numeric(field?), Type::Float)? {
        Value::Float(float) => Ok(float),
        other => exec_err!("{other} is not a double"),
    };
    functions.add("extract", |name: Text, it: NaiveDateTime| {
        timestamp_field(&unit(&name), it)
    });
    functions.add("extract", |name: Text, it: Interval| {
        interval_field(&unit(&name), it)
    });
    functions.add("extract", |name: Text, it: NaiveTime| {
        clock_field(&unit(&name), micros_of_day(it))
    });
    functions.add("date_part", move |name: Text, it: NaiveDateTime| {
        as_float(timestamp_field(&unit(&name), it))
    });
    functions.add("date_part", move |name: Text, it: Interval| {
        as_float(interval_field(&unit(&name), it))
    });
    functions.add("date_part", move |name: Text, it: NaiveTime| {
        as_float(clock_field(&unit(&name), micros_of_day(it)))
    });
    functions.add("date_trunc", |name: Text, it: NaiveDateTime| {
        truncate(&name, it)
    });
    functions.add("date_trunc", |name: Text, it: NaiveDate| {
        truncate(&name, it.into()).map(|it| it.and_utc())
    });
    functions.add(
        "date_trunc",
        |name: Text, it: DateTime<Utc>, within: Text| -> Result<_> {
            let zone = zone(&within)?;
            let truncated = truncate(&name, to_local(it, zone))?;
            // Within a day the offset stays, even in the hour that is repeated.
            Ok(match clock_field(&unit(&name), 0) {
                Ok(_) => it - (to_local(it, zone) - truncated),
                Err(_) => from_local(truncated, zone),
            })
        },
    );
    functions.add("timezone", |name: Text, it: DateTime<Utc>| {
        zone(&name).map(|zone| to_local(it, zone))
    });
    functions.add("timezone", |name: Text, it: NaiveDate| {
        zone(&name).map(|zone| to_local(NaiveDateTime::from(it).and_utc(), zone))
    });
    functions.add("timezone", |name: Text, it: NaiveDateTime| {
        zone(&name).map(|zone| from_local(it, zone))
    });
    functions.add("date", |it: NaiveDateTime| it.date());
    functions.add("to_timestamp", |it: DateTime<Utc>| it);
    functions.add("to_timestamp", |seconds: f64| {
        let micros = ((seconds - seconds.floor()) * 1e6).round_ties_even() as i64;
        let whole =
            DateTime::from_timestamp(seconds.floor() as i64, 0).filter(|_| seconds.is_finite());
        checked(whole.and_then(|it| it.checked_add_signed(TimeDelta::microseconds(micros))))
    });
    functions.add("to_timestamp", |text: Text, pattern: Text| {
        time_patterns::parse(&text, &pattern).map(|it| it.1)
    });
    functions.add("to_date", |text: Text, pattern: Text| {
        time_patterns::parse(&text, &pattern).map(|it| it.0)
    });
    functions.add("to_char", |it: DateTime<Utc>, pattern: Text| {
        time_patterns::format(it.naive_utc(), true, &pattern)
    });
    functions.add("to_char", |it: NaiveDate, pattern: Text| {
        time_patterns::format(it.into(), true, &pattern)
    });
    functions.add("to_char", |it: NaiveDateTime, pattern: Text| {
        time_patterns::format(it, false, &pattern)
    });
    functions.add("#span", |it: Interval| from_micros(it.span_micros(), 6));
}

fn define_arithmetic(functions: &mut Functions) {
    let add_days = |date: NaiveDate, days: Option<i64>| {
        checked(days.and_then(|it| date.checked_add_signed(TimeDelta::try_days(it)?)))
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
    functions.add("*", |a: Interval, b: f64| checked(a.scale(|it| it * b)));
    functions.add("*", |a: f64, b: Interval| checked(b.scale(|it| it * a)));
    functions.add("/", |a: Interval, b: f64| {
        divisor(b).and_then(|b| checked(a.scale(|it| it / b)))
    });
}
