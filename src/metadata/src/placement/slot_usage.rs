//! The number of topics in each slot, from which the controller chooses the slot of a new topic.

use super::Placement;
use crate::Topic;

/// The number of topics that have partitions in each slot.
///
/// The coordinators' topics do not count. They are mostly quiet, and the 50 partitions of one would
/// crowd the first user topics into the other 14 of 64 slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotUsage {
    topic_counts: Vec<u32>,
}

impl SlotUsage {
    /// Counts `topics` in a ring of `slots`.
    pub(crate) fn new<'a>(slots: u16, topics: impl Iterator<Item = &'a Topic>) -> Self {
        let mut usage = Self {
            topic_counts: vec![0; usize::from(slots)],
        };
        for topic in topics {
            usage.add(topic);
        }
        usage
    }

    pub(crate) fn slots(&self) -> u16 {
        u16::try_from(self.topic_counts.len()).expect("the length came from a u16")
    }

    pub(crate) fn add(&mut self, topic: &Topic) {
        for slot in self.counted_window(topic).slots(self.slots()) {
            self.topic_counts[usize::from(slot)] += 1;
        }
    }

    pub(crate) fn remove(&mut self, topic: &Topic) {
        for slot in self.counted_window(topic).slots(self.slots()) {
            self.topic_counts[usize::from(slot)] -= 1;
        }
    }

    /// Returns the slots in which `topic` counts.
    pub(crate) fn counted_window(&self, topic: &Topic) -> Placement {
        if topic.is_internal() {
            return Placement { first: 0, width: 0 };
        }
        topic.used_window(self.slots())
    }

    /// Returns the lowest [`Placement::first`], starting at `from`, that selects a least used slot.
    pub(crate) fn least_used(&self, from: u16) -> u16 {
        let slots = self.slots();
        let from = if from > u16::MAX - slots { 0 } else { from };
        (from..from + slots)
            .min_by_key(|first| self.topic_counts[usize::from(first % slots)])
            .expect("there is at least one slot")
    }
}
