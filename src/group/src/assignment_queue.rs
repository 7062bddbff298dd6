//! The queue of large consumer-protocol (KIP-848) groups that wait for a new target assignment.
//!
//! The assignment of a large group takes too long to compute within a heartbeat, so an
//! [`AssignmentJob`](crate::AssignmentJob) computes it on another thread. A coordinator partition
//! has at most one job in flight, and serves its waiting groups round-robin. A job copies its
//! group's state when it starts, so one job covers all changes that arrived while the group waited.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

/// A round-robin queue of group IDs, with at most one entry per group.
#[derive(Debug, Default)]
pub(crate) struct AssignmentQueue {
    pub(crate) waiting: BTreeSet<Arc<str>>,
    pub(crate) has_job_in_flight: bool,
    last_served: Arc<str>,
}

impl AssignmentQueue {
    /// Removes the group whose turn it is, unless a job is in flight.
    pub(crate) fn pop(&mut self) -> Option<Arc<str>> {
        if self.has_job_in_flight {
            return None;
        }

        // Serve the next group in ID order, and wrap around after the last.
        let first = self.waiting.first()?;
        let mut later = self
            .waiting
            .range::<str, _>((Bound::Excluded(&*self.last_served), Bound::Unbounded));
        self.last_served = later.next().unwrap_or(first).clone();
        self.waiting.take(&self.last_served)
    }
}
