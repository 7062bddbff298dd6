//! Collects the [reports](tailwater_metadata::replica_report) that the controller has requested
//! for elections, from the shards that own the replicas.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_metadata::replica_report::{ReplicaReport, ReportRequest};
use tailwater_shards::{now, sleep};
use tailwater_storage::TopicPartition;

use crate::Broker;
use crate::broker::BrokerShard;

/// The longest that the reports, and so a heartbeat, wait for followers to catch up or for the
/// metadata to arrive. The controller requests the missing ones again.
const REPORT_WAIT_MAX: Duration = Duration::from_millis(20);
/// The interval between two checks during that wait.
const REPORT_CHECK_INTERVAL: Duration = Duration::from_millis(1);

impl Broker {
    /// Returns the reports that the replicas can give within a short time. The leaders among them
    /// begin to hand over.
    pub async fn report_replicas(&self, requests: Vec<ReportRequest>) -> Vec<ReplicaReport> {
        let requests = Arc::new(requests);
        let report = async move |broker: &Rc<BrokerShard>| report_own(broker, &requests).await;
        let reports = self.inner.broadcast(report).await;
        reports.into_iter().flatten().flatten().collect()
    }
}

/// Reports the replicas on this shard.
async fn report_own(broker: &BrokerShard, requests: &[ReportRequest]) -> Vec<ReplicaReport> {
    let deadline = now() + REPORT_WAIT_MAX;
    let mut pending = requests.to_vec();
    let mut reports = Vec::new();
    loop {
        let is_last_check = now() >= deadline;
        pending.retain(|&request| {
            let tp = TopicPartition::new(request.topic_id, request.partition);
            let Some(partition) = broker.replica(tp) else {
                return false;
            };

            let progress = partition.report(request.leader_epoch);
            let is_done = progress.is_final || is_last_check;
            if is_done && let Some(status) = progress.status {
                reports.push(ReplicaReport { request, status });
            }
            !is_done
        });

        if pending.is_empty() {
            return reports;
        }
        sleep(REPORT_CHECK_INTERVAL).await;
    }
}
