//! The broker's part of the metrics: client traffic per topic, log sizes and offsets, and the inputs of consumer lag.
//!
//! Only `TopicTraffic` is updated on the request path. Everything else is read on demand, in paced slices.

mod lag;
mod pacer;
mod traffic;

use std::time::Duration;

use tailwater_partition::RemoteStats;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use crate::Broker;
pub use lag::{CommittedOffsets, LAG_QUERIES_MAX, LagQuery, PartitionLag};
pub use pacer::ScrapePacer;
pub(crate) use traffic::TopicTraffic;
pub use traffic::Traffic;

/// The size and offsets of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogMetrics {
    /// The partition.
    pub tp: TopicPartition,
    /// The log's local size in bytes.
    pub size_bytes: u64,
    /// The log start offset.
    pub log_start: i64,
    /// The high watermark.
    pub high_watermark: i64,
    /// Whether this replica is the leader.
    pub is_leader: bool,
    /// The remote part of a tiered partition.
    pub remote: Option<RemoteStats>,
}

/// One shard's measurements of topics and partitions.
#[derive(Clone, Debug, Default)]
pub struct TopicMetrics {
    /// The traffic that this shard has counted, by topic ID. Topics without any are omitted.
    pub traffic: Vec<(Uuid, Traffic)>,
    /// The replicas on this shard.
    pub logs: Vec<LogMetrics>,
    /// See [`Broker::snapshot_lag`].
    pub snapshot_lag: Duration,
}

impl Broker {
    /// Returns this shard's measurements of all topics. Pauses periodically.
    pub async fn topic_metrics(&self) -> TopicMetrics {
        let (broker, image) = (&self.inner, self.image());
        let (mut metrics, mut work) = (TopicMetrics::default(), ScrapePacer::default());
        for topic in image.topics() {
            let traffic = broker.traffic.of(topic.id);
            metrics.traffic.extend(traffic.map(|it| (topic.id, it)));
            for tp in broker.own_partitions(topic) {
                let found = broker.partitions.borrow().find(tp);
                metrics.logs.extend(found.ok().map(|partition| LogMetrics {
                    tp,
                    size_bytes: partition.size_bytes(),
                    log_start: partition.log_start(),
                    high_watermark: partition.high_watermark().0,
                    is_leader: partition.is_leader(),
                    remote: partition.remote_stats(),
                }));
                work.spend(1).await;
            }
            work.spend(1).await;
        }
        metrics.snapshot_lag = self.snapshot_lag();
        metrics
    }
}
