//! The inputs and the accumulated result of one *step* of the group coordinator, which is the
//! handling of one request, timer or topic change.
//!
//! The coordinator passes a [`Step`] to the handler, which adds records and replies to it. The
//! broker then writes the records, and sends the replies once the records are durable. A JoinGroup
//! or SyncGroup request that must wait for other members is *parked*: a later step replies to it.

use std::collections::BTreeSet;
use std::time::Duration;

use tailwater_coordinator::{MemoryBudget, Record, ReplyTo, StepContext, Topics};

use crate::CoordinatorResult;
use crate::config::GroupConfig;
use crate::reply::Reply;
use crate::timers::Timers;

/// The coordinator state that a group can access while it handles one event.
pub(crate) struct Step<'a> {
    pub(crate) inputs: &'a StepContext,
    pub(crate) config: &'a GroupConfig,
    pub(crate) topics: &'a dyn Topics,
    pub(crate) timers: &'a mut Timers,
    /// Requests whose replies are deferred until other members act. At most two per member: one
    /// JoinGroup and one SyncGroup.
    pub(crate) parked: &'a mut BTreeSet<ReplyTo>,
    /// The remaining memory budget.
    pub(crate) memory_budget: MemoryBudget,
    pub(crate) outcome: CoordinatorResult,
}

impl Step<'_> {
    /// Returns the deadline `ms` milliseconds from now.
    pub(crate) fn after_ms(&self, ms: i32) -> Duration {
        self.inputs.now + Duration::from_millis(u64::try_from(ms).unwrap_or(0))
    }

    /// Appends a record.
    pub(crate) fn record(&mut self, record: Record) {
        self.outcome.records.push(record);
    }

    /// Replies to the current request.
    pub(crate) fn reply(&mut self, to: ReplyTo, reply: Reply) {
        self.outcome.replies.push((to, reply));
    }

    /// Defers the reply to a request.
    pub(crate) fn park(&mut self, to: ReplyTo) {
        let is_unique = self.parked.insert(to);
        debug_assert!(is_unique, "reply IDs must be unique");
    }

    /// Completes a deferred request, unless it was cancelled.
    pub(crate) fn complete_parked(&mut self, to: ReplyTo, reply: Reply) {
        if self.parked.remove(&to) {
            self.outcome.replies.push((to, reply));
        }
    }
}
