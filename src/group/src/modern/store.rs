//! The current records of one share group or streams group.
//!
//! A group writes every record through its [`RecordStore`], which keeps the latest encoded value of
//! each key. The store can thus skip unchanged records, produce the group's snapshot and
//! tombstones, and estimate its memory, without knowing what the records mean.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_codec::kafka::LengthEncoding::Fixed;
use tailwater_codec::kafka::flexible::Field;
use tailwater_codec::kafka::{Reader, Write as _};
use tailwater_coordinator::{Record, RecordError, record_buffer};

use crate::snapshot::{SnapshotPosition, SnapshotSection};
use crate::step::Step;

/// The type of a record, which is encoded as the version at the start of its key. All numbers but
/// the last two are Kafka's. `Member` is a member's metadata, `Target` the assignment that it
/// should reach, and `Current` the assignment that it has now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordType {
    ShareMember = 10,
    ShareEpoch = 11,
    ShareCurrent = 14,
    StreamsEpoch = 17,
    StreamsMember = 19,
    StreamsTargetEpoch = 20,
    StreamsTarget = 21,
    StreamsCurrent = 22,
    StreamsTopology = 23,
    /// A [`ShareState`](crate::ShareState), named `TOPIC_ID:PARTITION`.
    ShareState = 10_000,
    /// A change to such a state, named `TOPIC_ID:PARTITION:INDEX`.
    ShareStateDelta = 10_001,
}

impl RecordType {
    const SHARE: [Self; 5] = [
        Self::ShareMember,
        Self::ShareEpoch,
        Self::ShareCurrent,
        Self::ShareState,
        Self::ShareStateDelta,
    ];
    const STREAMS: [Self; 6] = [
        Self::StreamsEpoch,
        Self::StreamsMember,
        Self::StreamsTargetEpoch,
        Self::StreamsTarget,
        Self::StreamsCurrent,
        Self::StreamsTopology,
    ];

    pub(super) fn is_of_share_group(self) -> bool {
        Self::SHARE.contains(&self)
    }
}

/// The fields of a record's key.
pub(super) struct RecordKey {
    pub(super) record_type: RecordType,
    pub(super) group: Arc<str>,
    /// Usually a member ID. Empty if the group has only one record of this type.
    pub(super) name: Arc<str>,
}

/// Decodes a key. Returns `None` if the record belongs to neither a share group nor a streams
/// group.
pub(super) fn decode_key(key: &[u8]) -> Result<Option<RecordKey>, RecordError> {
    let mut reader = Reader::new(key);
    let version = reader.i16()?;
    let Some(record_type) = RecordType::SHARE
        .into_iter()
        .chain(RecordType::STREAMS)
        .find(|record_type| *record_type as i16 == version)
    else {
        return Ok(None);
    };

    let group = reader.str(Fixed)?;
    let name = if reader.rest().is_empty() {
        ""
    } else {
        reader.str(Fixed)?
    };
    Ok(Some(RecordKey {
        record_type,
        group: group.into(),
        name: name.into(),
    }))
}

/// Decodes a value of version 0.
pub(crate) fn decode<T: Field>(record_type: RecordType, value: &[u8]) -> Result<T, RecordError> {
    let mut reader = Reader::new(value);
    match reader.i16()? {
        0 => Ok(T::read(&mut reader, 0)?),
        version => Err(RecordError::Version {
            key: record_type as i16,
            version,
        }),
    }
}

/// The latest record of each of a group's keys.
#[derive(Debug, Default)]
pub(crate) struct RecordStore {
    pub(crate) group: Arc<str>,
    /// The records, by [`index`].
    records: BTreeMap<Arc<str>, Record>,
    bytes: u64,
}

/// Returns the key under which a store keeps a record.
fn index(record_type: RecordType, name: &str) -> Arc<str> {
    format!("{}/{name}", record_type as i16).into()
}

impl RecordStore {
    /// Returns the estimated memory of a record with a value of this size, together with its
    /// decoded form.
    pub(crate) fn cost(&self, name_bytes: usize, value_bytes: usize) -> u64 {
        const RECORD_OVERHEAD_BYTES: usize = 320;
        const NAME_COPIES: usize = 3;
        const VALUE_SIZE_FACTOR: usize = 8;
        (RECORD_OVERHEAD_BYTES
            + self.group.len()
            + NAME_COPIES * name_bytes
            + VALUE_SIZE_FACTOR * value_bytes) as u64
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Writes a record, unless it has this value already.
    pub(crate) fn put(
        &mut self,
        step: &mut Step<'_>,
        record_type: RecordType,
        name: &str,
        value: &impl Field,
    ) {
        // A value is its version, which is always 0, followed by its fields.
        let value = [record_buffer(0), value.encoded(0)].concat();
        self.write(step, record_type, name, Some(value.into()));
    }

    /// Writes a tombstone, unless there is no such record.
    pub(crate) fn remove(&mut self, step: &mut Step<'_>, record_type: RecordType, name: &str) {
        self.write(step, record_type, name, None);
    }

    fn write(
        &mut self,
        step: &mut Step<'_>,
        record_type: RecordType,
        name: &str,
        value: Option<Bytes>,
    ) {
        let index = index(record_type, name);

        // Skip a value that is already stored, and a tombstone for a key that has no record.
        if self
            .records
            .get(&index)
            .and_then(|record| record.value.as_ref())
            == value.as_ref()
        {
            return;
        }

        let mut key = record_buffer(record_type as i16);
        key.put_str(Fixed, &self.group);
        if !name.is_empty() {
            key.put_str(Fixed, name);
        }
        let record = Record {
            key: key.into(),
            value,
        };

        step.record(record.clone());
        self.apply(index, record);
    }

    /// Stores a replayed record. The record is copied, so that it does not keep the log's buffer
    /// alive.
    pub(super) fn replay(&mut self, record_type: RecordType, name: &str, record: &Record) {
        let copy = Record {
            key: Bytes::copy_from_slice(&record.key),
            value: record.value.as_deref().map(Bytes::copy_from_slice),
        };
        self.apply(index(record_type, name), copy);
    }

    fn apply(&mut self, index: Arc<str>, record: Record) {
        if let Some(old) = self.records.remove(&index).and_then(|old| old.value) {
            self.bytes -= self.cost(index.len(), old.len());
        }
        if let Some(value) = &record.value {
            self.bytes += self.cost(index.len(), value.len());
            self.records.insert(index, record);
        }
    }

    pub(crate) fn tombstones(&self, records: &mut Vec<Record>) {
        records.extend(self.records.values().map(|record| Record {
            key: record.key.clone(),
            value: None,
        }));
    }

    pub(crate) fn snapshot_records(
        &self,
        after: &SnapshotPosition,
    ) -> impl Iterator<Item = (SnapshotPosition, Record)> {
        let rest = after.rest(SnapshotSection::Modern, &self.records);
        rest.map(|(index, record)| {
            (
                SnapshotPosition::at(SnapshotSection::Modern, index),
                record.clone(),
            )
        })
    }
}
