//! Decides which producers a full partition forgets.
//!
//! A retry of a forgotten producer's batch is appended a second time. A user must not be able to
//! cause that for others by using many producer IDs. So the producers that have been idle for
//! [`IDLE_MS`] are evicted first, and then the longest idle ones of the users that have the most.
//!
//! Batches do not name their user, so only the leader that receives a batch knows the owner. The
//! producers that a replica has copied or loaded count as one user until they append again.

use std::cmp::Reverse;
use std::hash::{DefaultHasher, Hash, Hasher};

use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;

use super::Producer;

/// The idle time after which a producer is unlikely to retry a batch. By default, Java's producer
/// gives up after two minutes, and librdkafka after five.
pub(super) const IDLE_MS: i64 = 15 * 60_000;

/// The user that a producer belongs to. This is a hash of the user's name, so that passing it with
/// every batch costs no reference count that the shards would share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ProducerOwner(u64);

impl ProducerOwner {
    /// The owner of the broker's own producers, and of those that were copied or loaded.
    pub const UNKNOWN: Self = Self(0);

    /// Returns the owner for a principal, such as `User:alice`.
    pub fn of(principal: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        principal.hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// Returns the IDs of the producers without an open transaction. The last is the first to evict.
pub(super) fn by_priority(
    producers: &HashMap<i64, Producer, FxBuildHasher>,
    now_ms: i64,
) -> Vec<i64> {
    let mut newest_first: Vec<_> = producers
        .iter()
        .filter(|(_, producer)| producer.open_from.is_none())
        .collect();
    newest_first.sort_unstable_by_key(|(id, producer)| Reverse((producer.last_used_ms, **id)));

    // A producer's rank is its position among its owner's producers. Each owner thus keeps one
    // producer before any owner keeps two, and so on.
    let mut counts: HashMap<ProducerOwner, usize, FxBuildHasher> = HashMap::default();
    let mut ranked = Vec::with_capacity(newest_first.len());
    for (id, producer) in newest_first {
        let count = counts.entry(producer.owner).or_default();
        *count += 1;
        let is_idle = now_ms.saturating_sub(producer.last_used_ms) >= IDLE_MS;
        let rank = if is_idle { usize::MAX } else { *count };
        ranked.push((rank, *id));
    }

    // The sort is stable, so the newest producer of each rank stays first.
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, id)| id).collect()
}
