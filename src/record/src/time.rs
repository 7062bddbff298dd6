//! Timestamp search within one batch, used by ListOffsets after an index has located the batch.

use crate::codec::Limits;
use crate::error::RecordError;
use crate::header::{BatchHeader, NO_TIMESTAMP, TimestampType};
use crate::stream::RecordStream;
use crate::workspace::Workspace;

/// A record's offset and timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimestampedOffset {
    /// The record's offset.
    pub offset: i64,
    /// The record's timestamp, or the batch's with LogAppendTime.
    pub timestamp: i64,
}

/// Returns the first record in the batch with an offset of at least `offset_min` and a timestamp of
/// at least `timestamp_min`.
///
/// # Errors
/// The errors of [`RecordStream`].
pub fn first_at_or_after(
    batch: &[u8],
    header: &BatchHeader,
    timestamp_min: i64,
    offset_min: i64,
    limits: &Limits,
    workspace: &mut Workspace,
) -> Result<Option<TimestampedOffset>, RecordError> {
    if header.max_timestamp < timestamp_min || header.last_offset() < offset_min {
        return Ok(None);
    }
    let mut records = RecordStream::new(batch, header, limits, workspace)?;
    while let Some(found) = next(&mut records, header)? {
        if found.timestamp >= timestamp_min && found.offset >= offset_min {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Returns the first record that has the batch's max timestamp, or `None` if no record has a
/// timestamp.
///
/// # Errors
/// The errors of [`RecordStream`].
pub fn max_timestamp(
    batch: &[u8],
    header: &BatchHeader,
    limits: &Limits,
    workspace: &mut Workspace,
) -> Result<Option<TimestampedOffset>, RecordError> {
    if header.max_timestamp == NO_TIMESTAMP {
        return Ok(None);
    }
    first_at_or_after(
        batch,
        header,
        header.max_timestamp,
        header.base_offset,
        limits,
        workspace,
    )
}

/// Reads the next record and returns its absolute offset and timestamp.
fn next(
    records: &mut RecordStream<'_>,
    header: &BatchHeader,
) -> Result<Option<TimestampedOffset>, RecordError> {
    let Some(record) = records.next()? else {
        return Ok(None);
    };

    let offset = header
        .base_offset
        .saturating_add(i64::from(record.offset_delta));
    let timestamp = match header.attributes.timestamp_type() {
        TimestampType::CreateTime => header.base_timestamp.saturating_add(record.timestamp_delta),
        TimestampType::LogAppendTime => header.max_timestamp,
    };
    Ok(Some(TimestampedOffset { offset, timestamp }))
}
