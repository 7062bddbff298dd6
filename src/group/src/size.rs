//! Limits the size of the records that one request writes, because they must fit in one batch.
//!
//! Kafka attempts the append and returns the log's error. Here a failed append would leave the
//! state machine ahead of its log and force a reload of all its groups. Oversized requests are
//! therefore rejected before any state changes, with the same error code as in Kafka.

use std::sync::Arc;

use tailwater_coordinator::ReplyTo;

use crate::error::GroupError;
use crate::groups::Groups;
use crate::reply::{JoinRejection, Reply};
use crate::request::{CommitOffsets, ConsumerHeartbeat, JoinGroup, Request, SyncGroup, TopicRef};
use crate::step::Step;

/// The size of an offset record, excluding group ID, topic name and metadata.
const OFFSET_BYTES: u64 = 64;

fn sum(lengths: impl Iterator<Item = usize>) -> u64 {
    lengths.map(|length| length as u64).sum()
}

fn protocol_bytes(join: &JoinGroup) -> u64 {
    let protocols = join.protocols.iter();
    sum(protocols.map(|(name, metadata)| name.len() + metadata.len()))
}

fn assignment_bytes(sync: &SyncGroup) -> u64 {
    sum(sync
        .assignments
        .iter()
        .map(|(_, assignment)| assignment.len()))
}

fn subscription_bytes(heartbeat: &ConsumerHeartbeat) -> u64 {
    let names = heartbeat.topic_names.iter().flatten();
    let regex = heartbeat.topic_regex.iter();
    sum(names.chain(regex).map(|name| name.len()))
}

fn regex_match_bytes(heartbeat: &ConsumerHeartbeat) -> u64 {
    let names = heartbeat
        .regex_matches
        .iter()
        .flat_map(|matches| &matches.topics);

    // Allow two bytes for each name's length prefix.
    sum(names.map(|name| name.len() + 2))
}

fn commit_bytes(commit: &CommitOffsets, step: &Step<'_>) -> u64 {
    let offsets = commit.offsets.iter().map(|offset| {
        let metadata = offset.metadata.as_ref().map_or(0, |text| text.len());
        // An offset with longer metadata is rejected individually and never written. The limit
        // counts UTF-16 code units, and each takes fewer than four bytes in UTF-8.
        let metadata = metadata.min(4 * step.config.offset_metadata_max);
        let topic = match &offset.topic {
            TopicRef::Name(name) => name.len(),
            TopicRef::Id(id) => step.topics.name_of(*id).map_or(0, str::len),
        };
        commit.group.len() + topic + metadata
    });
    sum(offsets) + OFFSET_BYTES * commit.offsets.len() as u64
}

impl Groups {
    /// Rejects a request whose records would not fit in one batch. Returns whether it was rejected.
    pub(crate) fn reject_too_large(
        &self,
        step: &mut Step<'_>,
        to: ReplyTo,
        request: &Request,
    ) -> bool {
        let max = step.config.batch_bytes_max;
        // Checks whether a member's `new` bytes, added to the size of the group's other members,
        // exceed the maximum batch size. A request that adds no bytes is never too large.
        let too_large = |new: u64, group: &str, member: &str, instance: &Option<Arc<str>>| {
            let group = self.find(group);
            let other_members_bytes =
                group.map_or(0, |group| group.bytes_excluding(member, instance.as_ref()));
            new > 0 && new + other_members_bytes > max
        };

        let reply = match request {
            Request::Join(join)
                if too_large(
                    protocol_bytes(join),
                    &join.group,
                    &join.member,
                    &join.instance,
                ) =>
            {
                Reply::Joined(Err(JoinRejection {
                    error: GroupError::RecordsTooLarge,
                    member: join.member.clone(),
                }))
            }
            Request::Sync(sync) if assignment_bytes(sync) > max => {
                Reply::Synced(Err(GroupError::RecordsTooLarge))
            }
            Request::ConsumerHeartbeat(heartbeat)
                if too_large(
                    subscription_bytes(heartbeat),
                    &heartbeat.group,
                    &heartbeat.member,
                    &heartbeat.instance,
                ) || regex_match_bytes(heartbeat) > max =>
            {
                Reply::ConsumerHeartbeat(Err(GroupError::RecordsTooLarge))
            }
            Request::Commit(commit) if commit_bytes(commit, step) > max => {
                let rejected = commit.offsets.iter();
                Reply::Committed(rejected.map(|_| Err(GroupError::RecordsTooLarge)).collect())
            }
            _ => return false,
        };

        step.reply(to, reply);
        true
    }
}

#[cfg(test)]
mod tests;
