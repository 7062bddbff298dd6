//! The large groups that wait for a target assignment.
//!
//! A coordinator partition has at most one [`AssignmentJob`](crate::AssignmentJob) in flight, and
//! serves its groups in turn. A job takes its snapshot when it starts, so it covers all changes
//! that arrived while the group waited.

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
