//! Groups of the consumer rebalance protocol (KIP-848), and their conversion from and to classic
//! groups.
//!
//! The group epoch is bumped on every change of members, subscriptions or topics. For each epoch an
//! assignor computes a target assignment, and each heartbeat moves its member one step towards that
//! target: the member revokes partitions, advances to the epoch, and then receives the partitions
//! that others have released. For example, B joins A, which owns partitions 0 and 1 in epoch 1:
//!
//! ```text
//!   heartbeat           response               remark
//!   B joins             epoch 2, nothing       B's target is {1}, but A still owns it
//!   A owns {0, 1}       epoch 1, {0}           A must revoke 1 before it advances
//!   A owns {0}          epoch 2, {0}           partition 1 is released
//!   B owns nothing      epoch 2, {1}
//! ```
//!
//! This module holds the state of one group, and does not deal with other groups, offsets or
//! deferred replies. The entry point is `ConsumerGroup::heartbeat`.
//!
//! Invariants: a partition has at most one owner, from its assignment until the member acknowledges
//! the revocation or is fenced. Epochs never decrease.

mod assignment_job;
mod classic;
mod convert;
mod describe;
mod group;
mod heartbeat;
mod member;
mod memory;
mod reconcile;
mod regex;
mod target;
mod timers;

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

pub use assignment_job::{AssignmentJob, ComputedAssignment};
pub(crate) use convert::{ClassicState, ClassicStateMember};
pub(crate) use group::ConsumerGroup;
pub(crate) use heartbeat::{Context, ProtocolChange, check_heartbeat};
