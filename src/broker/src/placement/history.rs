//! The latest moves of partitions between this broker's shards, and the pauses of all moves. The
//! commands, the console and `/metrics` show them. Shard 0 keeps them, in memory only.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_metadata::config::SHARD_WIDTH_CONFIG;
use tailwater_metadata::{MetadataImage, Topic};
use tailwater_shards::{ShardId, wall_clock_ms};
use uuid::Uuid;

use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::{Broker, BrokerError};

/// The number of moves that are kept. A further move evicts the oldest.
const MOVES_MAX: usize = 512;
/// The number of buckets of [`MovePauses`] that have a limit.
const PAUSE_BUCKETS: usize = 12;

/// A completed move of some partitions of one topic from one shard to another.
#[derive(Debug)]
pub struct CompletedMove {
    /// The Unix time at which the partitions resumed, in ms.
    pub time_ms: i64,
    /// The topic's ID.
    pub topic_id: Uuid,
    /// The topic's name.
    pub topic: Arc<str>,
    /// The indexes of the partitions.
    pub partitions: Vec<i32>,
    /// The shard that the partitions left.
    pub source: ShardId,
    /// The shard that took the partitions over.
    pub target: ShardId,
    /// The time for which produces had to wait.
    pub pause: Duration,
    /// Why the partitions moved, as a phrase.
    pub reason: String,
}

/// A histogram of the pauses of all moves since startup, including the abandoned ones.
#[derive(Clone, Copy, Debug, Default)]
pub struct MovePauses {
    /// Bucket `i` has the pauses of up to 2^i ms that fit no earlier bucket. The last bucket has
    /// all longer pauses.
    counts: [u64; PAUSE_BUCKETS + 1],
    /// The sum of the pauses.
    pub total: Duration,
}

impl MovePauses {
    fn add(&mut self, pause: Duration) {
        let bucket = (0..PAUSE_BUCKETS).find(|bucket| pause <= pause_limit(*bucket));
        self.counts[bucket.unwrap_or(PAUSE_BUCKETS)] += 1;
        self.total += pause;
    }

    /// Returns each bucket's upper limit in seconds, and its own count. The last limit is infinite.
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        let limits = (0..PAUSE_BUCKETS).map(|bucket| pause_limit(bucket).as_secs_f64());
        limits.chain([f64::INFINITY]).zip(self.counts).collect()
    }
}

/// Returns the longest pause that counts in `bucket`.
fn pause_limit(bucket: usize) -> Duration {
    Duration::from_millis(1 << bucket)
}

/// A change of a topic that can make its partitions move.
#[derive(Clone, Copy)]
enum TopicChange {
    Placement,
    ShardWidth,
}

/// The mover's record of its moves, and of the changes that explain them.
#[derive(Default)]
pub(crate) struct MoveHistory {
    /// The latest moves, oldest first.
    moves: RefCell<VecDeque<Arc<CompletedMove>>>,
    pauses: Cell<MovePauses>,
    /// The latest change of each existing topic since startup, or since the number of slots
    /// changed.
    changes: RefCell<BTreeMap<Uuid, TopicChange>>,
}

impl MoveHistory {
    /// Notes the changes from `before` to `after`. `topics` must include those that were placed,
    /// reconfigured or deleted.
    pub(crate) fn note_changes<'a>(
        &self,
        before: &MetadataImage,
        after: &MetadataImage,
        topics: impl Iterator<Item = &'a Uuid>,
        log_shards: u16,
    ) {
        let mut changes = self.changes.borrow_mut();
        if before.slots(log_shards) != after.slots(log_shards) {
            changes.clear();
        }

        for &id in topics {
            let (Some(old), Some(new)) = (before.topic_by_id(id), after.topic_by_id(id)) else {
                changes.remove(&id);
                continue;
            };
            if old.config.shard_width != new.config.shard_width {
                changes.insert(id, TopicChange::ShardWidth);
            } else if old.placement != new.placement {
                changes.insert(id, TopicChange::Placement);
            }
        }
    }

    /// Returns why the misplaced partitions of `topic` have to move.
    pub(super) fn reason(&self, topic: &Topic) -> String {
        match self.changes.borrow().get(&topic.id) {
            Some(TopicChange::Placement) => topic.placement_cause.reason.to_string(),
            Some(TopicChange::ShardWidth) => match topic.config.shard_width {
                Some(width) if topic.overrides.contains_key(SHARD_WIDTH_CONFIG) => {
                    format!("shard.width was set to {width}")
                }
                Some(width) => format!("the topic inherits log.shard.width={width}"),
                None => "the topic's width is no longer fixed".to_owned(),
            },
            None => "a broker started or left, and the shards no longer matched the placement"
                .to_owned(),
        }
    }

    /// Records for how long produces have waited for a move, even if it was abandoned.
    pub(super) fn record_pause(&self, pause: Duration) {
        let mut pauses = self.pauses.get();
        pauses.add(pause);
        self.pauses.set(pauses);
    }

    /// Records a move of `partitions` that has just ended.
    pub(super) fn record(
        &self,
        topic: &Topic,
        partitions: Vec<i32>,
        source: ShardId,
        target: ShardId,
        pause: Duration,
        reason: String,
    ) {
        let mut moves = self.moves.borrow_mut();
        if moves.len() == MOVES_MAX {
            moves.pop_front();
        }
        moves.push_back(Arc::new(CompletedMove {
            time_ms: wall_clock_ms(),
            topic_id: topic.id,
            topic: Arc::clone(&topic.name),
            partitions,
            source,
            target,
            pause,
            reason,
        }));
    }
}

impl Broker {
    /// Returns this broker's latest 512 moves between shards, newest first.
    ///
    /// # Errors
    /// `ShuttingDown` if shard 0 has stopped.
    pub async fn recent_moves(&self) -> Result<Vec<Arc<CompletedMove>>, BrokerError> {
        let list = async |broker: &Rc<BrokerShard>| {
            let moves = broker.mover.history.moves.borrow();
            moves.iter().rev().cloned().collect::<Vec<_>>()
        };
        let moves = self.inner.invoke_on(ShardId(0), CallKind::Control, list);
        Ok(moves.await?)
    }

    /// Returns the pauses of this broker's moves, or `None` on any shard but shard 0.
    pub fn move_pauses(&self) -> Option<MovePauses> {
        (self.inner.shard == ShardId(0)).then(|| self.inner.mover.history.pauses.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_counts_in_the_first_bucket_that_fits() {
        let mut pauses = MovePauses::default();
        for pause_us in [1_000, 1_001, 2_000, 3_000_000] {
            pauses.add(Duration::from_micros(pause_us));
        }

        let mut used = pauses.buckets();
        used.retain(|(_, count)| *count > 0);
        assert_eq!(used, [(0.001, 1), (0.002, 2), (f64::INFINITY, 1)]);
    }
}
