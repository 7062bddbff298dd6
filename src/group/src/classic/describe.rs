//! Read-only queries of a classic group: descriptions, validation of offset and delete requests,
//! and invariants.

use std::sync::Arc;

use tailwater_coordinator::{ReplyTo, TimerId};

use super::{ClassicGroup, State};
use crate::error::GroupError;
use crate::reply::{ClassicMember, Description, Listed};
use crate::request::CommitOffsets;

impl ClassicGroup {
    /// Returns the number of members.
    pub(crate) fn members(&self) -> usize {
        self.members.len()
    }

    /// Returns the group's ListGroups entry.
    pub(crate) fn listed(&self) -> Listed {
        Listed {
            group: self.id.clone(),
            holdings: Vec::new(),
            protocol_type: self.protocol_type.clone().unwrap_or_else(|| Arc::from("")),
            state: self.state.name(),
            kind: "classic",
        }
    }

    /// Returns the group's DescribeGroups entry. The protocol and member metadata are included only
    /// if the group is stable.
    pub(crate) fn describe(&self) -> Description {
        let protocol = match self.state {
            State::Stable => self.protocol.as_deref(),
            _ => None,
        };
        let members = self.members.iter();
        Description {
            state: self.state.name(),
            protocol_type: self.protocol_type.clone().unwrap_or_else(|| Arc::from("")),
            protocol: Arc::from(protocol.unwrap_or("")),
            members: members
                .map(|(id, member)| ClassicMember {
                    member: id.clone(),
                    instance: member.instance.clone(),
                    client_id: member.client_id.clone(),
                    client_host: member.client_host.clone(),
                    metadata: member.metadata(protocol),
                    assignment: member.assignment.clone(),
                })
                .collect(),
        }
    }

    /// Checks that an offset commit comes from a member of the current generation, or from a
    /// non-member while the group is empty.
    pub(crate) fn validate_commit(&self, commit: &CommitOffsets) -> Result<(), GroupError> {
        let generation = commit.generation_or_epoch;

        // A negative generation means that the client assigns partitions manually, and uses the
        // group only to store offsets.
        if generation < 0 && self.state == State::Empty {
            return Ok(());
        }

        // A commit that claims to come from a member must match that member and the generation. Any
        // other commit to a group with members is accepted only in a transaction.
        if generation >= 0 || !commit.member.is_empty() || commit.instance.is_some() {
            self.validate_member(&commit.member, commit.instance.as_deref())?;
            if generation != self.generation {
                return Err(GroupError::IllegalGeneration);
            }
        } else if self.state != State::Empty && commit.transaction.is_none() {
            return Err(GroupError::UnknownMemberId);
        }

        // A member must not commit before it has its assignment. Transactional commits are accepted
        // in any state.
        if self.state == State::CompletingRebalance && commit.transaction.is_none() {
            return Err(GroupError::RebalanceInProgress);
        }
        Ok(())
    }

    /// Checks that offsets may be deleted: the group must be empty or consist of consumers, whose
    /// subscriptions are known.
    pub(crate) fn validate_offset_delete(&self) -> Result<(), GroupError> {
        if self.state == State::Empty || self.has_consumers() {
            Ok(())
        } else {
            Err(GroupError::NonEmptyGroup)
        }
    }

    /// Checks that the group is empty, so that it may be deleted.
    pub(crate) fn validate_delete(&self) -> Result<(), GroupError> {
        if self.state == State::Empty {
            Ok(())
        } else {
            Err(GroupError::NonEmptyGroup)
        }
    }

    /// Returns whether the group subscribes to a topic. Consumers with an undecodable subscription
    /// count as subscribed to every topic.
    pub(crate) fn is_subscribed(&self, topic: &str) -> bool {
        match &self.subscribed {
            Some(topics) => topics.contains(topic),
            None => self.has_consumers(),
        }
    }

    /// Returns when the retention period starts for an offset committed at `commit_ms`, or `None`
    /// if offsets cannot expire in the current state.
    pub(crate) fn retention_start_ms(&self, commit_ms: i64) -> Option<i64> {
        // A group that only stores offsets has no protocol type. Each offset ages from its commit.
        if self.protocol_type.is_none() {
            return Some(commit_ms);
        }

        // The offsets of an empty group age from when its last member left (KIP-211). A group with
        // members lets offsets expire only if its subscriptions are known, so that the caller can
        // spare the subscribed topics.
        match self.state {
            State::Empty => Some(self.state_since_ms.unwrap_or(commit_ms)),
            State::Stable if self.has_consumers() && self.subscribed.is_some() => Some(commit_ms),
            _ => None,
        }
    }

    /// Returns the JoinGroup and SyncGroup requests that are waiting for other members.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = ReplyTo> + '_ {
        let members = self.members.values();
        members.flat_map(|member| [member.join, member.sync].into_iter().flatten())
    }

    /// Panics if an invariant is violated. Returns the group's scheduled timers.
    pub(crate) fn check_invariants(&self) -> Vec<TimerId> {
        let joining = self
            .members
            .values()
            .filter(|member| member.join.is_some())
            .count();
        assert_eq!(
            self.joining, joining,
            "{}: wrong count of joining members",
            self.id
        );
        let bytes: u64 = self
            .members
            .iter()
            .map(|(id, member)| member.bytes(id))
            .sum();
        assert_eq!(
            self.member_data_bytes, bytes,
            "{}: memory accounting is wrong",
            self.id
        );

        for (name, count) in &self.supported {
            let supports =
                |member: &&super::Member| member.protocols.iter().any(|(n, _)| n == name);
            assert_eq!(
                *count,
                self.members.values().filter(supports).count(),
                "{name}"
            );
        }

        for (instance, id) in &self.static_members {
            let member = self.members.get(id);
            assert_eq!(
                member.and_then(|member| member.instance.as_ref()),
                Some(instance)
            );
        }
        if let Some(leader) = &self.leader {
            assert!(
                self.members.contains_key(leader),
                "{}: leader {leader} is not a member",
                self.id
            );
        }
        assert!(self.unsynced.iter().all(|id| self.members.contains_key(id)));
        assert!(self.pending.keys().all(|id| !self.members.contains_key(id)));

        match self.state {
            State::Empty => assert!(self.members.is_empty() && self.join_timer.is_none()),
            State::PreparingRebalance => {
                assert!(
                    self.join_timer.is_some(),
                    "{}: rebalance has no join timer",
                    self.id
                )
            }
            State::CompletingRebalance => {
                assert!(!self.members.is_empty() && self.joining == 0);
                assert!(self.sync_timer.is_some() || self.unsynced.is_empty());
            }
            State::Stable => assert!(!self.members.is_empty() && self.last_record.is_some()),
        }

        let timers = self.members.values().filter_map(super::Member::timer);
        let timers = timers.chain(self.pending.values().copied());
        timers
            .chain(self.join_timer)
            .chain(self.sync_timer)
            .collect()
    }
}
