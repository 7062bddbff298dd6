//! A broker's health as its heartbeats report it, its contact with other brokers, and its controlled shutdown.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::balancer::BalancerState;
use tailwater_metadata::config::{BrokerProblem, BucketConflict};
use tailwater_metadata::{BrokerIds, PartitionState};
use tailwater_shards::{now, poll_began, sleep};

use crate::broker::BrokerShard;
use crate::{Broker, BrokerHealth};

/// The duration of one WAL write or fsync from which the broker is degraded.
const WAL_STALL_MAX: Duration = Duration::from_millis(500);
/// How long after a follower's longest fetch its next one must arrive for it to count as reachable.
const FETCH_GAP_MAX: Duration = Duration::from_millis(500);
/// The longest wait for followers before a controlled shutdown, and the interval between checks.
const HANDOVER_WAIT_MAX: Duration = Duration::from_millis(100);
const HANDOVER_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// How long a failure of the bucket counts as a problem.
const BUCKET_FAILURE_PERIOD: Duration = Duration::from_secs(60);

impl Broker {
    /// Makes a round trip to every shard, so it returns only while all of them make progress. `has_controller` tells them
    /// whether the active controller both responds and delivers metadata. If it does not, partitions whose in-sync
    /// followers are all silent too stop serving clients, until a later call finds that contact is restored.
    pub async fn check_health(&self, has_controller: bool) -> BrokerHealth {
        let mut reachable_peers = None;
        if !has_controller {
            // A follower's connection need not be on the shard that owns the partition.
            let find = async |broker: &Rc<BrokerShard>| broker.peers_in_contact();
            let found = self.inner.broadcast(find).await;
            let mut peers: BrokerIds = found.into_iter().flatten().flatten().collect();
            peers.sort_unstable();
            peers.dedup();
            reachable_peers = Some(peers);
        }
        let check = async move |broker: &Rc<BrokerShard>| {
            let context = &broker.replica_manager.context;
            if context.set_reachable_peers(reachable_peers) {
                broker.refresh_leaders().await;
            }
            let is_slow = broker
                .bucket()
                .is_some_and(|it| it.was_slow_within(BUCKET_FAILURE_PERIOD));
            BrokerHealth {
                is_degraded: broker.storage.is_full()
                    || broker.storage.wal_stall() >= WAL_STALL_MAX,
                has_bucket_errors: is_slow || broker.is_bucket_failing(),
            }
        };
        let results = self.inner.broadcast(check).await;
        BrokerHealth {
            is_degraded: results.iter().flatten().any(|it| it.is_degraded),
            has_bucket_errors: results.iter().flatten().any(|it| it.has_bucket_errors),
        }
    }

    /// Returns the problems that any shard has.
    pub async fn problems(&self) -> Vec<BrokerProblem> {
        let find = async |broker: &Rc<BrokerShard>| {
            let is_detached = broker.settings().bucket_conflict == BucketConflict::Detached;
            let balancer = broker
                .control_plane
                .get()
                .and_then(|it| it.balancer_status());
            let is_blocked = balancer.is_some_and(|it| it.state == BalancerState::Blocked);
            let is_stalled = broker.journal().is_some_and(|it| it.is_stalled())
                && broker
                    .partitions
                    .borrow()
                    .all()
                    .iter()
                    .any(|it| it.is_diskless());
            [
                broker.storage.is_full().then_some(BrokerProblem::DiskFull),
                is_blocked.then_some(BrokerProblem::BalancerBlocked),
                broker
                    .has_pending_takeovers()
                    .then_some(BrokerProblem::TakeoverPending),
                is_stalled.then_some(BrokerProblem::JournalStalled),
                broker
                    .is_bucket_failing()
                    .then_some(BrokerProblem::BucketFailing),
                broker.is_remote_halted().then_some(if is_detached {
                    BrokerProblem::BucketDetached
                } else {
                    BrokerProblem::BucketConflict
                }),
            ]
        };
        let found = self.inner.broadcast(find).await.into_iter();
        Vec::from_iter(BTreeSet::from_iter(found.flatten().flatten().flatten()))
    }

    /// Returns whether `state` names this broker as the leader, although it hears from neither the controller nor an
    /// in-sync follower. Another broker has then probably been elected.
    pub fn is_isolated_leader(&self, state: &PartitionState) -> bool {
        state.leader == self.inner.broker_id()
            && self
                .inner
                .replica_manager
                .context
                .is_isolated_from(&state.isr)
    }

    /// Returns this broker's ID if it serves a partition's reads because the quorum and the leader are lost.
    pub fn survivor(&self, state: &PartitionState) -> Option<i32> {
        self.inner
            .replica_manager
            .context
            .is_survivor(state)
            .then(|| self.inner.broker_id())
    }

    /// Returns whether so many voters have exited that no other node can have a quorum either.
    pub fn is_quorum_down(&self) -> bool {
        self.inner
            .replica_manager
            .context
            .peer_status()
            .is_quorum_down
    }

    /// Prepares a controlled shutdown: stops accepting produce requests for partitions that can move, and waits briefly
    /// for their followers to catch up.
    pub async fn prepare_handover(&self) {
        let prepare = async |broker: &Rc<BrokerShard>| {
            broker.replica_manager.context.begin_handover();
            let deadline = now() + HANDOVER_WAIT_MAX;
            let mut behind = broker.partitions.borrow().all();
            loop {
                behind.retain(|partition| {
                    let end = partition.log_end();
                    let followers = partition.followers();
                    followers
                        .iter()
                        .any(|of| of.is_in_sync && of.end_offset < end)
                });
                if behind.is_empty() || now() >= deadline {
                    return;
                }
                sleep(HANDOVER_CHECK_INTERVAL).await;
            }
        };
        self.inner.broadcast(prepare).await;
    }
}

impl BrokerShard {
    fn is_bucket_failing(&self) -> bool {
        self.bucket()
            .is_some_and(|it| it.has_failed_within(BUCKET_FAILURE_PERIOD))
            || self.journal().is_some_and(|it| it.is_stalled())
            || self.is_bucket_unreachable()
    }

    /// Records that a follower's fetch request has arrived on this shard.
    pub(crate) fn note_peer_contact(&self, broker_id: i32) {
        let image = self.image.borrow();
        if image
            .cluster()
            .is_some_and(|of| of.broker(broker_id).is_some())
        {
            let mut contact = self.replica_manager.peer_contact.borrow_mut();
            contact.insert(broker_id, poll_began());
        }
    }

    fn peers_in_contact(&self) -> BrokerIds {
        let silence_max = self.settings().replica_fetch.wait_max
            + FETCH_GAP_MAX
            + 2 * self.replica_manager.context.peer_status().round_trip;
        let mut contact = self.replica_manager.peer_contact.borrow_mut();
        contact.retain(|_, at| at.elapsed() < silence_max);
        contact.keys().copied().collect()
    }
}
