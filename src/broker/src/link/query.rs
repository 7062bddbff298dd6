//! Collects the reports of a link from all shards of all nodes.
//!
//! [`Broker::collect_reports`] sends a [`LinkQuery`] to every node. On each node,
//! [`Broker::handle_link_query`] merges the reports of all shards. A node or shard that fails
//! becomes a problem in the report, and does not fail the query.
//!
//! A *link* mirrors topics from another cluster. A query can also ask each node to *sync* first,
//! that is, to read the source's topic list and group offsets now.
//!
//! Queries also drive *promotions*, which make a mirror writable. The leader of a promoted
//! partition does its *takeover* when it is asked for a report: it aborts the transactions that the
//! source left open. It then reports its *handover offset*, the first offset that did not come from
//! the source.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use serde::{Deserialize, Serialize};
use tailwater_metadata::link::{LinkStatus, PartitionStatus, TopicState};
use tailwater_metadata::{Handover, MetadataImage, OFFSETS_TOPIC};
use tailwater_partition::Partition;
use tailwater_shards::{ShardId, YieldBudget, timeout};

use super::{LinkReport, PartitionReport};
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::{Broker, BrokerError};

/// The end of a mirror's problem while a partition has no leader here, as just after its creation
/// and during an election.
pub const NO_LEADER_REPORT: &str = "no local leader has reported";

/// The longest wait for a node to apply the metadata that the sender of a query has.
const METADATA_WAIT_MAX: Duration = Duration::from_secs(1);
/// The longest wait for a node's report.
const REPORT_WAIT_MAX: Duration = Duration::from_secs(3);
/// The longest wait of one query for a sync, in addition to [`REPORT_WAIT_MAX`]. The sync
/// continues, and the next query with the same [`SyncRequest`] waits for it again.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(15);

/// A request for one node's [`LinkReport`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LinkQuery {
    link: String,
    /// The sender's metadata version, which the report must reflect.
    metadata_version: u64,
    /// Set if the node must sync first.
    sync: Option<Arc<SyncRequest>>,
}

/// A request to sync a link now.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncRequest {
    /// A random number that tells a repeated request from a new one.
    id: u64,
    /// The mirrors that a switchover is about to promote, by name.
    pub switching: Vec<String>,
    /// The sender's sum of the leader epochs of `__consumer_offsets`. Each node syncs the groups
    /// that it coordinates, so a group whose coordinator moves during the sync may be skipped by
    /// both nodes. This value detects that.
    coordinator_epochs: i64,
}

impl SyncRequest {
    pub(super) fn new(id: u64, switching: Vec<String>, image: &MetadataImage) -> Self {
        Self {
            id,
            switching,
            coordinator_epochs: coordinator_epochs(image),
        }
    }
}

impl Broker {
    /// Returns the current status of a link in the whole cluster. A node that does not respond is
    /// reported as a problem in the status.
    ///
    /// # Errors
    /// `NoSuchLink`.
    pub async fn link_status(&self, link: &str) -> Result<LinkStatus, BrokerError> {
        let image = self.image();
        let report = Box::pin(self.collect_reports(&image, link, None)).await?;
        let mut status = report.into_status(&image, link)?;

        // Flag the topics with a partition for which no leader has reported.
        for topic in status
            .topics
            .iter_mut()
            .filter(|topic| topic.state != TopicState::Promoted)
        {
            if let Some(index) = topic.partitions.iter().position(Option::is_none) {
                topic
                    .problem
                    .get_or_insert_with(|| format!("partition {index}: {NO_LEADER_REPORT}"));
            }
        }
        Ok(status)
    }

    /// Queries all unfenced nodes and merges their reports. Each node first waits until its
    /// metadata is at least as new as `image`, and syncs the link if `sync` is set.
    pub(super) async fn collect_reports(
        &self,
        image: &MetadataImage,
        link: &str,
        sync: Option<SyncRequest>,
    ) -> Result<LinkReport, BrokerError> {
        image.link(link)?;

        let links = &self.inner.links;
        let limit = if sync.is_some() {
            &links.sync_queries
        } else {
            &links.status_queries
        };
        let _permit = limit.acquire(1).await;

        let query = LinkQuery {
            link: link.to_owned(),
            metadata_version: image.version(),
            sync: sync.map(Arc::new),
        };

        // Query this node and the others concurrently. A standalone broker has no others.
        let nodes = image
            .cluster()
            .into_iter()
            .flat_map(|cluster| cluster.brokers());
        let remote = nodes
            .filter(|node| !node.is_fenced && !self.has_broker_id(node.identity.id))
            .map(|node| self.query_node(node.identity.id, &query));
        let local = Box::pin(self.handle_link_query(query.clone()));
        let (mut merged, remote_reports) = join(local, join_all(remote)).await;

        for report in remote_reports {
            merged.merge(report);
        }
        Ok(merged)
    }

    /// Returns the report of node `id`, or a failed report if the node does not respond in time.
    async fn query_node(&self, id: i32, query: &LinkQuery) -> LinkReport {
        let failed = |error: &str| LinkReport::failed(format!("node {id} did not report: {error}"));
        let Some(peers) = self.inner.links.peers.get() else {
            return failed("not connected");
        };

        let wait_max = if query.sync.is_some() {
            REPORT_WAIT_MAX + SYNC_WAIT_MAX
        } else {
            REPORT_WAIT_MAX
        };
        match timeout(wait_max, peers.query(id, query.clone())).await {
            Ok(Ok(report)) => report,
            Ok(Err(error)) => failed(&error.to_string()),
            Err(_) => failed("timed out"),
        }
    }

    /// Returns this node's report.
    pub async fn handle_link_query(&self, query: LinkQuery) -> LinkReport {
        let mut all = LinkReport::default();

        // Sync first, on shard 0, so that the reports show the result.
        if let Some(request) = query.sync.clone() {
            let query = query.clone();
            let call = async move |broker: &Rc<BrokerShard>| sync(broker, &query, &request).await;
            let result = self
                .inner
                .invoke_on(ShardId(0), CallKind::Internal, call)
                .await;
            match result {
                Ok(Ok(())) => {}
                Ok(Err(QueryError::StillSyncing)) => all.is_syncing = true,
                Ok(Err(problem)) => all.problem = Some(problem.to_string()),
                Err(_) => all.problem = Some("the node is stopping".to_owned()),
            }
        }

        // Merge the reports of all shards.
        let call =
            async move |broker: &Rc<BrokerShard>| match wait_for_metadata(broker, &query).await {
                Ok(()) => Broker::of(broker).shard_link_report(&query.link).await,
                Err(problem) => LinkReport::failed(problem.to_string()),
            };
        let collect = async || self.inner.broadcast(call.clone()).await;
        for report in Box::pin(self.inner.collect_from_owners(collect)).await {
            all.merge(
                report.unwrap_or_else(|_| LinkReport::failed("the node is stopping".to_owned())),
            );
        }
        all
    }

    /// Returns this shard's report, and continues the takeover of partitions that are being
    /// promoted.
    pub async fn shard_link_report(&self, link: &str) -> LinkReport {
        let image = self.image();
        let mut report = LinkReport::default();
        let mut work = YieldBudget::default();

        for topic in image
            .topics_of_link(link)
            .filter(|topic| topic.is_read_only())
        {
            for tp in self.inner.own_partitions(topic) {
                work.spend(1).await;
                if let Some(partition) = self
                    .replica(tp)
                    .filter(|replica| replica.is_leader() && replica.topic().is_read_only())
                {
                    self.report_partition(&partition, &mut report);
                }
            }
        }

        match self.inner.links.service() {
            Some(service) => service.complete_report(link, &mut report),
            None => report.problem = Some(QueryError::Starting.to_string()),
        }
        report
    }

    /// Adds a leader's partition to `report`. If the partition is being promoted, also advances its
    /// takeover.
    fn report_partition(&self, partition: &Partition, report: &mut LinkReport) {
        let tp = partition.tp();
        let is_mirror = partition.topic().mirror().is_some();
        let taken = partition.check_online().and_then(|()| {
            // A moving partition rejects changes, and does its takeover after the move.
            if is_mirror && !partition.is_moving() {
                partition.take_over_if_promoted()
            } else {
                Ok(None)
            }
        });
        let is_settled = partition.is_settled();

        // Report the handover offset only once the partition has settled: no transaction is open,
        // and every replica that can be elected has exactly this log.
        let mut add_problem =
            |problem: &str| report.add_problem(&partition.topic().name, tp.partition, problem);
        let handover = match taken {
            Ok(handover) => handover.filter(|_| is_settled),
            Err(error) => {
                add_problem(&BrokerError::from(error).to_string());
                // On a standalone broker, hand an offline partition over at its log end. Its only
                // replica serves nothing anyway, and must not block the promotion of the other
                // partitions.
                let is_lost = !self.is_cluster_node() && partition.check_online().is_err();
                is_lost.then(|| Handover {
                    offset: partition.log_end(),
                    aborted: 0,
                })
            }
        };

        if partition.is_below_min_isr() {
            add_problem("the local ISR is smaller than min.insync.replicas");
        }
        if partition.is_journal_stalled() {
            add_problem("the topic is diskless, and the bucket does not respond");
        }
        report.partitions.push(PartitionReport {
            topic_id: tp.topic,
            index: tp.partition,
            handover,
            status: PartitionStatus {
                leader_epoch: partition.leader_epoch(),
                end: partition.high_watermark().0,
                start: partition.log_start(),
                stable_end: partition.last_stable_offset().0,
                is_settled,
                ..PartitionStatus::default()
            },
        });
    }
}

/// Why a node cannot handle a link query. Operators see the message.
#[derive(Debug, thiserror::Error)]
enum QueryError {
    #[error("the metadata of a node is out of date")]
    MetadataOutOfDate,
    #[error("a node is starting")]
    Starting,
    #[error("the sync has not finished yet")]
    StillSyncing,
    #[error("{0}")]
    OffsetsNotCommitted(String),
    #[error("a group coordinator moved during the sync")]
    CoordinatorMoved,
}

/// Waits until this shard's metadata is at least as new as the metadata of the query's sender.
async fn wait_for_metadata(broker: &BrokerShard, query: &LinkQuery) -> Result<(), QueryError> {
    let applied = async {
        while broker.image().version() < query.metadata_version {
            broker.links.metadata_applied.notified().await;
        }
    };
    timeout(METADATA_WAIT_MAX, applied)
        .await
        .map_err(|_| QueryError::MetadataOutOfDate)
}

/// Syncs the link on this node.
async fn sync(
    broker: &BrokerShard,
    query: &LinkQuery,
    request: &Arc<SyncRequest>,
) -> Result<(), QueryError> {
    wait_for_metadata(broker, query).await?;
    let service = broker.links.service().ok_or(QueryError::Starting)?;
    let problem = timeout(SYNC_WAIT_MAX, service.sync(&query.link, request))
        .await
        .map_err(|_| QueryError::StillSyncing)?;
    if let Some(problem) = problem {
        return Err(QueryError::OffsetsNotCommitted(problem));
    }

    if request.coordinator_epochs == coordinator_epochs(&broker.image()) {
        Ok(())
    } else {
        Err(QueryError::CoordinatorMoved)
    }
}

/// Returns the sum of the leader epochs of `__consumer_offsets`, which changes whenever a group
/// coordinator moves.
fn coordinator_epochs(image: &MetadataImage) -> i64 {
    let states = image
        .topic(OFFSETS_TOPIC)
        .into_iter()
        .flat_map(|topic| &topic.states);
    states.map(|state| i64::from(state.leader_epoch)).sum()
}
