//! ElectLeaders (KIP-460) and the automatic election of preferred leaders.
//!
//! A partition's preferred leader is its first replica. When that replica is in the ISR but does
//! not lead, typically after a restart, [`PreferredLeaderSchedule`] notes a time at which to elect
//! it. The controller's tick then holds the due elections in small rounds. The same schedule
//! [returns diskless partitions](super::diskless_return) to their brokers.

use std::time::Duration;

use rpds::RedBlackTreeMapSync;
use tailwater_group::TopicIdPartition;

use super::brokers::ActiveBrokers;
use super::partition_change::{Election, PartitionChange};
use super::reports::Reports;
use super::{PendingStates, Records};
use crate::cluster_request::ElectLeadersRequest;
use crate::request::ItemResults;
use crate::{Controller, MetadataError, MetadataImage, NO_LEADER, PartitionState, Topic};

/// The time that a preferred replica spends in the ISR before it is elected.
const PREFERRED_LEADER_DELAY: Duration = Duration::from_secs(30);
/// The most automatic elections in one round.
const ROUND_PARTITIONS_MAX: usize = 100;
/// The shortest time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);

/// The partitions whose preferred replica is in the ISR but does not lead.
#[derive(Clone)]
pub(super) struct PreferredLeaderSchedule {
    /// `auto.leader.rebalance.enable`.
    is_enabled: bool,
    /// The time of each partition's election.
    due: RedBlackTreeMapSync<TopicIdPartition, Duration>,
    /// Nothing is due before this time.
    next_round: Duration,
}

fn awaits_preferred_leader(state: &PartitionState) -> bool {
    let preferred = state.replicas.first();
    state.displaced_from.is_some()
        || preferred.is_some_and(|id| *id != state.leader && state.isr.contains(id))
}

impl PreferredLeaderSchedule {
    pub(super) fn new(image: &MetadataImage, now: Duration) -> Self {
        let mut schedule = Self {
            is_enabled: image.settings().value("auto.leader.rebalance.enable") == Some("true"),
            due: RedBlackTreeMapSync::new_sync(),
            next_round: Duration::MAX,
        };
        for topic in image.topics() {
            for (index, state) in (0..).zip(&topic.states) {
                if awaits_preferred_leader(state) {
                    schedule.insert(TopicIdPartition::new(topic.id, index), now);
                }
            }
        }
        schedule
    }

    fn insert(&mut self, partition: TopicIdPartition, now: Duration) {
        if self.is_enabled {
            let due = now + PREFERRED_LEADER_DELAY;
            self.due.insert_mut(partition, due);
            self.next_round = self.next_round.min(due);
        }
    }

    /// Schedules or cancels elections for the new `states` of `topic`. `topic` must still have the
    /// old states.
    pub(super) fn update(
        &mut self,
        topic: &Topic,
        states: &[(i32, PartitionState)],
        now: Duration,
    ) {
        for (index, state) in states {
            let old = topic.state(*index);
            let was_waiting = old.is_some_and(awaits_preferred_leader);
            let is_waiting = awaits_preferred_leader(state);
            // A handover can end without reaching the preferred replica.
            let has_handed_over =
                old.is_some_and(|old| old.is_handing_over) && !state.is_handing_over;
            if is_waiting && (!was_waiting || has_handed_over) {
                self.insert(TopicIdPartition::new(topic.id, *index), now);
            } else if was_waiting && !is_waiting {
                self.due
                    .remove_mut(&TopicIdPartition::new(topic.id, *index));
            }
        }
    }

    /// Removes the partitions of a deleted topic. The rounds would drop them too, but are too small
    /// to keep up with topics that are created and deleted in a loop.
    pub(super) fn remove(&mut self, topic: &Topic) {
        for index in 0..topic.partitions {
            self.due.remove_mut(&TopicIdPartition::new(topic.id, index));
        }
    }

    /// Removes and returns the partitions of the next round, if it is due.
    fn take_due(&mut self, now: Duration) -> Vec<TopicIdPartition> {
        if now < self.next_round {
            return Vec::new();
        }

        let due = self.due.iter().filter(|(_, due)| **due <= now);
        let round: Vec<_> = due
            .map(|(key, _)| *key)
            .take(ROUND_PARTITIONS_MAX)
            .collect();
        for partition in &round {
            self.due.remove_mut(partition);
        }

        let earliest = self.due.values().copied().min().unwrap_or(Duration::MAX);
        self.next_round = earliest.max(now + ROUND_INTERVAL);
        round
    }
}

impl Controller {
    pub(super) fn elect_due_preferred_leaders(&mut self, records: &mut Records) {
        let now = self.control().sessions.now();
        let round = self.control_mut().schedule.take_due(now);
        if round.is_empty() {
            return;
        }

        let brokers = self.active_brokers();
        let mut pending = PendingStates::default();
        for TopicIdPartition {
            topic_id: id,
            index,
        } in round
        {
            if let Some(topic) = self.state.image().topic_by_id(id)
                && elect(
                    topic,
                    index,
                    Election::Preferred,
                    &brokers,
                    &self.control().reports,
                    &mut pending,
                ) == Err(MetadataError::PreferredLeaderNotAvailable)
            {
                // The preferred replica is degraded or in maintenance, so try again later. A
                // diskless partition whose broker is down is scheduled when that broker returns.
                let preferred = topic
                    .state(index)
                    .and_then(PartitionState::preferred_leader);
                if preferred.is_some_and(|broker| brokers.health(broker).is_some()) {
                    self.control_mut()
                        .schedule
                        .insert(TopicIdPartition::new(id, index), now);
                }
            }
        }
        self.write_pending(pending, records);
    }

    /// Schedules the return of the diskless partitions that have left broker `id`, which has just
    /// been unfenced.
    pub(super) fn schedule_diskless_returns(&mut self, id: i32) {
        let image = self.state.image().clone();
        let control = self.control_mut();
        for topic in image.topics().filter(|topic| topic.config.is_diskless) {
            for (index, state) in (0..).zip(&topic.states) {
                if state.displaced_from == Some(id) {
                    let partition = TopicIdPartition::new(topic.id, index);
                    control.schedule.insert(partition, control.sessions.now());
                }
            }
        }
    }

    /// Handles ElectLeaders. Returns one result for each partition. A success can also mean that
    /// the partition has begun to [hand over](PartitionState::is_handing_over).
    pub(in crate::controller) fn elect_leaders(
        &mut self,
        request: ElectLeadersRequest,
        records: &mut Records,
    ) -> ItemResults<(String, i32), ()> {
        let election = if request.is_unclean {
            Election::Unclean
        } else {
            Election::Preferred
        };
        let partitions = match request.partitions {
            Some(partitions) => partitions,
            None => partitions_needing(election, self.state.image()),
        };

        // A standalone broker leads every partition already, so it needs no election.
        let brokers = self.is_clustered().then(|| self.active_brokers());
        let mut pending = PendingStates::default();
        let mut results = Vec::with_capacity(partitions.len());
        for (name, index) in partitions {
            let result = self.topic_with_partition(&name, index).and_then(|topic| {
                let brokers = brokers.as_ref().ok_or(MetadataError::ElectionNotNeeded)?;
                elect(
                    topic,
                    index,
                    election,
                    brokers,
                    &self.control().reports,
                    &mut pending,
                )
            });
            results.push(((name, index), result));
        }

        self.write_pending(pending, records);
        results
    }

    pub(super) fn topic_with_partition(
        &self,
        name: &str,
        index: i32,
    ) -> Result<&Topic, MetadataError> {
        match self.state.image().topic(name) {
            Some(topic) if (0..topic.partitions).contains(&index) => Ok(topic),
            _ => Err(MetadataError::UnknownTopicOrPartition),
        }
    }
}

/// Returns the topic name and index of each partition that needs this kind of election.
fn partitions_needing(election: Election, image: &MetadataImage) -> Vec<(String, i32)> {
    let mut partitions = Vec::new();
    for topic in image.topics() {
        for (index, state) in (0..).zip(&topic.states) {
            if is_needed(election, state) {
                partitions.push((topic.name.to_string(), index));
            }
        }
    }
    partitions
}

fn is_needed(election: Election, state: &PartitionState) -> bool {
    match election {
        Election::Preferred => state.preferred_leader() != Some(state.leader),
        Election::IfNeeded | Election::Unclean => state.leader == NO_LEADER,
    }
}

/// Holds one election, and adds the new state to `pending`. Fails if the election is not needed or
/// does not reach its goal.
fn elect(
    topic: &Topic,
    index: i32,
    election: Election,
    brokers: &ActiveBrokers,
    reports: &Reports,
    pending: &mut PendingStates,
) -> Result<(), MetadataError> {
    let state = pending.get(topic, index)?;
    if !is_needed(election, state) {
        return Err(MetadataError::ElectionNotNeeded);
    }

    let mut change = PartitionChange::new(state, &topic.config, brokers);
    change.election = election;
    change.round = reports.round(TopicIdPartition::new(topic.id, index));
    let changed = change.build();
    if changed.is_none() && state.is_handing_over {
        return Ok(());
    }

    let elected = changed.filter(|new| new.is_handing_over || !is_needed(election, new));
    let new = elected.ok_or(match election {
        Election::Preferred => MetadataError::PreferredLeaderNotAvailable,
        Election::IfNeeded | Election::Unclean => MetadataError::EligibleLeadersNotAvailable,
    })?;
    pending.set(topic, index, new);
    Ok(())
}
