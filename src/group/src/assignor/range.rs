//! The range assignor, which splits each topic into one contiguous range per subscriber.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::{Partitions, Subscriber};

/// The progress of splitting one topic into ranges.
struct RangeSplit {
    partitions: i32,
    per_member: i32,
    extra: i32,
    next: i32,
}

/// Assigns ranges to static members first, ordered by instance ID so that a restart moves no partitions, and then to
/// dynamic members ordered by member ID.
pub(super) fn assign(members: &[Subscriber<'_>], topics: &BTreeMap<Uuid, i32>) -> Vec<Partitions> {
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
    let mut order: Vec<usize> = (0..members.len()).collect();
    order.sort_by_key(|&index| {
        let member = members[index];
        (member.instance.is_none(), member.instance, member.id)
    });
    let mut targets = vec![Partitions::new(); members.len()];
    for index in order {
        for topic in members[index].topics {
            let Some(split) = splits.get_mut(topic) else {
                continue;
            };
            let more = i32::from(split.extra > 0);
            split.extra -= more;
            let end = (split.next + split.per_member + more).min(split.partitions);
            if split.next < end {
                targets[index].insert(*topic, (split.next..end).collect());
            }
            split.next = end;
        }
    }
    targets
}
