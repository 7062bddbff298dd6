//! Schema ID validation of a produced batch (`confluent.key.schema.validation`,
//! `confluent.value.schema.validation`).
//!
//! It has two steps. [`check_and_scan`] collects the IDs that the records carry, and needs only CPU
//! time. [`check_registered`] then looks them up, and may wait until `_schemas` has been read.
//!
//! `_schemas` is the schema registry's topic. An ID must be registered there under the *subject*
//! `<topic>-key` or `<topic>-value`. The produce validator calls both functions for each batch of a
//! topic with validation enabled.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use tailwater_metadata::Topic;
use tailwater_metadata::config::SchemaValidation;
use tailwater_record::{
    BatchHeader, Limits, RECORD_PROBLEMS_MAX, Record, RecordError, RecordStream, Workspace,
};
use tailwater_storage::TopicPartition;

use super::ProduceRejection;
use super::check::{BatchCheck, CheckFailure, ValidatedBatch};
use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::schema_ids::{SchemaWait, SubjectId, unregistered};

/// The most distinct schema IDs in one batch. A batch with more is invalid.
const IDS_MAX: usize = 1024;

/// The part of a record that a schema describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Field {
    Key,
    Value,
}

impl Field {
    fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Value => "value",
        }
    }

    fn header(self) -> &'static [u8] {
        match self {
            Self::Key => b"__key_schema_id",
            Self::Value => b"__value_schema_id",
        }
    }

    fn subject(self, topic: &str) -> String {
        format!("{topic}-{}", self.name())
    }
}

/// A schema ID in one field of the records.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FieldId {
    /// The key or the value.
    field: Field,
    /// The schema ID.
    id: i32,
}

/// The schema IDs in a batch, each with the index of the first record that has it.
type UsedIds = BTreeMap<FieldId, i32>;

/// A batch that is valid if its schema IDs are registered.
pub(super) struct ScannedBatch {
    validated: ValidatedBatch,
    ids: UsedIds,
}

impl ScannedBatch {
    /// Wraps a batch of a topic without schema validation.
    pub(super) fn without_ids(validated: ValidatedBatch) -> Self {
        Self {
            validated,
            ids: UsedIds::new(),
        }
    }
}

/// What is wrong with a record. The message continues a sentence that starts with the record.
#[derive(Debug, thiserror::Error)]
enum SchemaIdError {
    #[error("has no schema ID")]
    Missing,
    #[error("has a malformed schema ID header")]
    MalformedHeader,
    #[error("exceeds the limit of distinct schema IDs in a batch")]
    TooMany,
}

/// The first use of a schema ID in a batch.
#[derive(Clone, Copy)]
struct IdUse {
    field: Field,
    id: i32,
    record_index: i32,
}

/// Runs `check`, and collects the batch's schema IDs if its topic validates them.
pub(super) fn check_and_scan(
    check: BatchCheck<'_>,
    batch: &Bytes,
    limits: Limits,
    workspace: &mut Workspace,
) -> Result<ScannedBatch, CheckFailure> {
    let validated = check.run(batch, limits, workspace)?;

    let fields: &[Field] = match check.topic.config.schema_validation {
        None => return Ok(ScannedBatch::without_ids(validated)),
        Some(SchemaValidation::Keys) => &[Field::Key],
        Some(SchemaValidation::Values) => &[Field::Value],
        Some(SchemaValidation::Both) => &[Field::Key, Field::Value],
    };
    let ids = scan(batch, &check.topic.name, fields, limits, workspace)?;
    Ok(ScannedBatch { validated, ids })
}

/// Collects the schema IDs in `fields` of every record. Fails at the first record without a valid
/// ID.
fn scan(
    batch: &[u8],
    topic: &str,
    fields: &[Field],
    limits: Limits,
    workspace: &mut Workspace,
) -> Result<UsedIds, CheckFailure> {
    let unreadable = |error: RecordError| CheckFailure {
        exceeds_limit: matches!(error, RecordError::DecompressedTooLarge { .. }),
        ..invalid(error.to_string(), Vec::new())
    };
    let header = BatchHeader::parse(batch).map_err(unreadable)?;
    let mut records = RecordStream::new(batch, &header, &limits, workspace).map_err(unreadable)?;

    let mut ids = UsedIds::new();
    let mut index = 0;
    while let Some(record) = records.next().map_err(unreadable)? {
        for &field in fields {
            add_ids(&mut ids, &record, index, field).map_err(|problem| {
                let subject = field.subject(topic);
                let message = format!("Record {index} {problem} for subject {subject}.");
                invalid(message.clone(), vec![(index, Some(message))])
            })?;
        }
        index += 1;
    }
    Ok(ids)
}

/// Adds the IDs in the prefix and the headers of one field.
fn add_ids(
    ids: &mut UsedIds,
    record: &Record<'_>,
    index: i32,
    field: Field,
) -> Result<(), SchemaIdError> {
    let data = match field {
        Field::Key => record.key,
        Field::Value => record.value,
    };

    // A null key or value has no schema.
    let Some(data) = data else {
        return Ok(());
    };

    // An ID may be in a header, in the data's prefix, or in both. At least one is required. In the
    // loop, `None` stands for a malformed header. Data without a prefix adds no item.
    let in_headers = record.headers.filter(|header| header.key == field.header());
    let in_headers = in_headers.map(|header| header.value.and_then(schema_id));
    let mut result = Err(SchemaIdError::Missing);
    for id in in_headers.chain(schema_id(data).map(Some)) {
        let id = id.ok_or(SchemaIdError::MalformedHeader)?;
        ids.entry(FieldId { field, id }).or_insert(index);
        if ids.len() > IDS_MAX {
            return Err(SchemaIdError::TooMany);
        }
        result = Ok(());
    }
    result
}

/// Parses the magic byte 0 and a big-endian ID at the start of `bytes`.
fn schema_id(bytes: &[u8]) -> Option<i32> {
    match *bytes {
        [0, a, b, c, d, ..] => Some(i32::from_be_bytes([a, b, c, d])),
        _ => None,
    }
}

/// Returns the batch if all its IDs are registered. May wait for `_schemas` to be read.
pub(super) async fn check_registered(
    broker: &Rc<BrokerShard>,
    wait: SchemaWait,
    topic: &Topic,
    partition: i32,
    batch: ScannedBatch,
) -> Result<ValidatedBatch, CheckFailure> {
    let ScannedBatch { validated, ids } = batch;
    if ids.is_empty() {
        return Ok(validated);
    }

    let subjects = [Field::Key, Field::Value].map(|field| field.subject(&topic.name));
    let subject = |field: Field| subjects[field as usize].as_str();
    let uses: Vec<IdUse> = ids
        .into_iter()
        .map(|(FieldId { field, id }, record_index)| IdUse {
            field,
            id,
            record_index,
        })
        .collect();
    let subject_and_id = |used: IdUse| SubjectId {
        subject: subject(used.field),
        id: used.id,
    };
    let mut missing = match unregistered(broker, wait, &uses, subject_and_id).await {
        Ok(missing) => missing,
        Err(error) => {
            let tp = TopicPartition::new(topic.id, partition);
            return Err(retriable(broker, tp, validated.header, error).await);
        }
    };
    if missing.is_empty() {
        return Ok(validated);
    }

    // Report one error for each of the first invalid records.
    missing.sort_by_key(|used| used.record_index);
    missing.dedup_by_key(|used| used.record_index);
    missing.truncate(RECORD_PROBLEMS_MAX);
    let describe = |used: &IdUse| {
        let IdUse {
            field,
            id,
            record_index,
        } = *used;
        let subject = subject(field);
        format!(
            "Record {record_index} has schema ID {id}, which is not registered for subject \
             {subject}."
        )
    };
    let record_errors = missing
        .iter()
        .map(|used| (used.record_index, Some(describe(used))));
    Err(invalid(describe(&missing[0]), record_errors.collect()))
}

/// Rejects a batch with the retriable `error`, or with the partition's own error if this broker
/// does not lead it.
///
/// Also tells the partition to expect a retry. A partition that does not know the producer yet
/// would otherwise accept the producer's next batch first.
async fn retriable(
    broker: &Rc<BrokerShard>,
    tp: TopicPartition,
    header: BatchHeader,
    error: BrokerError,
) -> CheckFailure {
    let expect = async move |broker: &Rc<BrokerShard>| {
        let partition = broker.partitions.borrow().find(tp)?;
        partition.expect_retry(&header);
        partition.check_serves_as_leader()
    };
    let _route = broker.router.route(|| std::iter::once(tp)).await;
    let reply = broker.invoke_on(broker.owner(tp), CallKind::Internal, expect);
    let error = match reply.await {
        Ok(Ok(())) => error,
        Ok(Err(error)) => error.into(),
        Err(stopped) => stopped.into(),
    };

    CheckFailure {
        rejection: error.into(),
        includes_log_start: false,
        before_acks: false,
        exceeds_limit: false,
    }
}

fn invalid(message: String, record_errors: Vec<(i32, Option<String>)>) -> CheckFailure {
    CheckFailure {
        rejection: Box::new(ProduceRejection {
            error: BrokerError::InvalidRecord(message.clone()),
            message: Some(message),
            record_errors,
            log_start_offset: -1,
        }),
        includes_log_start: true,
        before_acks: false,
        exceeds_limit: false,
    }
}

#[cfg(test)]
mod tests {
    use tailwater_record::{BatchBuilder, Codec, Compression, Header, NewRecord};

    use super::*;

    type Nullable<'a> = Option<&'a [u8]>;

    /// Scans a compressed batch whose records have the given values and schema ID headers.
    fn scan_values(records: &[(Nullable<'_>, Nullable<'_>)]) -> Result<Vec<(i32, i32)>, String> {
        let mut builder = BatchBuilder::new().compression(Compression::of(Codec::Lz4));
        for &(value, header) in records {
            let header = header.map(|id| Header {
                key: Field::Value.header(),
                value: Some(id),
            });
            builder.push(NewRecord {
                timestamp: 0,
                key: Some(b"no ID"),
                value,
                headers: header.as_slice(),
            });
        }
        let batch = builder.build();
        let workspace = &mut Workspace::new();
        match scan(&batch, "t", &[Field::Value], Limits::default(), workspace) {
            Ok(ids) => Ok(ids.iter().map(|(key, index)| (key.id, *index)).collect()),
            Err(failure) => Err(failure.rejection.message.unwrap()),
        }
    }

    #[test]
    fn collects_ids_from_prefixes_and_headers() {
        let found = scan_values(&[
            (None, None),
            (Some(b"\0\0\0\0\x01x"), None),
            (Some(b"x"), Some(b"\0\0\0\0\x02")),
            (Some(b"\0\0\0\0\x01"), Some(b"\0\0\0\x01\0")),
        ]);
        assert_eq!(found, Ok(vec![(1, 1), (2, 2), (256, 3)]));
    }

    #[test]
    fn rejects_missing_malformed_and_too_many_ids() {
        let error = scan_values(&[(None, None), (Some(b"\0\0\0\0"), None)]).unwrap_err();
        assert_eq!(error, "Record 1 has no schema ID for subject t-value.");
        let error = scan_values(&[(Some(b"\0\0\0\0\x01"), Some(b"\x01"))]).unwrap_err();
        assert!(error.contains("malformed"), "{error}");
        let values: Vec<_> = (0..=IDS_MAX as u64).map(u64::to_be_bytes).collect();
        let records: Vec<_> = values.iter().map(|id| (Some(&id[3..]), None)).collect();
        assert_eq!(scan_values(&records[1..]).unwrap().len(), IDS_MAX);
        assert!(scan_values(&records).unwrap_err().contains("limit"));
    }
}
