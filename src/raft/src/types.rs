//! The types with which openraft is instantiated.

use std::fmt;

use bytes::Bytes;
use openraft::impls::leader_id_std::LeaderId;
use openraft::type_config::alias;

use crate::MemberId;
use crate::machine::Machine;
use crate::runtime::ShardRuntime;

openraft::declare_raft_types!(
    /// openraft's type parameters. A term has at most one leader, as in the Raft paper, and a node
    /// is its address.
    pub(crate) Types:
        D = Data,
        R = (),
        NodeId = MemberId,
        Node = String,
        LeaderId = LeaderId<u64, MemberId>,
        AsyncRuntime = ShardRuntime,
);

pub(crate) type Raft = openraft::Raft<Types, Machine>;
pub(crate) type Metrics = openraft::RaftMetrics<Types>;
pub(crate) type Entry = alias::EntryOf<Types>;
pub(crate) type LogId = alias::LogIdOf<Types>;
pub(crate) type Membership = openraft::Membership<MemberId, String>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<Types>;
pub(crate) type Snapshot = alias::SnapshotOf<Types, Bytes>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<Types>;

/// A term and a member. openraft calls a vote *committed* if that member has won the election.
pub(crate) type Vote = alias::VoteOf<Types>;

/// The contents of a proposed entry. They may hold credentials, so only their length is printed.
#[derive(Clone)]
pub(crate) struct Data(pub(crate) Bytes);

impl fmt::Display for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Debug for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(term.into(), index)
}

pub(crate) fn term_of(id: &LogId) -> u64 {
    id.leader_id.term
}

/// Returns whether `earlier` can be at or before `later` in one log.
pub(crate) fn can_precede(earlier: &LogId, later: &LogId) -> bool {
    earlier == later || (earlier.index < later.index && term_of(earlier) <= term_of(later))
}
