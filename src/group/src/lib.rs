//! The group coordinator: a deterministic state machine for consumer groups of both protocols,
//! share groups, streams groups and their offsets.
//!
//! It receives the current time and an event (a [`Request`], a timer or a topic change), and
//! returns a [`CoordinatorResult`]: records for its partition of `__consumer_offsets`, and replies
//! that may be sent once those records are durable. It is synchronous, has no clock, I/O or
//! randomness, and does not depend on the wire protocol. Its state can be rebuilt from its records
//! alone.
//!
//! Record keys and values use Kafka's formats, so Kafka's tools can read them.
//!
//! Sources: Kafka's group protocol (KIP-62, KIP-345, KIP-394, KIP-429, KIP-814) and the consumer
//! rebalance protocol (KIP-848).

mod assignment_queue;
mod assignor;
mod classic;
mod config;
mod consumer;
mod coordinator;
mod error;
mod group;
mod groups;
mod migration;

mod memory;
#[cfg(test)]
mod model;
mod modern;
mod offsets;
mod ownership;
mod pattern;
mod records;
mod reply;
mod request;
mod share;
mod size;
mod snapshot;
mod state_log;
mod step;
mod streams;
#[cfg(test)]
mod testing;
mod timers;
mod topic_id_partition;

pub use assignor::{Assignor, Partitions, Subscriber};
pub use config::{GroupConfig, MigrationPolicy};
pub use consumer::{AssignmentJob, ComputedAssignment};
pub use coordinator::GroupCoordinatorShard;
pub use error::GroupError;
pub use offsets::{OffsetsCursor, TopicOffsets};
pub use pattern::Matcher;
pub use reply::{
    ClassicMember, ConsumerDescription, ConsumerHeartbeatReply, ConsumerMember, Description,
    FetchedOffset, FetchedOffsets, Holding, JoinRejection, Joined, JoinedMember, Listed,
    MemberResult, Reply, Synced, TopicAssignment,
};
pub use request::{
    CommitOffsets, CommitTransaction, ConsumerHeartbeat, DeleteOffsets, FetchOffsets, Heartbeat,
    Identity, JoinGroup, LeaveGroup, LeavingMember, ListGroups, OffsetSelection, OffsetToCommit,
    RegexMatches, Request, SyncGroup, TopicRef,
};
pub use share::{
    Acquisition, DeadLetter, DeliveryRules, DeliveryWindow, HolderId, OffsetsChange, ShareOffset,
    ShareState, StateOperation, StateRequest, StateWrite,
};
pub use snapshot::SnapshotCursor;
pub use streams::{MISSING_CLIENT_TAGS, STREAMS_ASSIGNOR, StreamsHeartbeatReply, topology_topics};
pub use topic_id_partition::TopicIdPartition;

/// The result of one step of the group coordinator.
pub type CoordinatorResult = tailwater_coordinator::CoordinatorResult<Reply, AssignmentJob>;
