//! A broker's health as its heartbeats report it, and its contact with other brokers.
//!
//! A cluster node calls [`Broker::check_health`] for its heartbeats. The node is *degraded* if its
//! disk is full or a write to its write-ahead log (WAL) hangs. The same call detects *isolation*: a
//! leader that hears from neither the controller nor its in-sync followers has probably been
//! replaced, and stops serving.
//!
//! [`Broker::problems`] lists the conditions that operators should see. Several concern the
//! *bucket* (the object store) and diskless partitions. Their batches are written to the bucket
//! through a shard's *journal*, and a new leader loads them from there in a *takeover*.

use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::balancer::BalancerState;
use tailwater_metadata::config::{BrokerProblem, BucketConflict};
use tailwater_metadata::{BrokerIds, PartitionState};
use tailwater_partition::Lease;
use tailwater_shards::{ClockState, clock_state, poll_began, set_clock_state};

use crate::broker::BrokerShard;
use crate::{Broker, BrokerHealth};

/// The longest gap between the end of a follower's fetch and its next fetch for which the follower
/// still counts as reachable.
const FETCH_GAP_MAX: Duration = Duration::from_millis(500);
/// How long a failure of the bucket counts as a problem.
const BUCKET_FAILURE_PERIOD: Duration = Duration::from_secs(60);

impl Broker {
    /// Checks the health of all shards. Makes a round trip to every shard, so it returns only while
    /// all shards make progress.
    ///
    /// `has_controller` tells the shards whether the active controller both responds and delivers
    /// metadata. Without a controller, the partitions whose in-sync followers are all silent too
    /// stop serving clients, until a later call finds that contact is restored.
    pub async fn check_health(&self, has_controller: bool) -> BrokerHealth {
        let mut reachable_peers = None;
        if !has_controller {
            // Collect the followers that still fetch from any shard, because a follower's
            // connection need not be on the shard that owns the partition.
            let find = async |broker: &Rc<BrokerShard>| broker.peers_in_contact();
            let found = self.inner.broadcast(find).await;
            let mut peers: BrokerIds = found.into_iter().flatten().flatten().collect();
            peers.sort_unstable();
            peers.dedup();
            reachable_peers = Some(peers);
        }

        // Pass the reachable followers to every shard, and check the shard's disk and bucket.
        let check = async move |broker: &Rc<BrokerShard>| {
            let context = &broker.replica_manager.context;
            // If the set has changed, each leader decides again whether it is isolated.
            if context.set_reachable_peers(reachable_peers) {
                broker.refresh_leaders().await;
            }

            let is_slow = broker
                .bucket()
                .is_some_and(|bucket| bucket.was_slow_within(BUCKET_FAILURE_PERIOD));
            BrokerHealth {
                is_disk_full: broker.storage.is_full(),
                wal_stall: broker.storage.wal_stall(),
                has_bucket_errors: is_slow || broker.is_bucket_failing(),
            }
        };

        let results = self.inner.broadcast(check).await;
        let stalls = results.iter().flatten().map(|health| health.wal_stall);
        BrokerHealth {
            is_disk_full: results.iter().flatten().any(|health| health.is_disk_full),
            wal_stall: stalls.max().unwrap_or_default(),
            has_bucket_errors: results
                .iter()
                .flatten()
                .any(|health| health.has_bucket_errors),
        }
    }

    /// Tells all shards how the host's clock compares with those of the other nodes.
    pub async fn set_clock_state(&self, state: ClockState) {
        let set = async move |_: &Rc<BrokerShard>| set_clock_state(state);
        self.inner.broadcast(set).await;
    }

    /// Returns the problems that any shard has.
    pub async fn problems(&self) -> Vec<BrokerProblem> {
        let find = async |broker: &Rc<BrokerShard>| broker.problems();
        let found = self.inner.broadcast(find).await;

        // Skip the shards that have stopped, and list each problem once.
        let problems: BTreeSet<_> = found.into_iter().flatten().flatten().collect();
        problems.into_iter().collect()
    }

    /// Returns whether `state` names this broker as the leader, although the broker hears from
    /// neither the controller nor an in-sync follower. Another broker has then probably been
    /// elected.
    pub fn is_isolated_leader(&self, state: &PartitionState) -> bool {
        state.leader == self.inner.broker_id()
            && self
                .inner
                .replica_manager
                .context
                .is_isolated_from(&state.isr)
    }

    /// Returns this broker's ID if it serves a partition's reads because the quorum and the leader
    /// are lost.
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

    /// Returns whether this broker is a cluster node that no active controller informs. Its
    /// leaders and ISRs may then be stale, and none of them can change.
    pub fn lacks_controller(&self) -> bool {
        !self.inner.replica_manager.context.has_controller() || self.is_quorum_down()
    }

    /// Makes all shards acknowledge acks=1 before the commit only while `lease` holds.
    pub async fn require_lease(&self, lease: Lease) {
        let require = async move |broker: &Rc<BrokerShard>| {
            broker.replica_manager.context.require_lease(lease);
        };
        self.inner.broadcast(require).await;
    }
}

impl BrokerShard {
    /// Returns this shard's problems.
    fn problems(&self) -> SmallVec<BrokerProblem, 6> {
        let mut problems = SmallVec::new();
        if self.storage.is_full() {
            problems.push(BrokerProblem::DiskFull);
        }

        let balancer = self
            .control_plane
            .get()
            .and_then(|control_plane| control_plane.balancer_status());
        if balancer.is_some_and(|status| status.state == BalancerState::Blocked) {
            problems.push(BrokerProblem::BalancerBlocked);
        }

        match clock_state() {
            ClockState::Skewed(_) => problems.push(BrokerProblem::ClockSkewed),
            ClockState::Unconfirmed => problems.push(BrokerProblem::ClockUnconfirmed),
            ClockState::Standalone | ClockState::Confirmed(_) => {}
        }

        if self.has_pending_takeovers() {
            problems.push(BrokerProblem::TakeoverPending);
        }
        if self.is_journal_stalled() {
            let partitions = self.partitions.borrow().all();
            if partitions.iter().any(|partition| partition.is_diskless()) {
                problems.push(BrokerProblem::JournalStalled);
            }
        }

        if self.is_bucket_failing() {
            problems.push(BrokerProblem::BucketFailing);
        }
        if self.is_remote_halted() {
            problems.push(match self.settings().bucket_conflict {
                BucketConflict::Detached => BrokerProblem::BucketDetached,
                BucketConflict::Detected | BucketConflict::None => BrokerProblem::BucketConflict,
            });
        }
        problems
    }

    fn is_journal_stalled(&self) -> bool {
        self.journal().is_some_and(|journal| journal.is_stalled())
    }

    /// Returns whether a request to the bucket has failed recently, the journal has stalled, or the
    /// probes fail.
    fn is_bucket_failing(&self) -> bool {
        self.bucket()
            .is_some_and(|bucket| bucket.has_failed_within(BUCKET_FAILURE_PERIOD))
            || self.is_journal_stalled()
            || self.is_bucket_unreachable()
    }

    /// Records that a follower's fetch request has arrived on this shard.
    pub(crate) fn note_peer_contact(&self, broker_id: i32) {
        let image = self.image.borrow();
        if image
            .cluster()
            .is_some_and(|cluster| cluster.broker(broker_id).is_some())
        {
            let mut contact = self.replica_manager.peer_contact.borrow_mut();
            contact.insert(broker_id, poll_began());
        }
    }

    /// Returns the brokers that have fetched from this shard recently, and forgets the others.
    fn peers_in_contact(&self) -> BrokerIds {
        // A follower's fetch may wait for `wait_max` before the follower sends the next.
        let silence_max = self.settings().replica_fetch.wait_max
            + FETCH_GAP_MAX
            + 2 * self.replica_manager.context.peer_status().round_trip;
        let mut contact = self.replica_manager.peer_contact.borrow_mut();
        contact.retain(|_, at| at.elapsed() < silence_max);
        contact.keys().copied().collect()
    }
}
