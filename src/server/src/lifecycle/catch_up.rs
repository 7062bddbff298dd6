//! Counts the replicas of this node that are not yet back in the ISR after a start.
//!
//! The node's readiness task calls [`CatchUp::update`] whenever the metadata changes, and publishes
//! the count. A rolling restart can then wait for zero before it stops the next node.

use tailwater_metadata::{NO_LEADER, PartitionState};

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
