//! The latest metrics that clients have pushed (KIP-714), within fixed limits.
//!
//! A push is an OpenTelemetry (OTLP) Protobuf message. [`decode`] extracts the gauges and sums from
//! it by walking paths of field numbers, and [`ClientMetrics`] keeps each client's latest result
//! for the next scrape.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_shards::{Instant, now};

/// The most clients whose metrics one shard (server thread) keeps, and the most that one scrape of
/// `/metrics` shows.
pub(super) const CLIENTS_MAX: usize = 64;
/// The most series of one client.
const SERIES_MAX: usize = 128;
/// The longest name of a series, together with its attributes.
const NAME_BYTES_MAX: usize = 256;

// Paths of field numbers in opentelemetry/proto/metrics/v1/metrics.proto.
/// From `MetricsData`: `resource_metrics.scope_metrics.metrics`.
const METRICS: &[u64] = &[1, 2, 2];
/// From `Metric`: `name`, `gauge.data_points` and `sum.data_points`.
const METRIC_NAME: &[u64] = &[1];
const GAUGE_POINTS: &[u64] = &[5, 1];
const SUM_POINTS: &[u64] = &[7, 1];
/// From `NumberDataPoint`: `as_double`, `as_int` and `attributes`.
const POINT_DOUBLE: &[u64] = &[4];
const POINT_INT: &[u64] = &[6];
const POINT_ATTRIBUTES: &[u64] = &[7];
/// From `KeyValue`: `key`, `value.string_value` and `value.int_value`.
const ATTRIBUTE_KEY: &[u64] = &[1];
const ATTRIBUTE_STRING: &[u64] = &[2, 1];
const ATTRIBUTE_INT: &[u64] = &[2, 3];

/// Protobuf's wire types, which are the low three bits of a field's tag.
const WIRE_VARINT: u64 = 0;
const WIRE_FIXED64: u64 = 1;
const WIRE_LENGTH_DELIMITED: u64 = 2;
const WIRE_FIXED32: u64 = 5;
/// The longest encoding of a varint.
const VARINT_BYTES_MAX: usize = 10;

/// The identity of a series. Series without attributes sort first, so they are the last to be
/// dropped at the limit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeriesKey {
    /// The attributes, such as `node_id=1`.
    pub attributes: String,
    /// The metric's name, such as `request.latency.avg`.
    pub name: String,
}

/// A client's values, by series.
pub type ClientSeries = BTreeMap<SeriesKey, f64>;

/// One client's latest push.
#[derive(Debug)]
pub struct ClientReport {
    /// The client instance ID.
    pub instance: String,
    /// The client ID.
    pub client_id: String,
    /// The client's gauges and sums.
    pub series: ClientSeries,
    /// The number of series that were dropped because they exceeded a limit.
    pub omitted: usize,
    pub(crate) principal: Arc<str>,
    pub(crate) expires: Instant,
}

/// The reports that a shard has received, oldest first.
#[derive(Default)]
pub(crate) struct ClientMetrics(RefCell<Vec<Arc<ClientReport>>>);

impl ClientMetrics {
    /// Stores a report, replacing the client's previous report.
    ///
    /// At the limit, the principal with the most clients loses its newest client. One principal
    /// therefore cannot displace the clients of the others.
    pub(crate) fn insert(&self, report: ClientReport) {
        let mut all = self.0.borrow_mut();
        all.retain(|stored| stored.expires > now() && !stored.series.is_empty());

        match all
            .iter_mut()
            .find(|stored| stored.instance == report.instance)
        {
            Some(old) if old.principal == report.principal => *old = Arc::new(report),
            // Another principal may not overwrite a client's report.
            Some(_) => {}
            None => all.push(Arc::new(report)),
        }

        // Evict at the limit. `max_by_key` returns the last of equal elements, which is the newest
        // client.
        let clients_of = |index: &usize| {
            all.iter()
                .filter(|stored| stored.principal == all[*index].principal)
                .count()
        };
        if all.len() > CLIENTS_MAX
            && let Some(index) = (0..all.len()).max_by_key(clients_of)
        {
            all.remove(index);
        }
    }

    /// Returns the reports that have not expired.
    pub(super) fn current(&self) -> Vec<Arc<ClientReport>> {
        self.0
            .borrow()
            .iter()
            .filter(|report| report.expires > now())
            .cloned()
            .collect()
    }
}

/// The contents of one push.
pub(crate) struct DecodedMetrics {
    /// The wanted gauges and sums.
    pub(crate) series: ClientSeries,
    /// The number of series that were dropped because they exceeded a limit.
    pub(crate) omitted: usize,
}

/// Reads the wanted gauges and sums of an OTLP `MetricsData` message, and counts the series that
/// exceed the limits. Returns `None` if the message is malformed. Unlike a generated decoder, this
/// function allocates nothing for the parts that it skips.
pub(crate) fn decode(message: &[u8], is_wanted: &dyn Fn(&str) -> bool) -> Option<DecodedMetrics> {
    let mut series = ClientSeries::new();
    let mut omitted = 0;
    let mut add_point = |name: &str, point: &[u8]| {
        let DataPoint { attributes, value } = decode_point(point)?;
        if name.len() + attributes.len() > NAME_BYTES_MAX {
            omitted += 1;
        } else if value.is_finite() {
            let name = name.to_owned();
            series.insert(SeriesKey { attributes, name }, value);
            if series.len() > SERIES_MAX {
                series.pop_last();
                omitted += 1;
            }
        }
        Some(())
    };

    visit(message, METRICS, &mut |metric| {
        let name = text_at(metric, METRIC_NAME)?;
        if is_wanted(name) {
            visit(metric, GAUGE_POINTS, &mut |point| add_point(name, point))?;
            visit(metric, SUM_POINTS, &mut |point| add_point(name, point))?;
        }
        Some(())
    })?;
    Some(DecodedMetrics { series, omitted })
}

/// One data point of a gauge or a sum.
struct DataPoint {
    /// The attributes, as `KEY=VALUE,KEY=VALUE`.
    attributes: String,
    /// The value, or NaN if the point has none.
    value: f64,
}

/// Reads a data point. Returns `None` if it is malformed.
fn decode_point(point: &[u8]) -> Option<DataPoint> {
    let mut value = f64::NAN;
    visit(point, POINT_DOUBLE, &mut |bytes| {
        value = f64::from_le_bytes(bytes.try_into().ok()?);
        Some(())
    })?;
    visit(point, POINT_INT, &mut |bytes| {
        value = i64::from_le_bytes(bytes.try_into().ok()?) as f64;
        Some(())
    })?;

    let mut attributes = String::new();
    visit(point, POINT_ATTRIBUTES, &mut |attribute| {
        if !attributes.is_empty() {
            attributes.push(',');
        }
        attributes += text_at(attribute, ATTRIBUTE_KEY)?;
        attributes.push('=');

        // The value is a string or an integer. A value of any other type is left empty.
        attributes += text_at(attribute, ATTRIBUTE_STRING)?;
        visit(attribute, ATTRIBUTE_INT, &mut |mut bytes| {
            attributes += &varint(&mut bytes)?.cast_signed().to_string();
            Some(())
        })
    })?;
    Some(DataPoint { attributes, value })
}

/// Returns the last string at `path`, or an empty string if there is none.
fn text_at<'a>(message: &'a [u8], path: &[u64]) -> Option<&'a str> {
    let mut text = "";
    visit(message, path, &mut |bytes| {
        text = str::from_utf8(bytes).ok()?;
        Some(())
    })?;
    Some(text)
}

/// Calls `found` with the bytes of each value at a path of Protobuf field numbers. Returns `None`
/// if the message is malformed or `found` returns `None`.
fn visit<'a>(
    mut message: &'a [u8],
    path: &[u64],
    found: &mut dyn FnMut(&'a [u8]) -> Option<()>,
) -> Option<()> {
    let Some((wanted, rest)) = path.split_first() else {
        return found(message);
    };

    while !message.is_empty() {
        // A tag is the field number, followed by three bits of wire type.
        let tag = varint(&mut message)?;
        let length = match tag & 7 {
            WIRE_VARINT => message.iter().position(|byte| *byte < 0x80)? + 1,
            WIRE_FIXED64 => 8,
            WIRE_LENGTH_DELIMITED => usize::try_from(varint(&mut message)?).ok()?,
            WIRE_FIXED32 => 4,
            _ => return None,
        };
        let value = message.split_off(..length)?;
        if tag >> 3 == *wanted {
            visit(value, rest, found)?;
        }
    }
    Some(())
}

/// Takes a varint from the start of `bytes`: seven bits per byte, least significant first, with the
/// high bit set in all bytes but the last.
fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let last = bytes
        .iter()
        .take(VARINT_BYTES_MAX)
        .position(|byte| *byte < 0x80)?;
    let digits = bytes.split_off(..=last)?;

    let mut number = 0;
    for byte in digits.iter().rev() {
        number = number << 7 | u64::from(byte & 0x7f);
    }
    Some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nested(path: &[u8], value: &[u8]) -> Vec<u8> {
        path.iter().rfold(value.to_vec(), |inner, field| {
            [&[field << 3 | 2, inner.len() as u8], &inner[..]].concat()
        })
    }

    #[test]
    fn keeps_a_limited_number_of_series_and_rejects_truncated_input() {
        let metric = |number: i64| {
            let point = [&[6 << 3 | 1][..], &number.to_le_bytes()].concat();
            nested(
                &[1, 2, 2],
                &[
                    nested(&[1], format!("m{number:03}").as_bytes()),
                    nested(&[5, 1], &point),
                ]
                .concat(),
            )
        };
        let message = Vec::from_iter((0..300).flat_map(metric));
        let DecodedMetrics { series, omitted } = decode(&message, &|name| name >= "m100").unwrap();
        assert_eq!(
            (
                series.len(),
                omitted,
                series[&SeriesKey {
                    attributes: String::new(),
                    name: "m107".into()
                }]
            ),
            (SERIES_MAX, 72, 107.0)
        );
        assert!((1..metric(0).len()).all(|end| decode(&message[..end], &|_| true).is_none()));
    }
}
