//! The shard balancer's view of one node: the last report, adjusted for the changes since.

use std::collections::BTreeSet;
use std::time::Duration;

use uuid::Uuid;

use crate::Placement;
use crate::placement::load::{FULL, SATURATED, ShardLoad};

/// The number of consecutive reports in which a shard must be saturated before it is relieved.
const SATURATED_REPORTS_MIN: u8 = 2;

/// The time after a change during which reports still describe the old placement.
const SETTLE_TIME_MIN: Duration = Duration::from_millis(1500);

/// The longest time for which the balancer waits for a node's partitions to move.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(10);

/// The load of one node's log shards.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeLoad {
    pub(super) shards: Vec<ShardLoad>,
    /// For each shard, the number of consecutive reports in which it was saturated.
    saturated_reports: Vec<u8>,
    pub(super) reported_at: Duration,
    /// The time of the last change, while `shards` is a prediction of its result.
    predicted_at: Option<Duration>,
}

impl NodeLoad {
    /// Takes a new report, and returns whether decisions can be based on it.
    ///
    /// While partitions move, a report shows their old shards as saturated and their new shards as
    /// idle. Acting on it would widen a topic further than needed, and send more topics to the same
    /// shards. The prediction therefore stays until the moves have ended.
    pub(super) fn update(&mut self, shards: Vec<ShardLoad>, now: Duration) -> bool {
        if shards.len() != self.shards.len() {
            *self = Self::default();
            self.saturated_reports.resize(shards.len(), 0);
        }
        self.reported_at = now;
        for (count, shard) in self.saturated_reports.iter_mut().zip(&shards) {
            let is_saturated = shard.permille >= SATURATED;
            *count = if is_saturated {
                count.saturating_add(1)
            } else {
                0
            };
        }

        if let Some(predicted_at) = self.predicted_at {
            let mut topics = shards.iter().flat_map(|shard| &shard.topics);
            let is_moving = topics.any(|topic| topic.is_moving);
            let settle_time = if is_moving {
                SETTLE_TIME_MAX
            } else {
                SETTLE_TIME_MIN
            };
            if now.saturating_sub(predicted_at) < settle_time {
                return false;
            }
        }

        self.predicted_at = None;
        self.shards = shards;
        true
    }

    /// Returns the indexes of the shards that have stayed saturated, most loaded first.
    pub(super) fn saturated_shards(&self) -> Vec<usize> {
        let mut indexes: Vec<usize> = (0..self.shards.len())
            .filter(|index| self.saturated_reports[*index] >= SATURATED_REPORTS_MIN)
            .collect();
        indexes.sort_by_key(|index| std::cmp::Reverse(self.shards[*index].permille));
        indexes
    }

    /// Returns the index of the shard that has `slot`.
    pub(super) fn shard_of(&self, slot: u16) -> usize {
        usize::from(slot) % self.shards.len()
    }

    /// Returns the indexes of the shards that have the slots of `window`.
    pub(super) fn shards_of(&self, window: Placement, slots: u16) -> BTreeSet<usize> {
        window
            .slots(slots)
            .map(|slot| self.shard_of(slot))
            .collect()
    }

    /// Predicts the loads after topic `id` has moved from the window `from` to the window `to`.
    pub(super) fn predict(
        &mut self,
        id: Uuid,
        from: Placement,
        to: Placement,
        slots: u16,
        now: Duration,
    ) {
        let mut moved_permille = 0;
        for index in self.shards_of(from, slots) {
            let shard = &mut self.shards[index];
            if let Some(position) = shard.topics.iter().position(|topic| topic.id == id) {
                let permille = shard.topics.remove(position).permille;
                shard.permille -= permille;
                shard.partitions_permille -= permille;
                moved_permille += usize::from(permille);
            }
        }
        if moved_permille == 0 {
            return;
        }

        let targets = self.shards_of(to, slots);
        let added = u16::try_from(moved_permille.div_ceil(targets.len())).unwrap_or(FULL);
        for index in targets {
            let shard = &mut self.shards[index];
            shard.permille = shard.permille.saturating_add(added).min(FULL);
            shard.partitions_permille = shard.partitions_permille.saturating_add(added).min(FULL);
        }
        self.predicted_at = Some(now);
    }
}
