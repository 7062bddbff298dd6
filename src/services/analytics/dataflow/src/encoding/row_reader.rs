//! A cursor over the bytes of one stored row.

use crate::error::storage;
use crate::{DataflowError, Result};

/// Returns the error for bytes that no codec has written.
pub(super) fn malformed() -> DataflowError {
    storage("a stored row is malformed")
}

/// The unread bytes of a row.
pub(super) struct RowReader<'a> {
    rest: &'a [u8],
    /// All ones while inverted bytes are being read, and otherwise zero.
    mask: u8,
}

impl<'a> RowReader<'a> {
    pub(super) fn new(row: &'a [u8]) -> Self {
        Self { rest: row, mask: 0 }
    }

    #[inline]
    pub(super) fn peek(&self) -> Result<u8> {
        let byte = self.rest.first().ok_or_else(malformed)?;
        Ok(byte ^ self.mask)
    }

    #[inline]
    pub(super) fn next(&mut self) -> Result<u8> {
        let byte = self.peek()?;
        self.rest = &self.rest[1..];
        Ok(byte)
    }

    /// Consumes the next byte if it is `expected`, and returns whether it was.
    #[inline]
    pub(super) fn skip(&mut self, expected: u8) -> Result<bool> {
        let is_expected = self.peek()? == expected;
        if is_expected {
            self.rest = &self.rest[1..];
        }
        Ok(is_expected)
    }

    /// Reads `length` bytes into the end of an array of zeros.
    #[inline]
    pub(super) fn padded<const N: usize>(&mut self, length: usize) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        let start = N.checked_sub(length).ok_or_else(malformed)?;
        for byte in &mut bytes[start..] {
            *byte = self.next()?;
        }
        Ok(bytes)
    }

    /// Consumes the bytes up to and including the next zero, and returns those before it.
    #[inline]
    pub(super) fn until_zero(&mut self) -> Result<impl Iterator<Item = u8> + use<'a>> {
        let mask = self.mask;
        let length = self.rest.iter().position(|byte| *byte == mask);
        let (bytes, rest) = self.rest.split_at(length.ok_or_else(malformed)?);
        self.rest = &rest[1..];
        Ok(bytes.iter().map(move |byte| byte ^ mask))
    }

    /// Calls `read` for a part of the row whose bytes are inverted.
    #[inline]
    pub(super) fn inverted<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        self.mask = !self.mask;
        let value = read(self);
        self.mask = !self.mask;
        value
    }
}
