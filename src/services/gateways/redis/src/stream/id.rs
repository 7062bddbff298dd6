//! The syntax and the order of entry IDs. An ID is two numbers, `MILLISECONDS-SEQUENCE`.
//!
//! Automatic IDs are computed from the log. Assigning them would need one writer for each stream,
//! and could not cover Kafka producers. A sequence that restarts in each millisecond, as in Redis,
//! would change when trimming removes part of that millisecond.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::error::{RedisError, Result};
use crate::resp::{Reply, number};

/// The bound on the first number of an explicit ID, which must fit in a record's timestamp.
const EXPLICIT_MS_END: u64 = 1 << 62;

/// The ID of an entry. No entry has [`EntryId::MIN`].
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct EntryId {
    pub(crate) ms: u64,
    pub(crate) sequence: u64,
}

impl EntryId {
    pub(crate) const MIN: Self = Self::new(0, 0);
    pub(crate) const MAX: Self = Self::new(u64::MAX, u64::MAX);

    pub(crate) const fn new(ms: u64, sequence: u64) -> Self {
        Self { ms, sequence }
    }

    /// Parses an ID, whose sequence number is 0 if it is missing.
    pub(crate) fn parse(text: &[u8]) -> Result<Self> {
        Self::parse_or(text, 0)
    }

    fn parse_or(text: &[u8], default_sequence: u64) -> Result<Self> {
        let mut parts = text.splitn(2, |byte| *byte == b'-');
        let ms = parts.next().and_then(number).ok_or(RedisError::InvalidId)?;
        let sequence = match parts.next() {
            Some(digits) => number(digits).ok_or(RedisError::InvalidId)?,
            None => default_sequence,
        };
        Ok(Self { ms, sequence })
    }

    /// Returns the greatest ID below this one.
    pub(crate) fn previous(self) -> Option<Self> {
        match self.sequence.checked_sub(1) {
            Some(sequence) => Some(Self::new(self.ms, sequence)),
            None => Some(Self::new(self.ms.checked_sub(1)?, u64::MAX)),
        }
    }

    /// Returns the least ID above this one.
    pub(crate) fn next(self) -> Option<Self> {
        match self.sequence.checked_add(1) {
            Some(sequence) => Some(Self::new(self.ms, sequence)),
            None => Some(Self::new(self.ms.checked_add(1)?, 0)),
        }
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.sequence)
    }
}

impl From<EntryId> for String {
    fn from(id: EntryId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for EntryId {
    type Error = RedisError;

    fn try_from(text: String) -> Result<Self> {
        Self::parse(text.as_bytes())
    }
}

impl From<EntryId> for Reply {
    fn from(id: EntryId) -> Self {
        Self::bulk(id.to_string())
    }
}

/// Parses the bounds of a range, which may be empty. A bound is inclusive unless it starts with
/// `(`. A missing sequence number is 0 in the first bound, and the greatest possible in the last.
pub(crate) fn id_range(first: &[u8], last: &[u8]) -> Result<RangeInclusive<EntryId>> {
    let start = match first {
        b"-" => Some(EntryId::MIN),
        b"+" => Some(EntryId::MAX),
        [b'(', id @ ..] => EntryId::parse(id)?.next(),
        id => Some(EntryId::parse(id)?),
    };
    let start = start.ok_or(RedisError::Invalid("invalid start ID for the interval"))?;

    let end = match last {
        b"-" => Some(EntryId::MIN),
        b"+" => Some(EntryId::MAX),
        [b'(', id @ ..] => EntryId::parse_or(id, u64::MAX)?.previous(),
        id => Some(EntryId::parse_or(id, u64::MAX)?),
    };
    let end = end.ok_or(RedisError::Invalid("invalid end ID for the interval"))?;
    Ok(start..=end)
}

/// The ID argument of `XADD`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NewId {
    /// `*`.
    Automatic,
    /// `MILLISECONDS-*`.
    InMillisecond(u64),
    Exact(EntryId),
}

impl NewId {
    pub(crate) fn parse(text: &[u8]) -> Result<Self> {
        if text == b"*" {
            return Ok(Self::Automatic);
        }
        if let Some(digits) = text.strip_suffix(b"-*") {
            let ms = number(digits).ok_or(RedisError::InvalidId)?;
            return Ok(Self::InMillisecond(ms));
        }

        match EntryId::parse(text)? {
            EntryId::MIN => Err(RedisError::Invalid(
                "The ID specified in XADD must be greater than 0-0",
            )),
            id => Ok(Self::Exact(id)),
        }
    }

    /// Returns the explicit ID of an entry that follows `last`.
    pub(super) fn after(self, last: EntryId, now_ms: u64) -> Result<EntryId> {
        let first_free_in = |ms| {
            let next = last.next().filter(|next| next.ms == ms);
            next.unwrap_or(EntryId::new(ms, 0))
        };
        let id = match self {
            Self::Automatic => EntryId::new(now_ms, 0).max(last.next().unwrap_or(last)),
            Self::InMillisecond(ms) => first_free_in(ms),
            Self::Exact(id) => id,
        };

        if id <= last {
            return Err(RedisError::Invalid(
                "The ID specified in XADD is equal or smaller than the target stream top item",
            ));
        }
        if id.ms >= EXPLICIT_MS_END {
            return Err(RedisError::Invalid(
                "the first number of an ID must be below 2^62, because it is a record's timestamp",
            ));
        }
        Ok(id)
    }
}
