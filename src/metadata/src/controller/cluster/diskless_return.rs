//! Returns diskless partitions to their brokers after a restart or a failure.
//!
//! A local partition keeps its replica list while a broker is down, so the first replica remains
//! its preferred leader. A *diskless* partition has only one replica, which the controller
//! replaces. The partition therefore remembers its broker in [`PartitionState::displaced_from`],
//! and the ordinary election of preferred leaders moves it back:
//!
//! ```text
//!   event                          replicas  displaced from
//!   (start)                        1
//!   1 shuts down                   2         1
//!   1 returns, and 2 shuts down    3         1
//!   preferred leader election      1
//! ```
//!
//! A reassignment chooses a new broker for good, and so clears the field.

use super::brokers::ActiveBrokers;
use super::diskless::check_target;
use super::partition_change::Election;
use crate::{BrokerIds, PartitionState};

/// Chooses the replica of a diskless partition, and keeps track of its preferred leader. Returns
/// the leader. `rack` is the topic's `leader.rack`.
pub(super) fn place(
    state: &mut PartitionState,
    election: Election,
    brokers: &ActiveBrokers,
    rack: Option<&str>,
) -> Option<i32> {
    // A broker in `leader.rack` stays the leader if the former broker is outside that rack.
    let is_in_rack = |id: i32| brokers.is_in_rack(id, rack);
    if election == Election::Preferred
        && let Some(former) = state.displaced_from
    {
        if is_in_rack(state.leader) && !is_in_rack(former) {
            state.displaced_from = None;
        } else if check_target(&[former], brokers).is_ok() && !brokers.is_cordoned(former) {
            state.replicas = BrokerIds::from([former]);
        }
    }

    let preferred = state.preferred_leader();
    let leader = brokers.diskless.place(state, brokers, rack);
    state.displaced_from = preferred.filter(|id| !state.replicas.contains(id));
    leader
}
