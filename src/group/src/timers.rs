//! The kinds of timer that the group coordinator sets.
//!
//! All groups of a coordinator partition share one queue of [`Timers`]. When a timer is due,
//! `Groups::due` passes it to the group that it names. The first string of each variant is the
//! group ID.

use std::sync::Arc;

/// The event that a timer triggers. When it fires, its group or member may be gone or have a later
/// deadline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Timer {
    /// A classic member's session timeout, with the group ID and the member ID.
    Session(Arc<str>, Arc<str>),
    /// The deadline for a pending member to join with the ID that it was issued.
    Pending(Arc<str>, Arc<str>),
    /// The end of a classic group's join phase.
    Join(Arc<str>),
    /// The deadline for a classic group's members to send SyncGroup.
    Sync(Arc<str>),
    /// The earliest member deadline of a consumer-protocol group.
    Consumer(Arc<str>),
    /// The earliest member deadline of a share group or a streams group.
    Modern(Arc<str>),
    /// The next scan for expired offsets.
    Retention,
    /// The next step of removing the offsets of deleted topics.
    DeletedTopics,
}

/// The group coordinator's timer queue.
pub(crate) type Timers = tailwater_coordinator::Timers<Timer>;
