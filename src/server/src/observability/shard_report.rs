//! The measurements that one *shard* (server thread) contributes to a scrape of `/metrics`.
//!
//! Each shard runs [`ShardReport::collect`] when the metrics collector asks, and the collector adds
//! up the reports of all shards.

use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::metrics::TopicMetrics;
use tailwater_broker::{Broker, MovePauses};
use tailwater_metadata::MetadataImage;
use tailwater_shards::{ShardId, dir, shard, timeout};
use tailwater_storage::Storage;

use super::request_errors::ErrorCounts;
use crate::config::ServerConfig;
use crate::shard::Shard;

/// The longest wait for the file system's statistics.
const DISK_TIMEOUT: Duration = Duration::from_millis(250);

/// The space on the data directory's file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The file system's size.
    pub size_bytes: u64,
    /// The space that is available to the broker, including the part that `--disk-reserve` keeps
    /// free.
    pub free_bytes: u64,
}

/// One shard's measurements.
#[derive(Debug)]
pub(crate) struct ShardReport {
    pub(super) image: Arc<MetadataImage>,
    pub(super) topics: TopicMetrics,
    pub(super) errors: ErrorCounts,
    pub(super) clients: Vec<Arc<crate::ClientReport>>,
    pub(super) connections: usize,
    pub(super) producer_states: usize,
    /// The name of each memory pool, and its bytes in use.
    pub(super) memory: [(&'static str, u64); 5],
    /// Measured by shard 0 only.
    pub(super) disk: Option<DiskSpace>,
    /// Known to shard 0 only.
    pub(super) move_pauses: Option<MovePauses>,
}

impl ShardReport {
    /// Measures the current shard. `server` has the shard's client connections and their memory
    /// budgets. On a standalone broker, it is `None` until the shard's first connection.
    pub(crate) async fn collect(
        config: &ServerConfig,
        broker: &Broker,
        storage: &Storage,
        server: Option<&Shard>,
    ) -> Self {
        let mut disk = None;
        if shard() == ShardId(0)
            && let Ok(Ok(space)) = timeout(DISK_TIMEOUT, dir::free_bytes(&config.data_dir)).await
        {
            disk = Some(DiskSpace {
                size_bytes: space.total_bytes,
                free_bytes: space.free_bytes,
            });
        }

        let plan = config.memory_plan();
        let requests = server.map_or(0, |server| {
            let total = plan.requests_bytes + plan.working_bytes;
            total.saturating_sub(server.request_memory.available())
        });

        Self {
            topics: broker.topic_metrics().await,
            // Read the metadata after the counters. If a topic is deleted meanwhile, its counters
            // are dropped, and the metadata must not list the topic any more.
            image: broker.image(),
            clients: server
                .map(|server| server.client_metrics.current())
                .unwrap_or_default(),
            errors: server
                .map(|server| server.errors.counts())
                .unwrap_or_default(),
            connections: server.map_or(0, |server| server.registry.len()),
            producer_states: broker.producer_usage().producers,
            memory: [
                ("caches", storage.cached_bytes() as u64),
                ("coordinators", broker.coordinator_bytes()),
                ("producers", broker.producer_usage().bytes as u64),
                ("requests", requests),
                (
                    "responses",
                    server.map_or(0, |server| server.replies.held()),
                ),
            ],
            disk,
            move_pauses: broker.move_pauses(),
        }
    }
}
