//! The imports from `redpanda_transform`, versions 1 and 2.

use tailwater_client::{Header, Record};
use wasmi::Error;

use super::encoding::{Decoder, malformed, put_bytes, put_integer};
use super::host::{Arguments, Guest, HostFunction};

/// The key of the only option of `write_record_with_options`.
const TOPIC_OPTION: u8 = 1;

/// The record that a guest is processing.
pub(super) struct CurrentRecord {
    offset: i64,
    timestamp: i64,
    /// The key, value and headers, until the guest has read them.
    payload: Option<Vec<u8>>,
}

pub(super) fn function(name: &str) -> Option<HostFunction> {
    Some(match name {
        "check_abi_version_1" | "check_abi_version_2" => (0, |_, _| Ok(0)),
        "read_batch_header" => (10, |guest, pointers| {
            guest.host.header_pointers = Some(pointers);
            Err(Error::new("suspended"))
        }),
        "read_next_record" => (5, read_next_record),
        "write_record" => (2, write_record),
        "write_record_with_options" => (4, write_record),
        _ => return None,
    })
}

/// Completes the guest's `read_batch_header` with a batch of one record. Returns the size of the
/// buffer that it needs.
pub(super) fn begin_batch(guest: &mut Guest<'_>, record: &Record) -> Result<i32, Error> {
    let &Record {
        offset, timestamp, ..
    } = record;
    // Base offset, count, leader epoch, attributes, last offset delta, two timestamps, producer ID,
    // its epoch, and sequence.
    let header = [
        (offset, 8),
        (1, 4),
        (-1, 4),
        (0, 2),
        (0, 4),
        (timestamp, 8),
        (timestamp, 8),
        (-1, 8),
        (-1, 2),
        (-1, 4),
    ];
    for (address, (value, size)) in guest
        .host
        .header_pointers
        .take()
        .into_iter()
        .flatten()
        .zip(header)
    {
        guest.write(address, &value.to_le_bytes()[..size])?;
    }
    let mut payload = Vec::new();
    put_bytes(&mut payload, record.key.as_deref());
    put_bytes(&mut payload, record.value.as_deref());
    put_integer(&mut payload, record.headers.len() as i64);
    for header in &record.headers {
        put_bytes(&mut payload, Some(&header.key));
        put_bytes(&mut payload, header.value.as_deref());
    }
    let size = payload.len() as i32;
    guest.host.current = Some(CurrentRecord {
        offset,
        timestamp,
        payload: Some(payload),
    });
    Ok(size)
}

fn read_next_record(
    guest: &mut Guest<'_>,
    [attributes, timestamp, offset, buffer, capacity, ..]: Arguments,
) -> Result<i32, Error> {
    let unread = guest
        .host
        .current
        .as_mut()
        .and_then(|current| Some((current.timestamp, current.offset, current.payload.take()?)));
    let record = unread.ok_or_else(|| Error::new("it read past the end of a batch"))?;
    guest.write(attributes, &[0])?;
    guest.write(timestamp, &record.0.to_le_bytes())?;
    guest.write(offset, &record.1.to_le_bytes())?;
    guest.fill(buffer, capacity, &record.2)
}

fn write_record(
    guest: &mut Guest<'_>,
    [buffer, length, options, options_length, ..]: Arguments,
) -> Result<i32, Error> {
    let timestamp = guest
        .host
        .current
        .as_ref()
        .ok_or_else(|| Error::new("it wrote a record before it had read one"))?
        .timestamp;
    let topic = match guest.bytes(options, options_length)? {
        [] => None,
        [TOPIC_OPTION, name @ ..] => Decoder::parse(name, Decoder::nullable_bytes)?,
        _ => return Err(malformed()),
    };
    let header = |decoder: &mut Decoder| {
        Some(Header {
            key: decoder.nullable_bytes()?.unwrap_or_default(),
            value: decoder.nullable_bytes()?,
        })
    };
    let record = Decoder::parse(guest.bytes(buffer, length)?, |decoder| {
        Some(Record {
            offset: 0,
            timestamp,
            key: decoder.nullable_bytes()?,
            value: decoder.nullable_bytes()?,
            headers: decoder.list(header)?,
        })
    })?;
    guest
        .host
        .results
        .push(&guest.host.settings.outputs, topic.as_deref(), record)
        .map_err(Error::new)?;
    Ok(length as i32)
}
