//! Fetches records for a REST Proxy v2 consumer's `GET .../records`, and converts them to the JSON
//! response.
//!
//! [`read_records`] fetches until it has enough data, and [`render`] converts as many records as
//! the limits allow. Fetching moves the consumer's positions past all fetched records, so a
//! [`Rewind`] guard moves them back to the first record that the client does not get. The Kafka
//! client's type `Committed` is used here as a plain map from partition to offset.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use serde_json::value::RawValue;
use tailwater_client::{Committed, Consumer, Fetched, Record, Tokio, TopicPartition};
use tailwater_feed::decode_queue;
use tailwater_schema::{
    RegistryClient, RegistryError, SchemaPayload, schema_id_header, split_schema_id,
};
use tailwater_service::{Caller, WorkerPool};
use tokio::time::Instant;

use crate::v2::error::ProxyError;
use crate::v2::format::Format;

/// The memory for the fetched records of one read, and the size at which a response ends. One
/// record may exceed it.
const READ_BYTES_MAX: usize = 8 << 20;
/// The longest wait of one fetch. A fetch waits for every leader, so an idle leader delays the
/// others by this much.
const FETCH_WAIT_MAX: Duration = Duration::from_millis(500);
/// The time after which decoding stops, and the rest is left to the next read. Each record may need
/// a schema lookup.
const DECODE_TIME_MAX: Duration = Duration::from_secs(2);

/// The limits of one read. Sizes are those of keys and values as stored.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadLimits {
    pub(super) deadline: Instant,
    pub(super) min_bytes: usize,
    pub(super) max_bytes: usize,
}

impl ReadLimits {
    pub(super) fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// The conversion of keys and values to JSON.
#[derive(Clone)]
pub(super) enum Decoder {
    Binary,
    Json,
    Schema(Arc<RegistryClient>),
}

impl Decoder {
    pub(super) fn new(
        format: Format,
        registry: Option<Arc<RegistryClient>>,
    ) -> Result<Self, ProxyError> {
        match format {
            Format::Binary => Ok(Self::Binary),
            Format::Json => Ok(Self::Json),
            Format::Schema(_) => registry.map(Self::Schema).ok_or(ProxyError::NoRegistry),
        }
    }

    /// Converts a record's key or value. May block on the registry.
    fn field(&self, from: &Fetched, record: &Record, is_key: bool) -> Result<String, ProxyError> {
        let Some(bytes) = (if is_key { &record.key } else { &record.value }) else {
            return Ok("null".to_owned());
        };
        let undecodable = |reason: &dyn std::fmt::Display| {
            let field = if is_key { "key" } else { "value" };
            ProxyError::Undecodable(format!(
                "the {field} at offset {} of {}-{}: {reason}",
                record.offset, from.topic, from.partition
            ))
        };

        match self {
            Self::Binary => Ok(format!("\"{}\"", STANDARD.encode(bytes))),
            Self::Json if bytes.is_empty() => Ok("null".to_owned()),
            Self::Json => match serde_json::from_slice::<&RawValue>(bytes) {
                Ok(json) => Ok(json.get().to_owned()),
                Err(error) => Err(undecodable(&format!("it is not JSON: {error}"))),
            },
            Self::Schema(registry) => {
                // The schema id is either in a header or before the payload.
                let name = schema_id_header(is_key).as_bytes();
                let header = record.headers.iter().rfind(|header| header.key == name);
                let header = header.and_then(|header| header.value.as_deref());
                let Some(SchemaPayload { id, payload }) = split_schema_id(bytes, header) else {
                    return Err(undecodable(&"it has no schema id"));
                };
                let found = registry.schema(id);
                match found
                    .and_then(|registered| Ok(registered.schema.decode_standard(&payload)?))
                {
                    Ok(json) => Ok(json),
                    // A bad payload or an unknown id is the record's fault, so the client can skip
                    // it.
                    Err(
                        error @ (RegistryError::Schema(_)
                        | RegistryError::Rejected { status: 404, .. }),
                    ) => Err(undecodable(&error)),
                    Err(error) => Err(ProxyError::Registry(error)),
                }
            }
        }
    }

    fn record(&self, from: &Fetched, record: &Record) -> Result<String, ProxyError> {
        Ok(format!(
            r#"{{"topic":{},"key":{},"value":{},"partition":{},"offset":{}}}"#,
            json!(from.topic),
            self.field(from, record, true)?,
            self.field(from, record, false)?,
            from.partition,
            record.offset
        ))
    }
}

/// Returns the size of a record's key and value.
fn stored_bytes(record: &Record) -> usize {
    let fields = record.key.iter().chain(&record.value);
    fields.map(|bytes| bytes.len()).sum()
}

/// The body of a response.
#[derive(Debug)]
struct Rendered {
    json: String,
    /// The first offset that was fetched but is not in `json`, for each partition that has one.
    unreturned: Committed,
}

/// Converts records until a limit is reached, but at least one.
///
/// A record that cannot be decoded holds back the rest of its partition. It is an error only if
/// there is nothing else to return.
fn render(
    fetched: &[Fetched],
    decoder: &Decoder,
    max_bytes: usize,
) -> Result<Rendered, ProxyError> {
    let started = Instant::now();
    let mut json = String::new();
    let mut unreturned = Committed::new();
    let mut bytes = 0;
    let mut failure = None;

    for from in fetched {
        let partition = TopicPartition::new(Arc::clone(&from.topic), from.partition);
        // The first record that the Kafka client itself could not decode.
        let undecodable = from.undecodable.first();

        for record in &from.records {
            // Never return a record after one that was left out, even from an earlier fetch.
            let follows_undecodable = undecodable.is_some_and(|first| first.offset < record.offset);
            if follows_undecodable || unreturned.contains_key(&partition) {
                break;
            }

            // The limits apply only once there is a record or an error to respond with.
            let has_records = !json.is_empty();
            let is_full = has_records
                && (bytes + stored_bytes(record) > max_bytes || json.len() >= READ_BYTES_MAX);
            let is_late = (has_records || failure.is_some()) && started.elapsed() > DECODE_TIME_MAX;
            if is_full || is_late {
                unreturned.insert(partition.clone(), record.offset);
                break;
            }

            match decoder.record(from, record) {
                Ok(rendered) => {
                    json.push(if has_records { ',' } else { '[' });
                    json.push_str(&rendered);
                    bytes += stored_bytes(record);
                }
                Err(error) => {
                    failure.get_or_insert(error);
                    unreturned.insert(partition.clone(), record.offset);
                    break;
                }
            }
        }

        if let Some(record) = undecodable {
            unreturned.entry(partition).or_insert(record.offset);
            failure.get_or_insert(ProxyError::Undecodable(format!(
                "the record at offset {} of {}-{}: {}",
                record.offset, from.topic, from.partition, record.reason
            )));
        }
    }

    match failure {
        Some(error) if json.is_empty() => Err(error),
        _ => Ok(Rendered {
            json: json + "]",
            unreturned,
        }),
    }
}

/// A guard that moves a consumer back to the records that were not returned. It acts when it is
/// dropped, which also covers errors and a cancelled request.
struct Rewind<'a> {
    consumer: &'a mut Consumer<Tokio>,
    unreturned: Committed,
}

impl Drop for Rewind<'_> {
    fn drop(&mut self) {
        for (name, offset) in &self.unreturned {
            self.consumer.assign(&name.topic, name.partition, *offset);
        }
        self.consumer.release_buffers();
    }
}

/// Fetches once, and if that yields records, keeps fetching until `limits` are met. Returns a JSON
/// array with at least one record, or `None`. The consumer's positions move only past the returned
/// records.
pub(super) async fn read_records(
    caller: &Caller,
    consumer: &mut Consumer<Tokio>,
    decoder: &Decoder,
    limits: ReadLimits,
) -> Result<Option<String>, ProxyError> {
    consumer.limit_decoding(decode_queue(&caller.principal()));
    let mut rewind = Rewind {
        consumer,
        unreturned: Committed::new(),
    };

    let mut fetched = Vec::new();
    let mut bytes = 0;
    let mut memory = 0;
    loop {
        rewind.consumer.poll_bytes_max = READ_BYTES_MAX - memory;
        let wait = limits.time_left().min(FETCH_WAIT_MAX);
        for from in rewind.consumer.poll(wait).await? {
            let decoded = from.records.first().map(|record| record.offset);
            let undecodable = from.undecodable.first().map(|record| record.offset);
            let Some(first) = decoded.into_iter().chain(undecodable).min() else {
                continue;
            };

            // Until the response is ready, every fetched record counts as not returned.
            let partition = TopicPartition::new(Arc::clone(&from.topic), from.partition);
            rewind.unreturned.entry(partition).or_insert(first);
            bytes += from.records.iter().map(stored_bytes).sum::<usize>();
            memory += from.records.iter().map(memory_bytes).sum::<usize>();
            fetched.push(from);
        }

        // Without any record, let the caller decide whether to fetch again.
        if fetched.is_empty() {
            return Ok(None);
        }

        // Stop early at an undecodable record, because nothing after it can be returned.
        let is_enough = bytes >= limits.min_bytes.min(limits.max_bytes)
            || fetched.iter().any(|from| !from.undecodable.is_empty());
        if is_enough || memory >= READ_BYTES_MAX || limits.time_left().is_zero() {
            break;
        }
    }

    // Convert the records on a worker thread. With schemas, that may block on the registry.
    let decoder = decoder.clone();
    let pool = match decoder {
        Decoder::Schema(_) => WorkerPool::Calls,
        Decoder::Binary | Decoder::Json => WorkerPool::Compute,
    };
    let work = move |_: &_| render(&fetched, &decoder, limits.max_bytes);
    let rendered = pool.run(&caller.principal(), work).await??;
    rewind.unreturned = rendered.unreturned;
    Ok(Some(rendered.json))
}

/// Returns the approximate memory of a decoded record.
fn memory_bytes(record: &Record) -> usize {
    let headers = record.headers.iter().map(|header| {
        size_of_val(header)
            + header.key.len()
            + header.value.as_ref().map_or(0, |value| value.len())
    });
    size_of_val(record) + stored_bytes(record) + headers.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn fetched(partition: i32, first: i64, values: &[&str]) -> Fetched {
        let record = |(value, offset): (&&str, i64)| Record {
            offset,
            ..Record::new(value.to_string())
        };
        Fetched {
            topic: "t".into(),
            partition,
            records: values.iter().zip(first..).map(record).collect(),
            undecodable: Vec::new(),
            next_offset: 0,
            end_offset: 0,
            leader_epoch: -1,
            uncompacted_from: 0,
        }
    }

    /// Returns the values in the response, and the first unreturned offset of each partition.
    fn outcome(fetched: &[Fetched], max_bytes: usize) -> (Value, Vec<(i32, i64)>) {
        let rendered = render(fetched, &Decoder::Json, max_bytes).unwrap();
        let records: Vec<Value> = serde_json::from_str(&rendered.json).unwrap();
        let unreturned = rendered.unreturned.into_iter();
        (
            records.iter().map(|it| it["value"].clone()).collect(),
            unreturned.map(|(name, at)| (name.partition, at)).collect(),
        )
    }

    #[test]
    fn records_beyond_max_bytes_are_left_without_gaps() {
        let all = [fetched(0, 5, &["11", "222"]), fetched(0, 7, &["3"])];
        assert_eq!(outcome(&all, 6), (json!([11, 222, 3]), vec![]));
        assert_eq!(outcome(&all, 4), (json!([11]), vec![(0, 6)]));
        assert_eq!(outcome(&all, 1), (json!([11]), vec![(0, 6)]));
    }

    #[test]
    fn undecodable_record_holds_back_only_its_partition() {
        let all = [fetched(0, 0, &["1", "x", "2"]), fetched(1, 0, &["3"])];
        assert_eq!(outcome(&all, 100), (json!([1, 3]), vec![(0, 1)]));
        let error = render(&[fetched(0, 1, &["x", "2"])], &Decoder::Json, 100).unwrap_err();
        assert!(error.to_string().contains("offset 1 of t-0"), "{error}");
    }

    #[test]
    fn response_size_is_limited() {
        let large = "1".repeat(READ_BYTES_MAX);
        let rendered = render(&[fetched(0, 0, &[&large, "2"])], &Decoder::Json, usize::MAX);
        assert_eq!(
            Vec::from_iter(rendered.unwrap().unreturned.into_values()),
            [1]
        );
    }
}
