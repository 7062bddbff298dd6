//! The deadlines of the members of one consumer-protocol (KIP-848) group. A member that misses a
//! deadline is removed.
//!
//! Request handlers set and cancel deadlines in the group's [`Timers`]. The coordinator has only
//! one timer for the whole group, due at [`Timers::next`], and the group then takes the expired
//! deadlines with [`Timers::pop`]. Deadlines are not persisted, and restart when the coordinator
//! loads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A kind of member deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DeadlineKind {
    /// The member must send a heartbeat.
    Session,
    /// The member must revoke its partitions. Applies only while it is at this epoch.
    Rebalance(i32),
    /// The member must rejoin (classic protocol).
    Join,
    /// The member must send SyncGroup after joining (classic protocol).
    Sync,
}

impl DeadlineKind {
    /// The value with which to cancel a `Rebalance` deadline. Cancellation ignores the epoch.
    pub(super) const ANY_REBALANCE: Self = Self::Rebalance(0);

    /// Returns a key for the variant alone, so that a `Rebalance` deadline replaces or cancels that
    /// of any epoch.
    const fn kind(self) -> u8 {
        match self {
            DeadlineKind::Session => 0,
            DeadlineKind::Rebalance(_) => 1,
            DeadlineKind::Join => 2,
            DeadlineKind::Sync => 3,
        }
    }
}

/// The deadlines of a group, with at most one of each kind per member.
#[derive(Debug, Default)]
pub(super) struct Timers {
    /// Each deadline, by member ID and [`DeadlineKind::kind`].
    by_member: BTreeMap<(Arc<str>, u8), (Duration, DeadlineKind)>,
    /// The same deadlines, earliest first.
    by_time: BTreeSet<(Duration, Arc<str>, DeadlineKind)>,
}

impl Timers {
    /// Sets a deadline, replacing the member's deadline of the same kind.
    pub(super) fn set(&mut self, member: &Arc<str>, due: DeadlineKind, at: Duration) {
        let key = (member.clone(), due.kind());
        if let Some((before, old)) = self.by_member.insert(key, (at, due)) {
            self.by_time.remove(&(before, member.clone(), old));
        }
        self.by_time.insert((at, member.clone(), due));
    }

    /// Sets a deadline unless the member already has one of the same kind.
    pub(super) fn set_if_none(&mut self, member: &Arc<str>, due: DeadlineKind, at: Duration) {
        if !self.by_member.contains_key(&(member.clone(), due.kind())) {
            self.set(member, due, at);
        }
    }

    /// Cancels a member's deadline of this kind.
    pub(super) fn cancel(&mut self, member: &Arc<str>, due: DeadlineKind) {
        let key = (member.clone(), due.kind());
        if let Some((at, old)) = self.by_member.remove(&key) {
            self.by_time.remove(&(at, member.clone(), old));
        }
    }

    /// Cancels all deadlines of a member.
    pub(super) fn cancel_all(&mut self, member: &Arc<str>) {
        for due in [
            DeadlineKind::Session,
            DeadlineKind::ANY_REBALANCE,
            DeadlineKind::Join,
            DeadlineKind::Sync,
        ] {
            self.cancel(member, due);
        }
    }

    /// Returns the earliest deadline.
    pub(super) fn next(&self) -> Option<Duration> {
        self.by_time.first().map(|(at, _, _)| *at)
    }

    /// Removes and returns the earliest expired deadline.
    pub(super) fn pop(&mut self, now: Duration) -> Option<(Arc<str>, DeadlineKind)> {
        let (_, member, due) = self
            .by_time
            .first()
            .filter(|(at, _, _)| *at <= now)?
            .clone();
        self.cancel(&member, due);
        Some((member, due))
    }
}
