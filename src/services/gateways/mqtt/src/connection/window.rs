//! The state of a connection's outgoing messages that is not part of its session.

use std::num::NonZeroU16;

use tailwater_client::AcknowledgeType;

use super::waits::PredecessorWaits;
use crate::delivery::Lease;

/// The flow control of outgoing messages. Unlike the session, it ends with the connection.
pub(super) struct Window {
    /// The client's Receive Maximum, or less.
    pub(super) size: usize,
    /// The unacknowledged messages of shared subscriptions.
    pub(super) leases: Vec<SentLease>,
    /// The source to read next: an index of the session's topics, or their count for the shared
    /// subscriptions.
    pub(super) next_source: usize,
    pub(super) waits: PredecessorWaits,
}

impl Window {
    /// Counts a failure of the oldest unacknowledged lease, whose message may have crashed the
    /// client. Clients acknowledge in order (section 4.6), so the others were only prefetched.
    pub(super) fn fail_oldest_lease(&mut self) {
        if !self.leases.is_empty() {
            let oldest = self.leases.remove(0);
            oldest.lease.settle(AcknowledgeType::Fail);
        }
    }

    /// Returns the index in [`Self::leases`] of the message with this packet ID.
    pub(super) fn find_lease(&self, id: NonZeroU16) -> Option<usize> {
        self.leases.iter().position(|sent| sent.id == id)
    }

    /// Returns whether no further message may be sent, given the session's exchanges `in_flight`.
    pub(super) fn is_full(&self, in_flight: usize) -> bool {
        in_flight + self.leases.len() >= self.size
    }
}

/// A message of a shared subscription that waits for its PUBACK.
pub(super) struct SentLease {
    pub(super) id: NonZeroU16,
    pub(super) lease: Lease,
}
