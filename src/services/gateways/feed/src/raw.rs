//! The format in which shared fetches keep records for gateways such as MQTT and AMQP, which encode
//! a record differently for each subscriber.
//!
//! The shared fetch calls [`Render::render_fetched`] to pack the records into one buffer, and each
//! subscriber calls [`RawFormat::decode`] to get a record back:
//!
//! ```text
//!   decoded:      0  partition  offset  timestamp  key  value  (header key, header value)*
//!   undecodable:  1  partition  offset  timestamp  reason
//! ```
//!
//! A key or value is a length of four bytes, or -1 for null, followed by its contents.

use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::future::BoxFuture;
use tailwater_client::{Fetched, Header, Record, Undecodable};

use crate::decoding::offset_of;
use crate::{FeedError, Page, Render};

/// The first byte of a rendered record.
const DECODED: u8 = 0;
const UNDECODABLE: u8 = 1;

/// A format that keeps all parts of a record. It never leaves the process.
#[derive(Debug, Clone, Copy)]
pub struct RawFormat;

/// A record, and the partition that it is from.
#[derive(Debug, PartialEq)]
pub struct PartitionRecord {
    /// The partition's index in the feed's topic.
    pub partition: i32,
    /// The record.
    pub record: Record,
}

impl RawFormat {
    /// Returns the partition and the record of an [`Event`](crate::Event). The record shares
    /// `bytes`, which count against the feeds' memory for as long as any part of it is kept.
    ///
    /// # Errors
    /// The record could not be decoded. The feed has logged that, and the event's position is after
    /// it.
    ///
    /// # Panics
    /// If `bytes` were rendered in another format.
    pub fn decode(mut bytes: Bytes) -> Result<PartitionRecord, Undecodable> {
        let kind = bytes.get_u8();
        let partition = bytes.get_i32();
        let offset = bytes.get_i64();
        let timestamp = bytes.get_i64();
        if kind == UNDECODABLE {
            let reason = String::from_utf8_lossy(&bytes).into_owned();
            return Err(Undecodable {
                partition,
                offset,
                timestamp,
                reason,
            });
        }

        let mut record = Record {
            offset,
            timestamp,
            key: get_field(&mut bytes),
            value: get_field(&mut bytes),
            headers: Vec::new(),
        };
        while bytes.has_remaining() {
            let key = get_field(&mut bytes).unwrap_or_default();
            record.headers.push(Header {
                key,
                value: get_field(&mut bytes),
            });
        }
        Ok(PartitionRecord { partition, record })
    }
}

fn get_field(bytes: &mut Bytes) -> Option<Bytes> {
    let len = usize::try_from(bytes.get_i32()).ok()?;
    Some(bytes.split_to(len))
}

fn put_field(out: &mut Vec<u8>, field: Option<&[u8]>) {
    out.put_i32(field.map_or(-1, |bytes| bytes.len() as i32));
    out.put_slice(field.unwrap_or_default());
}

fn encode_undecodable(out: &mut Vec<u8>, record: &Undecodable) {
    out.put_u8(UNDECODABLE);
    out.put_i32(record.partition);
    out.put_i64(record.offset);
    out.put_i64(record.timestamp);
    out.put_slice(record.reason.as_bytes());
}

fn encode(out: &mut Vec<u8>, partition: i32, record: &Record) {
    out.put_u8(DECODED);
    out.put_i32(partition);
    out.put_i64(record.offset);
    out.put_i64(record.timestamp);
    put_field(out, record.key.as_deref());
    put_field(out, record.value.as_deref());
    for header in &record.headers {
        put_field(out, Some(&header.key[..]));
        put_field(out, header.value.as_deref());
    }
}

impl Render for RawFormat {
    fn format_id(&self) -> u32 {
        // Any number would do that the gateway's other formats do not use.
        u32::MAX
    }

    fn render_fetched(&self, fetched: Fetched) -> BoxFuture<'_, Result<Page, FeedError>> {
        let mut page = Page {
            bytes: Vec::new(),
            records: Vec::new(),
            next_offset: fetched.next_offset,
        };

        let partition = fetched.partition;
        for entry in fetched.into_entries() {
            let start = page.bytes.len();
            match &entry {
                Ok(record) => encode(&mut page.bytes, partition, record),
                Err(record) => encode_undecodable(&mut page.bytes, record),
            }
            page.records
                .push((offset_of(&entry), start..page.bytes.len()));
        }
        Box::pin(std::future::ready(Ok(page)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_null_and_empty_fields_apart() {
        let header = |value| Header {
            key: Bytes::new(),
            value,
        };
        let record = Record {
            offset: 7,
            timestamp: -1,
            headers: vec![header(None), header(Some("x".into()))],
            ..Record::new("")
        };
        let mut bytes = Vec::new();
        encode(&mut bytes, 3, &record);
        assert_eq!(
            RawFormat::decode(bytes.into()),
            Ok(PartitionRecord {
                partition: 3,
                record
            })
        );
    }
}
