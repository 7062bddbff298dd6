//! The server-side partition assignors of the consumer rebalance protocol.
//!
//! Assignors are pure functions of the members, their subscriptions, the topics and the current
//! target assignment. The result does not depend on the order in which members joined. Each
//! partition of a subscribed topic is assigned to exactly one of its subscribers.
//!
//! Sources: KIP-848; Kafka's `UniformAssignor` and `RangeAssignor`.

mod range;
mod uniform;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

/// Partitions by topic ID. Every entry has at least one partition.
pub type Partitions = BTreeMap<Uuid, BTreeSet<i32>>;

/// A server-side assignor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Assignor {
    /// Balances partition counts with as few moves as possible.
    Uniform,
    /// Assigns contiguous ranges of each topic in member order, which co-locates the same partition
    /// of equally sized topics. Partitions move whenever the member order changes.
    Range,
}

impl Assignor {
    /// Returns Kafka's name for the assignor.
    pub const fn name(self) -> &'static str {
        match self {
            Assignor::Uniform => "uniform",
            Assignor::Range => "range",
        }
    }

    /// Looks up an assignor by name.
    pub fn by_name(name: &str) -> Option<Assignor> {
        [Assignor::Uniform, Assignor::Range]
            .into_iter()
            .find(|assignor| assignor.name() == name)
    }

    /// Computes each member's target assignment, in the order of `members`.
    ///
    /// `topics` gives each topic's partition count, and subscriptions to other topics are ignored.
    /// `members` must be sorted by member ID.
    pub fn assign(
        self,
        members: &[Subscriber<'_>],
        topics: &BTreeMap<Uuid, i32>,
    ) -> Vec<Partitions> {
        debug_assert!(members.windows(2).all(|pair| pair[0].id < pair[1].id));
        match self {
            Assignor::Uniform => uniform::assign(members, topics),
            Assignor::Range => range::assign(members, topics),
        }
    }
}

/// The assignor's view of a group member.
#[derive(Debug, Clone, Copy)]
pub struct Subscriber<'a> {
    /// The member ID.
    pub id: &'a str,
    /// The instance ID of a static member.
    pub instance: Option<&'a str>,
    /// The IDs of the subscribed topics.
    pub topics: &'a BTreeSet<Uuid>,
    /// The current target assignment.
    pub target: &'a Partitions,
}

/// Returns whether all members subscribe to the same topics.
fn is_homogeneous(members: &[Subscriber<'_>]) -> bool {
    // Members with the same subscription usually share one set, so compare the addresses first.
    members.windows(2).all(|pair| {
        std::ptr::eq(pair[0].topics, pair[1].topics) || pair[0].topics == pair[1].topics
    })
}
