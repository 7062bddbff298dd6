//! Decides which WAL entries belong to a partition's current log, by their timelines.

use tailwater_shards::mutant::{self, Mutant};

use super::Replay;
use crate::dir_meta::Mode;
use crate::ids::{Timeline, TopicPartition};
use crate::log::LogCheckpoint;

impl Replay {
    pub(crate) fn new(mode: Mode) -> Self {
        Self {
            is_cluster_node: mode.is_cluster_node(),
            ..Self::default()
        }
    }

    /// Applies a checkpoint entry, which replaces the partition's earlier ones.
    pub(crate) fn take_checkpoint_entry(&mut self, record: LogCheckpoint) {
        let tp = record.tp;
        if record.dropped {
            self.partitions.remove(&tp);
            self.dropped.insert(tp, record.timeline);
            self.new_log_timeline = self.new_log_timeline.max(record.timeline);
        } else {
            self.dropped.remove(&tp);
            let partition = self.partitions.entry(tp).or_default();
            partition.timeline = record.timeline;
            partition.record = Some(record);
        }
    }

    /// Removes and returns the partitions that match `is_deleted`.
    pub(crate) fn discard(
        &mut self,
        is_deleted: impl Fn(TopicPartition) -> bool,
    ) -> Vec<TopicPartition> {
        let mut discarded = Vec::new();
        for (tp, partition) in self.partitions.extract_if(.., |tp, _| is_deleted(*tp)) {
            self.new_log_timeline = self.new_log_timeline.max(partition.timeline.next());
            discarded.push(tp);
        }
        discarded
    }

    /// Returns whether a WAL entry with this timeline belongs to the partition's log. If the entry's timeline is newer
    /// than the log's, records that the checkpoint of a truncation or a drop is missing.
    pub(super) fn counts(&mut self, tp: TopicPartition, timeline: Timeline) -> bool {
        if let Some(returns_from) = self.dropped.get(&tp)
            && (!self.is_cluster_node
                || *returns_from == Timeline::FIRST
                || timeline < *returns_from)
        {
            return false;
        }
        let known = self.partitions.get(&tp).map(|partition| partition.timeline);
        if known.is_none() && self.is_cluster_node && timeline > Timeline::FIRST {
            // A cluster node's new log can start in any timeline, and has no checkpoint entry at first.
            self.partitions.entry(tp).or_default().timeline = timeline;
            return true;
        }
        let known = known.unwrap_or(Timeline::FIRST);
        if timeline > known {
            self.partitions.entry(tp).or_default().lacks_truncation = true;
            self.new_log_timeline = self.new_log_timeline.max(timeline.next());
        }
        timeline == known || mutant::is(Mutant::OldTimelineReplayed)
    }
}
