//! The state of a consumer-protocol (KIP-848) group, and its records in `__consumer_offsets`.
//!
//! Each member has a *target* assignment, which the assignor has computed, and a *current*
//! assignment, which heartbeats move towards the target. A large group's targets are computed by a
//! *job* on another thread. The request handlers are in the sibling modules.
//!
//! Except for timers and cached topic metadata, all state is derived from records. A handler calls
//! a `set_*` method, which emits a record and applies it with the matching `apply_*` method.
//! [`ConsumerGroup::replay`] calls the same `apply_*` methods, and so rebuilds the same group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{Record, RecordError, StepContext, TimerId, Topics};
use uuid::Uuid;

use super::member::{Member, Target, target_of_value, target_record};
use super::memory::{PARTITION_BYTES, member_metadata_bytes, regex_bytes, target_bytes};
use super::timers::{DeadlineKind, Timers};
use crate::assignor::{Assignor, Partitions};
use crate::config::GroupConfig;
use crate::memory::{MEMBER_BYTES, group_bytes};
use crate::records::{
    ConsumerGroupValue, ConsumerMemberValue, CurrentValue, Key, RegexValue, TargetEpochValue,
    TargetMemberValue,
};
use crate::reply::Listed;
use crate::snapshot::{SnapshotPosition, SnapshotSection};
use crate::step::Step;
use crate::timers::Timer;

/// A group of the consumer rebalance protocol.
#[derive(Debug)]
pub(crate) struct ConsumerGroup {
    pub(super) id: Arc<str>,
    /// The group epoch, bumped on every change of members, subscriptions or subscribed topics.
    pub(super) epoch: i32,
    /// The hash of the subscribed topics' metadata at `epoch`.
    pub(super) metadata_hash: i64,
    /// The group epoch for which the target assignment was computed.
    pub(super) target_epoch: i32,
    pub(super) members: BTreeMap<Arc<str>, Member>,
    /// Member IDs by instance ID.
    pub(super) static_members: BTreeMap<Arc<str>, Arc<str>>,
    /// The number of members that subscribe to each topic by name.
    subscriber_counts: BTreeMap<Arc<str>, usize>,
    pub(super) targets: BTreeMap<Arc<str>, Arc<Target>>,
    /// Whether the target assignment is out of date, and the job that will compute it has not
    /// started yet.
    pub(crate) needs_job: bool,
    /// Whether the group has a job in flight and will accept its result. Cleared if the result
    /// becomes unusable, for example because a static member has been replaced.
    pub(super) awaits_job: bool,
    /// The memory for the partitions that a job will add to the target assignment.
    pub(super) reserved_bytes: u64,
    /// The member that owns each partition, including partitions pending revocation.
    pub(super) owners: BTreeMap<(Uuid, i32), Arc<str>>,
    /// The topics that match each regular expression in use, keyed by [`Member::regex`].
    pub(super) regexes: BTreeMap<Arc<str>, RegexValue>,
    /// For each entry of `regexes`, the metadata version at which its topics were matched. Not
    /// persisted, because metadata versions start over when the broker restarts.
    pub(super) regex_versions: BTreeMap<Arc<str>, u64>,
    pub(super) timers: Timers,
    /// The metadata version against which the subscriptions were last checked.
    pub(super) topics_seen: Option<u64>,
    /// Each topic's partition count when the target assignment was computed. Empty after a load,
    /// until the next computation.
    pub(super) partition_counts: BTreeMap<Uuid, i32>,
    /// The coordinator timer for the earliest deadline in `timers`.
    pub(crate) timer: Option<TimerId>,
    /// The estimated memory usage of members, targets and regular expressions.
    bytes: u64,
}

impl ConsumerGroup {
    /// Creates an empty group.
    pub(crate) fn new(id: Arc<str>) -> ConsumerGroup {
        ConsumerGroup {
            id,
            epoch: 0,
            metadata_hash: 0,
            target_epoch: 0,
            members: BTreeMap::new(),
            static_members: BTreeMap::new(),
            subscriber_counts: BTreeMap::new(),
            targets: BTreeMap::new(),
            needs_job: false,
            awaits_job: false,
            reserved_bytes: 0,
            owners: BTreeMap::new(),
            regexes: BTreeMap::new(),
            regex_versions: BTreeMap::new(),
            timers: Timers::default(),
            topics_seen: None,
            partition_counts: BTreeMap::new(),
            timer: None,
            bytes: 0,
        }
    }

    /// Returns the estimated memory usage in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        group_bytes(&self.id)
            + self.members.len() as u64 * MEMBER_BYTES
            + self.bytes
            + self.reserved_bytes
    }

    /// Returns the estimated size of members, targets and regular expressions, excluding the given
    /// member's metadata.
    pub(crate) fn bytes_excluding(&self, member: &str, instance: Option<&Arc<str>>) -> u64 {
        let static_member = instance.and_then(|instance| self.static_members.get(instance));
        let found = self.members.get(static_member.map_or(member, |id| id));
        self.bytes - found.map_or(0, |member| member_metadata_bytes(&member.id, &member.meta))
    }

    /// Returns the group's ListGroups entry.
    pub(crate) fn listed(&self) -> Listed {
        Listed {
            group: self.id.clone(),
            holdings: Vec::new(),
            protocol_type: Arc::from("consumer"),
            state: self.state(),
            kind: "consumer",
        }
    }

    /// Reschedules the coordinator timer for the group's earliest deadline.
    pub(crate) fn rearm(&mut self, step: &mut Step<'_>) {
        let next = self.timers.next();
        if self.timer.map(TimerId::at) == next {
            return;
        }
        if let Some(old) = self.timer.take() {
            step.timers.cancel(old);
        }
        let timer = |at| step.timers.set(at, Timer::Consumer(self.id.clone()));
        self.timer = next.map(timer);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns Kafka's name for the group's state.
    pub(crate) fn state(&self) -> &'static str {
        if self.members.is_empty() {
            "Empty"
        } else if self.epoch > self.target_epoch {
            "Assigning"
        } else if self
            .members
            .values()
            .all(|member| member.is_reconciled_to(self.target_epoch))
        {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    /// Returns whether any member subscribes to the topic.
    pub(crate) fn is_subscribed_to(&self, topic: &str) -> bool {
        let contains_topic =
            |names: &[Arc<str>]| names.binary_search_by(|name| (**name).cmp(topic)).is_ok();
        self.subscriber_counts.contains_key(topic)
            || self
                .regexes
                .values()
                .any(|regex| contains_topic(&regex.topics))
    }

    /// Returns the group's earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.timers.next()
    }

    pub(super) fn session_timeout_ms(&self, config: &GroupConfig, topics: &dyn Topics) -> i32 {
        topics
            .group_setting(&self.id, "consumer.session.timeout.ms")
            .unwrap_or(config.consumer_session_timeout_ms)
    }

    /// Starts the members' timers after all records have been replayed.
    pub(crate) fn loaded(
        &mut self,
        inputs: &StepContext,
        config: &GroupConfig,
        topics: &dyn Topics,
    ) {
        let session_timeout_ms = self.session_timeout_ms(config, topics);
        for member in self.members.values() {
            let session = match &member.meta.classic {
                Some(classic) => classic.session_timeout_ms,
                None => session_timeout_ms,
            };
            self.timers
                .set(&member.id, DeadlineKind::Session, after(inputs, session));

            // A member that still has partitions to revoke gets a new rebalance timeout to do so.
            if !member.is_classic() && !member.to_revoke.is_empty() {
                let at = after(inputs, member.meta.rebalance_timeout_ms);
                self.timers
                    .set(&member.id, DeadlineKind::Rebalance(member.epoch), at);
            }
        }
    }

    /// Returns the assignor that most members request, or the first configured one if none does.
    pub(super) fn assignor(&self, config: &GroupConfig) -> Assignor {
        let mut votes: BTreeMap<Assignor, usize> = BTreeMap::new();
        for member in self.members.values() {
            let requested = member.meta.assignor.as_deref().and_then(Assignor::by_name);
            if let Some(requested) = requested {
                *votes.entry(requested).or_default() += 1;
            }
        }

        // The first configured assignor also wins a tie.
        let first = config.consumer_assignors.first().copied();
        let first = first.unwrap_or(Assignor::Uniform);
        votes
            .into_iter()
            .max_by_key(|&(assignor, count)| (count, assignor == first))
            .map_or(first, |(assignor, _)| assignor)
    }

    /// Returns the names of all topics that any member subscribes to.
    pub(super) fn subscribed_names(&self) -> BTreeSet<&Arc<str>> {
        let matched = self.regexes.values().flat_map(|regex| &regex.topics);
        self.subscriber_counts.keys().chain(matched).collect()
    }

    /// Returns whether any member uses a regular expression.
    fn uses_regex(&self, regex: &str) -> bool {
        let mut used = self.members.values().filter_map(Member::regex);
        used.any(|used| **used == *regex)
    }

    // The `apply_*` methods apply one record to the in-memory state. Every change to the group goes
    // through them.

    /// Sets a member's metadata, creating the member if necessary, and updates the indexes of
    /// subscriptions and instance IDs.
    pub(super) fn apply_member_metadata(&mut self, id: &Arc<str>, meta: ConsumerMemberValue) {
        self.bytes += member_metadata_bytes(id, &meta);
        for name in meta.topic_names.iter() {
            *self.subscriber_counts.entry(name.clone()).or_default() += 1;
        }

        // Count a new member's default metadata, because it is subtracted as `before` below.
        let member = self.members.entry(id.clone()).or_insert_with(|| {
            let member = Member::new(id.clone());
            self.bytes += member_metadata_bytes(&member.id, &member.meta);
            member
        });
        let before = std::mem::replace(&mut member.meta, meta);
        self.bytes -= member_metadata_bytes(id, &before);
        let instance = member.meta.instance.clone();
        self.unsubscribe(&before.topic_names);

        if before.instance != instance {
            self.remove_instance_id(id, before.instance);
        }
        if let Some(instance) = instance {
            self.static_members.insert(instance, id.clone());
        }
    }

    fn unsubscribe(&mut self, topic_names: &[Arc<str>]) {
        for name in topic_names {
            match self.subscriber_counts.get_mut(name) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.subscriber_counts.remove(name);
                }
            }
        }
    }

    /// Removes an instance ID from the index, unless another member has taken it over.
    fn remove_instance_id(&mut self, member: &Arc<str>, instance: Option<Arc<str>>) {
        if let Some(instance) = instance
            && self.static_members.get(&instance) == Some(member)
        {
            self.static_members.remove(&instance);
        }
    }

    fn apply_member_removal(&mut self, id: &Arc<str>) {
        if let Some(member) = self.members.remove(id) {
            self.bytes -= member_metadata_bytes(&member.id, &member.meta);
            self.disown(&member);
            self.unsubscribe(&member.meta.topic_names);
            self.remove_instance_id(id, member.meta.instance);
        }
    }

    /// Removes a member's partitions from the owner index.
    fn disown(&mut self, member: &Member) {
        for lists in [&member.assigned, &member.to_revoke] {
            for (topic, partitions) in lists {
                self.bytes -= PARTITION_BYTES * partitions.len() as u64;
                for partition in partitions.keys() {
                    let at = (*topic, *partition);

                    // During replay, another member's record may already have claimed the
                    // partition.
                    if self.owners.get(&at) == Some(&member.id) {
                        self.owners.remove(&at);
                    }
                }
            }
        }
    }

    /// Replaces a member and updates the ownership of its partitions.
    pub(super) fn apply_current(&mut self, member: Member) {
        self.bytes += member_metadata_bytes(&member.id, &member.meta);
        if let Some(before) = self.members.remove(&member.id) {
            self.bytes -= member_metadata_bytes(&before.id, &before.meta);
            self.disown(&before);
        }

        for lists in [&member.assigned, &member.to_revoke] {
            for (topic, partitions) in lists {
                self.bytes += PARTITION_BYTES * partitions.len() as u64;
                for partition in partitions.keys() {
                    self.owners.insert((*topic, *partition), member.id.clone());
                }
            }
        }
        self.members.insert(member.id.clone(), member);
    }

    pub(super) fn apply_target(&mut self, id: &Arc<str>, target: Option<Arc<Target>>) {
        let old = match target {
            Some(target) => {
                self.bytes += target.bytes;
                self.targets.insert(id.clone(), target)
            }
            None => self.targets.remove(id),
        };
        self.bytes -= old.map_or(0, |old| old.bytes);
    }

    fn apply_regex(&mut self, regex: &Arc<str>, value: Option<RegexValue>) {
        let old = match value {
            Some(value) => {
                self.bytes += regex_bytes(regex, &value);
                self.regexes.insert(regex.clone(), value)
            }
            None => {
                self.regex_versions.remove(regex);
                self.regexes.remove(regex)
            }
        };
        self.bytes -= old.map_or(0, |old| regex_bytes(regex, &old));
    }

    // The `set_*` methods apply a change and emit its record.

    pub(super) fn set_epoch(&mut self, epoch: i32, out: &mut Vec<Record>) {
        self.epoch = epoch;
        out.push(self.epoch_record());
    }

    pub(super) fn set_member_metadata(
        &mut self,
        id: &Arc<str>,
        meta: ConsumerMemberValue,
        out: &mut Vec<Record>,
    ) {
        self.apply_member_metadata(id, meta);
        out.push(self.member_metadata_record(&self.members[id]));
    }

    pub(super) fn set_current(&mut self, member: Member, out: &mut Vec<Record>) {
        out.push(self.current_record(&member));
        self.apply_current(member);
    }

    pub(super) fn set_target(&mut self, id: &Arc<str>, target: Partitions, out: &mut Vec<Record>) {
        out.push(target_record(&self.id, id, &target));
        self.apply_target(id, Some(Target::new(target)));
    }

    pub(super) fn set_target_epoch(&mut self, epoch: i32, out: &mut Vec<Record>) {
        self.target_epoch = epoch;
        out.push(self.target_epoch_record());
    }

    pub(super) fn set_regex(&mut self, regex: &Arc<str>, value: RegexValue, out: &mut Vec<Record>) {
        out.push(self.regex_key(regex).record(value.encode()));
        self.apply_regex(regex, Some(value));
    }

    /// Removes a regular expression's list of matching topics if no member uses the expression any
    /// more.
    pub(super) fn drop_regex(&mut self, regex: &Arc<str>, out: &mut Vec<Record>) {
        if !self.uses_regex(regex) && self.regexes.contains_key(regex) {
            self.apply_regex(regex, None);
            out.push(self.regex_key(regex).tombstone());
        }
    }

    /// Removes a member and its target assignment, and emits their tombstones.
    pub(super) fn remove(&mut self, id: &Arc<str>, out: &mut Vec<Record>) {
        out.push(self.current_key(id).tombstone());

        self.apply_target(id, None);
        out.push(self.target_key(id).tombstone());

        self.apply_member_removal(id);
        out.push(self.member_key(id).tombstone());
    }

    // Builders for the records of the current state.

    fn member_key(&self, member: &Arc<str>) -> Key {
        Key::ConsumerMember {
            group: self.id.clone(),
            member: member.clone(),
        }
    }

    fn target_key(&self, member: &Arc<str>) -> Key {
        Key::TargetMember {
            group: self.id.clone(),
            member: member.clone(),
        }
    }

    fn current_key(&self, member: &Arc<str>) -> Key {
        Key::CurrentMember {
            group: self.id.clone(),
            member: member.clone(),
        }
    }

    fn regex_key(&self, regex: &Arc<str>) -> Key {
        Key::Regex {
            group: self.id.clone(),
            regex: regex.clone(),
        }
    }

    fn epoch_record(&self) -> Record {
        let value = ConsumerGroupValue {
            epoch: self.epoch,
            metadata_hash: self.metadata_hash,
        };
        let group = self.id.clone();
        Key::ConsumerGroup { group }.record(value.encode())
    }

    fn member_metadata_record(&self, member: &Member) -> Record {
        self.member_key(&member.id).record(member.meta.encode())
    }

    fn target_epoch_record(&self) -> Record {
        let value = TargetEpochValue {
            epoch: self.target_epoch,
            timestamp_ms: 0,
        };
        let group = self.id.clone();
        Key::TargetEpoch { group }.record(value.encode())
    }

    fn current_record(&self, member: &Member) -> Record {
        self.current_key(&member.id)
            .record(member.current().encode())
    }

    /// Emits the records that rebuild the group.
    pub(crate) fn snapshot(&self, out: &mut Vec<Record>) {
        out.extend(
            self.snapshot_records(&SnapshotPosition::start())
                .map(|(_, record)| record),
        );
    }

    /// Returns the group's snapshot records after the position `after`.
    pub(crate) fn snapshot_records(
        &self,
        after: &SnapshotPosition,
    ) -> impl Iterator<Item = (SnapshotPosition, Record)> {
        use SnapshotSection::{Current, Epoch, MemberMetadata, Regex, Target, TargetEpoch};

        // Each section is a lazy iterator, so a snapshot chunk encodes few records that it does not
        // take.
        let meta = after.rest(MemberMetadata, &self.members);
        let meta = meta.map(|(id, member)| {
            (
                SnapshotPosition::at(MemberMetadata, id),
                self.member_metadata_record(member),
            )
        });

        let epoch = after.is_before(Epoch).then(|| self.epoch_record());
        let epoch = epoch.map(|record| (SnapshotPosition::of(Epoch), record));

        let regexes = after.rest(Regex, &self.regexes).map(|(regex, value)| {
            let record = self.regex_key(regex).record(value.encode());
            (SnapshotPosition::at(Regex, regex), record)
        });

        let targets = after.rest(Target, &self.targets);
        let targets = targets.map(|(id, target)| {
            (
                SnapshotPosition::at(Target, id),
                target_record(&self.id, id, &target.partitions),
            )
        });

        let target_epoch = after.is_before(TargetEpoch);
        let target_epoch = target_epoch.then(|| self.target_epoch_record());
        let target_epoch = target_epoch.map(|record| (SnapshotPosition::of(TargetEpoch), record));

        let current = after.rest(Current, &self.members);
        let current = current.map(|(id, member)| {
            (
                SnapshotPosition::at(Current, id),
                self.current_record(member),
            )
        });

        let members = meta.chain(epoch).chain(regexes);
        members.chain(targets).chain(target_epoch).chain(current)
    }

    /// Emits a tombstone for each record of [`ConsumerGroup::snapshot`]. The tombstone of the
    /// group's own record comes last.
    pub(crate) fn tombstones(&self, out: &mut Vec<Record>) {
        let group = || self.id.clone();
        for member in self.members.keys() {
            out.push(self.current_key(member).tombstone());
        }
        for member in self.targets.keys() {
            out.push(self.target_key(member).tombstone());
        }
        out.push(Key::TargetEpoch { group: group() }.tombstone());

        for member in self.members.keys() {
            out.push(self.member_key(member).tombstone());
        }
        for regex in self.regexes.keys() {
            out.push(self.regex_key(regex).tombstone());
        }
        out.push(Key::ConsumerGroup { group: group() }.tombstone());
    }

    /// Applies the group's next record from the log. Returns whether the group was deleted.
    ///
    /// Compaction may have removed older records, so a record can precede the one that defines its
    /// member or group.
    pub(crate) fn replay(&mut self, key: &Key, value: Option<&[u8]>) -> Result<bool, RecordError> {
        match (key, value) {
            (Key::ConsumerGroup { .. }, Some(value)) => {
                let value = ConsumerGroupValue::decode(value)?;
                self.epoch = value.epoch;
                self.metadata_hash = value.metadata_hash;
            }
            (Key::ConsumerGroup { .. }, None) => return Ok(true),
            (Key::ConsumerMember { member, .. }, Some(value)) => {
                self.apply_member_metadata(member, ConsumerMemberValue::decode(value)?);
            }
            (Key::ConsumerMember { member, .. }, None) => self.apply_member_removal(member),
            (Key::TargetEpoch { .. }, Some(value)) => {
                self.target_epoch = TargetEpochValue::decode(value)?.epoch;
            }
            (Key::TargetMember { member, .. }, Some(value)) => {
                let target = target_of_value(&TargetMemberValue::decode(value)?);
                self.apply_target(member, Some(Target::new(target)));
            }
            (Key::TargetMember { member, .. }, None) => {
                self.apply_target(member, None);
            }
            (Key::CurrentMember { member, .. }, Some(value)) => {
                let value = CurrentValue::decode(value)?;
                let mut next = match self.members.get(member) {
                    Some(known) => known.clone(),
                    None => Member::new(member.clone()),
                };
                next.set_current(&value);
                self.apply_current(next);
            }
            (Key::CurrentMember { member, .. }, None) => {
                // Reset the member's assignment and epochs, and keep its metadata.
                if let Some(known) = self.members.get(member) {
                    let mut next = Member::new(member.clone());
                    next.meta = known.meta.clone();
                    self.apply_current(next);
                }
            }
            (Key::Regex { regex, .. }, Some(value)) => {
                self.apply_regex(regex, Some(RegexValue::decode(value)?));
            }
            (Key::Regex { regex, .. }, None) => {
                self.apply_regex(regex, None);
            }
            _ => {}
        }
        Ok(false)
    }

    /// Panics if an invariant is violated.
    pub(crate) fn check_invariants(&self) {
        assert!(
            self.target_epoch <= self.epoch,
            "target epoch exceeds the group epoch"
        );

        // The memory accounting matches the state.
        let members: u64 = self
            .members
            .values()
            .map(|member| member_metadata_bytes(&member.id, &member.meta))
            .sum();
        let targets: u64 = self
            .targets
            .values()
            .map(|target| target_bytes(&target.partitions))
            .sum();
        let regexes: u64 = self
            .regexes
            .iter()
            .map(|(regex, value)| regex_bytes(regex, value))
            .sum();
        let owned = PARTITION_BYTES * self.owners.len() as u64;
        assert_eq!(
            self.bytes,
            members + targets + regexes + owned,
            "memory accounting of the group is wrong"
        );

        // The indexes match the members.
        let mut owned = 0;
        let mut subscriber_counts = BTreeMap::new();
        for member in self.members.values() {
            for name in member.meta.topic_names.iter() {
                *subscriber_counts.entry(name.clone()).or_default() += 1;
            }
            assert!(
                member.epoch <= self.epoch,
                "epoch of member {} exceeds the group epoch",
                member.id
            );
            for lists in [&member.assigned, &member.to_revoke] {
                for (topic, partitions) in lists {
                    assert!(!partitions.is_empty());
                    for partition in partitions.keys() {
                        let owner = self.owners.get(&(*topic, *partition));
                        assert_eq!(owner, Some(&member.id), "{topic}-{partition}");
                        owned += 1;
                    }
                }
            }
            if let Some(instance) = &member.meta.instance {
                assert_eq!(self.static_members.get(instance), Some(&member.id));
            }
        }
        assert_eq!(self.subscriber_counts, subscriber_counts);
        assert_eq!(
            owned,
            self.owners.len(),
            "owner index has a partition that no member owns"
        );
        for member in self.static_members.values().chain(self.targets.keys()) {
            assert!(
                self.members.contains_key(member),
                "{member} is indexed but not a member"
            );
        }

        // No partition is in two targets, and no stored regular expression is unused.
        let mut targets = BTreeSet::new();
        for (topic, partitions) in self.targets.values().flat_map(|target| &target.partitions) {
            for partition in partitions {
                assert!(
                    targets.insert((*topic, *partition)),
                    "partition is in two target assignments"
                );
            }
        }
        for regex in self.regexes.keys() {
            assert!(
                self.uses_regex(regex),
                "no member uses the regular expression {regex}"
            );
        }
    }
}

/// Returns the deadline `ms` milliseconds from now.
pub(super) fn after(inputs: &StepContext, ms: i32) -> Duration {
    inputs.now + Duration::from_millis(u64::try_from(ms).unwrap_or(0))
}
