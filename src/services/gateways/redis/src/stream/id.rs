//! Entry IDs.
//!
//! A Redis ID is two numbers, `MAJOR-SEQUENCE`. The record at offset N has the major number N + 1,
//! because `0-0` is reserved, and its sequence number is always 0. An ID's major number is
//! therefore also the offset of the first record *after* that ID:
//!
//! ```text
//! offset    0      1      2
//! ID        1-0    2-0    3-0        XRANGE 2 3 and XREAD after 1-0 both start at offset 1
//! ```

use std::ops::Range;

use crate::error::{RedisError, Result};
use crate::resp::number;

pub(crate) fn id_of(offset: i64) -> String {
    format!("{}-0", offset + 1)
}

/// An ID as a client has written it.
struct Id {
    /// The first number, saturated at `i64::MAX`.
    major: i64,
    sequence: Option<u64>,
}

impl Id {
    fn parse(text: &[u8]) -> Result<Self> {
        let invalid =
            || RedisError::Invalid("Invalid stream ID specified as stream command argument");
        let mut parts = text.splitn(2, |byte| *byte == b'-');
        let major = parts.next().and_then(number::<u64>).ok_or_else(invalid)?;
        let sequence = match parts.next() {
            Some(digits) => Some(number::<u64>(digits).ok_or_else(invalid)?),
            None => None,
        };
        Ok(Self {
            major: i64::try_from(major).unwrap_or(i64::MAX),
            sequence,
        })
    }

    /// Returns the offset of the first record whose ID is greater than this one.
    fn offset_after(&self) -> i64 {
        self.major
    }

    /// Returns the offset of the first record whose ID is not less than this one. A missing
    /// sequence number counts as `default_sequence`.
    fn offset_from(&self, default_sequence: u64) -> i64 {
        match self.sequence.unwrap_or(default_sequence) {
            0 => self.major - 1,
            _ => self.major,
        }
    }
}

/// Converts the bounds of `XRANGE` to offsets. A bound is inclusive unless it starts with `(`. A
/// missing sequence number is 0 in the first bound, and the greatest possible in the last.
pub(crate) fn offset_range(first: &[u8], last: &[u8]) -> Result<Range<i64>> {
    let start = match first {
        b"-" => 0,
        b"+" => i64::MAX,
        [b'(', id @ ..] => Id::parse(id)?.offset_after(),
        id => Id::parse(id)?.offset_from(0),
    };
    let end = match last {
        b"-" => 0,
        b"+" => i64::MAX,
        [b'(', id @ ..] => Id::parse(id)?.offset_from(u64::MAX),
        id => Id::parse(id)?.offset_after(),
    };
    Ok(start..end)
}

/// The place in a stream at which `XREAD` starts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReadStart {
    Offset(i64),
    /// `$`: only entries that are added later.
    End,
    /// `+`: the last existing entry.
    LastEntry,
}

impl ReadStart {
    pub(crate) fn parse(id: &[u8]) -> Result<Self> {
        Ok(match id {
            b"$" => Self::End,
            b"+" => Self::LastEntry,
            id => Self::Offset(Id::parse(id)?.offset_after()),
        })
    }
}
