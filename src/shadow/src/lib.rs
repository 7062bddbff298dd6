//! The shadow: mirrors topics from a running Kafka cluster, preserving batches, offsets and leader epochs.
//!
//! The shadow connects to the source cluster as an ordinary consumer. On shard 0, `metadata_sync` syncs topics,
//! configurations and partition leaders, and `offsets` syncs committed group offsets. On every shard, `shard` runs one
//! `fetcher` per source broker that leads one of the shard's partitions. This crate must not depend on how records are
//! stored or served. See docs/decisions/shadow.md.
//!
//! Invariants:
//! - No request modifies the source.
//! - A fetch only starts from an offset that is durable locally.
//! - A batch is appended only after `validate` has accepted it.
//! - Records are truncated only in response to a leader whose epoch is at least the highest seen so far.
//! - A topic is deleted only if every source broker confirms its deletion.

mod backoff;
mod config;
mod error;
mod fetch_state;
mod fetcher;
mod metadata_sync;
mod offsets;
mod rate_limiter;
mod session;
mod shard;
mod shared_state;
mod status;
mod validate;

use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_shards::{ShardId, Task, spawn};

pub use config::{Pattern, ShadowConfig};
use rate_limiter::RateLimiter;
use shared_state::SharedState;
pub use status::status_of;
pub use tailwater_metadata::shadow_status::{STATUS_CONFIG, Status, TopicState, TopicStatus};

/// The shadow's process-wide state, shared by all shards.
#[derive(Debug)]
pub struct Shadow {
    config: ShadowConfig,
    /// The limit in bytes on the combined size of one shard's fetch responses.
    shard_bytes_max: u64,
    shared_state: SharedState,
    rate_limiter: RateLimiter,
}

impl Shadow {
    /// Creates the state for `shards` shards. The fetches of one shard request at most `shard_bytes_max` bytes in
    /// total.
    pub fn new(config: ShadowConfig, shards: u16, shard_bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            rate_limiter: RateLimiter::new(config.bytes_per_s),
            config,
            shard_bytes_max,
            shared_state: SharedState::new(shards),
        })
    }

    /// Spawns the current shard's tasks. Call it once every shard has its broker, and drop the tasks only at shutdown.
    pub fn start(self: &Arc<Self>, broker: &Broker) -> Vec<Task<()>> {
        let follow = shard::run(Arc::clone(self), broker.clone());
        let mut tasks = vec![spawn("shadow", follow)];
        if tailwater_shards::shard() == ShardId(0) {
            let metadata_sync = metadata_sync::run(Arc::clone(self), broker.clone());
            tasks.push(spawn("shadow-metadata", metadata_sync));
            let offsets = offsets::run(Arc::clone(self), broker.clone());
            tasks.push(spawn("shadow-offsets", offsets));
        }
        tasks
    }

    /// Returns the mirroring status of each topic, up to 100 ms old. Can be called from any thread.
    pub fn status(&self) -> Status {
        match &*self.shared_state.image.load() {
            Some(image) => status_of(image, Some(self)),
            None => Status::default(),
        }
    }
}
