//! The shadow: topics of any running Kafka, copied batch for batch at the same offsets and leader epochs.
//!
//! Owns the connections to the source, and reads there as a consumer does. On shard 0, `survey` keeps topics and
//! their configurations in step and says who leads what; `offsets` keeps groups in step. On every shard,
//! `shard` runs one `fetcher` for each source broker that leads a partition of that shard. It must not know how
//! records are stored or served. (docs/decisions/shadow.md)
//!
//! Invariants: no request changes the source; a fetch asks on only from what is durable here; a batch is appended
//! only after `vet` has passed it; records are given up only on the word of a leader whose epoch is not older than
//! any seen before, and a topic only on the word of every broker.

mod board;
mod config;
mod fetcher;
mod follower;
mod offsets;
mod pace;
mod problem;
mod session;
mod shard;
mod status;
mod survey;
mod trouble;
mod vet;

use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_shards::{ShardId, Task, spawn};

use board::Board;
pub use config::{Pattern, ShadowConfig};
use pace::Pace;
pub use status::{STATUS_CONFIG, Status, TopicState, TopicStatus};

/// What the shards of a process share of its shadow.
#[derive(Debug)]
pub struct Shadow {
    config: ShadowConfig,
    /// What the answers of all fetches of one shard may hold together.
    shard_bytes_max: u64,
    board: Board,
    pace: Pace,
}

impl Shadow {
    /// For so many shards. The fetches of one together ask for `shard_bytes_max` at most.
    pub fn new(config: ShadowConfig, shards: u16, shard_bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            pace: Pace::new(config.bytes_per_s),
            config,
            shard_bytes_max,
            board: Board::new(shards),
        })
    }

    /// Begins the current shard's part, once every shard has its broker. Drop the tasks only when the shard stops.
    pub fn start(self: &Arc<Self>, broker: &Broker) -> Vec<Task<()>> {
        let follow = shard::run(Arc::clone(self), broker.clone());
        let mut tasks = vec![spawn("shadow", follow)];
        if tailwater_shards::shard() == ShardId(0) {
            let survey = survey::run(Arc::clone(self), broker.clone());
            tasks.push(spawn("shadow-survey", survey));
            let offsets = offsets::run(Arc::clone(self), broker.clone());
            tasks.push(spawn("shadow-offsets", offsets));
        }
        tasks
    }

    /// How far each topic is, as of a tenth of a second ago. For any thread.
    pub fn status(&self) -> Status {
        match &*self.board.image.load() {
            Some(image) => Status::of(image, Some(self)),
            None => Status::default(),
        }
    }
}
