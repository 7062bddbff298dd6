//! The conversion of dates and times for Debezium's `time.precision.mode`.

use chrono::DateTime;
use tailwater_analytics_api::TimePrecision;

use crate::schema::{Datum, Schema, Type};

pub(crate) const CONNECT_DATE: &str = "org.apache.kafka.connect.data.Date";
pub(crate) const CONNECT_TIME: &str = "org.apache.kafka.connect.data.Time";
pub(crate) const CONNECT_TIMESTAMP: &str = "org.apache.kafka.connect.data.Timestamp";

const MICROSECOND_NS: i128 = 1_000;
const MILLISECOND_NS: i128 = 1_000_000;
const DAY_NS: i128 = 86_400_000 * MILLISECOND_NS;
/// PostgreSQL's infinite timestamps have this magnitude or more, in any unit.
const INFINITY: u64 = 9_223_372_036_825_200_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Date,
    Time,
    Timestamp,
}

#[derive(Clone, Copy)]
enum Target {
    /// A 32-bit number of units of this many nanoseconds.
    Int32(i128),
    /// The same with 64 bits.
    Int64(i128),
    Text,
}

/// The conversion of one column of dates or times, or of arrays of them.
#[derive(Clone, Copy)]
pub(super) struct TimeConversion {
    kind: Kind,
    unit_ns: i128,
    target: Target,
}

impl TimeConversion {
    /// Changes `schema` to the type that `precision` calls for. Returns `None` if it stays.
    pub(super) fn new(schema: &mut Schema, precision: TimePrecision) -> Option<Self> {
        if let Type::Array(item) = &mut schema.kind {
            return Self::new(item, precision);
        }

        let (kind, unit_ns) = match schema.name.as_ref()?.strip_prefix("io.debezium.time.")? {
            "Date" => (Kind::Date, DAY_NS),
            "Time" => (Kind::Time, MILLISECOND_NS),
            "MicroTime" => (Kind::Time, MICROSECOND_NS),
            "Timestamp" => (Kind::Timestamp, MILLISECOND_NS),
            "MicroTimestamp" => (Kind::Timestamp, MICROSECOND_NS),
            _ => return None,
        };
        let (target, name) = target_of(kind, precision)?;

        let new_type = match target {
            Target::Int32(_) => Type::Int32,
            Target::Int64(_) => Type::Int64,
            Target::Text => Type::String,
        };
        *schema = new_type.named(name).optional(schema.is_optional);
        Some(Self {
            kind,
            unit_ns,
            target,
        })
    }

    /// Converts a value. Returns `None` if the new type cannot hold it.
    pub(super) fn apply(self, value: Datum<'_>) -> Option<Datum<'_>> {
        match value {
            Datum::Integer(units) => self.convert(units),
            Datum::List(items) => {
                let converted = items.into_iter().map(|item| self.apply(item));
                converted.collect::<Option<_>>().map(Datum::List)
            }
            other => Some(other),
        }
    }

    fn convert(self, units: i64) -> Option<Datum<'static>> {
        let nanos = i128::from(units) * self.unit_ns;
        let is_infinite = units.unsigned_abs() >= INFINITY;
        Some(match self.target {
            Target::Int32(unit_ns) => {
                Datum::Integer(i32::try_from(nanos.div_euclid(unit_ns)).ok()?.into())
            }
            Target::Int64(_) if is_infinite => Datum::Integer(units),
            Target::Int64(unit_ns) => Datum::Integer(nanos.div_euclid(unit_ns).try_into().ok()?),
            Target::Text if is_infinite && units > 0 => "infinity".into(),
            Target::Text if is_infinite => "-infinity".into(),
            Target::Text => Datum::Text(self.iso_text(nanos)?.into()),
        })
    }

    /// Formats a value as Java's `ISO_OFFSET_*` formats do, without trailing zeros.
    fn iso_text(self, nanos: i128) -> Option<String> {
        let instant = DateTime::from_timestamp_micros((nanos / MICROSECOND_NS).try_into().ok()?)?;
        let date = instant.format("%Y-%m-%d");
        let padded_time = instant.format("%H:%M:%S%.6f").to_string();
        let time = padded_time.trim_end_matches('0').trim_end_matches('.');
        match self.kind {
            Kind::Date => Some(format!("{date}Z")),
            Kind::Time => (0..DAY_NS).contains(&nanos).then(|| format!("{time}Z")),
            Kind::Timestamp => Some(format!("{date}T{time}Z")),
        }
    }
}

/// Returns the representation of a kind of value and the name of its logical type, unless they are
/// the default ones.
fn target_of(kind: Kind, precision: TimePrecision) -> Option<(Target, &'static str)> {
    use TimePrecision::{AdaptiveTimeMicroseconds, Connect, Isostring, Microseconds, Nanoseconds};

    let micros = Target::Int64(MICROSECOND_NS);
    Some(match (precision, kind) {
        (Connect, Kind::Date) => (Target::Int32(DAY_NS), CONNECT_DATE),
        (Connect, Kind::Time) => (Target::Int32(MILLISECOND_NS), CONNECT_TIME),
        (Connect, Kind::Timestamp) => (Target::Int64(MILLISECOND_NS), CONNECT_TIMESTAMP),
        (Isostring, Kind::Date) => (Target::Text, "io.debezium.time.IsoDate"),
        (Isostring, Kind::Time) => (Target::Text, "io.debezium.time.IsoTime"),
        (Isostring, Kind::Timestamp) => (Target::Text, "io.debezium.time.IsoTimestamp"),
        (AdaptiveTimeMicroseconds | Microseconds, Kind::Time) => {
            (micros, "io.debezium.time.MicroTime")
        }
        (Microseconds, Kind::Timestamp) => (micros, "io.debezium.time.MicroTimestamp"),
        (Nanoseconds, Kind::Time) => (Target::Int64(1), "io.debezium.time.NanoTime"),
        (Nanoseconds, Kind::Timestamp) => (Target::Int64(1), "io.debezium.time.NanoTimestamp"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use TimePrecision::{Connect, Isostring, Microseconds, Nanoseconds};

    use super::*;

    fn convert(name: &str, precision: TimePrecision, units: i64) -> Option<Datum<'static>> {
        let mut schema = Type::Int64.named(&format!("io.debezium.time.{name}"));
        let conversion = TimeConversion::new(&mut schema, precision).unwrap();
        conversion.apply(Datum::Integer(units))
    }

    #[test]
    fn converts_units_and_rounds_down() {
        let number = |value| Some(Datum::Integer(value));
        assert_eq!(convert("MicroTimestamp", Connect, -1), number(-1));
        assert_eq!(convert("MicroTime", Connect, 1999), number(1));
        assert_eq!(convert("Timestamp", Microseconds, 7), number(7000));

        let infinity = INFINITY.cast_signed();
        assert_eq!(
            convert("Timestamp", Nanoseconds, infinity),
            number(infinity)
        );
    }

    #[test]
    fn formats_text() {
        let text = |name, units| convert(name, Isostring, units).unwrap();
        assert_eq!(text("Date", 1), "1970-01-02Z".into());
        assert_eq!(text("Time", 10_000), "00:00:10Z".into());
        assert_eq!(text("Timestamp", 1500), "1970-01-01T00:00:01.5Z".into());
    }

    #[test]
    fn rejects_values_out_of_range() {
        let year_9999_ms = 253_402_214_400_000;
        assert_eq!(convert("Timestamp", Nanoseconds, year_9999_ms), None);
        assert_eq!(convert("MicroTime", Connect, 838 * 3_600_000_000), None);
        assert_eq!(convert("MicroTime", Isostring, -1), None);
    }
}
