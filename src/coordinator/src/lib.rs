//! The state machine interface shared by the group and transaction coordinators.
//!
//! A [`CoordinatorShard`] receives the current time and an event, and returns a
//! [`CoordinatorResult`]: records for its partition of an internal topic, replies that may be sent
//! once those records are durable, and follow-up work. It is synchronous, has no clock, I/O or
//! randomness, and can be rebuilt from its records alone. The broker's coordinator runtime
//! (`broker/src/coordinator/`) drives it.
//!
//! This crate also has the common building blocks: timers, memory budgets and record errors.

mod memory_budget;
mod record;
pub mod state_log;
mod state_machine;
mod timers;
mod topics;

pub use memory_budget::{Charges, MemoryBudget, MemoryLimitExceeded, Owner};
pub use record::{RecordError, record_buffer};
pub use state_machine::{
    CoordinatorError, CoordinatorResult, CoordinatorShard, ProducerIdAndEpoch, Record, ReplyTo,
    StepContext,
};
pub use timers::{TimerId, Timers};
pub use topics::{TopicInfo, Topics};
