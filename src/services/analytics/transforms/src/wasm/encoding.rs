//! The ABI's integers and byte strings, which are those of Kafka's record format: zigzag varints,
//! and the length -1 for null.

use bytes::{Buf as _, Bytes};
use integer_encoding::VarInt;
use wasmi::Error;

const VARINT_BYTES_MAX: usize = 10;
/// Maximum headers of a record, or references of a schema.
const ITEMS_MAX: i64 = 100_000;

pub(super) fn put_integer(out: &mut Vec<u8>, value: i64) {
    let mut bytes = [0; VARINT_BYTES_MAX];
    let length = value.encode_var(&mut bytes);
    out.extend_from_slice(&bytes[..length]);
}

pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_integer(out, bytes.map_or(-1, |bytes| bytes.len() as i64));
    out.extend_from_slice(bytes.unwrap_or_default());
}

pub(super) fn malformed() -> Error {
    Error::new("it passed a malformed record, schema or option")
}

/// A reader of bytes from a guest.
pub(super) struct Decoder(Bytes);

impl Decoder {
    /// Decodes all of `bytes` with `read`.
    pub(super) fn parse<T>(
        bytes: &[u8],
        read: impl FnOnce(&mut Self) -> Option<T>,
    ) -> Result<T, Error> {
        let mut decoder = Self(Bytes::copy_from_slice(bytes));
        read(&mut decoder)
            .filter(|_| decoder.0.is_empty())
            .ok_or_else(malformed)
    }

    pub(super) fn integer(&mut self) -> Option<i64> {
        let (value, length) = i64::decode_var(&self.0)?;
        self.0.advance(length);
        Some(value)
    }

    pub(super) fn nullable_bytes(&mut self) -> Option<Option<Bytes>> {
        match usize::try_from(self.integer()?) {
            Ok(length) => (length <= self.0.len()).then(|| Some(self.0.split_to(length))),
            Err(_) => Some(None),
        }
    }

    pub(super) fn text(&mut self) -> Option<String> {
        String::from_utf8(self.nullable_bytes()?.unwrap_or_default().into()).ok()
    }

    pub(super) fn list<T>(&mut self, read: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.integer().filter(|count| *count <= ITEMS_MAX)?)
            .map(|_| read(self))
            .collect()
    }
}
