//! The memory for *durable state*: what services keep for a user beyond a connection, such as
//! schemas and retained messages.
//!
//! Such state has been acknowledged, so it is never evicted. Each [`StateKind`] therefore has a
//! fixed part of `--services-memory`, which connections and requests cannot take, and which it
//! cannot exceed. The parts add up to a quarter. Owners share a part by the rule of
//! [`tailwater_fair_share`].
//!
//! Deleting a user deletes none of that user's state, because the consumers of other users may
//! depend on it.

use crate::memory::memory_limit;

/// A kind of durable state with a part of `--services-memory`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateKind {
    /// MQTT sessions and retained messages, unless `--mqtt-state-memory` is set.
    Mqtt,
    /// The registry's schemas, configurations and modes.
    Schemas,
    /// The HTTP API's idempotency keys.
    IdempotencyKeys,
    /// The definitions and statuses of jobs.
    Jobs,
}

impl StateKind {
    /// Returns the size of this kind's part, in bytes.
    #[must_use]
    pub fn bytes_max(self) -> usize {
        let divisor = match self {
            Self::Mqtt => 8,
            Self::Schemas => 16,
            Self::IdempotencyKeys | Self::Jobs => 32,
        };
        memory_limit() / divisor
    }
}
