//! Extracts topic names from `ConsumerProtocolSubscription` metadata, as Kafka's coordinator does. Every version begins
//! with the fields of version 0.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use tailwater_coordinator::{Reader, RecordError};

/// The protocol type of consumers.
pub(crate) const CONSUMER: &str = "consumer";

/// The maximum number of topic names parsed for one group, which takes tens of milliseconds. The limit applies to the
/// sum over all distinct subscription lists, so identical lists count once.
const NAMES_MAX: usize = 100_000;

/// Returns the union of the topics in the members' metadata. Returns `None` if metadata is malformed or exceeds
/// [`NAMES_MAX`]; the group then counts as subscribed to every topic.
pub(super) fn topics(metadata: impl Iterator<Item = Bytes>) -> Option<BTreeSet<Arc<str>>> {
    let mut lists: BTreeMap<Bytes, usize> = BTreeMap::new();
    for metadata in metadata {
        let (names, count) = names(&metadata).ok()?;
        lists.insert(names, count);
    }
    if lists.values().sum::<usize>() > NAMES_MAX {
        return None;
    }
    let mut topics = BTreeSet::new();
    for (names, count) in lists {
        let mut reader = Reader::new(&names);
        for _ in 0..count {
            topics.insert(reader.string().ok()?);
        }
    }
    Some(topics)
}

/// Iterates over the topic names in a JoinGroup's protocol metadata (`ConsumerProtocolSubscription`),
/// up to the first malformed one.
pub fn subscribed_topics(metadata: &[u8]) -> impl Iterator<Item = &str> {
    let mut reader = Reader::new(metadata);
    let count = reader.i16().and_then(|_| reader.count()).unwrap_or(0);
    (0..count).map_while(move |_| {
        let length = usize::try_from(reader.i16().ok()?).ok()?;
        std::str::from_utf8(reader.take(length).ok()?).ok()
    })
}

/// Returns the encoded topic list in a member's metadata, and the number of names in it.
fn names(metadata: &Bytes) -> Result<(Bytes, usize), RecordError> {
    let mut reader = Reader::new(metadata);
    let _version = reader.i16()?;
    let count = reader.count()?;
    let from = metadata.len() - reader.rest();
    for _ in 0..count {
        let len = usize::try_from(reader.i16()?).map_err(|_| RecordError::Malformed {
            what: "null string",
        })?;
        reader.take(len)?;
    }
    let upto = metadata.len() - reader.rest();
    let user_data = reader.i32()?;
    if let Ok(len) = usize::try_from(user_data) {
        reader.take(len)?;
    }
    Ok((metadata.slice(from..upto), count))
}

/// The memory overhead of one stored topic name.
pub(super) const NAME_BYTES: u64 = 64;

/// Returns an upper bound on the memory needed to store the topics of any one of these protocols. Each name takes at
/// least two bytes of metadata. The bound may be too high for metadata of other protocol types.
pub(super) fn bytes_max(protocols: &[(Arc<str>, Bytes)]) -> u64 {
    let names = protocols.iter().map(|(_, metadata)| {
        let mut reader = Reader::new(metadata);
        let count = reader.i16().and_then(|_| reader.count()).unwrap_or(0);
        let count = count.min(metadata.len() / 2).min(NAMES_MAX) as u64;
        if count == 0 {
            return 0;
        }
        count * NAME_BYTES + metadata.len() as u64
    });
    names.max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(names: std::ops::Range<usize>, owned: u8) -> Bytes {
        let mut bytes = vec![0, 1];
        bytes.extend((names.len() as u32).to_be_bytes());
        for name in names {
            let name = name.to_string();
            bytes.extend((name.len() as u16).to_be_bytes());
            bytes.extend(name.as_bytes());
        }
        bytes.extend([0, 0, 0, 1, owned]);
        bytes.into()
    }

    #[test]
    fn name_limit_counts_identical_subscriptions_once() {
        let half = NAMES_MAX / 2;
        let members = (0..100).map(|member| metadata(0..half, member));
        assert_eq!(topics(members).unwrap().len(), half);
        let two = [metadata(0..half, 0), metadata(half..NAMES_MAX, 0)];
        assert_eq!(topics(two.clone().into_iter()).unwrap().len(), NAMES_MAX);
        let three = two.into_iter().chain([metadata(0..1, 0)]);
        assert_eq!(topics(three), None);
    }

    #[test]
    fn rejects_truncated_or_oversized_subscription() {
        let whole = metadata(0..3, 1);
        for upto in 0..whole.len() {
            assert_eq!(topics([whole.slice(..upto)].into_iter()), None);
        }
        let claims = Bytes::from(vec![0, 1, 0x7f, 0xff, 0xff, 0xff]);
        assert_eq!(topics([claims].into_iter()), None);
    }
}
