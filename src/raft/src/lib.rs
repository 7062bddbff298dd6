//! A replicated log of opaque entries: openraft on a shard.
//!
//! Start at [`RaftNode`]. The caller provides a [`StateMachine`], to which committed entries are
//! applied, and a [`Transport`] to the other members. openraft makes the protocol's decisions. This
//! crate gives it a runtime (`runtime`), files (`storage`) and messages (`message`, `network`), and
//! checks every request before openraft sees it (`inbound`). openraft's types stay inside this
//! crate, and out of the file and wire formats.
//!
//! # When an entry is committed
//!
//! A leader commits an entry of its own term once a majority of the voters has it on disk, and that
//! commits all earlier entries too. An entry of an earlier term is never committed by counting its
//! copies (section 5.4.2 of the Raft paper). In this example, each number is the term of an entry:
//!
//! ```text
//!   index   0 1 2
//!   A       1 2 4     the leader of term 4
//!   B       1 2
//!   C       1 3       the leader of term 3, which reached no other member
//! ```
//!
//! Entry 1 is on a majority, but is not committed: if A fails, B can elect C, whose last term is
//! higher, and C overwrites the entry. Once B also has entry 2, C can no longer win, and both
//! entries are committed. This is why a new leader is [ready](QuorumStatus::is_ready_leader) only
//! after it has applied an entry of its own term.

mod encoding;
mod first_election;
mod inbound;
mod machine;
mod message;
mod network;
mod node;
mod runtime;
mod stopped;
mod storage;
#[cfg(test)]
mod tests;
mod types;

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_shards::Instant;
use uuid::Uuid;

pub use self::node::RaftNode;
pub use self::stopped::StoppedMember;

/// The size limit of an entry.
pub const ENTRY_BYTES_MAX: usize = 16 << 20;

/// The size limit of a request between members. Responses are less than 100 bytes.
pub const REQUEST_BYTES_MAX: usize = 20 << 20;

/// The size limit of a snapshot.
pub const SNAPSHOT_BYTES_MAX: usize = 1 << 30;

/// The identity of one copy of the log (KIP-853). A node that loses its copy gets a new directory
/// ID, so it never votes under its old identity.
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

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (directory {})", self.node_id, self.directory)
    }
}

/// A voter or learner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's identity.
    pub id: MemberId,
    /// The address for [`Transport::link`].
    pub address: String,
}

/// An error of a [`StateMachine`] or a [`Link`], whose implementation chooses the type.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The state that the committed entries build. It is not persistent: at startup it is restored from
/// the last snapshot, and later entries are applied once they are known to be committed.
pub trait StateMachine {
    /// Applies a committed entry.
    fn apply(&self, entry: Bytes);

    /// Captures the current state before it returns. The future encodes it.
    fn snapshot(&self) -> LocalBoxFuture<'static, Bytes>;

    /// Replaces the state with a snapshot.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be decoded. The state is then unchanged.
    fn restore(&self, snapshot: Bytes) -> LocalBoxFuture<'_, Result<(), BoxError>>;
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
    /// Fails if there is no response within `timeout`.
    fn call(
        &mut self,
        request: Bytes,
        timeout: Duration,
    ) -> LocalBoxFuture<'_, Result<Bytes, BoxError>>;
}

/// The reason why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RaftError {
    /// This member is not the leader, or lost the leadership. A proposed entry may still be
    /// committed.
    #[error("this node is not the leader of the metadata quorum")]
    NotLeader,
    /// Another membership change is in progress, or the requested change is invalid; the message
    /// says which.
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
    /// Whether this member leads, and has applied every entry of earlier terms and the first of its
    /// own. A leader that loses contact with a majority is not ready until it regains that contact
    /// and has applied its whole log.
    pub is_ready_leader: bool,
    /// The last other leader that this member heard from, and when.
    pub last_leader_contact: Option<LeaderContact>,
    /// The number of entries applied, including Raft's own.
    pub applied: u64,
    /// The latest membership. Empty until this member has been initialized or has heard from a
    /// leader.
    pub members: Vec<MemberStatus>,
}

/// A request from a leader that a member has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderContact {
    /// The leader.
    pub leader: MemberId,
    /// When the request arrived.
    pub at: Instant,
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
