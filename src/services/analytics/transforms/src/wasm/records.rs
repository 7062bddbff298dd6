//! The imports from `redpanda_transform`, versions 1 and 2, with which a guest reads and writes
//! records.
//!
//! A record's *payload* is its key, its value and its headers. It is copied once into the guest,
//! and each result is copied once out of it.

use tailwater_client::{Header, Record};

use super::encoding::{Decoder, bytes_size, integer_size, put_bytes, put_integer};
use super::host::{Arguments, Guest, HostFunction, Stop};
use super::limits::RecordUsage;
use crate::batch::{Outcome, OutputRecord, Results, output_index};

/// The key of the only option of `write_record_with_options`.
const TOPIC_OPTION: u8 = 1;
/// The value of a field that a batch does not have.
const ABSENT: i64 = -1;

/// The record that a guest is processing.
pub(super) struct CurrentRecord {
    pub(super) record: Record,
    is_read: bool,
    results: Results,
}

pub(super) fn function(name: &str) -> Option<HostFunction> {
    Some(match name {
        "check_abi_version_1" | "check_abi_version_2" => HostFunction::new(0, |_, _| Ok(0)),
        "read_batch_header" => HostFunction::new(10, read_batch_header),
        "read_next_record" => HostFunction::new(5, read_next_record),
        "write_record" => HostFunction::new(2, write_record),
        "write_record_with_options" => HostFunction::new(4, write_record),
        _ => return None,
    })
}

/// Completes the current record, waits for the next, and describes it as a batch of one. Returns
/// the size of its payload.
fn read_batch_header(guest: &mut Guest<'_>, addresses: Arguments) -> Result<i32, Stop> {
    let host = &mut *guest.host;
    host.flush_log();
    if let Some(done) = host.current.take() {
        host.feed.finish(Outcome {
            offset: done.record.offset,
            results: Ok(done.results),
        });
    }

    let record = host.feed.next()?;
    host.usage = RecordUsage::default();
    let CurrentRecord { record, .. } = host.current.insert(CurrentRecord {
        record,
        is_read: false,
        results: Results::default(),
    });

    // Each field has its value and its size in bytes.
    let fields = [
        (record.offset, 8),    // The base offset.
        (1, 4),                // The number of records.
        (ABSENT, 4),           // The leader epoch.
        (0, 2),                // The attributes.
        (0, 4),                // The delta of the last offset.
        (record.timestamp, 8), // The base timestamp.
        (record.timestamp, 8), // The highest timestamp.
        (ABSENT, 8),           // The producer ID.
        (ABSENT, 2),           // The producer epoch.
        (ABSENT, 4),           // The base sequence.
    ];
    for (address, (value, size)) in addresses.into_iter().zip(fields) {
        guest.memory.write(address, &value.to_le_bytes()[..size])?;
    }
    Ok(payload_size(record) as i32)
}

fn payload_size(record: &Record) -> usize {
    let mut size = bytes_size(record.key.as_deref()) + bytes_size(record.value.as_deref());
    size += integer_size(record.headers.len() as i64);
    for header in &record.headers {
        size += bytes_size(Some(&header.key[..])) + bytes_size(header.value.as_deref());
    }
    size
}

/// Copies the current record to the guest, and returns the size of its payload.
fn read_next_record(
    guest: &mut Guest<'_>,
    [attributes, timestamp, offset, buffer, capacity, ..]: Arguments,
) -> Result<i32, Stop> {
    let unread = guest
        .host
        .current
        .as_mut()
        .filter(|current| !current.is_read);
    let current = unread.ok_or(Stop::ReadPastBatch)?;
    current.is_read = true;

    let record = &current.record;
    guest.memory.write(attributes, &[0])?;
    guest
        .memory
        .write(timestamp, &record.timestamp.to_le_bytes())?;
    guest.memory.write(offset, &record.offset.to_le_bytes())?;

    let size = payload_size(record);
    if size > capacity {
        return Err(Stop::BufferTooSmall);
    }
    let out = &mut guest.memory.bytes(buffer, size)?;
    put_bytes(out, record.key.as_deref());
    put_bytes(out, record.value.as_deref());
    put_integer(out, record.headers.len() as i64);
    for header in &record.headers {
        put_bytes(out, Some(&header.key[..]));
        put_bytes(out, header.value.as_deref());
    }
    Ok(size as i32)
}

/// Adds a result of the current record, with the same timestamp. Returns the size of its payload.
fn write_record(
    guest: &mut Guest<'_>,
    [buffer, length, options, options_length, ..]: Arguments,
) -> Result<i32, Stop> {
    let current = guest
        .host
        .current
        .as_mut()
        .ok_or(Stop::WroteBeforeReading)?;
    let topic = match guest.memory.bytes(options, options_length)? {
        [] => None,
        [TOPIC_OPTION, name @ ..] => Decoder::parse(name, Decoder::nullable_bytes)?,
        _ => return Err(Stop::Malformed),
    };
    let output = output_index(&guest.host.module.outputs, topic.as_deref())?;

    let read_header = |decoder: &mut Decoder| {
        Ok(Header {
            key: decoder.nullable_bytes()?.unwrap_or_default(),
            value: decoder.nullable_bytes()?,
        })
    };
    let record = Decoder::parse(guest.memory.bytes(buffer, length)?, |decoder| {
        Ok(Record {
            offset: 0,
            timestamp: current.record.timestamp,
            key: decoder.nullable_bytes()?,
            value: decoder.nullable_bytes()?,
            headers: decoder.list(read_header)?,
        })
    })?;

    current.results.push(OutputRecord { output, record })?;
    Ok(length as i32)
}
