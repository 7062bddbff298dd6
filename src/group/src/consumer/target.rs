//! Tracks the subscribed topics of a consumer-protocol (KIP-848) group, and computes its *target
//! assignment*: the partitions that each member should eventually own.
//!
//! Every heartbeat calls [`ConsumerGroup::refresh`], which bumps the group epoch after a change,
//! and then [`ConsumerGroup::update_target_assignment`]. A small group computes its new target at
//! once. A large group only sets `needs_job`. The coordinator later calls `start_job`, runs the
//! [`AssignmentJob`] on another thread, and passes the result to `complete_job`.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_coordinator::{Record, Topics};
use uuid::Uuid;

use super::assignment_job::{AssignmentJob, ComputedAssignment, MemberSnapshot};
use super::group::ConsumerGroup;
use super::heartbeat::Context;
use super::member::Member;
use super::reconcile::Reconciler;
use crate::assignor::Partitions;
use crate::state_log;

/// The parameters of the 64-bit FNV-1a hash.
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

impl ConsumerGroup {
    /// Bumps the group epoch if the subscriptions (`changed`) or the subscribed topics' metadata
    /// have changed.
    pub(super) fn refresh(&mut self, context: &Context<'_>, changed: bool, out: &mut Vec<Record>) {
        let version = Some(context.topics.version());
        // Without memory for the added partitions, try again on the next heartbeat.
        if version != self.topics_seen && !changed && self.lacks_memory_for_new_partitions(context)
        {
            return;
        }

        // Stop if nothing has changed. A new group, in epoch 0, always needs its first epoch.
        if version == self.topics_seen && !changed && self.epoch != 0 {
            return;
        }

        // Most metadata changes concern other topics, and leave the hash unchanged.
        self.topics_seen = version;
        let hash = self.hash_of_topics(context.topics);
        if changed || self.epoch == 0 || hash != self.metadata_hash {
            if !changed {
                state_log::rebalance_started(&self.id, None, "subscribed topics changed");
            }
            self.metadata_hash = hash;
            self.set_epoch(self.epoch + 1, out);
        }
    }

    /// Hashes the names, IDs and partition counts of the subscribed topics, or returns 0 if there
    /// are none. Uses FNV-1a; the value need not match Kafka's.
    pub(super) fn hash_of_topics(&self, topics: &dyn Topics) -> i64 {
        let mut hash = 0;
        for name in self.subscribed_names() {
            let Some(topic) = topics.by_name(name) else {
                continue;
            };
            if hash == 0 {
                hash = FNV_OFFSET_BASIS;
            }
            let bytes = name.as_bytes().iter().chain(topic.id.as_bytes());
            for &byte in bytes.chain(&topic.partitions.to_be_bytes()) {
                hash = (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
            }
        }
        hash.cast_signed()
    }

    /// Returns the IDs of the existing topics that a member subscribes to.
    fn subscribed_ids(&self, member: &Member, topics: &dyn Topics) -> BTreeSet<Uuid> {
        let resolved = member.regex().and_then(|regex| self.regexes.get(regex));
        let matched = resolved.into_iter().flat_map(|regex| &regex.topics);
        let names = member.meta.topic_names.iter().chain(matched);
        names
            .filter_map(|name| topics.by_name(name))
            .map(|topic| topic.id)
            .collect()
    }

    /// Recomputes the target assignment if the group epoch is ahead of the assignment epoch. In a
    /// large group that is left to a job, and the members keep the previous target meanwhile.
    pub(super) fn update_target_assignment(
        &mut self,
        context: &Context<'_>,
        out: &mut Vec<Record>,
    ) {
        if self.epoch <= self.target_epoch {
            return;
        }
        if self.is_large(context) {
            // Hold the memory for the new partitions until the job's result is stored.
            self.needs_job = true;
            self.reserved_bytes = self.unassigned_bytes(context.topics);
        } else {
            self.set_targets(self.assignment_job(context).run(), out);
        }
    }

    /// Returns whether the target assignment is too expensive to compute within a heartbeat.
    fn is_large(&self, context: &Context<'_>) -> bool {
        // The first assignment cannot wait, because members need an assignment epoch to join at. A
        // sole member's heartbeat visits all partitions anyway.
        if self.target_epoch == 0 || self.members.len() == 1 {
            return false;
        }

        // Each topic costs its partitions plus the number of members.
        let topics = self
            .subscribed_names()
            .into_iter()
            .map(|name| context.topics.by_name(name));
        let sizes = topics.map(|topic| {
            self.members.len() + topic.map_or(0, |topic| topic.partitions.unsigned_abs() as usize)
        });
        sizes.sum::<usize>() > context.config.inline_assignment_size_max
    }

    /// Returns a job if the target assignment is out of date. No other job of this group may be in
    /// flight.
    pub(crate) fn start_job(&mut self, context: &Context<'_>) -> Option<AssignmentJob> {
        self.awaits_job = std::mem::take(&mut self.needs_job) && self.epoch > self.target_epoch;
        self.awaits_job.then(|| self.assignment_job(context))
    }

    /// Applies the result of [`Self::start_job`], even if the group epoch has advanced, so that
    /// constant changes cannot starve a group.
    ///
    /// The result is dropped if the group no longer awaits it, or if the disk is full. The next
    /// heartbeat then requests another job.
    pub(crate) fn complete_job(
        &mut self,
        context: &Context<'_>,
        computed: ComputedAssignment,
        out: &mut Vec<Record>,
    ) {
        if std::mem::take(&mut self.awaits_job) && !context.inputs.is_disk_full {
            self.set_targets(computed, out);
        }
    }

    /// Takes a snapshot of everything that the assignor needs.
    fn assignment_job(&self, context: &Context<'_>) -> AssignmentJob {
        let members = self.members.values().map(|member| MemberSnapshot {
            id: member.id.clone(),
            instance: member.meta.instance.clone(),
            topic_names: member.meta.topic_names.clone(),
            regex: member.regex().cloned(),
            target: self.targets.get(&member.id).cloned(),
        });
        let matches = self
            .regexes
            .iter()
            .map(|(regex, value)| (regex.clone(), value.topics.clone()));
        let names = self.subscribed_names().into_iter();
        let topic_ids =
            names.filter_map(|name| Some((name.clone(), context.topics.by_name(name)?.id)));

        AssignmentJob {
            group: self.id.clone(),
            epoch: self.epoch,
            assignor: self.assignor(context.config),
            members: members.collect(),
            matches: matches.collect(),
            topic_ids: topic_ids.collect(),
            partition_counts: self.sizes(context),
        }
    }

    /// Applies and records a computed assignment, skipping the members that have left since its
    /// snapshot.
    fn set_targets(&mut self, computed: ComputedAssignment, out: &mut Vec<Record>) {
        for (id, target, record) in computed.changed {
            if self.members.contains_key(&id) {
                out.push(record);
                self.apply_target(&id, Some(target));
            }
        }

        self.partition_counts = computed.partition_counts;
        self.finish_assignment(computed.epoch, out);
        state_log::assigned(&self.id, computed.epoch, self.members.len());
    }

    /// Records that the targets are those of the group epoch `epoch`. The result of a job that is
    /// still in flight will be dropped.
    pub(super) fn finish_assignment(&mut self, epoch: i32, out: &mut Vec<Record>) {
        self.awaits_job = false;
        self.reserved_bytes = 0;
        self.set_target_epoch(epoch, out);
    }

    /// Returns the number of partitions to assign for each subscribed topic. Without memory for
    /// added partitions, only those already assigned are counted.
    fn sizes(&self, context: &Context<'_>) -> BTreeMap<Uuid, i32> {
        let mut sizes: BTreeMap<Uuid, i32> = BTreeMap::new();
        for name in self.subscribed_names() {
            if let Some(topic) = context.topics.by_name(name) {
                sizes.insert(topic.id, topic.partitions);
            }
        }

        if self.lacks_memory_for_new_partitions(context) {
            let assigned = self.assigned_partition_counts();
            for (topic, count) in &mut sizes {
                *count = (*count).min(assigned.get(topic).copied().unwrap_or(0));
            }
        }
        sizes
    }

    /// Returns a member's state after its next reconciliation step.
    pub(super) fn step(
        &self,
        context: &Context<'_>,
        member: &Member,
        subscription_changed: bool,
        reported_owned: Option<&[(Uuid, Vec<i32>)]>,
    ) -> Member {
        if !subscription_changed && member.is_reconciled_to(self.target_epoch) {
            return member.clone();
        }

        let none = Partitions::new();
        let reconciler = Reconciler {
            target_epoch: self.target_epoch,
            target: self
                .targets
                .get(&member.id)
                .map_or(&none, |target| &target.partitions),
            subscribed: &self.subscribed_ids(member, context.topics),
            subscription_changed,
            reported_owned,
            is_owned_by_other: &|topic, partition| {
                let owner = self.owners.get(&(topic, partition));
                owner.is_some_and(|owner| *owner != member.id)
            },
        };
        reconciler.step(member)
    }
}
