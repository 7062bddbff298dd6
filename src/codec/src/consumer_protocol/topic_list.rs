//! Reads the topic names in a classic consumer's subscription (Java's
//! `ConsumerProtocolSubscription`) without allocating, for callers that need nothing else from it.
//!
//! Every version begins with the fields of version 0: the version, the topic names and the user
//! data. The version is therefore ignored, as in Kafka's coordinator.

use super::NAME_BYTES_MIN;
use crate::error::DecodeError;
use crate::kafka::LengthEncoding::Fixed;
use crate::kafka::Reader;

/// The topic names of a subscription, still in encoded form. Lists compare by their bytes, so a
/// caller can drop the identical lists of several members before it decodes any name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopicList<'a> {
    count: usize,
    encoded: &'a [u8],
}

impl<'a> TopicList<'a> {
    /// Finds the topic list in a subscription.
    ///
    /// # Errors
    /// The fields of version 0 are malformed. UTF-8 is checked only by [`Self::names`].
    pub fn find(subscription: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(subscription);
        let _version = reader.i16()?;
        let count = reader.count(Fixed, NAME_BYTES_MIN, 0)?;

        // Skip the names to find where the list ends.
        let mut start = reader.clone();
        for _ in 0..count {
            reader.non_null(|reader| reader.nullable_str_bytes(Fixed))?;
        }
        let encoded = start.take(reader.position() - start.position())?;

        let _user_data = reader.nullable_bytes(Fixed)?;
        Ok(Self { count, encoded })
    }

    /// Returns the number of names.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Iterates over the names. An item is an error if the name is not valid UTF-8.
    pub fn names(self) -> impl Iterator<Item = Result<&'a str, DecodeError>> {
        let mut reader = Reader::new(self.encoded);
        (0..self.count).map(move |_| reader.str(Fixed))
    }
}

/// Returns the number of topics that a subscription claims to have, in constant time. The claim is
/// untrusted, so it is capped at the number of names that fit in the subscription.
pub fn declared_topic_count(subscription: &[u8]) -> usize {
    read_declared_count(&mut Reader::new(subscription)).min(subscription.len() / NAME_BYTES_MIN)
}

/// Iterates over the topic names in a subscription, up to the first malformed one.
pub fn subscribed_topics(subscription: &[u8]) -> impl Iterator<Item = &str> {
    let mut reader = Reader::new(subscription);
    (0..read_declared_count(&mut reader)).map_while(move |_| reader.str(Fixed).ok())
}

/// Reads the unchecked topic count that follows the version. Returns 0 if it is missing or
/// negative.
fn read_declared_count(reader: &mut Reader<'_>) -> usize {
    let count = reader.i16().and_then(|_version| reader.i32());
    usize::try_from(count.unwrap_or(0)).unwrap_or(0)
}
