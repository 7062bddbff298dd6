//! Runs the [balancer](tailwater_metadata::balancer), which moves replicas between brokers to even
//! out their load, while this node is the active controller.
//!
//! Each round of [`run`] collects the brokers' load reports, lets the balancer plan on a worker
//! thread, and commits the reassignments that it proposes. The round then publishes a status for
//! operators, which lists any *obstacles* that keep the balancer from moving replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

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
use crate::peer_clients::LOAD_REPORT_TIMEOUT;
use crate::{PeerClients, PeerConnector};

/// The most brokers that are asked for their load at a time.
const REPORTS_IN_FLIGHT_MAX: usize = 16;

/// Asks the brokers for their load.
pub(super) struct LoadClient<'a> {
    broker: &'a Broker,
    peers: PeerClients,
}

impl<'a> LoadClient<'a> {
    pub(super) fn new(broker: &'a Broker, connector: &PeerConnector) -> Self {
        Self {
            broker,
            peers: PeerClients::new(broker, connector.clone()),
        }
    }

    /// Returns the reports of the active brokers that respond in time, by broker ID. Sends no
    /// request unless the balancer is enabled.
    async fn collect(&self, image: &MetadataImage) -> BTreeMap<i32, LoadReport> {
        let mut ids = BTreeSet::new();
        if let Some(cluster) = image.cluster()
            && balancer::is_enabled(image)
        {
            let active = cluster.brokers().filter(|broker| broker.is_active());
            ids.extend(active.map(|broker| broker.identity.id));
        }
        self.peers.retain_nodes(|id| ids.contains(&id));

        let calls = ids
            .iter()
            .map(|id| timeout(LOAD_REPORT_TIMEOUT, Box::pin(self.report(*id))));
        let mut results = stream::iter(calls).buffer_unordered(REPORTS_IN_FLIGHT_MAX);
        let mut reports = BTreeMap::new();
        while let Some(result) = results.next().await {
            if let Ok(Some((id, report))) = result {
                reports.insert(id, report);
            }
        }
        reports
    }

    /// Returns broker `id` and its report, or `None` if the request fails.
    async fn report(&self, id: i32) -> Option<(i32, LoadReport)> {
        if id == self.broker.local_broker_id() {
            return Some((id, self.broker.load_report().await.ok()?));
        }
        match self.peers.load_report(id).await {
            Ok(report) => Some((id, report)),
            Err(error) => {
                tracing::debug!(broker = id, %error, "load request failed");
                None
            }
        }
    }
}

/// Runs a round after each interval and each change of the configuration. While the balancer is
/// off, it sets no timer. Never returns.
pub(super) async fn run(
    active: &ActiveController,
    metadata: &CommittedMetadata,
    loads: LoadClient<'_>,
) {
    let mut balancer = Balancer::default();
    loop {
        let settings = Arc::clone(active.image().settings());
        let reconfigured = async {
            while active.image().settings().balancer == settings.balancer {
                metadata.changed().await;
            }
        };

        // While the balancer is off and has no moves to finish, only wait for a new configuration.
        if settings.balancer.mode == BalancerMode::Off && !balancer::has_moves(&active.image()) {
            // Forget the balancer's history, and close its connections.
            balancer = Balancer::default();
            loads.peers.retain_nodes(|_| false);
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

        // Planning can take long, so the balancer moves to a worker thread and back.
        let observation = active.observe(loads.collect(&active.image()).await);
        let round = spawn_blocking(move || {
            let plan = balancer.run_round(&observation);
            (plan, balancer)
        });
        let (plan, returned) = round.await;
        balancer = returned;

        let (mut changes, status) = plan;
        active
            .update(|controller| controller.apply_balancing(&mut changes))
            .await;
        for change in &changes {
            log_change(change);
        }
        publish(active, status);

        let _ = timeout(settings.balancer.interval, reconfigured).await;
    }
}

fn log_change(change: &Change) {
    let topic = &change.partition.topic;
    let partition = change.partition.partition;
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
    for obstacle in status
        .obstacles
        .iter()
        .filter(|obstacle| obstacle.is_blocking)
    {
        let was_reported = published
            .obstacles
            .iter()
            .any(|known| known.kind == obstacle.kind);
        if !was_reported {
            tracing::warn!(
                reason = %obstacle.message,
                affected = obstacle.count,
                "balancer is blocked"
            );
        }
    }
    *published = Arc::new(status);
}
