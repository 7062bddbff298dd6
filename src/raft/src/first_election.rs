//! The wait before a restarted member first stands for election.
//!
//! Raft assumes that a member never loses an entry, but an old snapshot of a disk looks intact. In
//! this example, A and C committed entries 2 and 3 while B was down, and A has since been restored:
//!
//! ```text
//!   index   0 1 2 3
//!   A       1 1          restored from a snapshot
//!   B       1 1          was down
//!   C       1 1 1 1
//! ```
//!
//! A and B are a majority, and would discard both entries if they elected a leader without C. So a
//! member that has known no leader since its startup ignores granted pre-votes until every other
//! voter has reported a log that is no longer than its own. The responses to pre-votes are those
//! reports. A member that has known a leader does not wait, so a failover is no slower.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Instant, now};

use crate::MemberId;
use crate::types::LogId;

/// How long a member waits for the missing voters, from when another voter last appeared.
const WAIT: Duration = Duration::from_secs(10);

/// What a member has learned about the other voters' logs before it knew a leader.
pub(crate) struct FirstElection {
    has_known_leader: Cell<bool>,
    /// The last entry of each voter that has responded.
    reports: RefCell<BTreeMap<MemberId, Option<LogId>>>,
    /// When `reports` last gained a voter.
    waiting_since: Cell<Instant>,
    /// The voters without which this member has stood for election.
    absent: RefCell<Vec<MemberId>>,
}

impl FirstElection {
    pub(crate) fn new() -> Self {
        FirstElection {
            has_known_leader: Cell::new(false),
            reports: RefCell::default(),
            waiting_since: Cell::new(now()),
            absent: RefCell::default(),
        }
    }

    /// Ends the wait for good, because this member leads.
    pub(crate) fn record_victory(&self) {
        self.has_known_leader.set(true);
    }

    /// Ends the wait for good, because another member leads.
    pub(crate) fn record_other_leader(&self) {
        self.has_known_leader.set(true);
        self.absent.take();
    }

    /// See [`RaftNode::take_absent_voters`](crate::RaftNode::take_absent_voters).
    pub(crate) fn take_absent_voters(&self) -> Vec<MemberId> {
        self.absent.take()
    }

    /// Records the last entry in the log of `voter`.
    pub(crate) fn record_report(&self, voter: MemberId, last: Option<LogId>) {
        if self.has_known_leader.get() {
            return;
        }
        if self.reports.borrow_mut().insert(voter, last).is_none() {
            self.waiting_since.set(now());
        }
    }

    /// Returns whether this member, whose log ends at `own`, may stand for election.
    pub(crate) fn may_stand(&self, own: Option<LogId>, other_voters: &[MemberId]) -> bool {
        if self.has_known_leader.get() || mutant::is_injected(Mutant::FirstElectionIgnoresVoters) {
            return true;
        }

        let reports = self.reports.borrow();
        let mut absent = other_voters.to_vec();
        absent.retain(|id| !reports.contains_key(id));

        // Let a voter with a longer log go first, even if that voter has to wait for others.
        let wait = if reports.values().any(|last| *last > own) {
            2 * WAIT
        } else if absent.is_empty() {
            Duration::ZERO
        } else {
            WAIT
        };
        if self.waiting_since.get().elapsed() < wait {
            return false;
        }

        self.absent.replace(absent);
        true
    }
}
