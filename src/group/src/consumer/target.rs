//! Tracks a group's subscribed topics and computes its target assignment.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use tailwater_coordinator::{Record, Topics};
use uuid::Uuid;

use super::group::ConsumerGroup;
use super::heartbeat::Context;
use super::member::Member;
use super::reconcile::Reconciler;
use crate::assignor::{Partitions, Subscriber};
use crate::state_log;

/// A subscription's topic names and regular expression.
type Subscribed<'a> = (&'a [Arc<str>], Option<&'a Arc<str>>);

impl ConsumerGroup {
    /// Bumps the group epoch if the subscriptions (`changed`) or the subscribed topics' metadata have changed.
    pub(super) fn refresh(&mut self, context: &Context<'_>, changed: bool, out: &mut Vec<Record>) {
        let version = Some(context.topics.version());
        // Without memory for the added partitions, try again on the next heartbeat.
        if version != self.topics_seen && !changed && self.lacks_memory_for_new_partitions(context)
        {
            return;
        }
        if version == self.topics_seen && !changed && self.epoch != 0 {
            return;
        }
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

    /// Hashes the names, IDs and partition counts of the subscribed topics, or returns 0 if there are none. Uses
    /// FNV-1a; the value need not match Kafka's.
    pub(super) fn hash_of_topics(&self, topics: &dyn Topics) -> i64 {
        let mut hash = 0;
        for name in self.subscribed_names() {
            let Some(topic) = topics.by_name(name) else {
                continue;
            };
            if hash == 0 {
                hash = 0xcbf2_9ce4_8422_2325_u64;
            }
            let bytes = name.as_bytes().iter().chain(topic.id.as_bytes());
            for &byte in bytes.chain(&topic.partitions.to_be_bytes()) {
                hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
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

    /// Recomputes the target assignment if the group epoch is ahead of the assignment epoch.
    pub(super) fn update_target_assignment(
        &mut self,
        context: &Context<'_>,
        out: &mut Vec<Record>,
    ) {
        if self.epoch <= self.target_epoch {
            return;
        }
        let sizes = self.sizes(context);
        // Members with identical subscriptions, the common case, share one set of topic IDs.
        let mut shared: BTreeMap<Subscribed<'_>, Rc<BTreeSet<Uuid>>> = BTreeMap::new();
        let none = Partitions::new();
        let subscribed: Vec<Rc<BTreeSet<Uuid>>> = self
            .members
            .values()
            .map(|member| {
                let key = (&*member.meta.topic_names, member.regex());
                let ids = shared
                    .entry(key)
                    .or_insert_with(|| Rc::new(self.subscribed_ids(member, context.topics)));
                ids.clone()
            })
            .collect();
        let subscribers: Vec<Subscriber<'_>> = self
            .members
            .values()
            .zip(&subscribed)
            .map(|(member, topics)| Subscriber {
                id: &member.id,
                instance: member.meta.instance.as_deref(),
                topics,
                target: self.targets.get(&member.id).unwrap_or(&none),
            })
            .collect();
        let targets = self.assignor(context.config).assign(&subscribers, &sizes);
        let changed: Vec<(Arc<str>, Partitions)> = self
            .members
            .keys()
            .zip(targets)
            .filter(|(id, target)| self.targets.get(*id) != Some(target))
            .map(|(id, target)| (id.clone(), target))
            .collect();
        for (id, target) in changed {
            self.set_target(&id, target, out);
        }
        self.partition_counts = sizes;
        self.set_target_epoch(self.epoch, out);
        state_log::assigned(&self.id, self.epoch, self.members.len());
    }

    /// Returns the number of partitions to assign for each subscribed topic. Without memory for added partitions, only
    /// those already assigned are counted.
    fn sizes(&self, context: &Context<'_>) -> BTreeMap<Uuid, i32> {
        let mut sizes: BTreeMap<Uuid, i32> = BTreeMap::new();
        for name in self.subscribed_names() {
            if let Some(topic) = context.topics.by_name(name) {
                sizes.insert(topic.id, topic.partitions);
            }
        }
        if self.lacks_memory_for_new_partitions(context) {
            let read = self.assigned_partition_counts();
            for (topic, count) in &mut sizes {
                *count = (*count).min(read.get(topic).copied().unwrap_or(0));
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
            target: self.targets.get(&member.id).unwrap_or(&none),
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
