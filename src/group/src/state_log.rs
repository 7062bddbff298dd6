//! The log messages (`tracing` events, not records) with which all kinds of group report
//! rebalances, removed members and their deletion.
//!
//! The constants are values of the `reason` field. Group and member IDs come from clients, so they
//! are truncated. For a classic group, the `epoch` field is the generation.

use tailwater_coordinator::state_log::{STATE_TARGET, truncated};

pub(crate) const MEMBER_JOINED: &str = "member joined";
pub(crate) const MEMBER_LEFT: &str = "member left";
pub(crate) const SESSION_EXPIRED: &str = "member's session timed out";
pub(crate) const JOIN_MISSED: &str = "member did not rejoin within the rebalance timeout";
pub(crate) const SYNC_MISSED: &str = "member did not sync within the rebalance timeout";

/// Logs the start of a rebalance. `member` is the member that caused it, or one of them.
pub(crate) fn rebalance_started(group: &str, member: Option<&str>, reason: &'static str) {
    let group = truncated(group);
    let member = member.map(truncated);
    tracing::info!(target: STATE_TARGET, group, member, reason, "group is rebalancing");
}

/// Logs the end of a rebalance.
pub(crate) fn assigned(group: &str, epoch: i32, members: usize) {
    let group = truncated(group);
    tracing::info!(target: STATE_TARGET, group, epoch, members, "group has a new assignment");
}

/// Logs a removal that starts no rebalance, because one is in progress.
pub(crate) fn member_removed(group: &str, member: &str, reason: &'static str) {
    let group = truncated(group);
    let member = truncated(member);
    tracing::info!(target: STATE_TARGET, group, member, reason, "group member removed");
}

pub(crate) fn deleted(group: &str, reason: &'static str) {
    tracing::info!(target: STATE_TARGET, group = truncated(group), reason, "group deleted");
}
