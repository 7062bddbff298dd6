//! What share groups (KIP-932) and streams groups (KIP-1071) have in common: sessions, an epoch,
//! and records that are keyed by group and name. *Modern* group means one of these two kinds, and
//! does not include consumer-protocol groups.
//!
//! Both kinds implement [`ModernGroup`], and keep their common state in a [`Membership`]. Handlers
//! reach a group through [`Groups::find_modern`] or [`Groups::change_modern`], which check its kind
//! and return its concrete type. A group writes all its records through its [`RecordStore`], which
//! also provides its snapshot and its memory usage. A [`Step`] has the inputs of the request or
//! timer being handled, and collects its records.

mod store;

use self::store::RecordKey;
use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{Record, RecordError, TimerId, Topics};
use uuid::Uuid;

pub(crate) use self::store::{RecordStore, RecordType, decode};
use crate::group::Group;
use crate::groups::Groups;
use crate::offsets::not_found;
use crate::share::ShareGroup;
use crate::step::Step;
use crate::streams::StreamsGroup;
use crate::timers::Timer;
use crate::{CommitOffsets, GroupError, Listed, state_log};

/// The longest group ID, member ID or other name in a heartbeat. A group's ID is in each of its
/// records.
pub(crate) const NAME_BYTES_MAX: usize = 1024;
/// The most members of a group, whatever its configuration. Some steps visit them all.
const MEMBERS_MAX: i32 = 1000;

/// The parameters of the 64-bit FNV-1a hash.
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

tailwater_codec::flexible_structs! {
    /// A group's epoch, and the hash of what its assignment depends on besides the members.
    pub(crate) struct EpochValue {
        epoch: i32,
        metadata_hash: i64,
    }
}

/// The epochs that a member's heartbeat may carry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemberEpochs {
    /// The member's epoch.
    pub(crate) current: i32,
    /// The epoch before it, or `current` again if only that is accepted.
    pub(crate) previous: i32,
}

/// The state that does not depend on the kind of group.
#[derive(Debug, Default)]
pub(crate) struct Membership {
    /// Kafka's name for the kind, which is also the prefix of its configuration keys.
    pub(crate) kind: &'static str,
    pub(crate) store: RecordStore,
    pub(crate) epoch: EpochValue,
    /// When each member is removed unless it sends a heartbeat.
    pub(crate) deadlines: BTreeMap<Arc<str>, Duration>,
    /// The group's timer, which is due no later than the earliest deadline.
    pub(crate) timer: Option<TimerId>,
    /// The estimated memory of the state that is in no record.
    pub(crate) transient_bytes: u64,
}

/// A share group or a streams group.
pub(crate) trait ModernGroup: Any + Debug + Send {
    /// Returns the state that all kinds of group have.
    fn base(&self) -> &Membership;
    fn base_mut(&mut self) -> &mut Membership;

    /// Applies a replayed record. After compaction, a member's records can come in any order.
    fn replay(
        &mut self,
        record_type: RecordType,
        name: &Arc<str>,
        value: Option<&[u8]>,
    ) -> Result<(), RecordError>;

    /// Starts the members' sessions after replay, without writing.
    fn loaded(&mut self, step: &mut Step<'_>);

    /// Deletes a member whose session has ended.
    fn remove_member(&mut self, step: &mut Step<'_>, member: &Arc<str>);

    /// Returns Kafka's name for the group's state.
    fn state(&self) -> &'static str;

    /// Returns whether the group has nothing worth keeping, apart from committed offsets.
    fn is_idle(&self) -> bool;

    fn is_subscribed(&self, topic: &str) -> bool;

    /// Checks that a member may commit a partition's offset.
    fn check_commit(
        &self,
        commit: &CommitOffsets,
        topic: Uuid,
        partition: i32,
    ) -> Result<(), GroupError>;

    /// Checks that committed offsets may be fetched. Without a member, the epoch is negative.
    fn check_fetch(&self, _member: Option<&str>, _epoch: i32) -> Result<(), GroupError> {
        Ok(())
    }

    /// Checks that this kind of group has committed offsets to write or delete.
    fn check_offset_change(&self) -> Result<(), GroupError> {
        Ok(())
    }

    /// Panics if an invariant is violated.
    fn check_invariants(&self) {}

    fn listed(&self) -> Listed {
        let Membership { kind, store, .. } = self.base();
        Listed {
            group: store.group.clone(),
            holdings: Vec::new(),
            protocol_type: (*kind).into(),
            state: self.state(),
            kind,
        }
    }

    /// Removes a member that has left or timed out. `reason` is logged.
    fn end_session(&mut self, step: &mut Step<'_>, member: &Arc<str>, reason: &'static str) {
        self.base_mut().deadlines.remove(member);
        state_log::member_removed(&self.base().store.group, member, reason);
        self.remove_member(step, member);
    }
}

/// A [`ModernGroup`] whose type is known.
pub(crate) trait GroupKind: ModernGroup + Default {
    const NAME: &'static str;

    fn new(id: &Arc<str>) -> Self {
        let mut group = Self::default();
        group.base_mut().kind = Self::NAME;
        group.base_mut().store.group = id.clone();
        group
    }
}

impl Membership {
    /// Returns a setting of this group. `key` lacks the kind's prefix: for a share group,
    /// `session.timeout.ms` means `share.session.timeout.ms`.
    pub(crate) fn setting(&self, step: &Step<'_>, key: &str) -> i32 {
        let value = step
            .topics
            .group_setting(&self.store.group, &format!("{}.{key}", self.kind));
        value.expect("the key has a default")
    }

    /// Extends a member's session, but not beyond `limit`.
    pub(crate) fn touch(
        &mut self,
        step: &mut Step<'_>,
        member: &Arc<str>,
        limit: Option<Duration>,
    ) {
        let deadline = step
            .after_ms(self.setting(step, "session.timeout.ms"))
            .min(limit.unwrap_or(Duration::MAX));
        self.deadlines.insert(member.clone(), deadline);
        self.arm(step, deadline);
    }

    /// Makes the group's timer due at `at`, unless it is already due earlier.
    fn arm(&mut self, step: &mut Step<'_>, at: Duration) {
        if self.timer.is_none_or(|timer| at < timer.at()) {
            self.cancel_timer(step);
            self.timer = Some(step.timers.set(at, Timer::Modern(self.store.group.clone())));
        }
    }

    pub(crate) fn cancel_timer(&mut self, step: &mut Step<'_>) {
        if let Some(timer) = self.timer.take() {
            step.timers.cancel(timer);
        }
    }

    /// Checks a heartbeat's member epoch, or for a new member the group's size. Epoch 0 joins, and
    /// a negative epoch leaves.
    ///
    /// `known` is the member's current and previous epoch, or `None` if it is not a member. The
    /// previous epoch is accepted because the response that raised it may have been lost.
    pub(crate) fn check_epoch(
        &self,
        step: &Step<'_>,
        received: i32,
        known: Option<MemberEpochs>,
    ) -> Result<(), GroupError> {
        let Some(MemberEpochs { current, previous }) = known else {
            if received != 0 {
                return Err(GroupError::UnknownMemberId);
            }
            let members_max = self.setting(step, "max.size").min(MEMBERS_MAX);
            if self.deadlines.len() >= members_max as usize {
                return Err(GroupError::GroupMaxSizeReached);
            }
            return Ok(());
        };

        if received > 0 && received != current && received != previous {
            return Err(GroupError::FencedMemberEpoch(format!(
                "The member sent epoch {received}, but its epoch is {current}. It must rejoin the \
                 group."
            )));
        }
        Ok(())
    }

    /// Bumps the group epoch, and writes it as a record of `record_type`.
    pub(crate) fn raise_epoch(
        &mut self,
        step: &mut Step<'_>,
        record_type: RecordType,
        metadata_hash: i64,
    ) {
        // As in Kafka, an empty group has epoch 1.
        self.epoch = EpochValue {
            epoch: self.epoch.epoch.max(1).saturating_add(1),
            metadata_hash,
        };
        self.store.put(step, record_type, "", &self.epoch);
    }
}

/// Returns a hash (FNV-1a) of the IDs and partition counts of the topics that exist.
pub(crate) fn hash_topics<'a>(
    topics: &dyn Topics,
    names: impl IntoIterator<Item = &'a Arc<str>>,
) -> i64 {
    let mut hash = FNV_OFFSET_BASIS;
    for topic in names.into_iter().filter_map(|name| topics.by_name(name)) {
        for byte in topic
            .id
            .into_bytes()
            .into_iter()
            .chain(topic.partitions.to_be_bytes())
        {
            hash = (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
        }
    }
    hash.cast_signed()
}

/// Fails with INVALID_REQUEST unless `condition` holds.
pub(crate) fn require(condition: bool, message: &str) -> Result<(), GroupError> {
    if condition {
        Ok(())
    } else {
        Err(GroupError::InvalidRequest(message.to_owned()))
    }
}

/// Checks that the IDs in a heartbeat are neither blank nor too long.
pub(crate) fn check_names(group: &str, member: &str, rack: Option<&str>) -> Result<(), GroupError> {
    let is_valid = |name: &str| !name.trim().is_empty() && name.len() <= NAME_BYTES_MAX;
    require(
        [group, member].into_iter().chain(rack).all(is_valid),
        "The IDs of the group, the member and its rack must have 1 to 1024 bytes.",
    )
}

pub(crate) fn wrong_kind(id: &str, kind: &str) -> GroupError {
    GroupError::GroupIdNotFound(format!("Group {id} is not a {kind} group."))
}

impl Groups {
    /// Returns the group with this ID, or an error if it does not exist or is not of kind `G`.
    pub(crate) fn find_modern<G: GroupKind>(&self, id: &str) -> Result<&G, GroupError> {
        let found = match self.find(id).ok_or_else(|| not_found(id))? {
            Group::Modern(group) => (&**group as &dyn Any).downcast_ref(),
            _ => None,
        };
        found.ok_or_else(|| wrong_kind(id, G::NAME))
    }

    /// Modifies a group of kind `G`. If `may_create` is set, a missing group is created, and is
    /// kept if `change` stores a record in it.
    pub(crate) fn change_modern<G: GroupKind, R>(
        &mut self,
        step: &mut Step<'_>,
        id: &Arc<str>,
        may_create: bool,
        change: impl FnOnce(&mut G, &mut Step<'_>) -> Result<R, GroupError>,
    ) -> Result<R, GroupError> {
        // A streams group may replace an empty classic group. A stopped application can thus change
        // protocol and keep its offsets.
        let is_replaceable = |old: &Group| {
            G::NAME == StreamsGroup::NAME && matches!(old, Group::Classic(_)) && old.is_idle()
        };
        if may_create && self.find(id).is_none_or(is_replaceable) {
            self.check_can_create(step, id)?;
            let mut group = G::new(id);
            let result = change(&mut group, step);
            if !group.base().store.is_empty() {
                if let Some(old) = self.find(id) {
                    old.tombstones(&mut step.outcome.records);
                }
                self.remove_group(step, id);
                self.insert(id.clone(), Group::Modern(Box::new(group)));
            }
            return result;
        }

        // Fail if the group is missing or of another kind.
        self.find_modern::<G>(id)?;
        let changed = self.change(id, |group| match group {
            Group::Modern(group) => (&mut **group as &mut dyn Any)
                .downcast_mut()
                .map(|group| change(group, step)),
            _ => None,
        });
        changed.flatten().expect("the group was just found")
    }

    /// Removes one member whose deadline has passed. If there are more, the timer is due again at
    /// once.
    pub(crate) fn modern_due(&mut self, step: &mut Step<'_>, id: &str) {
        self.change(id, |group| {
            let Group::Modern(group) = group else { return };
            group.base_mut().timer = None;

            let expired = group
                .base()
                .deadlines
                .iter()
                .find(|(_, at)| **at <= step.inputs.now);
            if let Some(member) = expired.map(|(member, _)| member.clone()) {
                group.end_session(step, &member, state_log::SESSION_EXPIRED);
            }

            if let Some(&next) = group.base().deadlines.values().min() {
                group.base_mut().arm(step, next);
            }
        });
    }

    /// Applies a record from the log if it belongs to a share group or a streams group.
    pub(crate) fn replay_modern(&mut self, record: &Record) -> Result<(), RecordError> {
        let Some(RecordKey {
            record_type,
            group: id,
            name,
        }) = store::decode_key(&record.key)?
        else {
            return Ok(());
        };
        let empty: Box<dyn ModernGroup> = if record_type.is_of_share_group() {
            Box::new(ShareGroup::new(&id))
        } else {
            Box::new(StreamsGroup::new(&id))
        };

        // A record with a value creates the group. A tombstone for a missing group needs no action.
        let exists = matches!(self.find(&id), Some(Group::Modern(group)) if group.base().kind == empty.base().kind);
        if !exists {
            if record.value.is_none() {
                return Ok(());
            }
            self.insert(id.clone(), Group::Modern(empty));
        }

        // The group is deleted with the last of its records.
        let is_deleted = self.change(&id, |group| {
            let Group::Modern(group) = group else {
                return Ok::<_, RecordError>(false);
            };
            group.replay(record_type, &name, record.value.as_deref())?;
            group.base_mut().store.replay(record_type, &name, record);
            Ok(group.base().store.is_empty())
        });
        if is_deleted.transpose()? == Some(true) {
            self.replay_group_tombstone(&id);
        }
        Ok(())
    }
}
