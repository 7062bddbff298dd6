//! Values that are created before the shards start, one for each shard to take.

use std::sync::{Mutex, PoisonError};

use tailwater_shards::ShardId;

/// One value per shard. Used only at startup, so its lock never blocks a running shard.
pub(crate) struct PerShard<T> {
    places: Mutex<Vec<Option<T>>>,
}

impl<T> PerShard<T> {
    /// Stores the values, given in shard order.
    pub(crate) fn new(things: impl IntoIterator<Item = T>) -> Self {
        Self {
            places: Mutex::new(things.into_iter().map(Some).collect()),
        }
    }

    /// Takes the shard's value. Returns `None` on later calls.
    pub(crate) fn take(&self, shard: ShardId) -> Option<T> {
        let mut places = self.places.lock().unwrap_or_else(PoisonError::into_inner);
        places.get_mut(usize::from(shard.0)).and_then(Option::take)
    }
}
