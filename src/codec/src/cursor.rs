//! Implements the bounds checks that the readers of the Kafka encoding and of the disk encoding
//! share. Every read takes its bytes through a [`Cursor`], which returns an error instead of
//! reading past the end.

use crate::error::{DecodeError, MalformedReason};

/// A position in untrusted bytes.
#[derive(Debug, Clone)]
pub(crate) struct Cursor<'a> {
    rest: &'a [u8],
    total_bytes: usize,
}

impl<'a> Cursor<'a> {
    #[inline]
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Cursor {
            rest: bytes,
            total_bytes: bytes.len(),
        }
    }

    #[inline]
    pub(crate) fn position(&self) -> usize {
        self.total_bytes - self.rest.len()
    }

    #[inline]
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    #[inline]
    pub(crate) fn error(&self, reason: MalformedReason) -> DecodeError {
        reason.at(self.position())
    }

    #[inline]
    pub(crate) fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let (taken, rest) = self
            .rest
            .split_at_checked(len)
            .ok_or_else(|| self.truncated(len))?;
        self.rest = rest;
        Ok(taken)
    }

    #[inline]
    pub(crate) fn take_array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (taken, rest) = self
            .rest
            .split_first_chunk()
            .ok_or_else(|| self.truncated(N))?;
        self.rest = rest;
        Ok(*taken)
    }

    pub(crate) fn take_str(&mut self, len: usize) -> Result<&'a str, DecodeError> {
        let start = self.position();
        str::from_utf8(self.take(len)?).map_err(|_| MalformedReason::InvalidUtf8.at(start))
    }

    /// Fails unless the remaining input can hold `count` elements of `min_bytes_each` bytes.
    #[inline]
    pub(crate) fn check_count(
        &self,
        count: usize,
        min_bytes_each: usize,
    ) -> Result<(), DecodeError> {
        let remaining = self.rest.len();
        if count.saturating_mul(min_bytes_each) > remaining {
            return Err(self.error(MalformedReason::CountTooLarge {
                count,
                min_bytes_each,
                remaining,
            }));
        }
        Ok(())
    }

    #[inline]
    fn truncated(&self, needed: usize) -> DecodeError {
        let remaining = self.rest.len();
        self.error(MalformedReason::Truncated { needed, remaining })
    }
}
