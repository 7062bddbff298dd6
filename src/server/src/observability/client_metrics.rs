//! The latest metrics that clients have pushed (KIP-714), within fixed limits.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_shards::{Instant, now};

/// The most clients of a shard, and of a scrape.
pub(super) const CLIENTS_MAX: usize = 64;
/// The most series of one client, and the longest name with its attributes.
const SERIES_MAX: usize = 128;
const NAME_BYTES_MAX: usize = 256;

/// Values by attributes, such as `node_id=1`, and metric name. Those without attributes come first, and are kept at the limit.
pub type ClientSeries = BTreeMap<(String, String), f64>;

/// One client's latest push.
#[derive(Debug)]
pub struct ClientReport {
    /// The client instance ID.
    pub instance: String,
    /// The client ID.
    pub client_id: String,
    /// Its gauges and sums.
    pub series: ClientSeries,
    /// The number of further series.
    pub omitted: usize,
    pub(crate) principal: Arc<str>,
    pub(crate) expires: Instant,
}

/// The reports that a shard has received, oldest first.
#[derive(Default)]
pub(crate) struct ClientMetrics(RefCell<Vec<Arc<ClientReport>>>);

impl ClientMetrics {
    /// Stores a report. At the limit, the newest client of the principal that has the most is dropped.
    pub(crate) fn insert(&self, report: ClientReport) {
        let mut all = self.0.borrow_mut();
        all.retain(|it| it.expires > now() && !it.series.is_empty());
        match all.iter_mut().find(|it| it.instance == report.instance) {
            Some(old) if old.principal == report.principal => *old = Arc::new(report),
            Some(_) => {}
            None => all.push(Arc::new(report)),
        }
        let clients_of = |index: &usize| {
            all.iter()
                .filter(|it| it.principal == all[*index].principal)
                .count()
        };
        if all.len() > CLIENTS_MAX
            && let Some(index) = (0..all.len()).max_by_key(clients_of)
        {
            all.remove(index);
        }
    }

    pub(super) fn current(&self) -> Vec<Arc<ClientReport>> {
        self.0
            .borrow()
            .iter()
            .filter(|it| it.expires > now())
            .cloned()
            .collect()
    }
}

/// Reads the wanted gauges and sums of an OTLP `MetricsData` message, and counts those that exceed the limits. Returns `None` if
/// it is malformed. Unlike a generated decoder, this allocates nothing for what it skips.
pub(crate) fn decode(
    message: &[u8],
    is_wanted: &dyn Fn(&str) -> bool,
) -> Option<(ClientSeries, usize)> {
    // The field numbers of opentelemetry/proto/metrics/v1/metrics.proto.
    const METRICS: &[u64] = &[1, 2, 2];
    const POINTS: [&[u64]; 2] = [&[5, 1], &[7, 1]];
    let mut series = ClientSeries::new();
    let mut omitted = 0;
    visit(message, METRICS, &mut |metric| {
        let name = text_at(metric, &[1])?;
        POINTS
            .iter()
            .filter(|_| is_wanted(name))
            .try_for_each(|path| {
                visit(metric, path, &mut |point| {
                    let (attributes, value) = decode_point(point)?;
                    let fits = name.len() + attributes.len() <= NAME_BYTES_MAX;
                    if fits && value.is_finite() {
                        series.insert((attributes, name.to_owned()), value);
                    }
                    omitted += usize::from(
                        !fits || series.len() > SERIES_MAX && series.pop_last().is_some(),
                    );
                    Some(())
                })
            })
    })?;
    Some((series, omitted))
}

fn decode_point(point: &[u8]) -> Option<(String, f64)> {
    let mut attributes = String::new();
    let mut value = f64::NAN;
    visit(point, &[4], &mut |it| {
        it.try_into().ok().map(|it| value = f64::from_le_bytes(it))
    })?;
    visit(point, &[6], &mut |it| {
        it.try_into()
            .ok()
            .map(|it| value = i64::from_le_bytes(it) as f64)
    })?;
    visit(point, &[7], &mut |pair| {
        attributes.extend([
            if attributes.is_empty() { "" } else { "," },
            text_at(pair, &[1])?,
            "=",
            text_at(pair, &[2, 1])?,
        ]);
        visit(pair, &[2, 3], &mut |mut it| {
            varint(&mut it).map(|number| attributes += &number.cast_signed().to_string())
        })
    })?;
    Some((attributes, value))
}

fn text_at<'a>(message: &'a [u8], path: &[u64]) -> Option<&'a str> {
    let mut text = "";
    visit(message, path, &mut |it| {
        str::from_utf8(it).ok().map(|it| text = it)
    })?;
    Some(text)
}

/// Calls `found` with the bytes of each value at a path of Protobuf field numbers.
fn visit<'a>(
    mut message: &'a [u8],
    path: &[u64],
    found: &mut dyn FnMut(&'a [u8]) -> Option<()>,
) -> Option<()> {
    let Some((wanted, rest)) = path.split_first() else {
        return found(message);
    };
    while !message.is_empty() {
        let tag = varint(&mut message)?;
        let length = match tag & 7 {
            0 => message.iter().position(|byte| *byte < 0x80)? + 1,
            1 => 8,
            2 => usize::try_from(varint(&mut message)?).ok()?,
            5 => 4,
            _ => return None,
        };
        let value = message.split_off(..length)?;
        if tag >> 3 == *wanted {
            visit(value, rest, found)?;
        }
    }
    Some(())
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let digits = bytes.split_off(..=bytes.iter().take(10).position(|byte| *byte < 0x80)?)?;
    Some(
        digits
            .iter()
            .rev()
            .fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)),
    )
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
        let (series, omitted) = decode(&message, &|name| name >= "m100").unwrap();
        assert_eq!(
            (
                series.len(),
                omitted,
                series[&(String::new(), "m107".into())]
            ),
            (SERIES_MAX, 72, 107.0)
        );
        assert!((1..metric(0).len()).all(|end| decode(&message[..end], &|_| true).is_none()));
    }
}
