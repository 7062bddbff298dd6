//! Collects the reports of a link from all shards of all nodes.

use std::rc::Rc;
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

/// The longest wait for a node to apply the metadata that the sender of a query has.
const METADATA_WAIT_MAX: Duration = Duration::from_secs(1);
/// The longest wait for a node's report, and the additional time for a sync.
const REPORT_WAIT_MAX: Duration = Duration::from_secs(3);
const SYNC_WAIT_MAX: Duration = Duration::from_secs(15);

/// A request for one node's [`LinkReport`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LinkQuery {
    link: String,
    /// The sender's metadata version, which the report must reflect.
    metadata_version: u64,
    /// Set if the node must sync first, to the sender's sum of the group coordinators' epochs. If a coordinator moved
    /// during the sync, both nodes may have skipped its groups.
    sync: Option<i64>,
}

impl Broker {
    /// Returns the current status of a link in the whole cluster. A node that does not respond is a problem in the status.
    ///
    /// # Errors
    /// `NoSuchLink`.
    pub async fn link_status(&self, link: &str) -> Result<LinkStatus, BrokerError> {
        let image = self.image();
        let report = Box::pin(self.collect_reports(&image, link, false)).await?;
        let mut status = report.into_status(&image, link)?;
        for topic in status
            .topics
            .iter_mut()
            .filter(|it| it.state != TopicState::Promoted)
        {
            if let Some(index) = topic.partitions.iter().position(Option::is_none) {
                topic.problem.get_or_insert_with(|| {
                    format!("partition {index}: no local leader has reported")
                });
            }
        }
        Ok(status)
    }

    /// Merges the reports of all unfenced nodes, whose metadata is at least as new as `image`.
    pub(super) async fn collect_reports(
        &self,
        image: &MetadataImage,
        link: &str,
        syncs: bool,
    ) -> Result<LinkReport, BrokerError> {
        image.link(link)?;
        let links = &self.inner.links;
        let (_permit, wait_max) = if syncs {
            (
                links.sync_queries.acquire(1).await,
                REPORT_WAIT_MAX + SYNC_WAIT_MAX,
            )
        } else {
            (links.status_queries.acquire(1).await, REPORT_WAIT_MAX)
        };
        let query = &LinkQuery {
            link: link.to_owned(),
            metadata_version: image.version(),
            sync: syncs.then(|| coordinator_epochs(image)),
        };
        let nodes = image
            .cluster()
            .into_iter()
            .flat_map(|cluster| cluster.brokers());
        let nodes = nodes.filter(|it| !it.is_fenced).map(|it| it.identity.id);
        let others = nodes
            .filter(|id| !self.has_broker_id(*id))
            .map(|id| async move {
                let call = async {
                    links
                        .peers
                        .get()
                        .ok_or("not connected")?
                        .query(id, query.clone())
                        .await
                };
                let result = timeout(wait_max, call)
                    .await
                    .unwrap_or_else(|_| Err("timed out".to_owned()));
                result.unwrap_or_else(|error| {
                    LinkReport::failed(format!("node {id} did not report: {error}"))
                })
            });
        let (mut all, others) = join(
            Box::pin(self.handle_link_query(query.clone())),
            join_all(others),
        )
        .await;
        others.into_iter().for_each(|report| all.merge(report));
        Ok(all)
    }

    /// Returns this node's report.
    pub async fn handle_link_query(&self, query: LinkQuery) -> LinkReport {
        let mut all = LinkReport::default();
        if query.sync.is_some() {
            let query = query.clone();
            let call = async move |broker: &Rc<BrokerShard>| sync(broker, &query).await;
            let result = self
                .inner
                .invoke_on(ShardId(0), CallKind::Internal, call)
                .await;
            all.problem = result
                .unwrap_or(Err("the node is stopping"))
                .err()
                .map(str::to_owned);
        }
        let call =
            async move |broker: &Rc<BrokerShard>| match wait_for_metadata(broker, &query).await {
                Ok(()) => Broker::of(broker).shard_link_report(&query.link).await,
                Err(problem) => LinkReport::failed(problem.to_owned()),
            };
        for report in self.inner.broadcast(call).await {
            all.merge(
                report.unwrap_or_else(|_| LinkReport::failed("the node is stopping".to_owned())),
            );
        }
        all
    }

    /// Returns this shard's report, and continues the takeover of partitions that are being promoted.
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
                    .filter(|it| it.is_leader() && it.topic().is_read_only())
                {
                    self.report_partition(&partition, &mut report);
                }
            }
        }
        match self.inner.links.service() {
            Some(service) => service.complete_report(link, &mut report),
            None => report.problem = Some("a node is starting".to_owned()),
        }
        report
    }

    fn report_partition(&self, partition: &Partition, report: &mut LinkReport) {
        let tp = partition.tp();
        let is_mirror = partition.topic().mirror().is_some();
        let taken = partition.check_online().and_then(|()| {
            if is_mirror {
                partition.take_over_if_promoted()
            } else {
                Ok(None)
            }
        });
        let is_settled = partition.is_settled();
        let mut add_problem =
            |problem: &str| report.add_problem(&partition.topic().name, tp.partition, problem);
        let handover = match taken {
            Ok(handover) => handover.filter(|_| is_settled),
            Err(error) => {
                add_problem(&BrokerError::from(error).to_string());
                // An only replica that is offline serves nothing anyway, and must not block the promotion of the others.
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
        report.partitions.push(PartitionReport {
            topic_id: tp.topic,
            index: tp.partition,
            handover,
            status: PartitionStatus {
                leader_epoch: partition.leader_epoch(),
                end: partition.high_watermark().0,
                is_settled,
                ..PartitionStatus::default()
            },
        });
    }
}

async fn wait_for_metadata(broker: &BrokerShard, query: &LinkQuery) -> Result<(), &'static str> {
    let applied = async {
        while broker.image().version() < query.metadata_version {
            broker.links.metadata_applied.notified().await;
        }
    };
    timeout(METADATA_WAIT_MAX, applied)
        .await
        .map_err(|_| "the metadata of a node is out of date")
}

async fn sync(broker: &BrokerShard, query: &LinkQuery) -> Result<(), &'static str> {
    wait_for_metadata(broker, query).await?;
    let service = broker.links.service().ok_or("a node is starting")?;
    timeout(SYNC_WAIT_MAX, service.sync(&query.link))
        .await
        .map_err(|_| "the sync timed out")?;
    if query.sync == Some(coordinator_epochs(&broker.image())) {
        Ok(())
    } else {
        Err("a group coordinator moved during the sync")
    }
}

fn coordinator_epochs(image: &MetadataImage) -> i64 {
    let states = image
        .topic(OFFSETS_TOPIC)
        .into_iter()
        .flat_map(|topic| &topic.states);
    states.map(|state| i64::from(state.leader_epoch)).sum()
}
