//! The broker's part of the metrics: client traffic per topic, log sizes and offsets, and the
//! inputs of consumer lag.
//!
//! Only `TopicTraffic` is updated on the request path. Everything else is read when the metrics are
//! scraped, by [`Broker::topic_metrics`] on each shard. That walks all partitions, so a
//! [`ScrapePacer`] makes it pause regularly.

mod lag;
mod load;
mod pacer;
mod traffic;

use std::time::Duration;

use tailwater_partition::RemoteStats;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use crate::Broker;
use crate::broker::BrokerShard;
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
    /// How far the copies of compacted partitions in the object store are overdue. See
    /// [`Broker::snapshot_lag`].
    pub snapshot_lag: Duration,
    /// The size of the batches of diskless partitions that wait to be written to the object store.
    pub journal_pending_bytes: usize,
    /// The number of diskless partitions whose new leader has yet to load them from the object
    /// store.
    pub recovering_partitions: usize,
    /// The number of times that a share group has skipped records because they were deleted.
    pub share_gaps: u64,
}

impl Broker {
    /// Returns this shard's measurements of all topics. Pauses periodically.
    pub async fn topic_metrics(&self) -> TopicMetrics {
        let metrics = self.inner.topic_metrics().await;
        TopicMetrics {
            snapshot_lag: self.snapshot_lag(),
            journal_pending_bytes: self.inner.journal_pending_bytes(),
            share_gaps: self.inner.shares.gaps.get(),
            ..metrics
        }
    }
}

impl BrokerShard {
    /// Measures the traffic and the logs.
    async fn topic_metrics(&self) -> TopicMetrics {
        let image = self.image();
        let mut metrics = TopicMetrics::default();
        let mut work = ScrapePacer::default();

        for topic in image.topics() {
            if let Some(traffic) = self.traffic.of(topic.id) {
                metrics.traffic.push((topic.id, traffic));
            }

            for tp in self.own_partitions(topic) {
                if let Ok(partition) = self.partitions.borrow().find(tp) {
                    if partition.is_recovering() {
                        metrics.recovering_partitions += 1;
                    }
                    metrics.logs.push(LogMetrics {
                        tp,
                        size_bytes: partition.size_bytes(),
                        log_start: partition.log_start(),
                        high_watermark: partition.high_watermark().0,
                        is_leader: partition.is_leader(),
                        remote: partition.remote_stats(),
                    });
                }
                work.spend(1).await;
            }
            work.spend(1).await;
        }
        metrics
    }
}
