//! The format of gateways that encode a record differently for each subscriber.

use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::future::BoxFuture;
use tailwater_client::{Fetched, Header, Record};

use crate::{FeedError, Page, Render};

/// The size at which a page takes no more records.
const PAGE_BYTES: usize = 1 << 20;

/// A format that keeps all parts of a record. It never leaves the process.
#[derive(Debug, Clone, Copy)]
pub struct RawFormat;

impl RawFormat {
    /// Returns the partition and the record of an [`Event`](crate::Event). The record shares `bytes`, which count against the
    /// feeds' memory for as long as any part of it is kept.
    ///
    /// # Panics
    /// If `bytes` were rendered in another format.
    #[must_use]
    pub fn decode(mut bytes: Bytes) -> (i32, Record) {
        let partition = bytes.get_i32();
        let mut record = Record {
            offset: bytes.get_i64(),
            timestamp: bytes.get_i64(),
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
        (partition, record)
    }
}

fn get_field(bytes: &mut Bytes) -> Option<Bytes> {
    let len = usize::try_from(bytes.get_i32()).ok()?;
    Some(bytes.split_to(len))
}

fn put_field(out: &mut Vec<u8>, field: Option<&[u8]>) {
    out.put_i32(field.map_or(-1, |it| it.len() as i32));
    out.put_slice(field.unwrap_or_default());
}

fn encode(out: &mut Vec<u8>, partition: i32, record: &Record) {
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
        u32::MAX
    }

    fn render_fetched(&self, fetched: Fetched) -> BoxFuture<'_, Result<Page, FeedError>> {
        let mut page = Page {
            bytes: Vec::new(),
            records: Vec::new(),
            next_offset: fetched.next_offset,
        };
        for record in &fetched.records {
            let start = page.bytes.len();
            if start >= PAGE_BYTES {
                page.next_offset = record.offset;
                break;
            }
            encode(&mut page.bytes, fetched.partition, record);
            page.records.push((record.offset, start..page.bytes.len()));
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
        assert_eq!(RawFormat::decode(bytes.into()), (3, record));
    }
}
