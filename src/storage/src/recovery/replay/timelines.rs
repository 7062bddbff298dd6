//! Decides, during recovery, which entries of the write-ahead log (WAL) belong to a partition's
//! current log. A truncation removes nothing from the WAL, and the log then reuses offsets. To tell
//! the old records from the new ones, every entry carries the log's *timeline*, a counter that
//! increases with every truncation. The log's entry in the last *checkpoint* (the stored state of a
//! shard's logs) gives its current timeline.
//!
//! Suppose that a log was truncated to offset 15, and is now in timeline 1:
//!
//! | WAL entry | result |
//! |---|---|
//! | timeline 0, offsets 10..20 | only 10..15 count ([`Replay::truncated_at`]) |
//! | timeline 0, offsets 20..30 | ignored |
//! | timeline 1, offsets 15..25 | counts ([`Replay::accept_timeline`]) |
//! | timeline 2 | the checkpoint of a second truncation is lost, so the log is corrupt |
//!
//! The checkpoint entry of a dropped log is a *tombstone*. A log that replaces a dropped one also
//! starts in a higher timeline, and so does a log that has [moved](crate::log_move) to another
//! shard.
//!
//! An *extent* is a WAL entry with record batches. An *external* extent is a large append that was
//! written directly to the segment file. The WAL holds only its batch headers and its last block.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use tailwater_shards::mutant::{self, Mutant};

use super::{Partition, Replay, Truncated};
use crate::dir_meta::Mode;
use crate::ids::{Timeline, TopicPartition, WalId};
use crate::log::{LogCheckpoint, WholeBatches, whole_batches_below};
use crate::wal::format::EntryHeader;

/// The writer of a checkpoint entry, and the entry's rank among those of other shards.
pub(super) struct EntryOrigin {
    writer: WalId,
    rank: EntryRank,
}

/// The order in which the shards of one generation have written their entries for a partition.
/// Each move and each drop raises the timeline. A tombstone cancels only what is below its
/// timeline, so a log in the same timeline outranks it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EntryRank {
    /// Whether the entry is the tombstone of a deleted partition, which outranks all others.
    never_returns: bool,
    timeline: Timeline,
    /// Whether the entry describes a log, as opposed to a tombstone.
    is_log: bool,
}

impl EntryRank {
    fn of(entry: &LogCheckpoint) -> Self {
        Self {
            never_returns: entry.dropped && entry.timeline == Timeline::FIRST,
            timeline: entry.timeline,
            is_log: !entry.dropped,
        }
    }
}

impl Partition {
    /// Adds the part of an extent that survived a truncation to offset `end`.
    pub(super) fn add_below(
        &mut self,
        end: i64,
        header: &EntryHeader,
        body: &[u8],
        file: usize,
        position: u64,
    ) {
        if header.kind.is_external() {
            let end = end.min(header.end);
            return self.add(&EntryHeader { end, ..*header }, body, file, position);
        }

        // An ordinary extent has its batches in its body, so shorten the body too.
        let Some(WholeBatches { end, len }) = whole_batches_below(body, end) else {
            return;
        };
        let header = EntryHeader {
            end,
            body_len: u32::try_from(len).unwrap_or(header.body_len),
            ..*header
        };
        self.add(&header, body.get(..len).unwrap_or(body), file, position);
    }
}

impl Replay {
    pub(crate) fn new(mode: Mode) -> Self {
        Self {
            is_cluster_node: mode.is_cluster_node(),
            ..Self::default()
        }
    }

    /// Applies a checkpoint entry that `writer` has stored, unless another shard of the same
    /// generation has stored a later one. Generations, and each shard's entries, must come in
    /// order.
    pub(crate) fn take_checkpoint_entry(&mut self, record: LogCheckpoint, writer: WalId) {
        let tp = record.tp;
        let rank = EntryRank::of(&record);
        let is_outranked = self
            .entry_origins
            .get(&tp)
            .is_some_and(|known| known.writer.generation == writer.generation && known.rank > rank);
        if is_outranked && !mutant::is_injected(Mutant::CheckpointRankIgnored) {
            return;
        }
        self.entry_origins.insert(tp, EntryOrigin { writer, rank });

        if record.dropped {
            self.partitions.remove(&tp);
            self.dropped.insert(tp, record.timeline);
            self.new_log_timeline = self.new_log_timeline.max(record.timeline);
        } else {
            self.dropped.remove(&tp);
            let partition = self.partitions.entry(tp).or_default();
            partition.timeline = record.timeline;
            partition.last_writer = writer;
            partition.record = Some(record);
        }
    }

    /// Removes and returns the partitions that match `is_deleted`. Their entries stay in the WAL,
    /// so new logs are made to start above their timelines.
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

    /// Returns the log and the offset at which it was truncated, if the entry is an extent of an
    /// earlier timeline that starts below that offset and is still needed.
    pub(super) fn truncated_at(&mut self, header: &EntryHeader) -> Option<Truncated<'_>> {
        // Only a cluster node leaves such records in the WAL. A standalone broker writes all
        // records to segment files before it truncates.
        if !self.is_cluster_node || !header.kind.is_extent() {
            return None;
        }
        let partition = self.partitions.get_mut(&header.tp)?;
        let mut earlier = partition.record.as_ref()?.earlier_timelines.iter();
        let (_, end) = *earlier.find(|(timeline, _)| *timeline == header.timeline)?;
        (header.base < end).then_some(Truncated { partition, end })
    }

    /// Returns whether a WAL entry with this timeline belongs to the partition's log. If the
    /// entry's timeline is newer than the log's, records that the checkpoint of a truncation or a
    /// drop is missing. On a cluster node, the first entry of an unknown log sets its timeline.
    pub(super) fn accept_timeline(&mut self, tp: TopicPartition, timeline: Timeline) -> bool {
        // A tombstone rules out all entries, except those of a log that has moved away or that a
        // cluster node has created since. The tombstone has the first timeline of such a log, or
        // `Timeline::FIRST` if the partition never returns.
        if let Some(returns_from) = self.dropped.get(&tp) {
            let can_return = *returns_from != Timeline::FIRST;
            if !can_return || timeline < *returns_from {
                return false;
            }
        }

        let known = self.partitions.get(&tp).map(|partition| partition.timeline);
        if known.is_none() && self.is_cluster_node && timeline > Timeline::FIRST {
            // A cluster node's new log can start in any timeline, and has no checkpoint entry at
            // first.
            self.partitions.entry(tp).or_default().timeline = timeline;
            return true;
        }

        let known = known.unwrap_or(Timeline::FIRST);
        if timeline > known {
            self.partitions.entry(tp).or_default().lacks_truncation = true;
            self.new_log_timeline = self.new_log_timeline.max(timeline.next());
        }
        timeline == known || mutant::is_injected(Mutant::OldTimelineReplayed)
    }
}
