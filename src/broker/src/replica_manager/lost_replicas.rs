//! Reports corrupt replicas to the controller, and decides when they may be replaced by empty ones.
//!
//! A replica that goes offline becomes a [`LostReplica`], and [`run`] reports it. The controller
//! responds with a new partition state. Once that state no longer relies on the replica
//! ([`LostReplica::is_replaceable`]), its log is dropped and fetched again from the leader.

use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::cluster_request::ReportLostReplicasRequest;
use tailwater_metadata::{NO_LEADER, PartitionState};
use tailwater_shards::sleep;
use tailwater_shards::sync::Semaphore;
use tailwater_storage::TopicPartition;

use super::{CONTROLLER_BACKOFF, REQUEST_PARTITIONS_MAX};
use crate::broker::BrokerShard;

/// The pause after each report. It limits the rate of elections when unclean elections alternate
/// between two corrupt replicas.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// A replica that is offline, or could not be opened.
pub(super) struct LostReplica {
    /// The last leader epoch in which the replica may have acknowledged records.
    last_leader_epoch: i32,
    /// Whether the controller has accepted the report.
    is_reported: bool,
}

impl LostReplica {
    pub(super) fn new(last_leader_epoch: i32) -> Self {
        Self {
            last_leader_epoch,
            is_reported: false,
        }
    }

    /// Returns whether an unclean election has made this replica the leader since its report, which
    /// must then be repeated.
    pub(super) fn is_elected_again(&self, state: &PartitionState, broker_id: i32) -> bool {
        self.is_reported
            && state.leader == broker_id
            && state.leader_epoch > self.last_leader_epoch
            && state.replicas.len() > 1
    }

    /// Returns whether the replica on broker `broker_id` may be replaced by an empty one. It must
    /// be in neither the ISR nor the ELR (KIP-966), and another broker must lead.
    ///
    /// The leader epoch must also have risen, which the report causes. Within the old epoch, the
    /// leader could still act on a fetch that the corrupt replica had sent, and add the empty
    /// replica to the ISR.
    pub(super) fn is_replaceable(&self, state: &PartitionState, broker_id: i32) -> bool {
        self.is_reported
            && state.leader_epoch > self.last_leader_epoch
            && ![NO_LEADER, broker_id].contains(&state.leader)
            && !state.isr.contains(&broker_id)
            && !state.elr.contains(&broker_id)
    }
}

/// Reports the replicas that go offline. Never returns.
pub(super) async fn run(broker: Rc<BrokerShard>) {
    let manager = &broker.replica_manager;
    let queue = &manager.context.offline;
    // Use a separate limit, so that reports do not wait behind admin requests.
    let limit = Semaphore::new(1);
    let mut backoff = CONTROLLER_BACKOFF;
    loop {
        let mut tps = queue.take(REQUEST_PARTITIONS_MAX).await;
        tps.retain(|tp| needs_report(&broker, *tp));
        if tps.is_empty() {
            continue;
        }

        let request = ReportLostReplicasRequest {
            broker_id: broker.broker_id(),
            broker_epoch: broker.broker_epoch(),
            partitions: tps.iter().map(|tp| (tp.topic, tp.partition)).collect(),
        };
        let response = broker.send_to_controller_within(&limit, request).await;
        let result = response.and_then(|result| Ok(result?));

        if let Err(error) = &result {
            tracing::debug!(%error, "failed to report corrupt replicas; retrying");
            for tp in &tps {
                queue.push(*tp);
            }
        } else {
            for tp in &tps {
                if let Some(lost) = manager.lost.borrow_mut().get_mut(tp) {
                    lost.is_reported = true;
                }
            }
            // Metadata that arrived before the response may already allow a replacement, or may
            // have elected a replica again.
            broker.reconcile_all(tps);
        }

        if result.is_ok() {
            backoff.reset();
        } else {
            sleep(backoff.next_delay()).await;
        }
        sleep(REPORT_INTERVAL_MIN).await;
    }
}

/// Registers a replica as lost if it is offline. Returns whether the controller has yet to learn of
/// that.
fn needs_report(broker: &BrokerShard, tp: TopicPartition) -> bool {
    let manager = &broker.replica_manager;
    let mut lost = manager.lost.borrow_mut();
    let offline = broker
        .replica(tp)
        .filter(|replica| replica.check_online().is_err());
    if let Some(partition) = offline {
        lost.entry(tp).or_insert_with(|| {
            // Tell the replica fetchers, so that they stop fetching for the replica.
            manager.changed.push(tp);
            LostReplica::new(partition.leader_epoch())
        });
    }
    lost.get(&tp).is_some_and(|lost| !lost.is_reported)
}
