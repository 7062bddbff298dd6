//! Keeps the Raft membership in line with the registered brokers, and changes voters on request
//! (KIP-853).
//!
//! Every registered broker receives the metadata log, either as a voter or as a learner (which
//! Kafka calls an observer). The active controller applies [`MembershipChange::next`] until the
//! members match the registrations.
//!
//! A member is identified by its node ID and the ID of its metadata directory. A voter that has
//! lost its disk therefore returns as a new member: it is added as a learner, and takes over its
//! old identity's vote once it has caught up.

use std::time::Duration;

use tailwater_metadata::cluster_request::{QuorumDescription, QuorumMember};
use tailwater_metadata::{BrokerRegistration, ClusterImage, MetadataError};
use tailwater_raft::{Member, MemberId, MemberStatus, QuorumStatus, RaftError, RaftNode};
use tailwater_shards::{now, sleep, wall_clock_ms};

use crate::rpc::cluster_address;

/// The most entries that a learner may lack when it becomes a voter.
const CAUGHT_UP_LAG_MAX: u64 = 16;
/// A member counts as responsive for this long after its last response.
const RESPONSIVE_FOR: Duration = Duration::from_secs(1);
/// How long a request to add a voter waits for it to catch up.
const CATCH_UP_WAIT: Duration = Duration::from_secs(5);
const CATCH_UP_POLL: Duration = Duration::from_millis(50);
const VOTERS_MAX: usize = 9;

/// One step toward the membership that the registrations call for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MembershipChange {
    /// Adds a learner, or updates a member's address.
    SetMember(Member),
    /// Gives a node's vote to its new copy of the metadata log.
    ReplaceVoter {
        old: MemberId,
        new: MemberId,
    },
    RemoveLearner(MemberId),
}

impl MembershipChange {
    /// Returns the next step that can be taken now.
    pub(super) fn next(cluster: &ClusterImage, status: &QuorumStatus) -> Option<Self> {
        // Add any broker that is not a member, or whose address has changed.
        let is_listed =
            |member: &Member| status.members.iter().any(|known| known.member == *member);
        if let Some(member) = cluster
            .brokers()
            .map(member_of)
            .find(|member| !is_listed(member))
        {
            return Some(Self::SetMember(member));
        }

        // Then deal with the members that no registration matches any more.
        status.members.iter().find_map(|known| {
            let old = known.member.id;
            let registered = cluster
                .broker(old.node_id)
                .map(|broker| member_of(broker).id);
            match registered {
                Some(new) if new == old => None,
                // A stale learner can simply go. A stale voter stays until its replacement has
                // caught up.
                _ if !known.is_voter => Some(Self::RemoveLearner(old)),
                Some(new) if is_caught_up(status, new) => Some(Self::ReplaceVoter { old, new }),
                _ => None,
            }
        })
    }

    pub(super) async fn apply(self, raft: &RaftNode) -> Result<(), RaftError> {
        match self {
            Self::SetMember(member) => raft.set_member(member).await,
            Self::RemoveLearner(id) => raft.remove_learner(id).await,
            Self::ReplaceVoter { old, new } => {
                let mut voters = voters(&raft.status());
                voters.retain(|id| *id != old && *id != new);
                voters.push(new);
                raft.set_voters(voters).await?;
                tracing::info!(
                    node = new.node_id,
                    "voter replaced after it lost its metadata log"
                );
                Ok(())
            }
        }
    }
}

fn member_of(broker: &BrokerRegistration) -> Member {
    Member {
        id: MemberId {
            node_id: broker.identity.id,
            directory: broker.identity.metadata_directory,
        },
        address: cluster_address(broker).to_string(),
    }
}

pub(super) fn voters(status: &QuorumStatus) -> Vec<MemberId> {
    let voters = status.members.iter().filter(|known| known.is_voter);
    voters.map(|known| known.member.id).collect()
}

fn find(status: &QuorumStatus, id: MemberId) -> Option<&MemberStatus> {
    status.members.iter().find(|known| known.member.id == id)
}

/// Returns whether a member responds to the leader, and has almost all of its entries.
pub(super) fn is_caught_up(status: &QuorumStatus, id: MemberId) -> bool {
    if status.leader == Some(id) {
        return true;
    }
    let Some(member) = find(status, id) else {
        return false;
    };
    let is_responsive = member
        .last_contact
        .is_some_and(|at| now() - at < RESPONSIVE_FOR);
    let has_entries = member
        .matched
        .is_some_and(|matched| matched + CAUGHT_UP_LAG_MAX >= status.applied);
    is_responsive && has_entries
}

/// Makes an observer a voter, once it has caught up.
pub(super) async fn add_voter(raft: &RaftNode, id: MemberId) -> Result<(), MetadataError> {
    let node_id = id.node_id;
    let status = raft.status();
    let mut voters = voters(&status);
    if voters.iter().any(|voter| voter.node_id == node_id) {
        return Err(MetadataError::DuplicateVoter(node_id));
    }
    if find(&status, id).is_none() {
        return Err(MetadataError::InvalidRequest(format!(
            "Node {node_id} with this directory ID is not an observer. Start the node first."
        )));
    }
    if voters.len() >= VOTERS_MAX {
        return Err(MetadataError::InvalidRequest(format!(
            "A cluster has at most {VOTERS_MAX} voters."
        )));
    }

    // A voter that is far behind would delay commits until it has caught up.
    let deadline = now() + CATCH_UP_WAIT;
    while !is_caught_up(&raft.status(), id) {
        if now() >= deadline {
            return Err(MetadataError::VoterChangeTimedOut(format!(
                "Node {node_id} is not responding, or has not caught up with the metadata log."
            )));
        }
        sleep(CATCH_UP_POLL).await;
    }

    voters.push(id);
    set_voters(raft, voters).await
}

/// Makes a voter an observer.
pub(super) async fn remove_voter(raft: &RaftNode, id: MemberId) -> Result<(), MetadataError> {
    let status = raft.status();
    let mut voters = voters(&status);
    if !voters.contains(&id) {
        return Err(MetadataError::VoterNotFound(id.node_id));
    }

    // The remaining voters must be able to commit without this one.
    voters.retain(|voter| *voter != id);
    let responsive = voters.iter().filter(|voter| is_caught_up(&status, **voter));
    if responsive.count() <= voters.len() / 2 {
        return Err(MetadataError::InvalidRequest(format!(
            "Without node {}, no majority of the voters would be running.",
            id.node_id
        )));
    }
    set_voters(raft, voters).await
}

pub(super) async fn set_voters(
    raft: &RaftNode,
    voters: Vec<MemberId>,
) -> Result<(), MetadataError> {
    let node_ids: Vec<i32> = voters.iter().map(|voter| voter.node_id).collect();
    raft.set_voters(voters).await.map_err(|error| {
        MetadataError::VoterChangeTimedOut(format!(
            "The change of voters may not have completed: {error}."
        ))
    })?;
    tracing::info!(voters = ?node_ids, "voters changed");
    Ok(())
}

/// Describes the quorum from the status of its leader, `leader`.
pub(super) fn describe(status: &QuorumStatus, leader: MemberId) -> QuorumDescription {
    let offset = |entries: u64| i64::try_from(entries).unwrap_or(i64::MAX);
    let member = |known: &MemberStatus| {
        let mut last_contact = known.last_contact;
        let mut matched = known.matched;
        // The leader does not track itself.
        if known.member.id == leader {
            last_contact = Some(now());
            matched = matched.max(Some(status.applied));
        }

        let age_ms = |at| i64::try_from((now() - at).as_millis()).unwrap_or(i64::MAX);
        QuorumMember {
            node_id: known.member.id.node_id,
            directory: known.member.id.directory,
            is_voter: known.is_voter,
            address: known.member.address.clone(),
            log_end_offset: matched.map_or(-1, offset),
            last_contact_ms: last_contact.map_or(-1, |at| wall_clock_ms() - age_ms(at)),
        }
    };
    QuorumDescription {
        leader_id: leader.node_id,
        leader_epoch: i32::try_from(status.term).unwrap_or(i32::MAX),
        high_watermark: offset(status.applied),
        members: status.members.iter().map(member).collect(),
    }
}
