//! Static members of streams groups: those with a `group.instance.id` (KIP-345, KIP-1071).
//!
//! A static member that stops sends member epoch -2. It has then *departed*: it stays in the group
//! with its tasks until its session expires. The next member to join with its instance ID is its
//! *successor*, and takes over its target assignment. The group epoch does not change, so the other
//! members notice nothing.
//!
//! An administrator can remove a member with LeaveGroup, so that its tasks move without waiting for
//! its session to expire.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_codec::messages::StreamsGroupHeartbeatRequest as Request;

use super::StreamsGroup;
use super::member::Member;
use crate::groups::Groups;
use crate::modern::{ModernGroup as _, RecordType, require};
use crate::reply::MemberResult;
use crate::step::Step;
use crate::{GroupError, LeaveGroup, LeavingMember, state_log};

impl Groups {
    /// Handles LeaveGroup for a streams group.
    pub(crate) fn leave_streams(
        &mut self,
        step: &mut Step<'_>,
        leave: &LeaveGroup,
    ) -> Result<Vec<MemberResult>, GroupError> {
        self.change_modern(
            step,
            &leave.group,
            false,
            |group: &mut StreamsGroup, step| Ok(group.remove_requested(step, &leave.members)),
        )
    }
}

impl StreamsGroup {
    /// Checks a heartbeat's instance ID. Returns the ID of the departed member that the sender
    /// replaces, if there is one.
    pub(super) fn find_predecessor(
        &self,
        request: &Request,
    ) -> Result<Option<Arc<str>>, GroupError> {
        let Some(instance) = &request.instance_id else {
            return Ok(None);
        };
        let has_instance = |member: &Member| member.metadata.instance_id.as_ref() == Some(instance);

        // The instance ID's holder may join again, for example after a lost response.
        let sender = self.members.get(&request.member_id);
        if sender.is_some_and(has_instance) {
            return Ok(None);
        }

        let joins = request.member_epoch == 0;
        match self.members.iter().find(|(_, member)| has_instance(member)) {
            None if joins => Ok(None),
            None => Err(GroupError::UnknownMemberId),
            Some(_) if !joins => Err(GroupError::FencedInstanceId),
            Some((id, holder)) if holder.has_departed() => {
                require(
                    sender.is_none(),
                    "A member cannot take over another's instance ID.",
                )?;
                Ok(Some(id.clone()))
            }
            Some((id, _)) => Err(GroupError::UnreleasedInstanceId(format!(
                "Member {id} still has the instance ID {instance}. Give each instance its own \
                 group.instance.id. If that member has crashed, wait for its session to expire."
            ))),
        }
    }

    /// Keeps the tasks of a static member that has stopped, for one session timeout.
    pub(super) fn depart(&mut self, step: &mut Step<'_>, id: &Arc<str>) {
        let Some(member) = self.members.get_mut(id) else {
            return;
        };
        member.depart();
        self.base
            .store
            .put(step, RecordType::StreamsCurrent, id, &member.to_value());
        self.base.touch(step, id, None);
        self.forget_completed_shutdown();
    }

    /// Removes a departed member, and gives its target assignment to `successor`. The successor
    /// starts without tasks, and gets them when it is reconciled.
    pub(super) fn replace(
        &mut self,
        step: &mut Step<'_>,
        departed: &Arc<str>,
        successor: &Arc<str>,
    ) {
        self.base.deadlines.remove(departed);
        let target = self.delete_member(step, departed).target;

        self.base.store.put(
            step,
            RecordType::StreamsTarget,
            successor,
            &target.to_assignment(),
        );
        self.members.entry(successor.clone()).or_default().target = target;
    }

    /// Removes the members that a LeaveGroup request names by instance ID or member ID.
    fn remove_requested(
        &mut self,
        step: &mut Step<'_>,
        requested: &[LeavingMember],
    ) -> Vec<MemberResult> {
        let mut by_instance = BTreeMap::new();
        for (id, member) in &self.members {
            if let Some(instance) = &member.metadata.instance_id {
                by_instance.insert(instance.clone(), id.clone());
            }
        }

        let mut results = Vec::with_capacity(requested.len());
        for leaving in requested {
            let id = match &leaving.instance {
                Some(instance) => by_instance.get(instance),
                None => Some(&leaving.member),
            };
            let result = match id.filter(|id| self.members.contains_key(*id)) {
                None => Err(GroupError::UnknownMemberId),
                Some(id) if !leaving.member.is_empty() && leaving.member != *id => {
                    Err(GroupError::FencedInstanceId)
                }
                Some(id) => {
                    self.end_session(step, id, state_log::MEMBER_LEFT);
                    Ok(())
                }
            };
            results.push(MemberResult {
                member: leaving.member.clone(),
                instance: leaving.instance.clone(),
                result,
            });
        }
        results
    }
}
