//! The search for a better window of slots for one topic.

use super::node_load::NodeLoad;
use crate::placement::load::{SATURATED, TopicLoad};
use crate::{Placement, Topic};

/// The least amount by which a topic's new shards must stay below the shard that it relieves.
/// Without a margin, noise would move topics between shards that are about equally loaded.
pub(super) const MARGIN: u16 = 150;

/// The least load for which a topic is widened. Each further shard costs fsyncs and messages.
const WIDENED_MIN: u16 = 100;

/// The slots as one topic sees them.
pub(super) struct Windows {
    current: Placement,
    /// The most slots that the topic can use.
    width_max: u16,
    /// Each slot's load without the topic, as the maximum over the nodes on which the topic causes
    /// load.
    other_loads: Vec<u16>,
    /// The topic's highest load on any shard.
    own_load_max: u16,
}

impl Windows {
    /// Combines the nodes' loads. Returns `None` while partitions of the topic are moving.
    pub(super) fn new<'a>(
        topic: &Topic,
        slots: u16,
        nodes: impl Iterator<Item = &'a NodeLoad>,
    ) -> Option<Self> {
        let mut windows = Self {
            current: topic.used_window(slots),
            width_max: u16::try_from(topic.partitions)
                .unwrap_or(u16::MAX)
                .min(slots),
            other_loads: vec![0; usize::from(slots)],
            own_load_max: 0,
        };

        for node in nodes {
            let mut own_loads = vec![0; node.shards.len()];
            for index in node.shards_of(windows.current, slots) {
                match node.shards[index].of_topic(topic.id) {
                    Some(load) if load.is_moving => return None,
                    Some(load) => own_loads[index] = load.permille,
                    None => {}
                }
            }

            // A node without the topic's replicas does not care where the topic is.
            let own_load_max = own_loads.iter().copied().max().unwrap_or(0);
            if own_load_max == 0 {
                continue;
            }
            windows.own_load_max = windows.own_load_max.max(own_load_max);
            for (slot, other_load) in (0..).zip(&mut windows.other_loads) {
                let index = node.shard_of(slot);
                *other_load = (node.shards[index].permille - own_loads[index]).max(*other_load);
            }
        }
        Some(windows)
    }

    /// Returns a window of the same width in which no shard would be saturated, or nearly as loaded
    /// as the shard with `source_load` that the topic leaves.
    pub(super) fn shifted(&self, source_load: u16) -> Option<Placement> {
        let load_max = |window: &Placement| self.other_loads_in(*window).max().unwrap_or(0);
        let best = self
            .candidates(self.current.width)
            .skip(1)
            .min_by_key(load_max)?;

        let predicted = load_max(&best) + self.own_load_max;
        (predicted < SATURATED && predicted + MARGIN <= source_load).then_some(best)
    }

    /// Returns a window of twice the width, if its new slots can relieve a shard with `source_load`
    /// on which the topic causes `own`. That shard's node has `log_shards`.
    pub(super) fn widened(
        &self,
        source_load: u16,
        own: TopicLoad,
        log_shards: usize,
    ) -> Option<Placement> {
        let width = (2 * self.current.width).min(self.width_max);
        let shards_before = usize::from(self.current.width).min(log_shards);
        let shards_after = usize::from(width).min(log_shards);
        if shards_after <= shards_before || !own.is_divisible || own.permille < WIDENED_MIN {
            return None;
        }

        // Half of the partitions stay where they are if the first slot does, so another first slot
        // must be clearly better.
        let mean_load = |window: &Placement| mean(self.other_loads_in(*window));
        let in_place = Placement {
            width,
            ..self.current
        };
        let mut best = self.candidates(width).min_by_key(mean_load)?;
        if mean_load(&best) + usize::from(MARGIN) > mean_load(&in_place) {
            best = in_place;
        }

        // The mean lets a few busy slots pass. Their other topics can shift away afterwards.
        let slots = self.slots();
        let is_new =
            |slot: &u16| (slot + slots - self.current.first % slots) % slots >= self.current.width;
        let new_slots = best.slots(slots).filter(is_new);
        let other_load = mean(new_slots.map(|slot| self.other_loads[usize::from(slot)]));
        let own_load = usize::from(own.permille) * shards_before / shards_after;
        (other_load + own_load + usize::from(MARGIN) <= usize::from(source_load)).then_some(best)
    }

    fn slots(&self) -> u16 {
        u16::try_from(self.other_loads.len()).expect("the length came from a u16")
    }

    /// Returns every window of `width`, starting with the one at the current first slot.
    fn candidates(&self, width: u16) -> impl Iterator<Item = Placement> {
        let slots = self.slots();
        let first = self.current.first;
        (0..slots).map(move |offset| Placement {
            first: first.checked_add(offset).unwrap_or(first % slots + offset),
            width,
        })
    }

    fn other_loads_in(&self, window: Placement) -> impl Iterator<Item = u16> {
        window
            .slots(self.slots())
            .map(|slot| self.other_loads[usize::from(slot)])
    }
}

fn mean(loads: impl Iterator<Item = u16>) -> usize {
    let mut sum = 0;
    let mut count = 0;
    for load in loads {
        sum += usize::from(load);
        count += 1;
    }
    sum / count.max(1)
}
