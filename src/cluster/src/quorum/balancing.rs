//! Runs the [balancer](tailwater_metadata::balancer) while this node is the active controller.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tailwater_broker::Broker;
use tailwater_metadata::MetadataImage;
use tailwater_metadata::balancer::{
    self, Action, Balancer, BalancerState, BalancerStatus, Change, LoadReport,
};
use tailwater_metadata::config::BalancerMode;
use tailwater_shards::{Counter, count, spawn_blocking, timeout};

use super::active_controller::ActiveController;
use super::metadata_log::CommittedMetadata;
use crate::PeerConnector;
use crate::rpc::{PeerResponse, RequestBody};
use crate::rpc_client::RpcClient;

/// The longest wait for one broker's report, and the most brokers that are asked at a time.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const REPORTS_IN_FLIGHT_MAX: usize = 16;

/// Asks the brokers for their load.
pub(super) struct LoadClient<'a> {
    broker: &'a Broker,
    peers: &'a PeerConnector,
    /// One client for each active broker.
    clients: BTreeMap<i32, RpcClient>,
}

impl<'a> LoadClient<'a> {
    pub(super) fn new(broker: &'a Broker, peers: &'a PeerConnector) -> Self {
        Self {
            broker,
            peers,
            clients: BTreeMap::new(),
        }
    }

    /// Returns the reports of the active brokers that respond in time. Asks none unless the balancer is enabled.
    async fn collect(&mut self, image: &MetadataImage) -> BTreeMap<i32, LoadReport> {
        let cluster = image.cluster().filter(|_| balancer::is_enabled(image));
        let brokers = cluster.into_iter().flat_map(|cluster| cluster.brokers());
        let mut kept = std::mem::take(&mut self.clients);
        for id in brokers.filter(|it| it.is_active()).map(|it| it.identity.id) {
            let new =
                || RpcClient::new(self.broker.downgrade(), self.peers.clone(), REPORT_TIMEOUT);
            self.clients
                .insert(id, kept.remove(&id).unwrap_or_else(new));
        }
        let calls = self
            .clients
            .keys()
            .map(|id| timeout(REPORT_TIMEOUT, Box::pin(self.report(*id))));
        let results: Vec<_> = stream::iter(calls)
            .buffer_unordered(REPORTS_IN_FLIGHT_MAX)
            .collect()
            .await;
        results.into_iter().flatten().flatten().collect()
    }

    async fn report(&self, id: i32) -> Option<(i32, LoadReport)> {
        if id == self.broker.local_broker_id() {
            return Some((id, self.broker.load_report().await.ok()?));
        }
        match self.clients[&id].call(id, RequestBody::Load, &[]).await {
            Ok((PeerResponse::Load(report), _)) => Some((id, report)),
            Ok(_) => None,
            Err(error) => {
                tracing::debug!(broker = id, %error, "load request failed");
                None
            }
        }
    }
}

/// Runs a round after each interval and each change of the configuration. While the balancer is off, it sets no timer.
/// Never returns.
pub(super) async fn run(
    active: &ActiveController,
    metadata: &CommittedMetadata,
    mut loads: LoadClient<'_>,
) {
    let mut balancer = Balancer::default();
    loop {
        let settings = Arc::clone(active.image().settings());
        let reconfigured = async {
            while active.image().settings().balancer == settings.balancer {
                metadata.changed().await;
            }
        };
        if settings.balancer.mode == BalancerMode::Off && !balancer::has_moves(&active.image()) {
            balancer = Balancer::default();
            loads.clients.clear();
            publish(
                active,
                BalancerStatus {
                    state: BalancerState::Off,
                    ..BalancerStatus::default()
                },
            );
            reconfigured.await;
            publish(active, BalancerStatus::default());
            continue;
        }
        let observation = active.observe(loads.collect(&active.image()).await);
        let round = spawn_blocking(move || (balancer.run_round(&observation), balancer));
        let ((mut changes, status), returned) = round.await;
        balancer = returned;
        active
            .update(|controller| controller.apply_balancing(&mut changes))
            .await;
        changes.iter().for_each(log_change);
        publish(active, status);
        let _ = timeout(settings.balancer.interval, reconfigured).await;
    }
}

fn log_change(change: &Change) {
    let (topic, partition) = &change.partition;
    let reason = change.reason;
    match &change.action {
        Action::Reassign(replicas) => {
            count(Counter::BalancerMovesStarted);
            tracing::info!(%topic, partition, ?replicas, reason, "balancer started a move");
        }
        Action::Abandon(targets) => {
            count(Counter::BalancerMovesAbandoned);
            tracing::info!(%topic, partition, ?targets, reason, "balancer abandoned a move");
        }
    }
}

/// Replaces the status, and logs the blocking obstacles that are new.
fn publish(active: &ActiveController, status: BalancerStatus) {
    let mut published = active.balancer_status.borrow_mut();
    for obstacle in status.obstacles.iter().filter(|it| it.is_blocking) {
        if published
            .obstacles
            .iter()
            .all(|it| it.kind != obstacle.kind)
        {
            tracing::warn!(reason = %obstacle.message, affected = obstacle.count, "balancer is blocked");
        }
    }
    *published = Arc::new(status);
}
