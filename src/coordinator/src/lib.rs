//! The state machine interface shared by the group and transaction coordinators.
//!
//! A [`Machine`] receives the current time and an event, and returns an [`Outcome`]: records for its partition of an
//! internal topic, replies that may be sent once those records are durable, and follow-up work. It is synchronous, has
//! no clock, I/O or randomness, and can be rebuilt from its records alone. The broker's coordinator runtime
//! (`broker/src/coordinator/`) drives it.
//!
//! This crate also has the common building blocks: timers, memory budgets, and the primitive types of Kafka's record
//! formats.

mod fields;
mod machine;
mod room;
mod timers;
mod topics;

pub use fields::{Reader, RecordError, Writer};
pub use machine::{Machine, Moment, Outcome, Record, ReplyTo, Trouble};
pub use room::{NoRoom, Room};
pub use timers::{TimerId, Timers};
pub use topics::{TopicInfo, Topics};
