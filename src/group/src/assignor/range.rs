//! The range assignor, which splits each topic into one contiguous range per subscriber.
//!
//! For example, three subscribers of a topic with seven partitions get {0, 1, 2}, {3, 4} and {5,
//! 6}. The previous assignment plays no part.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::{Partitions, Subscriber};

/// The progress of splitting one topic into ranges.
struct RangeSplit {
    partitions: i32,
    /// The number of partitions that every subscriber gets.
    per_member: i32,
    /// The number of subscribers that have yet to get one more.
    extra: i32,
    /// The first partition that is not assigned yet.
    next: i32,
}

/// Assigns ranges to static members first, ordered by instance ID so that a restart moves no
/// partitions, and then to dynamic members ordered by member ID.
pub(super) fn assign(members: &[Subscriber<'_>], topics: &BTreeMap<Uuid, i32>) -> Vec<Partitions> {
    // Divide each topic by its number of subscribers.
    let mut subscribers: BTreeMap<Uuid, i32> = BTreeMap::new();
    for topic in members.iter().flat_map(|member| member.topics) {
        *subscribers.entry(*topic).or_default() += 1;
    }
    let mut splits: BTreeMap<Uuid, RangeSplit> = BTreeMap::new();
    for (topic, subscribers) in subscribers {
        if let Some(&partitions) = topics.get(&topic) {
            let split = RangeSplit {
                partitions,
                per_member: partitions / subscribers,
                extra: partitions % subscribers,
                next: 0,
            };
            splits.insert(topic, split);
        }
    }

    // Order the members. `false` sorts before `true`, so static members come first.
    let mut order: Vec<usize> = (0..members.len()).collect();
    order.sort_by_key(|&index| {
        let member = members[index];
        (member.instance.is_none(), member.instance, member.id)
    });

    // Hand out the ranges in that order. The first subscribers of a topic share its remainder.
    let mut targets = vec![Partitions::new(); members.len()];
    for index in order {
        for topic in members[index].topics {
            let Some(split) = splits.get_mut(topic) else {
                continue;
            };

            let mut count = split.per_member;
            if split.extra > 0 {
                split.extra -= 1;
                count += 1;
            }
            let end = (split.next + count).min(split.partitions);
            if split.next < end {
                targets[index].insert(*topic, (split.next..end).collect());
            }
            split.next = end;
        }
    }
    targets
}
