//! The types that the shard runtime shares with crates that do not run on it. `tailwater-shards`
//! re-exports them all.
//!
//! They are a crate of their own so that a change to the runtime does not recompile the commands or
//! the services.

mod affinity;
pub mod object_store;
mod poll_mode;
mod priority;
mod stage;

use std::fmt;

pub use affinity::usable_cpus;
pub use poll_mode::PollMode;
pub use priority::lower_thread_priority;
pub use stage::Stage;

/// The zero-based id of a shard. A shard is one core's executor and the state it owns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ShardId(pub u16);

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shard {}", self.0)
    }
}
