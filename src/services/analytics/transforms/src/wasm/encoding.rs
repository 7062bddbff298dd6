//! The ABI's integers and byte strings, which are those of Kafka's record format: zigzag varints,
//! and the length -1 for null.

use bytes::{Buf as _, BufMut, Bytes};
use integer_encoding::VarInt;

use super::host::Stop;

const VARINT_BYTES_MAX: usize = 10;
/// Maximum headers of a record, or references of a schema.
const ITEMS_MAX: i64 = 100_000;

pub(super) fn put_integer(out: &mut impl BufMut, value: i64) {
    let mut bytes = [0; VARINT_BYTES_MAX];
    let length = value.encode_var(&mut bytes);
    out.put_slice(&bytes[..length]);
}

pub(super) fn put_bytes(out: &mut impl BufMut, bytes: Option<&[u8]>) {
    put_integer(out, length_of(bytes));
    out.put_slice(bytes.unwrap_or_default());
}

/// Returns the number of bytes that [`put_integer`] writes.
pub(super) fn integer_size(value: i64) -> usize {
    value.required_space()
}

/// Returns the number of bytes that [`put_bytes`] writes.
pub(super) fn bytes_size(bytes: Option<&[u8]>) -> usize {
    integer_size(length_of(bytes)) + bytes.map_or(0, <[u8]>::len)
}

fn length_of(bytes: Option<&[u8]>) -> i64 {
    bytes.map_or(-1, |bytes| bytes.len() as i64)
}

/// A reader of bytes from a guest. Its methods fail with [`Stop::Malformed`].
pub(super) struct Decoder(Bytes);

impl Decoder {
    /// Decodes all of `bytes` with `read`. The bytes are copied once, and the results share that
    /// copy.
    pub(super) fn parse<T>(
        bytes: &[u8],
        read: impl FnOnce(&mut Self) -> Result<T, Stop>,
    ) -> Result<T, Stop> {
        let mut decoder = Self(Bytes::copy_from_slice(bytes));
        let value = read(&mut decoder)?;
        if !decoder.0.is_empty() {
            return Err(Stop::Malformed);
        }
        Ok(value)
    }

    pub(super) fn integer<T: TryFrom<i64>>(&mut self) -> Result<T, Stop> {
        let (value, length) = i64::decode_var(&self.0).ok_or(Stop::Malformed)?;
        self.0.advance(length);
        T::try_from(value).map_err(|_| Stop::Malformed)
    }

    pub(super) fn nullable_bytes(&mut self) -> Result<Option<Bytes>, Stop> {
        let Ok(length) = usize::try_from(self.integer::<i64>()?) else {
            return Ok(None);
        };
        if length > self.0.len() {
            return Err(Stop::Malformed);
        }
        Ok(Some(self.0.split_to(length)))
    }

    pub(super) fn text(&mut self) -> Result<String, Stop> {
        let bytes = self.nullable_bytes()?.unwrap_or_default();
        String::from_utf8(bytes.into()).map_err(|_| Stop::Malformed)
    }

    pub(super) fn list<T>(
        &mut self,
        read: impl Fn(&mut Self) -> Result<T, Stop>,
    ) -> Result<Vec<T>, Stop> {
        let count: i64 = self.integer()?;
        if count > ITEMS_MAX {
            return Err(Stop::Malformed);
        }
        (0..count).map(|_| read(self)).collect()
    }
}
