//! Logs changes of leaders, ISRs and replicas.
//!
//! A record holds only a partition's new state. [`transitions`] therefore compares the new state
//! with the old one, and derives the reason for each difference from the metadata.

use std::collections::BTreeMap;

use tailwater_coordinator::state_log::STATE_TARGET;
use tailwater_metadata::config::MAINTENANCE_CONFIG;
use tailwater_metadata::{MetadataImage, NO_LEADER, PartitionState};
use tracing::{info, warn};
use uuid::Uuid;

/// The most partitions that one event lists.
const LISTED_MAX: usize = 16;

const UNCLEAN: &str = "unclean election";

/// One aspect of a partition's new state.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Transition<'a> {
    Replicas { from: &'a [i32], to: &'a [i32] },
    Leader { from: i32, to: i32 },
    IsrShrank { broker: i32, isr_size: usize },
    IsrExpanded { broker: i32, isr_size: usize },
}

/// The logger of the partition changes in one metadata update.
pub(super) struct PartitionLogger<'a> {
    before: &'a MetadataImage,
    after: &'a MetadataImage,
    /// The states that earlier records of this update have set.
    latest: BTreeMap<(Uuid, i32), &'a PartitionState>,
}

impl<'a> PartitionLogger<'a> {
    pub(super) fn new(before: &'a MetadataImage, after: &'a MetadataImage) -> Self {
        Self {
            before,
            after,
            latest: BTreeMap::new(),
        }
    }

    /// Logs a topic's new states. Partitions that changed in the same way share an event.
    pub(super) fn log(&mut self, id: Uuid, states: &'a [(i32, PartitionState)]) {
        let Some(topic) = self.after.topic_by_id(id) else {
            return;
        };
        let before = self.before.topic_by_id(id);

        // Group the partitions by transition and reason. A partition's old state comes from an
        // earlier record of this update, or else from the previous image.
        let mut events: BTreeMap<_, Vec<i32>> = BTreeMap::new();
        for (index, new) in states {
            let earlier = self.latest.insert((id, *index), new);
            if let Some(old) = earlier.or_else(|| before?.state(*index)) {
                for event in transitions(old, new, self.after) {
                    events.entry(event).or_default().push(*index);
                }
            }
        }

        for ((transition, reason), partitions) in events {
            log_event(&topic.name, &partitions, &transition, reason);
        }
    }
}

/// Logs one transition of `partitions`. Lists at most [`LISTED_MAX`] of them, and counts the rest
/// as `more`.
fn log_event(topic: &str, partitions: &[i32], transition: &Transition<'_>, reason: &'static str) {
    let (partitions, rest) = partitions.split_at(partitions.len().min(LISTED_MAX));
    let more = (!rest.is_empty()).then_some(rest.len());
    match *transition {
        Transition::Replicas { from, to } => {
            info!(
                target: STATE_TARGET,
                topic,
                ?partitions,
                more,
                ?from,
                ?to,
                reason,
                "replicas changed"
            );
        }
        Transition::Leader {
            from,
            to: NO_LEADER,
        } => {
            warn!(
                target: STATE_TARGET,
                topic,
                ?partitions,
                more,
                from,
                reason,
                "partitions have no leader"
            );
        }
        Transition::Leader { from, to } if reason == UNCLEAN => {
            warn!(
                target: STATE_TARGET,
                topic,
                ?partitions,
                more,
                from,
                to,
                reason,
                "leader changed"
            );
        }
        Transition::Leader { from, to } => {
            info!(
                target: STATE_TARGET,
                topic,
                ?partitions,
                more,
                from,
                to,
                reason,
                "leader changed"
            );
        }
        Transition::IsrShrank { broker, isr_size } => {
            info!(
                target: STATE_TARGET,
                topic,
                ?partitions,
                more,
                broker,
                isr_size,
                reason,
                "ISR shrank"
            );
        }
        Transition::IsrExpanded { broker, isr_size } => {
            info!(
                target: STATE_TARGET,
                topic,
                ?partitions,
                more,
                broker,
                isr_size,
                reason,
                "ISR expanded"
            );
        }
    }
}

/// Returns the differences between two states, each with its reason.
fn transitions<'a>(
    old: &'a PartitionState,
    new: &'a PartitionState,
    image: &MetadataImage,
) -> Vec<(Transition<'a>, &'static str)> {
    let mut found = Vec::new();
    let isr_size = new.isr.len();
    if old.replicas != new.replicas {
        let from = &*old.replicas;
        let to = &*new.replicas;
        found.push((Transition::Replicas { from, to }, move_reason(old, new)));
    }
    if old.leader != new.leader {
        let from = old.leader;
        let to = new.leader;
        found.push((
            Transition::Leader { from, to },
            election_reason(old, new, image),
        ));
    }

    for &broker in old.isr.iter().filter(|id| !new.isr.contains(id)) {
        let reason = removal_reason(broker, old, new, image);
        found.push((Transition::IsrShrank { broker, isr_size }, reason));
    }
    for &broker in new
        .isr
        .iter()
        .filter(|id| !old.isr.contains(id) && **id != new.leader)
    {
        found.push((
            Transition::IsrExpanded { broker, isr_size },
            "follower caught up",
        ));
    }
    found
}

/// Returns why a partition has other replicas.
fn move_reason(old: &PartitionState, new: &PartitionState) -> &'static str {
    if old.displaced_from == Some(new.leader) {
        "diskless partition returns to its broker"
    } else if new.displaced_from.is_some() {
        "diskless partition's broker is stopping or fenced, has a full or stalled disk, or cannot \
         reach the bucket"
    } else {
        "reassignment"
    }
}

/// Returns why a partition has a new leader.
fn election_reason(
    old: &PartitionState,
    new: &PartitionState,
    image: &MetadataImage,
) -> &'static str {
    // A leader from outside the old ISR and ELR does not prove an unclean election, because it may
    // have joined the ISR between the two states. `reset` settles that. It is the last event that
    // may have made the log differ from its copy in the object store, and an unclean election is
    // such an event.
    let has_no_reset = new.reset == old.reset && image.cluster().is_some();
    let is_clean =
        new.leader == NO_LEADER || old.isr.contains(&new.leader) || old.elr.contains(&new.leader);
    let maintenance = || {
        image
            .cluster()?
            .broker_configs(old.leader)?
            .get(MAINTENANCE_CONFIG)
    };

    if !is_clean && new.leader == old.last_known_leader {
        "last known leader returned"
    } else if !is_clean && !has_no_reset {
        UNCLEAN
    } else if old.leader == NO_LEADER {
        "eligible replica returned"
    } else if !new.isr.contains(&old.leader) {
        removal_reason(old.leader, old, new, image)
    } else if maintenance().is_some_and(|value| value == "true") {
        "broker is in maintenance"
    } else if new.preferred_leader() != Some(new.leader) {
        "broker's disk is full or stalled"
    } else {
        "preferred leader election"
    }
}

/// Returns why `broker` has left the ISR.
fn removal_reason(
    broker: i32,
    old: &PartitionState,
    new: &PartitionState,
    image: &MetadataImage,
) -> &'static str {
    if !new.replicas.contains(&broker) {
        return move_reason(old, new);
    }
    if new.reset != old.reset && new.leader == old.leader {
        return "leader adopts the bucket's records";
    }
    if new.lost_replicas.contains(&broker) {
        return "replica's log is lost or corrupt";
    }

    match image.cluster().and_then(|cluster| cluster.broker(broker)) {
        None => "broker was unregistered",
        Some(registration) if registration.is_shutting_down => "broker is shutting down",
        Some(registration) if registration.is_fenced => "broker is fenced",
        Some(_) if broker == old.leader => "broker was degraded or briefly fenced",
        Some(_) => "follower lagged or stalled",
    }
}
