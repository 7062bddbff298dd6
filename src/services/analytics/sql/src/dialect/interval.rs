//! SQL intervals, with PostgreSQL's arithmetic and text form.
//!
//! An [`Interval`] keeps months, days and microseconds apart, because their lengths depend on the
//! date that they are added to. In the text `1 year 2 days 03:04:05`, the last part is called the
//! *clock*.

use std::cmp::Ordering;
use std::fmt;

use chrono::{Months, NaiveDateTime, TimeDelta};
use datafusion::arrow::compute::kernels::cast_utils::{
    IntervalParseConfig, IntervalUnit, parse_interval_month_day_nano_config,
};

use super::value::write_clock;

pub(super) const MICROS_PER_DAY: i64 = 86_400_000_000;
const DAYS_PER_MONTH: i32 = 30;
const SECONDS_PER_DAY: f64 = 86_400.0;

/// A period of time. Intervals compare by their length, with months of 30 days.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Interval {
    pub(crate) months: i32,
    pub(crate) days: i32,
    pub(crate) micros: i64,
}

impl PartialEq for Interval {
    fn eq(&self, other: &Self) -> bool {
        self.span_micros() == other.span_micros()
    }
}

impl PartialOrd for Interval {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        self.span_micros().partial_cmp(&other.span_micros())
    }
}

/// The methods that return an `Option` return `None` on overflow.
impl Interval {
    pub(super) fn new(months: i32, days: i32, micros: i64) -> Self {
        Self {
            months,
            days,
            micros,
        }
    }

    /// Splits microseconds into whole days and the remaining microseconds.
    pub(super) fn from_micros(micros: i64) -> Option<Self> {
        let days = (micros / MICROS_PER_DAY).try_into().ok()?;
        Some(Self::new(0, days, micros % MICROS_PER_DAY))
    }

    /// Returns the length in microseconds, with months of 30 days.
    pub(crate) fn span_micros(self) -> i128 {
        let days = i128::from(self.months) * i128::from(DAYS_PER_MONTH) + i128::from(self.days);
        days * i128::from(MICROS_PER_DAY) + i128::from(self.micros)
    }

    /// Parses quantities with units, such as `1 day 2 hours`, followed by an optional `HH:MM[:SS]`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (units, last_word) = text.rsplit_once(' ').unwrap_or(("", text));
        if !last_word.contains(':') {
            return Self::parse_units(text, IntervalUnit::Second);
        }

        let clock = Self::parse_clock(last_word)?;
        if units.is_empty() {
            return Some(clock);
        }

        // Before a clock, PostgreSQL takes a bare number for days.
        clock.add(Self::parse_units(units, IntervalUnit::Day)?)
    }

    /// Parses quantities with units. A number without a unit has `default_unit`.
    fn parse_units(text: &str, default_unit: IntervalUnit) -> Option<Self> {
        let config = IntervalParseConfig::new(default_unit);
        let parsed = parse_interval_month_day_nano_config(text, config).ok()?;
        Some(Self::new(
            parsed.months,
            parsed.days,
            parsed.nanoseconds / 1000,
        ))
    }

    /// Parses `[+-]HH:MM[:SS]`, whose sign applies to all fields.
    fn parse_clock(text: &str) -> Option<Self> {
        let (sign, digits) = match text.strip_prefix('-') {
            Some(digits) => ("-", digits),
            None => ("", text.trim_start_matches('+')),
        };
        let parts = Vec::from_iter(digits.split(':'));
        let (hours, minutes, seconds) = match parts[..] {
            [hours, minutes] if !digits.contains('.') => (hours, minutes, "0"),
            [hours, minutes, seconds] => (hours, minutes, seconds),
            _ => return None,
        };
        Self::parse(&format!(
            "{sign}{hours} hours {sign}{minutes} minutes {sign}{seconds} seconds"
        ))
    }

    pub(super) fn add(self, other: Self) -> Option<Self> {
        Some(Self::new(
            self.months.checked_add(other.months)?,
            self.days.checked_add(other.days)?,
            self.micros.checked_add(other.micros)?,
        ))
    }

    pub(super) fn negate(self) -> Option<Self> {
        Some(Self::new(
            self.months.checked_neg()?,
            self.days.checked_neg()?,
            self.micros.checked_neg()?,
        ))
    }

    /// Multiplies or divides the interval, by calling `apply` on each field. Fractions of months
    /// become days, and fractions of days become time. For example, half of `1 mon 1 day` is `15
    /// days 12:00:00`.
    pub(super) fn scale(self, apply: impl Fn(f64) -> f64) -> Option<Self> {
        let to_micro = |value: f64| (value * 1e6).round_ties_even() / 1e6;
        let months = apply(self.months.into());
        let days = apply(self.days.into());

        // Carry the fractions down, and carry the whole days in the resulting seconds back up.
        let days_of_months = to_micro(months.fract() * f64::from(DAYS_PER_MONTH));
        let seconds = to_micro((days.fract() + days_of_months.fract()) * SECONDS_PER_DAY);
        let days = days.trunc() + days_of_months.trunc() + (seconds / SECONDS_PER_DAY).trunc();
        let micros =
            (apply(self.micros as f64) + seconds % SECONDS_PER_DAY * 1e6).round_ties_even();

        let fits = months.abs().max(days.abs()) < i32::MAX.into() && micros.abs() < i64::MAX as f64;
        fits.then(|| Self::new(months as i32, days as i32, micros as i64))
    }

    /// Adds the interval to a time: first the months, then the days, and then the rest.
    pub(super) fn after(self, time: NaiveDateTime) -> Option<NaiveDateTime> {
        let months = Months::new(self.months.unsigned_abs());
        let time = if self.months < 0 {
            time.checked_sub_months(months)?
        } else {
            time.checked_add_months(months)?
        };
        time.checked_add_signed(TimeDelta::days(self.days.into()))?
            .checked_add_signed(TimeDelta::microseconds(self.micros))
    }
}

impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A positive field gets a `+` if the previous field is negative, as in `-1 days +02:00:00`.
        let mut separator = "";
        let mut plus = "";
        for (count, unit) in [
            (self.months / 12, "year"),
            (self.months % 12, "mon"),
            (self.days, "day"),
        ] {
            if count != 0 {
                let sign = if count > 0 { plus } else { "" };
                let plural = if count == 1 { "" } else { "s" };
                write!(f, "{separator}{sign}{count} {unit}{plural}")?;
                separator = " ";
                plus = if count < 0 { "+" } else { "" };
            }
        }

        // Write the clock unless it is zero and another field has been written.
        if self.micros != 0 || separator.is_empty() {
            write!(f, "{separator}{}", if self.micros < 0 { "-" } else { plus })?;
            write_clock(f, self.micros.unsigned_abs())?;
        }
        Ok(())
    }
}
