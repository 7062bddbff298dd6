//! Entry IDs. The record at offset N has the ID `N+1`-`0`, because `0-0` is reserved.

use std::ops::Range;

use crate::error::{RedisError, Result};
use crate::resp::number;

pub(crate) fn id_of(offset: i64) -> String {
    format!("{}-0", offset + 1)
}

/// Returns the two numbers of an ID. The first saturates, and is also the offset after the ID.
fn parse_id(id: &[u8]) -> Result<(i64, Option<u64>)> {
    let mut parts = id.splitn(2, |byte| *byte == b'-').map(number::<u64>);
    match (parts.next(), parts.next()) {
        (Some(Some(first)), sequence @ (None | Some(Some(_)))) => {
            Ok((i64::try_from(first).unwrap_or(i64::MAX), sequence.flatten()))
        }
        _ => Err(RedisError::Invalid(
            "Invalid stream ID specified as stream command argument",
        )),
    }
}

/// Converts the bounds of `XRANGE`. A missing sequence number is 0 in the first, and the greatest possible in the last.
pub(crate) fn offset_range(first: &[u8], last: &[u8]) -> Result<Range<i64>> {
    let start = match first {
        b"-" => 0,
        b"+" => i64::MAX,
        [b'(', id @ ..] => parse_id(id)?.0,
        id => match parse_id(id)? {
            (next, None | Some(0)) => next - 1,
            (next, _) => next,
        },
    };
    let end = match last {
        b"-" => 0,
        b"+" => i64::MAX,
        [b'(', id @ ..] => match parse_id(id)? {
            (next, Some(0)) => next - 1,
            (next, _) => next,
        },
        id => parse_id(id)?.0,
    };
    Ok(start..end)
}

/// The place in a stream at which `XREAD` starts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReadStart {
    Offset(i64),
    /// `$`
    End,
    /// `+`
    LastEntry,
}

impl ReadStart {
    pub(crate) fn parse(id: &[u8]) -> Result<Self> {
        Ok(match id {
            b"$" => Self::End,
            b"+" => Self::LastEntry,
            id => Self::Offset(parse_id(id)?.0),
        })
    }
}
