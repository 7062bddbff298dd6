//! Times what clients learn about a failed broker, so that they find the new leaders with their
//! first Metadata request.
//!
//! A client requests metadata as soon as its connection breaks, which is before the controller has
//! fenced the broker. If the response names the dead leader, the client waits for a timer of up to
//! several seconds. The server therefore calls [`Broker::wait_for_failover`] first, which holds the
//! request until the new leaders are known.
//!
//! librdkafka also forgets the new leader if the old leader leaves the broker list at the same
//! time. Metadata responses therefore keep listing a broker while [`Broker::is_recently_fenced`] is
//! true for it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::{BrokerRegistration, MetadataImage};
use tailwater_partition::PeerStatus;
use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, now, timeout};

use crate::Broker;
use crate::broker::BrokerShard;

/// The longest that requests wait for a disconnected broker to be fenced. It allows for the
/// election of a controller.
const FAILOVER_WAIT_MAX: Duration = Duration::from_secs(1);
/// The time for which a broker counts as recently fenced.
const RECENTLY_FENCED_MAX: Duration = Duration::from_secs(3);

/// The recent failovers that one shard has seen.
#[derive(Default)]
pub(super) struct Failovers {
    /// When each recently fenced broker was fenced, by broker ID.
    fenced_at: RefCell<BTreeMap<i32, Instant>>,
    /// Notified when a registration or the [`PeerStatus`] changes.
    changed: Notify,
}

impl Failovers {
    /// Records the brokers that are fenced in `image` and were not `before`.
    pub(super) fn update(&self, before: &MetadataImage, image: &MetadataImage) {
        let Some(before) = before.cluster() else {
            return;
        };
        let Some(cluster) = image.cluster() else {
            return;
        };

        let mut fenced_at = self.fenced_at.borrow_mut();
        fenced_at.retain(|_, at| at.elapsed() < RECENTLY_FENCED_MAX);
        for broker in cluster.brokers().filter(|broker| broker.is_fenced) {
            let id = broker.identity.id;
            if before.broker(id).is_some_and(|earlier| !earlier.is_fenced) {
                fenced_at.insert(id, now());
            }
        }
        self.changed.notify_all();
    }
}

impl Broker {
    /// Tells all shards what this node has seen on its connections to the other nodes, such as
    /// which of them have disconnected.
    pub async fn set_peer_status(&self, status: PeerStatus) {
        let set = async move |broker: &Rc<BrokerShard>| {
            broker.replica_manager.context.set_peer_status(status);
            broker.replica_manager.failovers.changed.notify_all();
        };
        self.inner.broadcast(set).await;
    }

    /// Waits, for at most a second, while a broker that has just disconnected is still active in
    /// the metadata.
    pub async fn wait_for_failover(&self) {
        let Some(deadline) = self.failover_deadline() else {
            return;
        };

        let failovers = &self.inner.replica_manager.failovers;
        let completed = async {
            while self.failover_deadline().is_some() {
                failovers.changed.notified().await;
            }
        };
        _ = timeout(deadline - now().min(deadline), completed).await;
    }

    /// Returns whether a broker was fenced within the last few seconds.
    pub fn is_recently_fenced(&self, id: i32) -> bool {
        let fenced_at = self.inner.replica_manager.failovers.fenced_at.borrow();
        fenced_at
            .get(&id)
            .is_some_and(|at| at.elapsed() < RECENTLY_FENCED_MAX)
    }

    /// Returns until when requests wait for disconnected brokers to be fenced, or `None` if there
    /// is nothing to wait for.
    fn failover_deadline(&self) -> Option<Instant> {
        let image = self.image();
        let peers = self.inner.replica_manager.context.peer_status();
        // Without a quorum, no broker can be fenced.
        if peers.is_quorum_lost {
            return None;
        }

        let cluster = image.cluster()?;
        let is_active = |id| {
            cluster
                .broker(id)
                .is_some_and(BrokerRegistration::is_active)
        };
        let pending = peers.disconnected.iter().filter(|(id, _)| is_active(*id));
        pending
            .map(|(_, at)| *at + FAILOVER_WAIT_MAX)
            .max()
            .filter(|deadline| *deadline > now())
    }
}
