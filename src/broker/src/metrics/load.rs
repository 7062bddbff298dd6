//! The recent client traffic of each partition, and the broker's report to the balancer.
//!
//! The *balancer* runs on the active controller, and moves replicas between brokers to even out
//! their load. It polls every broker's [`Broker::load_report`]. For the rates in that report, each
//! shard counts the produced and fetched bytes per partition in two consecutive windows of 30
//! seconds ([`RecentTraffic`]).

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;
use tailwater_metadata::balancer::{BalancerStatus, LoadReport, TrafficRates};
use tailwater_shards::{Instant, ShardId, Space, YieldBudget, dir, now};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::Traffic;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::{Broker, BrokerError};

/// The length of one measuring window.
const WINDOW: Duration = Duration::from_secs(30);

/// The bytes written and read in the current window and in the previous one. Only partitions with
/// traffic take memory, and an idle shard does no work.
#[derive(Default)]
pub(super) struct RecentTraffic {
    /// The current window, then the previous window.
    windows: [HashMap<TopicPartition, WindowBytes, FxBuildHasher>; 2],
    /// When the current window ends; `None` until the first window starts.
    window_end: Option<Instant>,
}

/// The bytes that clients wrote to and read from one partition in one window.
#[derive(Default)]
struct WindowBytes {
    written: u64,
    read: u64,
}

/// One window's contribution to a partition's traffic.
#[derive(Debug, PartialEq)]
struct PartitionRates {
    /// The partition.
    tp: TopicPartition,
    /// The rate at which clients wrote.
    written_bytes_per_s: u64,
    /// The rate at which clients read.
    read_bytes_per_s: u64,
}

impl RecentTraffic {
    #[inline]
    pub(super) fn add(&mut self, tp: TopicPartition, traffic: Traffic, now: Instant) {
        self.advance(now);
        let bytes = self.windows[0].entry(tp).or_default();
        bytes.written += traffic.bytes_in;
        bytes.read += traffic.bytes_out;
    }

    /// Starts a new window if the current window has ended. Returns the end of the window that
    /// contains `now`.
    #[inline]
    fn advance(&mut self, now: Instant) -> Instant {
        let start = match self.window_end {
            Some(end) if now < end => return end,
            Some(end) if now < end + WINDOW => end,
            _ => {
                // More than a whole window has passed without traffic, so both windows are
                // outdated.
                self.windows[0].clear();
                now
            }
        };

        self.windows.swap(0, 1);
        self.windows[0].clear();
        *self.window_end.insert(start + WINDOW)
    }

    /// Returns each partition's write rate and read rate, in bytes per second. A partition has one
    /// entry for each window with traffic, and its entries add up.
    fn rates(&mut self, now: Instant) -> Vec<PartitionRates> {
        // The windows cover the time from the start of the previous window until now.
        let window_left = self.advance(now) - now;
        let seconds = (2 * WINDOW - window_left).as_secs_f64();
        let rate = |bytes: u64| (bytes as f64 / seconds) as u64;
        let entries = self.windows.iter().flatten();
        entries
            .map(|(tp, bytes)| PartitionRates {
                tp: *tp,
                written_bytes_per_s: rate(bytes.written),
                read_bytes_per_s: rate(bytes.read),
            })
            .collect()
    }
}

impl Broker {
    /// Returns the bytes per second that clients have written and read through this broker in the
    /// last 30 to 60 seconds, by topic ID and partition index. Partitions without traffic are
    /// omitted.
    ///
    /// # Errors
    /// `ShuttingDown` if a shard has stopped.
    pub async fn partition_traffic(
        &self,
    ) -> Result<BTreeMap<Uuid, BTreeMap<i32, TrafficRates>>, BrokerError> {
        let mut totals = BTreeMap::<Uuid, BTreeMap<i32, TrafficRates>>::new();
        let mut work = YieldBudget::default();

        // Add up all shards, because a fetch is counted on the shard of its session, which need not
        // own the partition.
        for shard in (0..self.inner.shards).map(ShardId) {
            let rates =
                async |broker: &Rc<BrokerShard>| broker.traffic.recent.borrow_mut().rates(now());
            for entry in self.inner.invoke_on(shard, CallKind::Client, rates).await? {
                let total = totals
                    .entry(entry.tp.topic)
                    .or_default()
                    .entry(entry.tp.partition)
                    .or_default();
                total.written_bytes_per_s += entry.written_bytes_per_s;
                total.read_bytes_per_s += entry.read_bytes_per_s;
                work.spend(1).await;
            }
        }
        Ok(totals)
    }

    /// Measures the disk and all replicas for the balancer. Pauses periodically.
    ///
    /// # Errors
    /// `Storage` if the free space is unknown, and `ShuttingDown` if a shard has stopped.
    pub async fn load_report(&self) -> Result<LoadReport, BrokerError> {
        let space = dir::free_bytes(Path::new(self.log_dir())).await;
        let Space {
            total_bytes,
            free_bytes,
        } = space.map_err(|error| BrokerError::Storage {
            detail: error.to_string(),
        })?;

        let mut report = LoadReport {
            total_bytes,
            free_bytes,
            replicas: BTreeMap::new(),
            traffic: self.partition_traffic().await?,
        };

        // Add the size and the high watermark of each shard's replicas.
        let measure = async |broker: &Rc<BrokerShard>| broker.topic_metrics().await.logs;
        let mut work = YieldBudget::default();
        for shard in (0..self.inner.shards).map(ShardId) {
            let logs = self
                .inner
                .invoke_on(shard, CallKind::Client, measure)
                .await?;
            for log in logs {
                let of_topic = report.replicas.entry(log.tp.topic).or_default();
                of_topic.insert(log.tp.partition, (log.size_bytes, log.high_watermark));
                work.spend(1).await;
            }
        }
        Ok(report)
    }

    /// Returns the balancer's status, or `None` unless this node is the active controller of a
    /// cluster.
    pub async fn balancer_status(&self) -> Option<Arc<BalancerStatus>> {
        let read = async |broker: &Rc<BrokerShard>| broker.control_plane().ok()?.balancer_status();
        self.inner
            .invoke_on(ShardId(0), CallKind::Client, read)
            .await
            .ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_steady_across_windows_and_expires() {
        let at = |seconds: u64| Instant::from_nanos(seconds * 1_000_000_000);
        let mut recent = RecentTraffic::default();
        let tp = TopicPartition::new(Uuid::nil(), 0);
        let traffic = Traffic {
            bytes_in: 1000,
            ..Traffic::default()
        };
        for second in 0..100 {
            let rates = recent.rates(at(second));
            let rate: u64 = rates.iter().map(|entry| entry.written_bytes_per_s).sum();
            assert!(second < 30 || (999..=1000).contains(&rate), "{rate}");
            recent.add(tp, traffic, at(second));
        }
        assert_eq!(recent.rates(at(160)), []);
    }
}
