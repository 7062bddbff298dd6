//! The subscription and assignment messages that classic consumers exchange through the group
//! coordinator: Java's `ConsumerProtocol`, versions 0 to 3.
//!
//! Both come from other clients, so decoding is limited by an [`ElementBudget`] as well as by the
//! size of the input.
//!
//! ```
//! use tailwater_codec::consumer_protocol::{Assignment, ElementBudget};
//!
//! let partitions = vec![("orders".into(), vec![0, 1])];
//! let bytes = Assignment::encode(0, &partitions);
//! let assignment = Assignment::decode(&bytes, &mut ElementBudget::for_member())?;
//! assert_eq!(assignment.partitions, partitions);
//! # Ok::<(), tailwater_codec::DecodeError>(())
//! ```

#[cfg(test)]
mod tests;
mod topic_list;

use std::sync::Arc;

use bytes::{BufMut, Bytes};

use crate::error::{DecodeError, MalformedReason};
use crate::kafka::LengthEncoding::Fixed;
use crate::kafka::{Reader, Write};

pub use topic_list::{TopicList, declared_topic_count, subscribed_topics};

/// The newest known version. Later versions only append fields.
const VERSION_MAX: i16 = 3;

/// The minimum encoded size of a topic name.
const NAME_BYTES_MIN: usize = Fixed.string_bytes_min();

/// Partitions by topic name.
pub type NamedPartitions = Vec<(Arc<str>, Vec<i32>)>;

/// The number of topic names and partitions that may still be decoded. Decoding fails once either
/// is exceeded.
#[derive(Debug)]
pub struct ElementBudget {
    names: usize,
    partitions: usize,
}

impl ElementBudget {
    /// Returns the budget for decoding one member's subscription or assignment.
    pub fn for_member() -> Self {
        Self {
            names: 100_000,
            partitions: 200_000,
        }
    }

    /// Returns a budget to be shared by all members of a group.
    pub fn for_group() -> Self {
        Self {
            names: 250_000,
            partitions: 400_000,
        }
    }
}

/// Returns the version of a subscription or assignment, capped at the newest known one.
///
/// # Errors
/// The version is missing or negative.
pub fn version(message: &[u8]) -> Result<i16, DecodeError> {
    read_version(&mut Reader::new(message))
}

/// A classic consumer's subscribed topics and owned partitions (`ConsumerProtocolSubscription`).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Subscription {
    /// The subscribed topics.
    pub topics: Vec<Arc<str>>,
    /// The partitions that the consumer owns (version 1+).
    pub owned: NamedPartitions,
    /// The consumer's rack (version 3+).
    pub rack: Option<Arc<str>>,
}

impl Subscription {
    /// Decodes a subscription of any version.
    ///
    /// # Errors
    /// The message is malformed or exceeds `budget`.
    pub fn decode(bytes: &[u8], budget: &mut ElementBudget) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let version = read_version(&mut reader)?;

        let count = budgeted_count(&mut reader, NAME_BYTES_MIN, &mut budget.names)?;
        let mut subscription = Self::default();
        subscription.topics.reserve_exact(count);
        for _ in 0..count {
            subscription.topics.push(reader.str(Fixed)?.into());
        }

        let _user_data = reader.nullable_bytes(Fixed)?;
        if version >= 1 {
            subscription.owned = read_partitions(&mut reader, budget)?;
        }
        if version >= 2 {
            let _generation = reader.i32()?;
        }
        if version >= 3 {
            subscription.rack = reader.nullable_str(Fixed)?.map(Arc::from);
        }
        Ok(subscription)
    }

    /// Encodes the subscription in `version`, without user data or a generation.
    pub fn encode(&self, version: i16) -> Bytes {
        let mut buffer = versioned_buffer(version);
        buffer.put_array(Fixed, &self.topics, |buffer, topic| {
            buffer.put_str(Fixed, topic)
        });
        buffer.put_null_array(Fixed); // No user data.

        if version >= 1 {
            put_partitions(&mut buffer, &self.owned);
        }
        if version >= 2 {
            buffer.put_i32(-1); // No generation.
        }
        if version >= 3 {
            buffer.put_nullable_str(Fixed, self.rack.as_deref());
        }
        buffer.into()
    }
}

/// A classic consumer's assignment (`ConsumerProtocolAssignment`).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assignment {
    /// The assigned partitions.
    pub partitions: NamedPartitions,
    /// Whether the assignor attached user data.
    pub has_user_data: bool,
}

impl Assignment {
    /// Decodes an assignment of any version. Empty input is an empty assignment.
    ///
    /// # Errors
    /// The message is malformed or exceeds `budget`.
    pub fn decode(bytes: &[u8], budget: &mut ElementBudget) -> Result<Self, DecodeError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }

        let mut reader = Reader::new(bytes);
        read_version(&mut reader)?;
        let partitions = read_partitions(&mut reader, budget)?;
        let user_data = reader.nullable_bytes(Fixed)?.unwrap_or_default();
        Ok(Self {
            partitions,
            has_user_data: !user_data.is_empty(),
        })
    }

    /// Encodes an assignment without user data in `version`, the version of the recipient's
    /// subscription.
    pub fn encode(version: i16, partitions: &NamedPartitions) -> Bytes {
        let mut buffer = versioned_buffer(version);
        put_partitions(&mut buffer, partitions);
        buffer.put_null_array(Fixed); // No user data.
        buffer.into()
    }
}

fn read_version(reader: &mut Reader<'_>) -> Result<i16, DecodeError> {
    match reader.i16()? {
        ..0 => Err(MalformedReason::Invalid("consumer protocol version").at(0)),
        version => Ok(version.min(VERSION_MAX)),
    }
}

/// Reads an element count and subtracts it from `budget`. Fails if the count exceeds the budget.
fn budgeted_count(
    reader: &mut Reader<'_>,
    min_bytes_each: usize,
    budget: &mut usize,
) -> Result<usize, DecodeError> {
    // Charge the reader no memory for the elements (`0`), because `budget` limits them instead.
    let count = reader.count(Fixed, min_bytes_each, 0)?;
    let exceeded = MalformedReason::Invalid("count: too many topics or partitions");
    *budget = budget.checked_sub(count).ok_or(reader.error(exceeded))?;
    Ok(count)
}

fn read_partitions(
    reader: &mut Reader<'_>,
    budget: &mut ElementBudget,
) -> Result<NamedPartitions, DecodeError> {
    let topic_bytes_min = NAME_BYTES_MIN + Fixed.array_bytes_min();
    let count = budgeted_count(reader, topic_bytes_min, &mut budget.names)?;

    let mut topics = Vec::with_capacity(count);
    for _ in 0..count {
        let topic = reader.str(Fixed)?.into();
        let count = budgeted_count(reader, size_of::<i32>(), &mut budget.partitions)?;
        let mut partitions = Vec::with_capacity(count);
        for _ in 0..count {
            partitions.push(reader.i32()?);
        }
        topics.push((topic, partitions));
    }
    Ok(topics)
}

/// Returns a buffer that starts with `version`, clamped to the known versions.
fn versioned_buffer(version: i16) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(64);
    buffer.put_i16(version.clamp(0, VERSION_MAX));
    buffer
}

fn put_partitions(buffer: &mut Vec<u8>, topics: &NamedPartitions) {
    buffer.put_array(Fixed, topics, |buffer, (topic, partitions)| {
        buffer.put_str(Fixed, topic);
        buffer.put_array(Fixed, partitions.iter().copied(), Vec::put_i32);
    });
}
