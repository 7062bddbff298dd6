//! Moves a share group's members to their target assignments, without leaving a partition unread.
//!
//! A member learns its assignment only from its own heartbeats, so a partition that simply moved
//! would be unread until the recipient's next heartbeat. Several members may read one partition, so
//! the assignments overlap instead:
//!
//! ```text
//!   A has {0, 1}    B joins      B's next heartbeat confirms {1}    A's next heartbeat
//!   A: {0, 1}       A: {0, 1}    A: {0, 1}                          A: {0}
//!                   B: {1}       B: {1}                             B: {1}
//! ```
//!
//! A member's assignment thus consists of:
//! - its *target*, from the [`assignor`];
//! - the partitions that it already has and that no other member has *confirmed*, by a heartbeat
//!   with the epoch of its assignment;
//! - the partitions that nobody has, because they are new, or their member has left, unsubscribed
//!   or become *overdue*. The first subscriber to send a heartbeat reads them until their target
//!   member has confirmed them.
//!
//! Only the assignments are stored. After a reload they are the first targets, and unconfirmed.
//!
//! Giving every partition two members would also leave none unread, but would double the sessions'
//! partitions all the time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_codec::kafka::flexible::Field as _;
use tailwater_codec::messages::TopicIdPartitions;
use tailwater_coordinator::Topics;
use uuid::Uuid;

use super::{CurrentValue, MEMBER_STATE_STABLE, Member, ShareGroup, assignor};
use crate::modern::RecordType;
use crate::step::Step;

/// The heartbeat intervals after which a silent member is overdue. It has probably crashed, but its
/// session lasts much longer.
const OVERDUE_INTERVALS: u32 = 2;

/// What the coordinator knows about a member's use of its assignment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Receipt {
    /// The assignment has been sent, but the response may have been lost.
    #[default]
    Sent,
    /// The member has all partitions of the assignment.
    Confirmed,
    /// The member has stopped sending heartbeats, so its partitions count as unread.
    Overdue,
}

/// A member's progress towards its target assignment.
#[derive(Debug, Default)]
pub(super) struct MemberProgress {
    /// The sorted partitions that the member should have, for each subscribed topic that exists.
    target: BTreeMap<Uuid, Vec<i32>>,
    receipt: Receipt,
    /// When the member becomes overdue unless it sends a heartbeat.
    overdue_at: Duration,
    /// Whether the member has confirmed exactly its target, so that its heartbeats have no work.
    is_settled: bool,
}

/// The numbers of members that have one partition, without overdue members.
#[derive(Debug, Clone, Copy, Default)]
struct Readers {
    assigned: i16,
    confirmed: i16,
}

/// The readers of one topic's partitions.
#[derive(Debug)]
struct TopicReaders {
    by_partition: Vec<Readers>,
    /// The partitions without a reader.
    unread: BTreeSet<i32>,
}

/// The readers of all subscribed partitions.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    topics: BTreeMap<Uuid, TopicReaders>,
    /// The group epoch of the targets and of `topics`, or `None` if they must be computed again.
    epoch: Option<i32>,
    /// The earliest time at which a member can become overdue.
    next_overdue_at: Duration,
}

impl Coverage {
    /// Adds a member to the readers of its partitions if `change` is 1, or removes it if `change`
    /// is -1. Ignores the topics to which the member no longer subscribes.
    fn count(&mut self, member: &Member, change: i16) {
        let progress = &member.progress;
        if progress.receipt == Receipt::Overdue {
            return;
        }

        for assigned in &member.current.assigned {
            let is_subscribed = progress.target.contains_key(&assigned.topic_id);
            let topic = self.topics.get_mut(&assigned.topic_id);
            let Some(topic) = topic.filter(|_| is_subscribed) else {
                continue;
            };
            for &partition in &assigned.partitions {
                let Some(readers) = topic.by_partition.get_mut(partition as usize) else {
                    continue;
                };
                readers.assigned += change;
                if progress.receipt == Receipt::Confirmed {
                    readers.confirmed += change;
                }
                if readers.assigned == 0 {
                    topic.unread.insert(partition);
                } else {
                    topic.unread.remove(&partition);
                }
            }
        }
    }

    /// Returns the assignment that a member should have now. The member must not be counted.
    fn assignment_of(&self, member: &Member) -> Vec<TopicIdPartitions> {
        let old = partitions_by_topic(&member.current.assigned);
        let mut assigned = Vec::new();
        for (&topic_id, target) in &member.progress.target {
            let topic = &self.topics[&topic_id];
            let mut partitions = target.clone();
            partitions.extend(&topic.unread);
            for &partition in old.get(&topic_id).copied().unwrap_or_default() {
                let readers = topic.by_partition.get(partition as usize);
                if readers.is_some_and(|readers| readers.confirmed == 0) {
                    partitions.push(partition);
                }
            }

            partitions.sort_unstable();
            partitions.dedup();
            assigned.push(TopicIdPartitions {
                topic_id,
                partitions,
            });
        }
        assigned
    }
}

impl MemberProgress {
    fn target_assignment(&self) -> Vec<TopicIdPartitions> {
        let topics = self.target.iter();
        topics
            .map(|(&topic_id, partitions)| TopicIdPartitions {
                topic_id,
                partitions: partitions.clone(),
            })
            .collect()
    }
}

fn partitions_by_topic(assignment: &[TopicIdPartitions]) -> BTreeMap<Uuid, &[i32]> {
    let topics = assignment.iter();
    topics
        .map(|topic| (topic.topic_id, &topic.partitions[..]))
        .collect()
}

/// Returns whether `new` has a partition that `old` lacks. The partitions of both are sorted.
fn adds_partition(old: &[TopicIdPartitions], new: &[TopicIdPartitions]) -> bool {
    let old = partitions_by_topic(old);
    new.iter().any(|topic| {
        let known = old.get(&topic.topic_id).copied().unwrap_or_default();
        let is_new = |partition| known.binary_search(partition).is_err();
        topic.partitions.iter().any(is_new)
    })
}

impl ShareGroup {
    /// Makes the replayed assignments the members' targets, and starts their sessions.
    pub(super) fn resume_assignments(&mut self, step: &mut Step<'_>) {
        for member in self.members.values_mut() {
            for topic in &member.current.assigned {
                let partitions = topic.partitions.clone();
                member.progress.target.insert(topic.topic_id, partitions);
            }
        }
        for id in Vec::from_iter(self.members.keys().cloned()) {
            self.extend_session(step, &id);
        }
    }

    /// Extends a member's session, and the time until it is overdue.
    pub(super) fn extend_session(&mut self, step: &mut Step<'_>, id: &Arc<str>) {
        self.base.touch(step, id, None);

        let interval_ms = self.base.setting(step, "heartbeat.interval.ms");
        let interval = Duration::from_millis(interval_ms.unsigned_abs().into());
        let overdue_at = step.inputs.now + OVERDUE_INTERVALS * interval;
        let member = self.members.get_mut(id).expect("the member exists");
        member.progress.overdue_at = overdue_at;
        self.coverage.next_overdue_at = self.coverage.next_overdue_at.min(overdue_at);
    }

    /// Brings a member to the group's epoch, and updates its assignment. `received_epoch` is the
    /// epoch in its heartbeat. Returns whether the assignment has changed.
    ///
    /// The first call after a change of the group visits all members and partitions. Other calls
    /// visit at most the member's own partitions.
    pub(super) fn assign(
        &mut self,
        step: &mut Step<'_>,
        id: &Arc<str>,
        received_epoch: i32,
    ) -> bool {
        self.mark_overdue_members(step.inputs.now);
        if self.coverage.epoch != Some(self.base.epoch.epoch) {
            self.compute_targets(step.topics);
        }

        let member = self.members.get_mut(id).expect("the member exists");
        let old = &member.current;
        let has_received = received_epoch == old.epoch;
        if member.progress.is_settled && has_received && old.epoch == self.base.epoch.epoch {
            return false;
        }

        // Overlapping assignments need memory, unlike the targets, whose size the limits of the
        // group bound. Without memory, the member therefore moves straight to its target.
        self.coverage.count(member, -1);
        let target = member.progress.target_assignment();
        let mut assigned = self.coverage.assignment_of(member);
        if assigned != target {
            let cost = |assignment: &Vec<_>| self.base.store.cost(0, assignment.encoded(0).len());
            let growth = cost(&assigned).saturating_sub(cost(&old.assigned));
            if step.memory_budget.reserve_growth(growth).is_err() {
                assigned.clone_from(&target);
            }
        }

        // A member confirms its partitions by their epoch, so further partitions need a new one.
        let has_grown = adds_partition(&old.assigned, &assigned);
        if has_grown && old.epoch == self.base.epoch.epoch {
            let hash = self.base.epoch.metadata_hash;
            self.base.raise_epoch(step, RecordType::ShareEpoch, hash);
            self.coverage.epoch = Some(self.base.epoch.epoch);
        }

        let is_confirmed = has_received && !has_grown;
        let has_changed = assigned != old.assigned;
        member.progress.is_settled = is_confirmed && assigned == target;
        member.progress.receipt = if is_confirmed {
            Receipt::Confirmed
        } else {
            Receipt::Sent
        };

        // Keep accepting the epoch that the member has, in case this response is lost.
        let epoch = self.base.epoch.epoch;
        let previous_epoch = if epoch != old.epoch && (has_received || received_epoch == 0) {
            old.epoch
        } else {
            old.previous_epoch
        };
        member.current = CurrentValue {
            epoch,
            previous_epoch,
            state: MEMBER_STATE_STABLE,
            assigned,
        };
        self.coverage.count(member, 1);
        self.base
            .store
            .put(step, RecordType::ShareCurrent, id, &member.current);
        has_changed
    }

    /// Marks the members that have become overdue. While all send their heartbeats, this visits
    /// them once in a heartbeat interval.
    fn mark_overdue_members(&mut self, now: Duration) {
        let coverage = &mut self.coverage;
        if now < coverage.next_overdue_at {
            return;
        }

        coverage.next_overdue_at = Duration::MAX;
        for Member { progress, .. } in self.members.values_mut() {
            if now < progress.overdue_at {
                coverage.next_overdue_at = coverage.next_overdue_at.min(progress.overdue_at);
            } else if progress.receipt != Receipt::Overdue {
                progress.receipt = Receipt::Overdue;
                coverage.epoch = None;
            }
        }
    }

    /// Balances the members' targets, and counts the readers of each partition again.
    fn compute_targets(&mut self, topics: &dyn Topics) {
        // Collect the subscribers' targets by topic, without the topics that they no longer read.
        let mut partition_counts = BTreeMap::new();
        let mut by_topic = BTreeMap::<Uuid, Vec<&mut Vec<i32>>>::new();
        for member in self.members.values_mut() {
            let progress = &mut member.progress;
            let mut old = std::mem::take(&mut progress.target);
            let names = member.metadata.topic_names.iter();
            for topic in names.filter_map(|name| topics.by_name(name)) {
                let kept = old.remove(&topic.id).unwrap_or_default();
                progress.target.insert(topic.id, kept);
                partition_counts.insert(topic.id, topic.partitions);
            }

            progress.is_settled = false;
            for (topic_id, target) in &mut progress.target {
                by_topic.entry(*topic_id).or_default().push(target);
            }
        }

        self.coverage.topics.clear();
        for (topic_id, mut targets) in by_topic {
            let partition_count = partition_counts[&topic_id];
            assignor::balance(partition_count as usize, &mut targets);
            let readers = TopicReaders {
                by_partition: vec![Readers::default(); partition_count as usize],
                unread: (0..partition_count).collect(),
            };
            self.coverage.topics.insert(topic_id, readers);
        }

        for member in self.members.values() {
            self.coverage.count(member, 1);
        }
        self.coverage.epoch = Some(self.base.epoch.epoch);
    }
}
