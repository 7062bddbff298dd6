//! A replicated log of opaque entries: openraft on a shard.
//!
//! openraft's types stay inside this crate, and out of the file and wire formats.

#![allow(unused_variables)]

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_shards::Instant;
use uuid::Uuid;

/// The identity of one copy of the log (KIP-853). A node that loses its copy gets a new directory ID, so it never votes
/// under its old identity.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct MemberId {
    /// The node ID.
    pub node_id: i32,
    /// The random ID of the copy.
    pub directory: Uuid,
}

/// A voter or learner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's identity.
    pub id: MemberId,
    /// The address for [`Transport::link`].
    pub address: String,
}

/// The state that the committed entries build. It is not persistent: at startup it is restored from the last snapshot,
/// and later entries are applied once they are known to be committed.
pub trait StateMachine {
    /// Applies a committed entry.
    fn apply(&self, entry: Bytes);

    /// Captures the current state before it returns. The future encodes it.
    fn snapshot(&self) -> LocalBoxFuture<'static, Bytes>;

    /// Replaces the state with a snapshot.
    ///
    /// # Errors
    /// Fails with a message if the snapshot cannot be decoded. The state is then unchanged.
    fn restore(&self, snapshot: Bytes) -> LocalBoxFuture<'_, Result<(), String>>;
}

/// The network between members.
pub trait Transport {
    /// Returns a link to a member. It connects on first use, and again after a failure.
    fn link(&self, to: &Member) -> Box<dyn Link>;
}

/// A connection that carries one request at a time to [`RaftNode::handle`] on another member.
pub trait Link {
    /// Sends a request and returns the response. Dropping the future abandons the connection.
    ///
    /// # Errors
    /// Fails with a message if there is no response within `timeout`.
    fn call(
        &mut self,
        request: Bytes,
        timeout: Duration,
    ) -> LocalBoxFuture<'_, Result<Bytes, String>>;
}

/// The reason why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RaftError {
    /// This member is not the leader, or lost the leadership. A proposed entry may still be committed.
    #[error("this node is not the leader of the metadata quorum")]
    NotLeader,
    /// Another membership change is in progress, or the requested one is invalid; the message says which.
    #[error("{0}")]
    Membership(String),
    /// A peer's request is malformed, or is addressed to another member.
    #[error("invalid Raft request: {0}")]
    InvalidRequest(String),
    /// The log's files cannot be read or written.
    #[error("metadata log storage failed: {0}")]
    Storage(String),
    /// The log's files are corrupt. [`RaftNode::discard`] lets the node rejoin as a new member.
    #[error("the metadata log is corrupt: {0}")]
    Corrupt(String),
    /// The member has stopped.
    #[error("the metadata quorum has stopped on this node")]
    Stopped,
}

/// The timing of elections and snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftConfig {
    /// The interval between the leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// The shortest election timeout. The longest is twice this.
    pub election_timeout: Duration,
    /// The number of entries after which a snapshot is taken.
    pub entries_per_snapshot: u64,
}

/// One member's view of the quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumStatus {
    /// The current term.
    pub term: u64,
    /// The leader of that term, if known.
    pub leader: Option<MemberId>,
    /// Whether this member leads, and has applied every entry of earlier terms and the first of its own.
    pub is_ready_leader: bool,
    /// The last other leader that this member heard from, and when.
    pub last_leader_contact: Option<(MemberId, Instant)>,
    /// The number of entries applied, including Raft's own.
    pub applied: u64,
    /// The latest membership. Empty until this member has been initialized or has heard from a leader.
    pub members: Vec<MemberStatus>,
}

/// A member, with its progress if this is the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member.
    pub member: Member,
    /// Whether it votes.
    pub is_voter: bool,
    /// The number of entries that it is known to have.
    pub matched: Option<u64>,
    /// When it last responded.
    pub last_contact: Option<Instant>,
}

/// This node's member of the quorum. Clones are handles to the same member.
#[derive(Clone)]
pub struct RaftNode;

impl RaftNode {
    /// Opens or creates the log in `dir`, restores the last snapshot and starts the member.
    pub async fn open(
        dir: &Path,
        node_id: i32,
        config: RaftConfig,
        state_machine: Rc<dyn StateMachine>,
        transport: Rc<dyn Transport>,
    ) -> Result<Self, RaftError> {
        todo!("raft")
    }

    /// Sets the corrupt log in `dir` aside, so that the next [`Self::open`] creates a new member.
    pub async fn discard(dir: &Path) -> Result<(), RaftError> {
        todo!("raft")
    }

    /// Returns this member's identity.
    pub fn id(&self) -> MemberId {
        todo!("raft")
    }

    /// Returns whether this member has no vote, entry or snapshot.
    pub fn is_empty(&self) -> bool {
        todo!("raft")
    }

    /// Creates a quorum of `voters`, which must all be empty and include this member.
    pub async fn initialize(&self, voters: Vec<Member>) -> Result<(), RaftError> {
        todo!("raft")
    }

    /// Handles a request from another member's [`Link`], and returns the response.
    pub async fn handle(&self, request: Bytes) -> Result<Bytes, RaftError> {
        todo!("raft")
    }

    /// Appends an entry of any size up to 16 MiB, and returns once it is committed and applied here.
    pub async fn propose(&self, entry: Bytes) -> Result<(), RaftError> {
        todo!("raft")
    }

    /// Returns the current status.
    pub fn status(&self) -> QuorumStatus {
        todo!("raft")
    }

    /// Returns the term if this member [is a ready leader](QuorumStatus::is_ready_leader). Does not allocate.
    pub fn ready_leader_term(&self) -> Option<u64> {
        todo!("raft")
    }

    /// Waits until the term, the leader, its readiness or the membership changes.
    pub async fn changed(&self) {
        todo!("raft")
    }

    /// Waits until the member stops because of a storage failure, and returns that failure.
    pub async fn failed(&self) -> RaftError {
        todo!("raft")
    }

    /// Adds a learner, or changes the address of an existing member. Does not wait for it to catch up.
    pub async fn set_member(&self, member: Member) -> Result<(), RaftError> {
        todo!("raft")
    }

    /// Replaces the set of voters, all of which must be members. Former voters become learners.
    pub async fn set_voters(&self, voters: Vec<MemberId>) -> Result<(), RaftError> {
        todo!("raft")
    }

    /// Removes a learner.
    pub async fn remove_learner(&self, id: MemberId) -> Result<(), RaftError> {
        todo!("raft")
    }

    /// If this member leads, asks the most up-to-date responsive voter to take over.
    pub async fn resign(&self) {
        todo!("raft")
    }

    /// Stops the member and closes its files.
    pub async fn shutdown(&self) {
        todo!("raft")
    }
}
