//! Finds out what a node that has just started could not yet take over from another node.
//!
//! The node is *in sync* once its replicas are back in the ISR, it has its vote, and it could lead
//! any diskless partition. Until then, its readiness task publishes a [`NotInSync`] for
//! `/readyz/in-sync`, for which a rolling restart waits before it stops the next node.

use tailwater_broker::{Broker, TakeoverObstacle};
use tailwater_cluster::Node;
use tailwater_metadata::{NO_LEADER, PartitionState};
use tailwater_shards::{sleep, spawn};

use crate::WaitReason;
use crate::constants::FENCED_CHECK_INTERVAL;

/// The reason why a node is not in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NotInSync {
    #[error("replicas not yet in sync: {0}")]
    Replicas(usize),
    #[error("this voter has a new metadata log, and has not got its vote back yet")]
    Vote,
    #[error("cannot take over diskless partitions yet: {0}")]
    Diskless(TakeoverObstacle),
}

impl NotInSync {
    /// Checks everything but the replicas, which [`CatchUp`] counts. `node` is `None` on a
    /// standalone broker.
    pub(super) async fn find(broker: &Broker, node: Option<&Node>) -> Option<Self> {
        if node.is_some_and(Node::awaits_vote) {
            return Some(Self::Vote);
        }
        Box::pin(broker.takeover_obstacle())
            .await
            .map(Self::Diskless)
    }
}

/// Sets `wait` for a standalone broker, and keeps it current in the background until the broker is
/// in sync.
pub(super) async fn track_standalone(broker: Broker, wait: WaitReason) {
    let update = async move || {
        let reason = NotInSync::find(&broker, None).await;
        wait.set(reason.map(|reason| reason.to_string()));
        reason.is_some()
    };

    if update().await {
        let task = async move {
            while update().await {
                sleep(FENCED_CHECK_INTERVAL).await;
            }
        };
        spawn("readiness", Box::pin(task)).detach();
    }
}

/// A node's progress from joining its cluster until it is in the ISR of all its partitions.
///
/// Once a node has caught up, it counts as caught up until it is fenced, even if a replica drops
/// out of the ISR. Slow followers leave and rejoin the ISR in normal operation. Counting them could
/// make all nodes fail their readiness probes at once.
#[derive(Debug)]
pub(super) struct CatchUp {
    node_id: i32,
    is_complete: bool,
}

impl CatchUp {
    pub(super) fn new(node_id: i32) -> Self {
        Self {
            node_id,
            is_complete: false,
        }
    }

    /// Returns the number of replicas that have yet to catch up, given the current state of all
    /// partitions.
    ///
    /// Replicas that a reassignment adds do not count, because no acknowledged record depends on
    /// them. The replicas of offline partitions do not count either, because they have no leader to
    /// catch up with.
    pub(super) fn update<'a>(
        &mut self,
        is_unfenced: bool,
        states: impl Iterator<Item = &'a PartitionState>,
    ) -> usize {
        if self.is_complete && is_unfenced {
            return 0;
        }

        let id = &self.node_id;
        let pending = states
            .filter(|state| state.leader != NO_LEADER && !state.isr.contains(id))
            .filter(|state| state.replicas.contains(id) && !state.adding_replicas.contains(id))
            .count();
        self.is_complete = is_unfenced && pending == 0;
        pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(replicas: &[i32], isr: &[i32]) -> PartitionState {
        PartitionState::new(replicas.into(), isr.into(), 0)
    }

    #[test]
    fn counts_only_own_replicas_that_can_rejoin_an_isr() {
        let mut adding = state(&[2, 1], &[2]);
        adding.adding_replicas.push(1);
        let offline = state(&[1, 2], &[]);
        let foreign = state(&[2, 3], &[2]);
        let behind = state(&[1, 2], &[2]);
        let in_sync = state(&[1, 2], &[1]);
        let states = [adding, offline, foreign, behind, in_sync];
        assert_eq!(CatchUp::new(1).update(true, states.iter()), 1);
    }

    #[test]
    fn stays_caught_up_until_fenced() {
        let behind = [state(&[1, 2], &[2])];
        let in_sync = [state(&[1, 2], &[2, 1])];
        let mut catch_up = CatchUp::new(1);
        assert_eq!(catch_up.update(true, behind.iter()), 1);
        assert_eq!(catch_up.update(true, in_sync.iter()), 0);
        assert_eq!(catch_up.update(true, behind.iter()), 0);
        assert_eq!(catch_up.update(false, behind.iter()), 1);
        assert_eq!(catch_up.update(true, behind.iter()), 1);
    }
}
