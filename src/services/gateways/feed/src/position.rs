//! The position of a subscriber in all partitions of a topic.
//!
//! A gateway sends the position as text with each record, and the client sends that text back to
//! resume. The gateway therefore stores nothing for the client.

use std::fmt;
use std::str::FromStr;

use crate::FeedError;

/// The most partitions of a streamed topic. Every event carries an offset for each partition.
pub(crate) const PARTITIONS_MAX: usize = 1024;
/// The length of a topic ID in hexadecimal.
const TOPIC_ID_DIGITS: usize = 32;

/// A topic's ID and the next offset in each partition.
///
/// As text, it is the ID in 32 hexadecimal digits, then `.OFFSET` for each partition. With two
/// partitions: `0123456789abcdef0123456789abcdef.17.0`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position {
    pub(crate) topic_id: u128,
    pub(crate) offsets: Vec<i64>,
}

impl Position {
    /// Returns the topic's ID.
    #[must_use]
    pub fn topic_id(&self) -> u128 {
        self.topic_id
    }

    /// Returns the next offset in each partition.
    #[must_use]
    pub fn offsets(&self) -> &[i64] {
        &self.offsets
    }

    /// Returns the offsets, to choose another starting point. They must not become negative.
    pub fn offsets_mut(&mut self) -> &mut [i64] {
        &mut self.offsets
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.topic_id)?;
        for offset in &self.offsets {
            write!(f, ".{offset}")?;
        }
        Ok(())
    }
}

impl FromStr for Position {
    type Err = FeedError;

    fn from_str(text: &str) -> Result<Self, FeedError> {
        let Some((id, offsets)) = text.split_once('.') else {
            return Err(FeedError::InvalidPosition);
        };

        // Reject signs here, because the parsers for integers would accept them.
        if id.len() != TOPIC_ID_DIGITS || text.contains(['+', '-']) {
            return Err(FeedError::InvalidPosition);
        }
        let topic_id = u128::from_str_radix(id, 16).map_err(|_| FeedError::InvalidPosition)?;

        // Parse at most one offset too many, however long the text is.
        let offsets = offsets.split('.').take(PARTITIONS_MAX + 1).map(str::parse);
        match offsets.collect::<Result<Vec<i64>, _>>() {
            Ok(offsets) if offsets.len() <= PARTITIONS_MAX => Ok(Self { topic_id, offsets }),
            _ => Err(FeedError::InvalidPosition),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips() {
        let position = Position {
            topic_id: 0xab,
            offsets: vec![0, i64::MAX, 7],
        };
        assert_eq!(position.to_string().parse().ok(), Some(position));
    }

    #[test]
    fn rejects_malformed_text() {
        let too_many = ".0".repeat(PARTITIONS_MAX + 1);
        for rest in [
            "",
            ".",
            ".1.",
            ".-1",
            ".+1",
            "0.1",
            ".9223372036854775808",
            &too_many,
        ] {
            let text = "0".repeat(32) + rest;
            assert!(text.parse::<Position>().is_err(), "{text}");
        }
    }
}
