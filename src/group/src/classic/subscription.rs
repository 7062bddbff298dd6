//! Finds the topics to which a classic group's members subscribe.
//!
//! The classic protocol treats a member's metadata as opaque, but for consumers it is a
//! `ConsumerProtocolSubscription`. The group parses it when a join phase ends, because the offsets
//! of subscribed topics must neither expire nor be deleted. [`bytes_max`] bounds the memory for the
//! result in advance, so that a JoinGroup request can still be rejected.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_codec::consumer_protocol::{TopicList, declared_topic_count};

/// The protocol type of consumers.
pub(crate) const CONSUMER: &str = "consumer";

/// The maximum number of topic names parsed for one group, which takes tens of milliseconds. The
/// limit applies to the sum over all distinct subscription lists, so identical lists count once.
const NAMES_MAX: usize = 100_000;

/// Returns the union of the topics in the members' metadata. Returns `None` if metadata is
/// malformed or exceeds [`NAMES_MAX`]; the group then counts as subscribed to every topic.
pub(super) fn topics(metadata: impl Iterator<Item = Bytes>) -> Option<BTreeSet<Arc<str>>> {
    let metadata: Vec<Bytes> = metadata.collect();

    // Members usually send the same list. Deduplicate the lists before decoding their names.
    let lists = metadata
        .iter()
        .map(|metadata| TopicList::find(metadata).ok());
    let lists: BTreeSet<TopicList<'_>> = lists.collect::<Option<_>>()?;
    if lists.iter().map(TopicList::count).sum::<usize>() > NAMES_MAX {
        return None;
    }

    let mut topics = BTreeSet::new();
    for name in lists.into_iter().flat_map(TopicList::names) {
        topics.insert(Arc::from(name.ok()?));
    }
    Some(topics)
}

/// The memory overhead of one stored topic name.
pub(super) const NAME_BYTES: u64 = 64;

/// Returns an upper bound on the memory needed to store the topics of any one of these protocols.
/// The bound may be too high for metadata of other protocol types.
pub(super) fn bytes_max(protocols: &[(Arc<str>, Bytes)]) -> u64 {
    let names = protocols.iter().map(|(_, metadata)| {
        let count = declared_topic_count(metadata).min(NAMES_MAX) as u64;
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
        let complete = metadata(0..3, 1);
        for len in 0..complete.len() {
            assert_eq!(topics([complete.slice(..len)].into_iter()), None);
        }
        let forged_count = Bytes::from(vec![0, 1, 0x7f, 0xff, 0xff, 0xff]);
        assert_eq!(topics([forged_count].into_iter()), None);
    }
}
