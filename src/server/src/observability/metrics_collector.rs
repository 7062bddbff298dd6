//! Collects the metrics that only the *shards* (the server's threads) know, for one scrape of
//! `/metrics`.
//!
//! The admin API calls [`MetricsCollector::collect`] outside the shards. That call asks every shard
//! for a report and adds the reports up. It then asks shard 0 for the consumer lag. Clients choose
//! the names of topics and groups, so only a limited number of them get their own series (the
//! *limit* in the comments below).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tailwater_broker::MovePauses;
use tailwater_broker::metrics::LogMetrics;
use tailwater_security::Buckets;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::consumer_lag::{GroupLag, LOOKUP_TIME_MAX, LagReport};
use super::quota_series::{QuotaSelection, QuotaSeries};
use super::request_errors::ErrorCounts;
use super::series_limits::{
    GroupSelection, GroupSeries, SeriesLimits, TopicSelection, TopicSeries,
};
use super::shard_query::ShardQuery;
use super::shard_report::{DiskSpace, ShardReport};
use crate::config::ServerConfig;

/// The longest wait for a round of the lag computation, which also reads the committed offsets.
const LAG_TIMEOUT: Duration = LOOKUP_TIME_MAX.saturating_add(Duration::from_secs(1));
/// The lag is reused for this multiple of the time that it took to compute, so that frequent
/// scrapes stay cheap.
const LAG_REUSE_FACTOR: u32 = 10;
/// The longest time for which the lag is reused.
const LAG_REUSE_MAX: Duration = Duration::from_secs(10);

/// The queries that the shards serve for a scrape.
#[derive(Clone, Debug)]
pub(crate) struct MetricsQueries {
    pub(crate) shards: ShardQuery<Arc<ShardReport>>,
    /// Served by shard 0 only.
    pub(crate) lag: ShardQuery<Arc<LagReport>>,
}

impl MetricsQueries {
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            shards: ShardQuery::new(usize::from(shards)),
            lag: ShardQuery::new(1),
        }
    }
}

/// The result of [`MetricsCollector::collect`].
#[derive(Debug)]
pub struct MetricsReport {
    /// `--memory`, in bytes.
    pub memory_limit_bytes: u64,
    /// `--disk-reserve`, in bytes.
    pub disk_reserve_bytes: u64,
    /// The space for the data directory; `None` if it could not be measured in time.
    pub disk: Option<DiskSpace>,
    /// The sums over all shards. `None` if a shard did not respond in time, because counters would
    /// then decrease.
    pub totals: Option<BrokerTotals>,
    /// The consumer lag; `None` if it was not computed in time.
    pub lag: Option<ConsumerLag>,
}

/// The sums of all shards' measurements.
#[derive(Debug, Default)]
pub struct BrokerTotals {
    /// The number of topics in the cluster.
    pub topic_count: usize,
    /// The number of partitions in the cluster.
    pub partition_count: usize,
    /// The number of open client connections.
    pub connections: usize,
    /// The number of pairs of a producer and a local replica for which state is kept.
    pub producer_states: usize,
    /// The bytes in use, by memory pool.
    pub memory: BTreeMap<&'static str, u64>,
    /// The errors in responses to clients.
    pub errors: ErrorCounts,
    /// The latest metrics of a limited number of clients, by instance ID.
    pub clients: BTreeMap<String, Arc<crate::ClientReport>>,
    /// The topics within the limit, and the sum of the others.
    pub topics: Vec<TopicSeries>,
    /// The number of topics beyond the limit.
    pub topics_omitted: usize,
    /// The largest local replicas, each with its topic's name.
    pub partitions: Vec<(Arc<str>, LogMetrics)>,
    /// The number of local replicas beyond the limit.
    pub partitions_omitted: usize,
    /// The client quotas within the limit, and the sum of the others for each kind of quota.
    pub quotas: Vec<QuotaSeries>,
    /// The number of client quotas beyond the limit.
    pub quotas_omitted: usize,
    /// The number of local replicas that have stopped tiering because the bucket does not match
    /// their logs.
    pub remote_conflicts: usize,
    /// The longest time for which a compacted partition's periodic copy to object storage (its
    /// *snapshot*) has been due.
    pub snapshot_lag: Duration,
    /// The size of the batches of diskless partitions that wait to be uploaded to object storage.
    /// The objects that hold a shard's newest batches are its *journal*.
    pub journal_pending_bytes: usize,
    /// The number of diskless partitions whose new leader has yet to load them from object storage.
    pub recovering_partitions: usize,
    /// The number of times that a share group has skipped records because they were deleted.
    pub share_gaps: u64,
    /// The times for which moves between shards have paused their partitions.
    pub move_pauses: MovePauses,
}

impl BrokerTotals {
    /// Adds the measurements of one shard that do not belong to a topic.
    fn add_shard(&mut self, report: &ShardReport) {
        self.connections += report.connections;
        self.producer_states += report.producer_states;
        self.journal_pending_bytes += report.topics.journal_pending_bytes;
        self.recovering_partitions += report.topics.recovering_partitions;
        self.share_gaps += report.topics.share_gaps;
        self.snapshot_lag = self.snapshot_lag.max(report.topics.snapshot_lag);
        self.move_pauses = report.move_pauses.unwrap_or(self.move_pauses);

        for (pool, bytes) in report.memory {
            *self.memory.entry(pool).or_default() += bytes;
        }
        for (key, count) in &report.errors {
            *self.errors.entry(*key).or_default() += count;
        }

        // A client may have pushed to several shards. Keep its latest report, which another
        // principal cannot replace.
        for client in &report.clients {
            let is_kept = match self.clients.get(&client.instance) {
                Some(known) => {
                    known.principal == client.principal && known.expires < client.expires
                }
                None => self.clients.len() < super::client_metrics::CLIENTS_MAX,
            };
            if is_kept {
                self.clients
                    .insert(client.instance.clone(), Arc::clone(client));
            }
        }
    }

    /// Adds one shard's traffic and logs to `topics`, and lists its replicas. Topics that are not
    /// in `topics` have been deleted, and are ignored. So are the replicas in `seen`, which two
    /// shards have reported because they moved during the scrape.
    fn add_topics(
        &mut self,
        report: &ShardReport,
        topics: &mut BTreeMap<Uuid, TopicSeries>,
        seen: &mut BTreeSet<TopicPartition>,
    ) {
        for (id, traffic) in &report.topics.traffic {
            if let Some(topic) = topics.get_mut(id) {
                topic.traffic += *traffic;
            }
        }

        for log in &report.topics.logs {
            let Some(topic) = topics.get_mut(&log.tp.topic) else {
                continue;
            };
            if !seen.insert(log.tp) {
                continue;
            }
            topic.size_bytes += log.size_bytes;
            if let Some(remote) = log.remote {
                if remote.is_conflicted {
                    self.remote_conflicts += 1;
                }
                // All replicas share one copy in the bucket, so only the leader counts it.
                if log.is_leader {
                    topic.remote.get_or_insert_default().merge(remote.into());
                }
            }
            self.partitions.push((Arc::clone(&topic.name), *log));
        }
    }
}

/// The lag of the groups that this broker coordinates.
#[derive(Debug)]
pub struct ConsumerLag {
    /// The pairs of group and topic within the limit, and the sum of the others.
    pub groups: Vec<GroupLag>,
    /// The share groups that lag most, up to the same limit.
    pub shares: Vec<crate::ShareProgress>,
    /// The number of pairs beyond the limit.
    pub omitted: usize,
    /// The number of pairs whose lag in records or in seconds is unknown.
    pub unknown: usize,
}

/// The source of the metrics that must be requested from the shards. It remembers which topics have
/// their own series.
#[derive(Clone, Debug)]
pub struct MetricsCollector {
    queries: MetricsQueries,
    shards: usize,
    limits: SeriesLimits,
    memory_limit_bytes: u64,
    disk_reserve_bytes: u64,
    topic_selection: TopicSelection,
    group_selection: GroupSelection,
    buckets: Arc<Buckets>,
    /// Shared by all clones, because the buckets report each consumption only once.
    quota_selection: Arc<Mutex<QuotaSelection>>,
    /// The last lag report, and the time until which it is reused.
    lag: Option<(Arc<LagReport>, Instant)>,
}

impl MetricsCollector {
    pub(crate) fn new(
        config: &ServerConfig,
        queries: MetricsQueries,
        buckets: Arc<Buckets>,
    ) -> Self {
        Self {
            queries,
            shards: config.cpus.len(),
            limits: config.series_limits,
            memory_limit_bytes: config.memory_bytes,
            disk_reserve_bytes: config.disk_reserve_bytes,
            topic_selection: TopicSelection::default(),
            group_selection: GroupSelection::default(),
            buckets,
            quota_selection: Arc::default(),
            lag: None,
        }
    }

    /// Returns the limits on the number of series.
    pub fn limits(&self) -> SeriesLimits {
        self.limits
    }

    /// Queries the shards. Blocks for at most four seconds, and must not be called on a shard.
    pub fn collect(&mut self) -> MetricsReport {
        let reports = self.queries.shards.take();
        let is_complete = reports.len() == self.shards;
        let mut report = MetricsReport {
            memory_limit_bytes: self.memory_limit_bytes,
            disk_reserve_bytes: self.disk_reserve_bytes,
            disk: reports.iter().find_map(|report| report.disk),
            totals: None,
            lag: None,
        };
        if is_complete {
            report.totals = Some(self.totals(&reports));
            report.lag = self.consumer_lag();
        }
        report
    }

    /// Adds up the reports of all shards, and applies the limits on topics, quotas and partitions.
    fn totals(&mut self, reports: &[Arc<ShardReport>]) -> BrokerTotals {
        let mut totals = BrokerTotals::default();

        // Take the list of topics from the newest metadata of any shard. A shard drops its counters
        // when it learns that a topic was deleted. Older metadata would still list that topic, with
        // counters that have decreased.
        let images = reports.iter().map(|report| &report.image);
        let Some(image) = images.max_by_key(|image| image.version()) else {
            return totals;
        };
        totals.topic_count = image.topic_count();
        totals.partition_count = image.partition_count();

        let mut topics = BTreeMap::<Uuid, TopicSeries>::new();
        for topic in image.topics() {
            topics.entry(topic.id).or_default().name = Arc::clone(&topic.name);
        }
        let mut seen = BTreeSet::new();
        for report in reports {
            totals.add_shard(report);
            totals.add_topics(report, &mut topics, &mut seen);
        }

        totals.topics = self.topic_selection.update(&topics, self.limits.topics_max);
        totals.topics_omitted = self.topic_selection.omitted_count();

        let mut selection = self
            .quota_selection
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let consumption = self.buckets.take_consumption();
        let table = &image.security().quotas;
        totals.quotas = selection.update(consumption, table, self.limits.quotas_max);
        totals.quotas_omitted = selection.omitted_count();

        // Keep only the largest replicas.
        let partitions = &mut totals.partitions;
        let partitions_max = self.limits.partitions_max;
        totals.partitions_omitted = partitions.len().saturating_sub(partitions_max);
        partitions.sort_unstable_by_key(|(_, log)| (Reverse(log.size_bytes), log.tp));
        partitions.truncate(partitions_max);
        totals
    }

    /// Returns the consumer lag within the limit on groups, or `None` if it could not be computed
    /// in time.
    #[expect(clippy::disallowed_methods, reason = "runs outside the shards")]
    fn consumer_lag(&mut self) -> Option<ConsumerLag> {
        // Reuse the last report until it expires, and then have shard 0 compute a new report.
        let started = Instant::now();
        self.lag.take_if(|(_, until)| *until <= started);
        if self.lag.is_none() {
            let report = self.queries.lag.take_within(LAG_TIMEOUT).pop()?;
            let finished = Instant::now();
            let reuse = ((finished - started) * LAG_REUSE_FACTOR).min(LAG_REUSE_MAX);
            self.lag = Some((report, finished + reuse));
        }

        let (report, _) = self.lag.as_ref()?;
        let GroupSeries {
            series: groups,
            omitted,
        } = self
            .group_selection
            .update(&report.groups, self.limits.groups_max);
        let without_age = report.groups.iter().filter(|lag| lag.age.is_none());
        Some(ConsumerLag {
            groups,
            shares: report
                .shares
                .iter()
                .take(self.limits.groups_max)
                .cloned()
                .collect(),
            omitted: omitted + report.shares.len().saturating_sub(self.limits.groups_max),
            unknown: report.skipped + without_age.count(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_are_omitted_unless_every_shard_responds() {
        let config = crate::config::tests::config(64 << 20, None);
        let report =
            MetricsCollector::new(&config, MetricsQueries::new(2), Arc::default()).collect();
        assert!(report.totals.is_none() && report.lag.is_none());
        assert_eq!(report.memory_limit_bytes, config.memory_bytes);
    }
}
