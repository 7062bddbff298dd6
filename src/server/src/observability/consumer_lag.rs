//! Computes the lag of the groups that this broker coordinates, when `/metrics` is scraped. Runs on
//! shard 0, the first of the server's threads.
//!
//! A group has one coordinator, so only one node of a cluster reports the group. In each *round*
//! ([`LagCollector::collect`]), that node reads the committed offsets. It then asks each
//! partition's leader how many records follow the committed offset, and how old the first of those
//! records is. The results are summed by group and topic.
//!
//! Finding the age can take a disk read. Each round therefore remembers the batches that it found,
//! and passes them along with the next round's queries. `ScrapePacer` sleeps after each slice of
//! work, so that a round does not delay requests.
//!
//! If each leader reported its own partitions, a failed node would silently lower the sum. Here a
//! missing leader makes the lag unknown. The age is read from the log, because interpolating
//! between samples of the high watermark knows nothing after a restart or a failover.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tailwater_broker::Broker;
use tailwater_broker::metrics::{LAG_QUERIES_MAX, LagQuery, PartitionLag, ScrapePacer};
use tailwater_cluster::PeerClients;
use tailwater_group::TopicOffsets;
use tailwater_partition::BatchTime;
use tailwater_shards::{now, timeout, wall_clock_ms};
use tailwater_storage::TopicPartition;

use super::share_progress::ShareReport;

/// The most committed offsets in one round. The lag of further groups and topics is unknown.
const OFFSETS_MAX: usize = 100_000;
/// The time in which leaders may read batches for their timestamps. The next round continues with
/// the remaining batches.
const READ_TIME_MAX: Duration = Duration::from_millis(500);
/// The time in which leaders must respond. The lag in their remaining partitions is unknown.
pub(super) const LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);

/// The lag of one group in one topic, over the partitions in which it has committed an offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupLag {
    /// The group ID.
    pub group: Arc<str>,
    /// The topic's name.
    pub topic: Arc<str>,
    /// The sum of the partitions' lags in offsets; `None` if any is unknown.
    pub records: Option<u64>,
    /// The number of offsets that were deleted before the group read them, in the partitions whose
    /// lag is known.
    pub skipped: u64,
    /// The age of the oldest unread batch; `None` if the age is unknown for any partition.
    pub age: Option<Duration>,
}

impl GroupLag {
    /// Creates the lag of a group that has read everything.
    pub(super) fn zero(group: Arc<str>, topic: Arc<str>) -> Self {
        Self {
            group,
            topic,
            records: Some(0),
            skipped: 0,
            age: Some(Duration::ZERO),
        }
    }

    /// Adds one partition's lag, which is `None` if it is unknown.
    fn add(&mut self, lag: Option<PartitionLag>, now_ms: i64) {
        // One unknown partition makes the total unknown.
        let Some(lag) = lag else {
            self.records = None;
            self.age = None;
            return;
        };
        self.records = self.records.map(|sum| sum.saturating_add(lag.records));
        self.skipped = self.skipped.saturating_add(lag.skipped);

        // The age is that of the oldest unread batch, or zero if nothing is unread. It is unknown
        // if the batch was not read in time or has no timestamp.
        let age = match lag.oldest {
            Some(batch) if batch.timestamp_ms >= 0 => {
                let age_ms = u64::try_from(now_ms - batch.timestamp_ms).unwrap_or(0);
                Duration::from_millis(age_ms)
            }
            _ if lag.is_caught_up => Duration::ZERO,
            _ => {
                self.age = None;
                return;
            }
        };
        self.age = self.age.map(|oldest| oldest.max(age));
    }
}

/// The result of one round.
#[derive(Debug, Default)]
pub(crate) struct LagReport {
    pub(super) groups: Vec<GroupLag>,
    pub(super) shares: Vec<crate::ShareProgress>,
    /// The number of further pairs of group and topic, beyond [`OFFSETS_MAX`].
    pub(super) skipped: usize,
}

/// The position from which a group reads a partition next.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CommittedPosition {
    /// The partition.
    tp: TopicPartition,
    /// The committed offset.
    offset: i64,
}

/// The oldest unread batch, by partition and committed offset.
type OldestBatches = BTreeMap<CommittedPosition, BatchTime>;

/// A query to a leader, and the [`GroupLag`] to which its result is added.
struct PlannedQuery {
    group_index: usize,
    query: LagQuery,
}

/// The queries for one leader.
type Queries = Vec<PlannedQuery>;

/// The state that is kept between rounds.
pub(crate) struct LagCollector {
    broker: Broker,
    node_id: i32,
    /// The client for asking leaders on other nodes; `None` on a standalone broker.
    client: Option<PeerClients>,
    /// The batches that the last round found, so that an idle group causes no further reads.
    oldest: RefCell<OldestBatches>,
}

impl LagCollector {
    pub(crate) fn new(broker: Broker, node_id: i32, client: Option<PeerClients>) -> Self {
        Self {
            broker,
            node_id,
            client,
            oldest: RefCell::default(),
        }
    }

    /// Runs one round. Pauses periodically.
    pub(crate) async fn collect(&self) -> LagReport {
        let committed = self.broker.committed_offsets(OFFSETS_MAX).await;
        let (mut groups, by_leader) = self.plan(committed.topics).await;

        // Ask all leaders concurrently, and collect the share groups' progress meanwhile.
        let lookups = by_leader
            .iter()
            .map(|(leader, queries)| self.ask_leader(*leader, queries));
        let (results, ShareReport { shares, unknown }) = join(
            join_all(lookups),
            super::share_progress::collect(&self.broker),
        )
        .await;

        // Add up the results. A query that the leader did not get to counts as unknown.
        let now_ms = wall_clock_ms();
        let mut work = ScrapePacer::default();
        for (queries, lags) in by_leader.values().zip(results) {
            let mut lags = lags.into_iter();
            for PlannedQuery { group_index, query } in queries {
                let lag = lags.next().flatten();
                groups[*group_index].add(lag, now_ms);
                if let Some(batch) = lag.and_then(|lag| lag.oldest) {
                    let key = CommittedPosition {
                        tp: query.tp,
                        offset: query.offset,
                    };
                    self.oldest.borrow_mut().insert(key, batch);
                }
                work.spend(1).await;
            }
        }

        LagReport {
            groups,
            shares,
            skipped: committed.skipped + unknown,
        }
    }

    /// Returns a zero lag for each group and topic, and the queries for each leader. Each query
    /// carries the batch that the last round found for its offset. [`Self::oldest`] is left empty
    /// for this round to fill.
    async fn plan(&self, committed: Vec<TopicOffsets>) -> (Vec<GroupLag>, BTreeMap<i32, Queries>) {
        let image = self.broker.image();
        let mut oldest = self.oldest.take();
        let mut groups = Vec::new();
        let mut by_leader = BTreeMap::<i32, Queries>::new();
        let mut work = ScrapePacer::default();

        for entry in committed {
            let Some(topic) = image.topic(&entry.topic) else {
                continue;
            };
            for (partition, offset) in entry.offsets {
                let tp = TopicPartition::new(topic.id, partition);
                let oldest = oldest.get(&CommittedPosition { tp, offset }).copied();
                let leader = topic
                    .state(partition)
                    .map_or(self.node_id, |state| state.leader);
                let query = PlannedQuery {
                    group_index: groups.len(),
                    query: LagQuery { tp, offset, oldest },
                };
                by_leader.entry(leader).or_default().push(query);
                work.spend(1).await;
            }
            groups.push(GroupLag::zero(entry.group, entry.topic));
        }

        // Free the map entry by entry, because dropping a large map at once would stall the shard.
        while oldest.pop_first().is_some() {
            work.spend(1).await;
        }
        (groups, by_leader)
    }

    /// Sends `queries` to a leader in chunks, and returns the results in order. If the leader fails
    /// or is too slow, only the first queries have results.
    async fn ask_leader(&self, leader: i32, queries: &[PlannedQuery]) -> Vec<Option<PartitionLag>> {
        let mut lags = Vec::new();
        let mut read_time = READ_TIME_MAX;
        let client = if leader == self.node_id {
            None
        } else {
            self.client.as_ref()
        };

        let ask = async {
            for chunk in queries.chunks(LAG_QUERIES_MAX) {
                let chunk: Vec<_> = chunk.iter().map(|planned| planned.query).collect();
                let broker = &self.broker;
                let started = now();
                let found = match client {
                    Some(client) => {
                        Box::pin(client.partition_lags(leader, &chunk, read_time)).await
                    }
                    None => Ok(broker.partition_lags(chunk.clone(), read_time).await),
                };
                let found = match found {
                    Ok(found) => found,
                    Err(error) => return tracing::debug!(leader, %error, "lag query failed"),
                };

                // Deduct the time only if the leader had to read batches for this chunk. Otherwise
                // chunks that are answered from memory could use up `read_time` in every round, and
                // the last chunks would never be read.
                let mut results = chunk.iter().zip(&found);
                if results.any(|(query, lag)| needed_read(query, *lag)) {
                    read_time = read_time.saturating_sub(now() - started);
                }
                lags.extend(found);
            }
        };

        if timeout(LOOKUP_TIME_MAX, ask).await.is_err() {
            tracing::debug!(leader, "lag query timed out");
        }
        lags
    }
}

/// Returns whether the leader had to read the oldest unread batch, because the query did not have
/// it.
fn needed_read(query: &LagQuery, lag: Option<PartitionLag>) -> bool {
    lag.is_some_and(|lag| !lag.is_caught_up && (lag.oldest.is_none() || lag.oldest != query.oldest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn behind(records: u64, timestamp_ms: Option<i64>) -> Option<PartitionLag> {
        let batch = |timestamp_ms| BatchTime {
            last_offset: 0,
            timestamp_ms,
        };
        Some(PartitionLag {
            records,
            skipped: 0,
            is_caught_up: records == 0,
            oldest: timestamp_ms.map(batch),
        })
    }

    fn total(partitions: &[Option<PartitionLag>]) -> (Option<u64>, Option<u128>) {
        let mut lag = GroupLag::zero("g".into(), "t".into());
        for partition in partitions {
            lag.add(*partition, 1_000);
        }
        (lag.records, lag.age.map(|age| age.as_millis()))
    }

    #[test]
    fn sums_records_and_takes_the_oldest_batch() {
        let partitions = [behind(2, Some(900)), behind(0, None), behind(3, Some(400))];
        assert_eq!(total(&partitions), (Some(5), Some(600)));
        assert_eq!(total(&[behind(1, Some(2_000))]), (Some(1), Some(0)));
    }

    #[test]
    fn one_unknown_partition_makes_the_total_unknown() {
        let known = behind(2, Some(900));
        assert_eq!(total(&[None, known]), (None, None));
        assert_eq!(total(&[behind(1, None), known]), (Some(3), None));
        assert_eq!(total(&[behind(1, Some(-1)), known]), (Some(3), None));
    }
}
