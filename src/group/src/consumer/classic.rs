//! Classic-protocol members of a consumer-protocol (KIP-848) group, as during a rolling upgrade of
//! the clients.
//!
//! These members still send JoinGroup, SyncGroup, Heartbeat and LeaveGroup, but the coordinator
//! computes their assignments, and no request waits for other members. A Heartbeat fails with
//! `REBALANCE_IN_PROGRESS` when the member has partitions to give up or to receive. The member's
//! JoinGroup then moves it one step towards its target assignment, and its SyncGroup returns the
//! result as a `ConsumerProtocolAssignment`. The member's generation is its member epoch.
//!
//! Source: Kafka's `classicGroupJoinToConsumerGroup` and related methods.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_codec::consumer_protocol::{
    self, Assignment, ElementBudget, NamedPartitions, Subscription,
};
use tailwater_coordinator::{Record, Topics};
use uuid::Uuid;

use super::group::{ConsumerGroup, after};
use super::heartbeat::{Context, ProtocolChange, ResolvedMember, sorted};
use super::member::{Member, MemberState, named};
use super::timers::DeadlineKind;
use crate::config::MigrationPolicy;
use crate::error::GroupError;
use crate::records::{ClassicMetadata, ConsumerMemberValue};
use crate::reply::{JoinRejection, Joined, MemberResult, Synced};
use crate::request::{Heartbeat, JoinGroup, LeaveGroup, SyncGroup};
use crate::state_log;

/// The only protocol type that may join a consumer-protocol group.
const CONSUMER: &str = "consumer";

impl ConsumerGroup {
    /// Handles JoinGroup, without waiting for other members. An error comes with the member ID for
    /// the response.
    pub(crate) fn join(
        &mut self,
        context: &Context<'_>,
        request: &JoinGroup,
        out: &mut Vec<Record>,
    ) -> Result<(Joined, ProtocolChange), JoinRejection> {
        let is_new = request.member.is_empty();
        let id = if is_new {
            Arc::from(context.inputs.new_id.to_string())
        } else {
            request.member.clone()
        };

        // Validate everything before the group is changed.
        let rejection = |error| JoinRejection {
            error,
            member: request.member.clone(),
        };
        self.check_join(context, request, &id).map_err(rejection)?;
        if request.requires_known_member_id && is_new && request.instance.is_none() {
            return Err(JoinRejection {
                error: GroupError::MemberIdRequired,
                member: id,
            });
        }

        // Read the subscription from the preferred protocol. `check_join` has ensured that there is
        // one.
        let (_, metadata) = &request.protocols[0];
        let budget = &mut ElementBudget::for_member();
        let subscription = Subscription::decode(metadata, budget)
            .map_err(|_| rejection(GroupError::InconsistentGroupProtocol))?;
        let found = self
            .find_classic(request, &id, &subscription)
            .map_err(rejection)?;
        let downgrades = self.replaces_last_consumer_member(request, context);
        let meta = merged_metadata(request, &subscription, &found.member.meta);
        self.check_memory(context, &found, &meta, &[])
            .map_err(rejection)?;

        // Update the member and the group epoch.
        self.replace_static_member(&found, out);
        let subscription_changed = self.subscribe(context, found.member, meta, None, out);
        self.refresh(context, subscription_changed, out);

        // Move the member towards its target. A group that is about to be downgraded needs no new
        // target.
        let reported_owned = owned(context.topics, &subscription.owned);
        if !downgrades {
            self.update_target_assignment(context, out);
        }
        let member = if downgrades && subscription_changed {
            self.members[&id].clone()
        } else {
            self.reconcile(
                context,
                &id,
                subscription_changed,
                Some(&reported_owned),
                out,
            )
        };

        // The member has joined, and must now send SyncGroup within its rebalance timeout.
        self.timers.cancel(&id, DeadlineKind::Join);
        self.timers.cancel(&id, DeadlineKind::ANY_REBALANCE);
        let session = after(context.inputs, request.session_timeout_ms);
        self.timers.set(&id, DeadlineKind::Session, session);
        let sync = after(context.inputs, request.rebalance_timeout_ms);
        self.timers.set(&id, DeadlineKind::Sync, sync);

        let protocol_change = if downgrades {
            ProtocolChange::Downgrade {
                leaving: BTreeSet::new(),
                rebalance: subscription_changed,
            }
        } else {
            ProtocolChange::Unchanged
        };
        Ok((joined(&member), protocol_change))
    }

    fn check_join(
        &self,
        context: &Context<'_>,
        request: &JoinGroup,
        id: &str,
    ) -> Result<(), GroupError> {
        let config = context.config;
        let allowed = config.session_timeout_min_ms..=config.session_timeout_max_ms;
        if !allowed.contains(&request.session_timeout_ms) {
            return Err(GroupError::InvalidSessionTimeout);
        }
        if request.has_denied_topics {
            return Err(GroupError::TopicDenied);
        }
        if config.consumer_migration == MigrationPolicy::Disabled {
            return Err(GroupError::InconsistentGroupProtocol);
        }
        self.check_group_size(id, request.instance.as_ref(), config)?;

        // The member must support a protocol that all the other classic members support.
        let classic = || {
            self.members
                .values()
                .filter_map(|member| member.meta.classic.as_ref())
        };
        let is_common = |name: &Arc<str>| {
            classic().all(|other| other.protocols.iter().any(|(known, _)| known == name))
        };
        let fits = request.protocols.iter().any(|(name, _)| is_common(name));
        if &*request.protocol_type != CONSUMER || !fits {
            return Err(GroupError::InconsistentGroupProtocol);
        }
        Ok(())
    }

    /// Finds or creates the member that a JoinGroup request is for.
    fn find_classic(
        &self,
        request: &JoinGroup,
        id: &Arc<str>,
        subscription: &Subscription,
    ) -> Result<ResolvedMember, GroupError> {
        let static_member_id = request
            .instance
            .as_ref()
            .and_then(|instance| self.static_members.get(instance));
        if request.instance.is_some() {
            match static_member_id {
                // A restarted static member has no member ID, and takes over from its predecessor.
                Some(static_member) if request.member.is_empty() => {
                    return Ok(self.replacing(&self.members[static_member], id));
                }
                None if !request.member.is_empty() => return Err(GroupError::UnknownMemberId),
                Some(static_member) if static_member != id => {
                    return Err(GroupError::FencedInstanceId);
                }
                _ => {}
            }
        }

        let member = self.members.get(id).cloned();
        // A member that does not know it was fenced may still claim partitions that have since been
        // reassigned. Kafka lets such a member join, but this coordinator requires it to give up
        // those partitions first.
        if member.is_none() && !subscription.owned.is_empty() {
            return Err(GroupError::UnknownMemberId);
        }
        Ok(ResolvedMember {
            member: member.unwrap_or_else(|| Member::new(id.clone())),
            replaces: None,
        })
    }

    /// Returns whether the join replaces the last consumer-protocol member, so that the group is
    /// downgraded.
    fn replaces_last_consumer_member(&self, request: &JoinGroup, context: &Context<'_>) -> bool {
        let static_member_id = request
            .instance
            .as_ref()
            .and_then(|instance| self.static_members.get(instance));
        let Some(static_member) = static_member_id else {
            return false;
        };
        !self.members[static_member].is_classic()
            && self.members.len() <= context.config.classic_members_max
            && context.config.consumer_migration.allows_downgrade()
            && self
                .members
                .values()
                .all(|other| other.id == *static_member || other.is_classic())
    }

    /// Handles SyncGroup, without waiting for other members.
    pub(crate) fn sync(
        &mut self,
        context: &Context<'_>,
        request: &SyncGroup,
    ) -> Result<Synced, GroupError> {
        let id = &request.member;
        let instance = request.instance.as_ref();
        let member = self.classic_member(id, instance, request.generation)?;
        let classic = classic_of(member);
        let name = classic.protocols.first().map(|(name, _)| name);
        let type_differs = request
            .protocol_type
            .as_deref()
            .is_some_and(|kind| kind != CONSUMER);
        let name_differs =
            request.protocol_name.is_some() && request.protocol_name.as_ref() != name;
        if type_differs || name_differs {
            return Err(GroupError::InconsistentGroupProtocol);
        }

        let timeout = member.meta.rebalance_timeout_ms;
        let session = classic.session_timeout_ms;

        // The group has moved on since the join, so the member must rejoin. A member with
        // partitions to revoke stays in its old epoch, and first needs this response to learn which
        // they are.
        if self.epoch > member.epoch && member.state != MemberState::UnrevokedPartitions {
            let at = after(context.inputs, timeout);
            self.timers.set_if_none(id, DeadlineKind::Join, at);
            return Err(GroupError::RebalanceInProgress);
        }

        let assignment = embedded_assignment(member, context.topics);
        self.timers.cancel(id, DeadlineKind::Sync);
        self.timers
            .set(id, DeadlineKind::Session, after(context.inputs, session));
        Ok(Synced {
            protocol_type: request.protocol_type.clone(),
            protocol_name: request.protocol_name.clone(),
            assignment,
        })
    }

    /// Handles Heartbeat. Returns `REBALANCE_IN_PROGRESS` if the member must rejoin to receive or
    /// revoke partitions.
    pub(crate) fn classic_heartbeat(
        &mut self,
        context: &Context<'_>,
        request: &Heartbeat,
        out: &mut Vec<Record>,
    ) -> Result<(), GroupError> {
        let id = &request.member;
        let instance = request.instance.as_ref();
        let member = self.classic_member(id, instance, request.generation)?;
        let session = after(context.inputs, classic_of(member).session_timeout_ms);
        self.timers.set(id, DeadlineKind::Session, session);

        // Notice changes to the subscribed topics. That may write a new group epoch.
        if !context.inputs.is_disk_full {
            self.refresh(context, false, out);
        }

        // The member must rejoin if it is behind the group, has partitions to revoke, or was
        // waiting for partitions that are free now.
        let member = &self.members[id];
        let must_rejoin = member.epoch < self.epoch
            || match member.state {
                MemberState::UnrevokedPartitions => true,
                MemberState::UnreleasedPartitions => !self.waits_for_others(member),
                MemberState::Stable | MemberState::Unknown => false,
            };
        if !must_rejoin {
            return Ok(());
        }
        let at = after(context.inputs, member.meta.rebalance_timeout_ms);
        self.timers.set_if_none(id, DeadlineKind::Join, at);
        Err(GroupError::RebalanceInProgress)
    }

    /// Returns whether other members still own partitions in this member's target assignment.
    fn waits_for_others(&self, member: &Member) -> bool {
        let Some(target) = self.targets.get(&member.id) else {
            return false;
        };
        target.partitions.iter().any(|(topic, partitions)| {
            partitions.iter().any(|partition| {
                let owner = self.owners.get(&(*topic, *partition));
                owner.is_some_and(|owner| *owner != member.id)
            })
        })
    }

    /// Handles LeaveGroup, with which an administrator can also remove consumer-protocol members.
    pub(crate) fn classic_leave(
        &mut self,
        context: &Context<'_>,
        request: &LeaveGroup,
        out: &mut Vec<Record>,
    ) -> (Vec<MemberResult>, ProtocolChange) {
        let mut leaving = BTreeSet::new();
        let mut results = Vec::with_capacity(request.members.len());
        for requested in &request.members {
            let found = self.find_leaving_member(&requested.member, requested.instance.as_ref());
            if let Ok(id) = &found {
                leaving.insert(id.clone());
            }
            results.push(MemberResult {
                member: requested.member.clone(),
                instance: requested.instance.clone(),
                result: found.map(|_| ()),
            });
        }
        let protocol_change = self.remove_members(context, leaving, state_log::MEMBER_LEFT, out);
        (results, protocol_change)
    }

    /// Returns the ID of the member that a LeaveGroup entry names.
    fn find_leaving_member(
        &self,
        id: &Arc<str>,
        instance: Option<&Arc<str>>,
    ) -> Result<Arc<str>, GroupError> {
        let id = match instance {
            None => id,
            Some(instance) => {
                let static_member = self.static_members.get(instance);
                let static_member = static_member.ok_or(GroupError::UnknownMemberId)?;
                if !id.is_empty() && static_member != id {
                    return Err(GroupError::FencedInstanceId);
                }
                static_member
            }
        };
        let member = self.members.get(id).ok_or(GroupError::UnknownMemberId)?;
        Ok(member.id.clone())
    }

    /// Looks up the classic-protocol member that sent a request, and validates its instance ID and
    /// generation.
    fn classic_member(
        &self,
        id: &Arc<str>,
        instance: Option<&Arc<str>>,
        generation: i32,
    ) -> Result<&Member, GroupError> {
        if let Some(instance) = instance {
            let static_member = self.static_members.get(instance);
            if static_member.ok_or(GroupError::UnknownMemberId)? != id {
                return Err(GroupError::FencedInstanceId);
            }
        }
        let member = self.members.get(id).filter(|member| member.is_classic());
        let member = member.ok_or(GroupError::UnknownMemberId)?;
        if member.epoch == generation {
            Ok(member)
        } else {
            Err(GroupError::IllegalGeneration)
        }
    }
}

/// Returns the classic-protocol metadata of a member that uses that protocol.
fn classic_of(member: &Member) -> &ClassicMetadata {
    let classic = member.meta.classic.as_ref();
    classic.expect("member must use the classic protocol")
}

/// Builds a member's JoinGroup response. It names no leader, because the coordinator computes the
/// assignment.
fn joined(member: &Member) -> Joined {
    let protocols = &classic_of(member).protocols;
    Joined {
        generation: member.epoch,
        protocol_type: Some(Arc::from(CONSUMER)),
        protocol_name: protocols.first().map(|(name, _)| name.clone()),
        leader: Arc::from(""),
        skip_assignment: false,
        member: member.id.clone(),
        members: Vec::new(),
    }
}

/// Encodes a member's current assignment as a `ConsumerProtocolAssignment`.
pub(super) fn embedded_assignment(member: &Member, topics: &dyn Topics) -> Bytes {
    let lists = member.assigned.iter();
    let lists = lists.map(|(topic, partitions)| (*topic, partitions.keys().copied().collect()));
    let partitions: NamedPartitions = named(topics, lists)
        .into_iter()
        .map(|topic| (topic.name, topic.partitions))
        .collect();
    Assignment::encode(version_of(member), &partitions)
}

/// Returns the version of a member's subscription, or 0 if it cannot be decoded.
fn version_of(member: &Member) -> i16 {
    let metadata = classic_of(member).protocols.first();
    let version = metadata.and_then(|(_, bytes)| consumer_protocol::version(bytes).ok());
    version.unwrap_or(0)
}

/// Resolves topic names to IDs, omitting topics that do not exist.
fn owned(topics: &dyn Topics, named: &NamedPartitions) -> Vec<(Uuid, Vec<i32>)> {
    named
        .iter()
        .filter_map(|(name, list)| Some((topics.by_name(name)?.id, list.clone())))
        .collect()
}

/// Returns a member's metadata after a JoinGroup request. Fields that the request omits keep their
/// values from `before`.
fn merged_metadata(
    request: &JoinGroup,
    subscription: &Subscription,
    before: &ConsumerMemberValue,
) -> ConsumerMemberValue {
    // Copy the metadata so that it does not keep the request frame alive. The first of duplicate
    // names wins.
    let mut protocols: Vec<(Arc<str>, Bytes)> = Vec::with_capacity(request.protocols.len());
    for (name, metadata) in &request.protocols {
        if protocols.iter().all(|(known, _)| known != name) {
            protocols.push((name.clone(), Bytes::copy_from_slice(metadata)));
        }
    }
    ConsumerMemberValue {
        instance: request.instance.clone().or_else(|| before.instance.clone()),
        rack: subscription.rack.clone().or_else(|| before.rack.clone()),
        client_id: request.identity.client_id.clone(),
        client_host: request.identity.client_host.clone(),
        topic_names: sorted(&subscription.topics),
        topic_regex: Some(Arc::from("")),
        scoped_regex: None,
        rebalance_timeout_ms: match request.rebalance_timeout_ms {
            -1 => before.rebalance_timeout_ms,
            timeout => timeout,
        },
        assignor: before.assignor.clone(),
        classic: Some(ClassicMetadata {
            session_timeout_ms: request.session_timeout_ms,
            protocols,
        }),
    }
}
