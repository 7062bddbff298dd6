//! Values that are created before the shards start, one for each shard to take.

use std::sync::{Mutex, PoisonError};

use tailwater_shards::ShardId;

/// One value per shard. Used only at startup, so its lock never blocks a running shard.
pub(crate) struct PerShard<T> {
    slots: Mutex<Vec<Option<T>>>,
}

impl<T> PerShard<T> {
    /// Stores the values, given in shard order.
    pub(crate) fn new(values: impl IntoIterator<Item = T>) -> Self {
        Self {
            slots: Mutex::new(values.into_iter().map(Some).collect()),
        }
    }

    /// Takes the shard's value. Returns `None` on later calls.
    pub(crate) fn take(&self, shard: ShardId) -> Option<T> {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        slots.get_mut(usize::from(shard.0)).and_then(Option::take)
    }
}
